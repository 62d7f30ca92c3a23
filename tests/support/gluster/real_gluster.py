"""A real GlusterFS on loopback, in a temporary directory: bricks (`glusterfsd`), FUSE mounts (`glusterfs`)
and self-heal daemons (`glustershd`).

Each process runs in the foreground (-N) and in its own process group, so that the test can signal it. On exit, a
`Gluster` stops all its processes in reverse order:

    with Gluster(tmp_path) as gluster:
        bricks = [gluster.brick("b0"), gluster.brick("b1")]
        mount = gluster.mount("mnt", replicate_volfile([brick.remote for brick in bricks]))
        bricks[1].kill()
        (mount.path / "file").write_text("still there")
"""

import errno
import os
import random
import shutil
import signal
import socket
import subprocess
import unittest
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Literal

import attrs

from tests.support.gluster.volfiles import Option, brick_volfile
from tests.support.waiting import HANG_SECONDS, wait_until

STOP_SECONDS = 5.0
"""Grace period between SIGTERM and SIGKILL."""
PROBE_SECONDS = 5.0
PROGRAM_SECONDS = 300.0
"""Guards against a hang of a program that works through a whole tree in a mount."""

WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
"""Each pytest worker has its own ports, because a killed brick restarts on the same one."""

_ports_given: set[int] = set()


class Missing(unittest.SkipTest):
    """A required program cannot run here. This skips a test; a benchmark reports it and continues."""

    def __init__(self, program: str, why: str = "not installed") -> None:
        super().__init__(f"NOT RUN: {program} ({why})")


def require_gluster(workdir: Path) -> None:
    """Raise `Missing` unless GlusterFS is installed, the user is root, and `trusted.*` xattrs work."""
    for program in ("glusterfsd", "glusterfs"):
        if shutil.which(program) is None:
            raise Missing(program)
    if os.geteuid() != 0:
        raise Missing("glusterfsd", "needs root")
    try:
        os.setxattr(workdir, "trusted.volgraph-probe", b"1")
        os.removexattr(workdir, "trusted.volgraph-probe")
    except OSError as error:
        if error.errno not in {errno.EPERM, errno.EOPNOTSUPP}:
            raise
        raise Missing("glusterfsd", "no trusted xattrs in the temporary directory") from None


def run_command(*command: str | Path) -> str:
    """Run a command and return its output. Unlike a system call of the test, it can be killed if a mount hangs."""
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=PROGRAM_SECONDS).stdout


def require_fuse() -> None:
    """Raise `Missing` if `/dev/fuse` cannot be opened."""
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError as error:
        raise Missing("glusterfs", f"/dev/fuse: {error.strerror}") from None


def free_port() -> int:
    """Return a new loopback port. It is outside the ephemeral range, where a probe could connect to itself."""
    for port in random.sample(range(20000 + WORKER, 30000, WORKERS), 100):
        if port in _ports_given:
            continue
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            _ports_given.add(port)
            return port
    raise OSError(errno.EADDRINUSE, "no free port between 20000 and 29999")


@attrs.define(eq=False)
class Daemon:
    """A GlusterFS process, with its volfile and log in `workdir`."""

    name: str
    workdir: Path
    process: subprocess.Popen[bytes] | None = attrs.field(default=None, init=False)

    @property
    def volfile(self) -> Path:
        return self.workdir / f"{self.name}.vol"

    @property
    def log(self) -> Path:
        return self.workdir / f"{self.name}.log"

    @property
    def pid(self) -> int:
        assert self.process is not None, f"{self.name} is not running"
        return self.process.pid

    def run(self, *command: str | Path) -> None:
        """Start the process in its own process group, without waiting until it is ready."""
        assert self.process is None, f"{self.name} is running"
        foreground = [*command, "-N", "-f", self.volfile, "-l", self.log]
        with self.workdir.joinpath(f"{self.name}.out").open("ab") as output:
            self.process = subprocess.Popen(
                foreground, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )

    def check_alive(self) -> None:
        """Raise RuntimeError with the tail of the log if the process has exited."""
        assert self.process is not None
        if (status := self.process.poll()) is not None:
            log = self.log.read_text(errors="replace") if self.log.exists() else ""
            raise RuntimeError(f"{self.name} exited with status {status}:\n" + "\n".join(log.splitlines()[-15:]))

    def signal(self, number: int) -> None:
        """Signal the process group, if it still exists."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, number)

    def freeze(self) -> None:
        """Simulate a hung machine with SIGSTOP, and wait until all threads have stopped."""
        self.signal(signal.SIGSTOP)
        wait_until(lambda: all(state in "TZ" for state in self._thread_states()), f"{self.name} to stop")

    def thaw(self) -> None:
        self.signal(signal.SIGCONT)

    def _thread_states(self) -> list[str]:
        return [
            stat.read_text().rpartition(")")[2].split()[0] for stat in Path(f"/proc/{self.pid}/task").glob("*/stat")
        ]

    def kill(self) -> None:
        """Simulate a crash with SIGKILL, if the process is running."""
        if self.process is not None:
            self.signal(signal.SIGKILL)
            self.process.wait(HANG_SECONDS)
            self.process = None

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL after `STOP_SECONDS`."""
        if self.process is not None:
            self.signal(signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_SECONDS)
            self.kill()


