"""A SeaweedFS S3 server on loopback, with dummy keys and without telemetry, and rclone as its other client."""

import json
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import HANG_SECONDS, wait_until

KEY_ID, SECRET = "test-key-id", "test-secret-key"
BUCKET = "test"
START_SECONDS = 300
PORT_FLAGS = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]


def missing_programs():
    """Return why the server cannot be used, or ""."""
    missing = [name for name in ("weed", "rclone") if shutil.which(name) is None]
    return (missing and f"{' and '.join(missing)} (seaweedfs and rclone from conda-forge)") or ""


class S3Server(NamedTuple):
    port: int
    workdir: Path

    @property
    def endpoint(self):
        return f"http://127.0.0.1:{self.port}"

    def options(self, prefix):
        """Return the keywords of a `Follow` node that writes below `prefix`."""
        credentials = str(self.workdir / "credentials")
        return {"url": f"s3://{BUCKET}/{prefix}", "endpoint": self.endpoint, "credentials_file": credentials}

    def rclone(self, *words, check=True):
        """Run rclone, to which the server is the remote `s3:`."""
        remote = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENDPOINT": self.endpoint, "ENV_AUTH": "false"}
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
def running_server(workdir):
    """Yield a server that has an empty bucket. It is started again if another process took one of its ports."""
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (workdir / "s3.json").write_text(json.dumps({"identities": [identity]}))
    (workdir / "credentials").write_text(f"AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")
    for attempt in range(3):
        ports = _free_ports(len(PORT_FLAGS))
        (workdir / f"data{attempt}").mkdir()
        command = [
            *(shutil.which("weed"), "server", f"-dir=data{attempt}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=30", "-volume.minFreeSpace=0"),
            *("-filer", "-filer.localSocket=filer.sock", "-s3", "-s3.localSocket=s3.sock", "-s3.config=s3.json"),
            *("-s3.port.iceberg=0", "-s3.iam=false"),
            *(f"{flag}={port}" for flag, port in zip(PORT_FLAGS, ports, strict=True)),
        ]
        with (workdir / "log").open("wb") as log:
            process = subprocess.Popen(command, cwd=workdir, env=_isolated(workdir), stdout=log, stderr=log)
        try:
            if _wait_until_ready(server := S3Server(ports[0], workdir), process):
                yield server
                return
        finally:
            process.kill()
            process.wait()
            for port in ports:  # its gRPC sockets, whose directory cannot be chosen
                for leftover in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    leftover.unlink()
    raise AssertionError((workdir / "log").read_text()[-2000:])


def _wait_until_ready(server, process):
    """Return whether the server has stored an object, or False if it has exited."""

    def is_ready():
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", server.port)):
                return False
        return not server.rclone("copyto", server.workdir / "s3.json", f"s3:{BUCKET}/ready", check=False).returncode

    wait_until(lambda: process.poll() is not None or is_ready(), "SeaweedFS", START_SECONDS)
    return process.poll() is None
