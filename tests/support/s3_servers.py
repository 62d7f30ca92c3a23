"""S3 servers on loopback, with dummy keys and without telemetry, and rclone as their other client."""

import json
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.small_s3 import BUCKET, KEY_ID, SECRET, SmallS3, follow_options
from tests.support.waiting import HANG_SECONDS, wait_until

START_SECONDS = 300
PORT_FLAGS = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]


def missing_programs(*names):
    """Return which of the programs are not installed, or ""."""
    return " and ".join(name for name in names if shutil.which(name) is None)


class S3Server(NamedTuple):
    port: int
    workdir: Path

    @property
    def endpoint(self):
        return f"http://127.0.0.1:{self.port}"

    def options(self, prefix):
        return follow_options(self.endpoint, self.workdir, prefix)

    def rclone(self, *words, check=True):
        """Run rclone, to which the server is the remote `s3:`."""
        remote = {"TYPE": "s3", "PROVIDER": "Other", "ENDPOINT": self.endpoint, "ENV_AUTH": "false"}
        remote |= {"ACCESS_KEY_ID": KEY_ID, "SECRET_ACCESS_KEY": SECRET}
        environment = {f"RCLONE_CONFIG_S3_{name}": value for name, value in remote.items()} | _isolated(self.workdir)
        command = [shutil.which("rclone"), "--config=", "--retries=1", "--low-level-retries=2", *map(str, words)]
        return subprocess.run(command, env=environment, capture_output=True, check=check, timeout=10 * HANG_SECONDS)


def _isolated(workdir):
    return {"HOME": str(workdir), "AWS_EC2_METADATA_DISABLED": "true"}


def _free_ports(count):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextmanager
def small_s3(workdir):
    with SmallS3(workdir) as server:
        yield S3Server(server.server_port, workdir)


def seaweedfs(workdir):
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (workdir / "s3.json").write_text(json.dumps({"identities": [identity]}))

    def command(directory, ports):
        return [
            *(shutil.which("weed"), "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=30", "-volume.minFreeSpace=0"),
            *("-filer", "-filer.localSocket=filer.sock", "-s3", "-s3.localSocket=s3.sock", "-s3.config=s3.json"),
            *("-s3.port.iceberg=0", "-s3.iam=false"),
            *(f"{flag}={port}" for flag, port in zip(PORT_FLAGS, ports, strict=True)),
        ]

    return _running(workdir, command)


def minio(workdir):
    def command(directory, ports):
        return [shutil.which("minio"), "server", "--quiet", f"--address=127.0.0.1:{ports[0]}", directory]

    disabled = dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
    return _running(workdir, command, MINIO_ROOT_USER=KEY_ID, MINIO_ROOT_PASSWORD=SECRET, **disabled)


@contextmanager
def _running(workdir, command, **variables):
    """Yield a server that has a bucket. It is started again if another process took one of its ports."""
    for attempt in range(3):
        ports, directory = _free_ports(len(PORT_FLAGS)), f"data{attempt}"
        (workdir / directory).mkdir()
        with (workdir / "log").open("wb") as log:
            environment = _isolated(workdir) | variables
            process = subprocess.Popen(command(directory, ports), cwd=workdir, env=environment, stdout=log, stderr=log)
        try:
            if _wait_until_ready(server := S3Server(ports[0], workdir), process):
                yield server
                return
        finally:
            process.kill()
            process.wait()
            for port in ports:  # the gRPC sockets of SeaweedFS, whose directory cannot be chosen
                for leftover in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    leftover.unlink()
    raise AssertionError((workdir / "log").read_text()[-2000:])


def _wait_until_ready(server, process):
    """Return whether the server has stored an object, or False if it has exited."""

    def is_ready():
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", server.port)):
                return False
        return not server.rclone("copyto", __file__, f"s3:{BUCKET}/ready", check=False).returncode

    wait_until(lambda: process.poll() is not None or is_ready(), "the S3 server", START_SECONDS)
    return process.poll() is None
