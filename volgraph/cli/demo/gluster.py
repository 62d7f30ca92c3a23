"""`volgraph demo --gluster`: a real GlusterFS volume, opened by name.

The demo starts a private glusterd on a loopback address and creates a volume over six bricks. It writes files without
any GlusterFS library, kills a brick, and reads what was written through a real GlusterFS mount. Each `ok` line is a
real check; the exit status is 1 if any fails.
"""

import errno
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from xml.etree import ElementTree

from volgraph.graph.logs import best_effort, get_logger, ignoring

from .mirror import NAMES_SHOWN, Verdicts, say, step, temporary_workdir

log = get_logger()

PORT = 24007
"""glusterd's standard port. Bricks cannot find it on any other."""
LOGS = Path("/var/log/glusterfs/bricks")
"""Bricks log here regardless of glusterd's configuration."""
PROGRAMS = ("glusterd", "gluster", "glusterfs")
PATIENCE = 30.0
BRICKS = 6
FILES = 40

ABOUT = """\
GlusterFS spreads the files of this volume over two sets of three replicas. volgraph fetches the spec from glusterd by
name, and then connects to the bricks. Everything happens on a loopback address and in a temporary directory. Each
line that says `ok` has been checked."""

PANDAS = """\
import pandas, sys
table = pandas.DataFrame({"day": range(1000), "steps": range(0, 7000, 7)})
table.to_csv(sys.argv[1], index=False)
print("pandas has written", len(table), "lines")
"""

MANAGEMENT = """\
volume management
  type mgmt/glusterd
  option working-directory {workdir}/state
  option run-directory {workdir}/run
  option glusterd-sockfile {workdir}/cli.sock
  option transport-type socket
  option transport.address-family inet
  option transport.socket.bind-address {host}
  option transport.socket.listen-port {port}
end-volume
"""


def demo_gluster() -> int:
    """Run the demo in a temporary directory, which is removed afterwards. Return the exit status.

    Raise ENOENT if GlusterFS is not installed, and EPERM unless run as root.
    """
    missing = [name for name in PROGRAMS if shutil.which(name) is None]
    if missing:
        raise OSError(errno.ENOENT, "this demo needs GlusterFS: apt install glusterfs-server", missing[0])
    if os.geteuid():
        raise OSError(errno.EPERM, "GlusterFS needs root: sudo volgraph demo --gluster")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the cluster is still shut down
    say(ABOUT)
    verdicts = Verdicts()
    with temporary_workdir() as workdir, running_cluster(workdir) as cluster:
        Scenes(workdir, cluster, verdicts).run()
    if verdicts.broken:
        say(f"\n{len(verdicts.broken)} checks failed: {'; '.join(verdicts.broken)}")
        return 1
    say("\nAll checks passed. Next: `volgraph status gluster://HOST/VOLUME` on a cluster of your own.")
    return 0


class Cluster:
    """A glusterd and its CLI socket."""

    def __init__(self, workdir: Path, host: str) -> None:
        self.workdir = workdir
        self.host = host

    def gluster(self, *words: str) -> str:
        """Run the `gluster` CLI and return its output."""
        command = [
            "gluster",
            "--mode=script",
            f"--glusterd-sock={self.workdir}/cli.sock",
            f"--log-file={self.workdir}/log",
        ]
        return typed([*command, *words], self.workdir)


@contextmanager
def running_cluster(workdir: Path) -> Iterator[Cluster]:
    """Run a single-node cluster, and stop all its processes on exit."""
    cluster = Cluster(workdir, free_address())
    for name in ("state", "run"):
        (workdir / name).mkdir()
    (workdir / "glusterd.vol").write_text(MANAGEMENT.format(workdir=workdir, host=cluster.host, port=PORT))
    files = {"-f": "glusterd.vol", "-l": "log", "-p": "glusterd.pid"}
    command = ["glusterd", "-N", *(word for option, name in files.items() for word in (option, f"{workdir}/{name}"))]
    quiet = subprocess.DEVNULL
    daemon = subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=quiet)
    try:
        wait_until(lambda: answers(workdir / "cli.sock"), "glusterd replies")
        yield cluster
    finally:
        with best_effort(log):
            for name in cluster.gluster("volume", "list").split():
                cluster.gluster("volume", "stop", name, "force")  # stops the bricks
        daemon.terminate()
        daemon.wait(PATIENCE)
        for file in LOGS.glob(str(workdir).strip("/").replace("/", "-") + "*"):
            file.unlink()