@attrs.define(eq=False)
class Brick(Daemon):
    """A real brick over `directory`. After kill() or stop(), start() brings it back on the same port."""

    directory: Path
    port: int = attrs.field(factory=free_port)
    cache_invalidation: bool = False
    transport: Mapping[str, Option] = attrs.field(factory=dict)
    """More options of its protocol/server, such as those of TLS."""

    @property
    def remote(self) -> tuple[int, str]:
        """Port and remote-subvolume, as a client needs them."""
        return self.port, str(self.directory)

    def start(self) -> None:
        # features/index starts before storage/posix, and needs its directory.
        self.directory.joinpath(".glusterfs/indices").mkdir(parents=True, exist_ok=True)
        self.volfile.write_text(brick_volfile(self.directory, self.port, self.cache_invalidation, self.transport))
        self.run(
            "glusterfsd",
            *("-p", self.workdir / f"{self.name}.pid"),
            *("--brick-name", self.directory),
            *("--brick-port", str(self.port)),
            *("--process-name", "brick"),
        )
        wait_until(self.listens, f"{self.name} to listen on port {self.port}")

    def listens(self) -> bool:
        self.check_alive()
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), timeout=1):
            return True
        return False


type KernelCache = Literal["nothing", "contents", "all"]
CACHE_OPTIONS: dict[KernelCache, tuple[str, ...]] = {
    "nothing": ("--attribute-timeout=0", "--entry-timeout=0", "--fopen-keep-cache=off"),
    "contents": ("--attribute-timeout=0", "--entry-timeout=0"),
    "all": (),
}
"""Mount options for each level of kernel caching.

A mount that sees a new mtime invalidates the page cache asynchronously, so on a busy machine that read may still return
old data. A test that caches contents must therefore wait for the new ones.
"""


@attrs.define(eq=False)
class Mount(Daemon):
    """A FUSE mount of a client volfile."""

    path: Path
    spec: str
    kernel_cache: KernelCache = attrs.field(default="nothing", kw_only=True)

    def start(self) -> None:
        self.launch()
        wait_until(self.responds, f"the mount at {self.path}")

    def launch(self) -> None:
        """Start the client, without waiting until the mount responds."""
        self.path.mkdir(exist_ok=True)
        self.volfile.write_text(self.spec)
        self.run("glusterfs", "--process-name", "fuse", *CACHE_OPTIONS[self.kernel_cache], self.path)

    def responds(self) -> bool:
        """Return whether the mount responds. The probe is a subprocess, which can be killed if a brick hangs."""
        self.check_alive()
        if not os.path.ismount(self.path):
            return False
        try:
            probe = subprocess.run(["stat", "-f", self.path], capture_output=True, timeout=PROBE_SECONDS)
        except subprocess.TimeoutExpired:
            return False
        return probe.returncode == 0

    def stop(self) -> None:
        """Unmount first, because a client that exits earlier leaves a dead mount."""
        try:
            self.unmount()
        finally:
            super().stop()

    def kill(self) -> None:
        super().kill()
        self.unmount()

    def unmount(self) -> None:
        if is_mount_point(self.path):
            subprocess.run(["umount", "-l", self.path], check=True, capture_output=True, timeout=HANG_SECONDS)


@attrs.define(eq=False)
class HealDaemon(Daemon):
    """glustershd, which heals the entries of the bricks' indices once it reaches all bricks."""

    spec: str

    def start(self) -> None:
        self.volfile.write_text(self.spec)
        self.run("glusterfs", "--process-name", "glustershd", "--client-pid=-6")


def is_mount_point(path: Path) -> bool:
    """Consult the kernel's mount table, because `stat` fails on a dead mount."""
    escaped = str(path).replace("\\", r"\134").replace(" ", r"\040")
    return any(line.split()[1] == escaped for line in Path("/proc/self/mounts").read_text().splitlines())


@attrs.define(eq=False)
class Gluster:
    """Owns the GlusterFS processes of one test, whose files are below `workdir`."""

    workdir: Path
    _owned: ExitStack = attrs.field(factory=ExitStack, init=False)

    def __enter__(self) -> Gluster:
        require_gluster(self.workdir)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._owned.close()

    def brick(
        self,
        name: str,
        directory: Path | None = None,
        cache_invalidation: bool = False,
        transport: Mapping[str, Option] | None = None,
    ) -> Brick:
        """Start a brick on a directory, by default a new one called `name`."""
        brick = Brick(
            name,
            self.workdir,
            directory or self.workdir / name,
            cache_invalidation=cache_invalidation,
            transport=transport or {},
        )
        self._own(brick)
        brick.start()
        return brick

    def mount(self, name: str, spec: str, kernel_cache: KernelCache = "nothing") -> Mount:
        """Mount a client volfile. Its last volume is the top."""
        require_fuse()
        mount = Mount(name, self.workdir, self.workdir / name, spec, kernel_cache=kernel_cache)
        self._own(mount)
        mount.start()
        return mount

    def heal_daemon(self, name: str, spec: str) -> HealDaemon:
        """Start a self-heal daemon with a `heal_daemon_volfile`."""
        daemon = HealDaemon(name, self.workdir, spec)
        self._own(daemon)
        daemon.start()
        return daemon

    def _own(self, daemon: Daemon) -> None:
        """Register the cleanup before the start, so that a failed start is cleaned up."""
        self._owned.callback(daemon.stop)
