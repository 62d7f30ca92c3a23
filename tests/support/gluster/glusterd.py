"""A GlusterFS cluster of one machine: a real glusterd, and the bricks and healer that it starts.

It has its own loopback address, directory and socket. glusterd refuses bricks on 127.0.0.1 and on localhost, but
takes any other address of the loopback network:

    with running_cluster(tmp_path) as cluster:
        photos = cluster.volume("photos", "replica", "3", bricks=3)
        volgraph.open_sync(photos.url)
"""

import os
import random
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from xml.etree import ElementTree

import attrs

from tests.support.gluster.real_gluster import STOP_SECONDS, WORKER, Daemon, Missing, require_gluster
from tests.support.gluster.volfiles import volume
from tests.support.waiting import wait_until

PORT = 24007
BRICK_PORTS = range(10000 + 500 * WORKER, 10500 + 500 * WORKER)
"""Reserved for glusterd, which checks that a port is free some time before its brick binds it."""
LOGS = Path("/var/log/glusterfs/bricks")
"""Bricks that glusterd starts log here, regardless of its options."""


@attrs.define(eq=False)
class Volume:
    """A volume of the cluster. `bricks` are its directories, in order."""

    name: str
    cluster: Cluster
    bricks: list[Path]

    @property
    def url(self) -> str:
        return f"gluster://{self.cluster.host}/{self.name}"

    @property
    def volfile(self) -> str:
        """The volfile that glusterd serves to remote clients."""
        return (self.cluster.workdir / "state/vols" / self.name / f"{self.name}.tcp-fuse.vol").read_text()

    def set(self, **options: str) -> None:
        """`set(performance_write_behind="off")`: the first underscore stands for the dot, the others for hyphens."""
        pairs = ((key.replace("_", ".", 1).replace("_", "-"), value) for key, value in options.items())
        self.cluster.gluster("volume", "set", self.name, *(word for pair in pairs for word in pair))

    def start(self) -> None:
        """Start the stopped bricks, and wait until all are running."""
        self.cluster.gluster("volume", "start", self.name, "force")
        wait_until(lambda: len(self.pids()) == len(self.bricks), f"the bricks of {self.name} to start")

    def kill_brick(self, number: int) -> None:
        """Kill a brick, and wait until glusterd has noticed.

        The pid file is removed, because glusterd would not restart a brick that remains a zombie.
        """
        pid = self.pids()[self.bricks[number]]
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: self.bricks[number] not in self.pids(), f"glusterd to notice the exit of brick {number}")
        for file in self.cluster.workdir.glob("run/**/*.pid"):
            if file.read_text().strip() == str(pid):
                file.unlink()

    def pids(self) -> dict[Path, int]:
        """Return the pids of the running bricks, as glusterd reports them."""
        status = ElementTree.fromstring(self.cluster.gluster("volume", "status", self.name, "--xml"))
        up = {node.findtext("path"): node for node in status.iter("node") if node.findtext("status") == "1"}
        return {brick: int(up[str(brick)].findtext("pid") or 0) for brick in self.bricks if str(brick) in up}


@attrs.define(eq=False)
class Cluster(Daemon):
    host: str = attrs.field(factory=lambda: free_address())

    def start(self) -> None:
        for name in ("state", "run", "bricks"):
            (self.workdir / name).mkdir(exist_ok=True)
        options: dict[str, str | int | Path] = {
            "working-directory": self.workdir / "state",
            "run-directory": self.workdir / "run",
            "glusterd-sockfile": self.workdir / "cli.sock",
            "transport-type": "socket",
            "transport.address-family": "inet",
            "transport.socket.bind-address": self.host,
            "transport.socket.listen-port": PORT,
            "base-port": BRICK_PORTS[0],
            "max-port": BRICK_PORTS[-1],
        }
        self.volfile.write_text(volume("management", "mgmt/glusterd", options))
        self.run("glusterd", "-p", self.workdir / "glusterd.pid")
        wait_until(self._is_listening, "glusterd to listen")

    def _is_listening(self) -> bool:
        """Probe the CLI socket directly, because `gluster` waits for seconds if it gets no reply."""
        self.check_alive()
        with socket.socket(socket.AF_UNIX) as probe, suppress(OSError):
            probe.connect(str(self.workdir / "cli.sock"))
            return True
        return False

    def gluster(self, *words: str | Path) -> str:
        """Run the `gluster` command, and return its output. Raise RuntimeError if it fails."""
        command = ["gluster", "--mode=script", f"--glusterd-sock={self.workdir}/cli.sock", f"--log-file={self.log}.cli"]
        done = subprocess.run([*command, *words], capture_output=True, text=True, timeout=60)
        if done.returncode:
            raise RuntimeError(f"gluster {' '.join(map(str, words))}: {done.stdout}{done.stderr}")
        return done.stdout

    def volume(self, name: str, *kind: str, bricks: int, start: bool = True, **options: str) -> Volume:
        """Create a volume: `cluster.volume("photos", "replica", "3", bricks=3)`. See `Volume.set` for `options`."""
        created = Volume(name, self, [self.workdir / "bricks" / f"{name}{number}" for number in range(bricks)])
        self.gluster("volume", "create", name, *kind, *(f"{self.host}:{brick}" for brick in created.bricks), "force")
        if options:
            created.set(**options)
        if start:
            created.start()
        return created

    def stop(self) -> None:
        """Stop glusterd first, so that it restarts nothing, and then the processes that it started."""
        super().stop()
        pids = self.started_pids()
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        while any(map(is_alive, pids)) and time.monotonic() < deadline:
            time.sleep(0.02)
        for pid in filter(is_alive, pids):
            os.kill(pid, signal.SIGKILL)
        for log in LOGS.glob(str(self.workdir / "bricks").strip("/").replace("/", "-") + "*"):
            log.unlink()

    def started_pids(self) -> list[int]:
        """Return the processes that fetch their volfiles from this glusterd, whose address is unique."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                words = process.joinpath("cmdline").read_bytes().split(b"\0")
                if words[0].startswith(b"/usr/sbin/gluster") and self.host.encode() in words:
                    found.append(int(process.name))
        return found


def is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def free_address() -> str:
    """Return a loopback address on which glusterd's port is free. Bricks expect the default port."""
    for _ in range(100):
        host = f"127.{random.randint(64, 127)}.{random.randint(1, 254)}.{random.randint(1, 254)}"
        with socket.socket() as probe, suppress(OSError):
            probe.bind((host, PORT))
            return host
    raise Missing("glusterd", f"no loopback address with a free port {PORT}")


@contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    """Start a cluster, or raise `Missing` if it cannot run here."""
    require_gluster(directory)
    for program in ("glusterd", "gluster"):
        if shutil.which(program) is None:
            raise Missing(program)
    cluster = Cluster("glusterd", directory)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