class Scenes:
    def __init__(self, workdir: Path, cluster: Cluster, verdicts: Verdicts) -> None:
        self._workdir = workdir
        self._cluster = cluster
        self._verdicts = verdicts
        self._url = f"gluster://{cluster.host}/photos"

    def run(self) -> None:
        self._make()
        self._fill()
        self._lose_a_brick()
        self._read_with_gluster()

    def _make(self) -> None:
        step("Create a GlusterFS volume: two sets of three replicas")
        bricks = [f"{self._cluster.host}:{self._workdir}/brick{number}" for number in range(BRICKS)]
        say(f"   $ gluster volume create photos replica 3 {bricks[0]} ... brick{BRICKS - 1}")
        self._cluster.gluster("volume", "create", "photos", "replica", "3", *bricks, "force")
        say("   $ gluster volume start photos")
        self._cluster.gluster("volume", "start", "photos")
        wait_until(lambda: len(self._bricks_up()) == BRICKS, "the bricks run")

    def _fill(self) -> None:
        step("Write to it without GlusterFS's client libraries")
        source = self._workdir / "album"
        source.mkdir()
        for number in range(FILES):
            (source / f"{number}.jpg").write_bytes(os.urandom(20_000))
        self._volgraph("cp", "-r", "album", f"{self._url}:/")
        self._volgraph("ls", f"{self._url}:/album")
        if find_spec("pandas") is None or find_spec("fsspec") is None:
            say("   skipped: writing a table with pandas (pip install pandas fsspec)")
            return
        say(f'   >>> table.to_csv("{self._url}:/steps.csv")')
        say("   " + typed([sys.executable, "-c", PANDAS, f"{self._url}:/steps.csv"], self._workdir).strip())

    def _lose_a_brick(self) -> None:
        step("A brick dies, and the volume stays available")
        os.kill(self._bricks_up()[f"{self._workdir}/brick0"], signal.SIGKILL)
        wait_until(lambda: len(self._bricks_up()) == BRICKS - 1, "glusterd has noticed")
        say(f"   killed: the process of {self._workdir}/brick0")
        (self._workdir / "late").write_text("written while a brick was dead\n")
        self._volgraph("cp", "late", f"{self._url}:/album/late")
        status = self._volgraph("status", self._url)
        self._verdicts.check("volgraph status says so", [] if status.startswith("degraded") else status.splitlines())

    def _read_with_gluster(self) -> None:
        step("Read everything through GlusterFS's own mount")
        there = self._workdir / "mnt"
        there.mkdir()
        try:
            how = [f"--log-file={self._workdir}/mount.log", "--volfile-id=photos"]
            typed(["glusterfs", f"--volfile-server={self._cluster.host}", *how, there], self._workdir)
            wait_until(lambda: os.path.ismount(there), "it is mounted")
        except OSError as error:
            say(f"   skipped: this machine cannot mount ({error.strerror or error})")
            return
        try:
            (self._workdir / "album/late").write_text("written while a brick was dead\n")
            wrong = [
                path.name
                for path in sorted((self._workdir / "album").iterdir())
                if not (there / "album" / path.name).is_file()
                or (there / "album" / path.name).read_bytes() != path.read_bytes()
            ]
            self._verdicts.check("every file is there, byte for byte", wrong)
        finally:
            typed(["umount", "-l", there], self._workdir)

    def _bricks_up(self) -> dict[str, int]:
        """Return the pids of the running bricks, by directory."""
        report = ElementTree.fromstring(self._cluster.gluster("volume", "status", "photos", "--xml"))
        up = [node for node in report.iter("node") if node.findtext("status") == "1"]
        found = {node.findtext("path") or "": int(node.findtext("pid") or 0) for node in up}
        return {path: pid for path, pid in found.items() if path.startswith("/")}

    def _volgraph(self, *words: str) -> str:
        """Run a volgraph command and show its output."""
        say(f"   $ volgraph {' '.join(words)}")
        out = typed([sys.executable, "-m", "volgraph", *words], self._workdir)
        for line in filter(None, out.splitlines()[:NAMES_SHOWN]):
            say(f"     {line}")
        return out


def typed(command: Sequence[str | Path], workdir: Path) -> str:
    """Run a command and return its output. If it fails, raise OSError with its message."""
    ran = subprocess.run(command, cwd=workdir, capture_output=True, text=True, timeout=PATIENCE * 2)
    if ran.returncode:
        raise OSError(errno.EIO, (ran.stderr or ran.stdout).strip(), str(command[0]))
    return ran.stdout


def answers(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe, suppress(FileNotFoundError, ConnectionError):
        probe.connect(str(path))
        return True
    return False


def free_address() -> str:
    """Return a loopback address on which glusterd's port is free. glusterd refuses bricks on 127.0.0.1."""
    for _ in range(100):
        host = f"127.{random.randint(64, 127)}.{random.randint(1, 254)}.{random.randint(1, 254)}"
        with socket.socket() as probe, ignoring(log, errno.EADDRINUSE, errno.EADDRNOTAVAIL):
            probe.bind((host, PORT))
            return host
    raise OSError(errno.EADDRINUSE, f"no loopback address has port {PORT} free")


def wait_until(ready: Callable[[], bool], what: str) -> None:
    """Poll until `ready` returns true, since the other processes send no events."""
    deadline = time.monotonic() + PATIENCE
    while not ready():
        if time.monotonic() > deadline:
            raise TimeoutError(errno.ETIMEDOUT, f"timed out after {PATIENCE:g} s, waiting until {what}")
        time.sleep(0.05)
