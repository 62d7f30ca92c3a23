"""Mount a mirror with `volgraph mount`, beside a plain directory for comparison.

A watchdog aborts the mount when a test has run for `TIMEOUT_SECONDS`, so that no test can hang on it.
"""

import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs
import pytest

from tests.support.cases import soak_except
from tests.support.gluster.our_server import start_process
from tests.support.gluster.volfiles import Option, volume
from tests.support.rules import BLAME, BLAME_PAIR, STRICT
from tests.support.waiting import wait_until

TIMEOUT_SECONDS = 90.0
NEW_MIRROR_MESSAGE = (
    "initialized a new mirror on a and b\nhint: if you expected existing data, check that the disks are mounted\n"
)
VOLGRAPH = (sys.executable, "-m", "volgraph")


def bricks(names: str) -> str:
    """Return the spec of one posix brick per letter, on the directory of that name."""
    return "".join(volume(name, "storage/posix", {"directory": f"{{workdir}}/{name}"}) for name in names)


def afr_volume(name: str, children: str) -> str:
    return volume(name, "cluster/afr", {}, *children)


def blame_volume(name: str, children: str) -> str:
    return volume(name, "cluster/afr", BLAME_PAIR if len(children) == 2 else BLAME, *children)


def recommended_volume(more: Mapping[str, Option] | None = None) -> str:
    """Return a strict mirror of a, b and c, which is named `mirror`. `more` are further options."""
    return volume("mirror", "cluster/afr", {**STRICT, **(more or {})}, *"abc")


MIRROR = bricks("ab") + afr_volume("mirror", "ab")
UNIFY = bricks("abcdef") + afr_volume("first", "ab") + afr_volume("second", "cd") + afr_volume("names", "ef")
UNIFY += volume("all", "cluster/unify", {"namespace": "names", "scheduler": "rr"}, "first", "second")
RECOMMENDED = bricks("abc") + recommended_volume()
STACKS = (
    "disks",
    "a disk and a server",
    "a unify of mirrors",
    "recommended disks",
    "recommended servers",
)


def stack_cases(*ci: str) -> list[object]:
    """Return `STACKS` as parameters. CI runs those given, and `make nightly` the others except the last."""
    return soak_except(
        STACKS, ci=ci, nightly=["disks", "a disk and a server", "a unify of mirrors", "recommended disks"]
    )


def require_fuse() -> None:
    if not os.path.exists("/dev/fuse"):
        pytest.skip("NOT RUN: /dev/fuse, for volgraph mount")
    if os.geteuid():
        pytest.skip("NOT RUN: volgraph mount, as root")


def volgraph(*args: str | Path, seconds: float = 60) -> subprocess.CompletedProcess[str]:
    """Run a command in another process."""
    command = [*VOLGRAPH, *map(str, args)]
    with start_process(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            output = process.communicate(timeout=seconds)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, *output)


@attrs.define(eq=False)
class Mounted:
    """`path` is the mount, `plain` a directory on the same disk."""

    workdir: Path
    process: subprocess.Popen[str]
    steps: int = 0
    """A test with many subtests increments this to restart the watchdog's timer."""
    aborted_in: str = ""
    """The test that took too long."""

    @property
    def path(self) -> Path:
        """The mount point. After an abort it is a plain directory, in which later tests would wrongly pass."""
        assert not self.aborted_in, f"the mount was aborted in {self.aborted_in}"
        return self.workdir / "mnt"

    @property
    def plain(self) -> Path:
        return self.workdir / "plain"

    @property
    def log(self) -> str:
        return (self.workdir / "log").read_text()

    @property
    def spec(self) -> Path:
        return self.workdir / "mirror.vol"

    def lose_b(self) -> None:
        """Move the brick b away, and wait until the mount has noticed."""
        self._move("b", "lost", "replica b went offline")

    def restore_b(self) -> None:
        self._move("lost", "b", "replica b is back online")

    def _move(self, old: str, new: str, message: str) -> None:
        before = self.log.count(message)
        (self.workdir / old).rename(self.workdir / new)
        wait_until(lambda: self.log.count(message) > before, f"the mount to log '{message}'")

    def interrupt(self) -> int:
        """Send SIGINT, and return the exit status."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(TIMEOUT_SECONDS)


def prepare_workdir(workdir: Path, spec: str = MIRROR) -> Path:
    for name in ("a", "b", "c", "d", "e", "f", "mnt", "plain"):
        (workdir / name).mkdir(exist_ok=True)
    (workdir / "mirror.vol").write_text(spec.format(workdir=workdir))
    return workdir


def open_to_all(workdir: Path) -> Path:
    """Let other users reach a directory, which pytest creates as private."""
    for path in (workdir, *workdir.parents):
        if "pytest" in str(path):
            path.chmod(0o755)
    return workdir


@contextmanager
def served(workdir: Path, names: str, changed: Callable[[str], str] = str) -> Iterator[str]:
    """Run `volgraph serve` with one brick per letter. Yield the spec of their clients, which have the same names."""
    allowed = {f"auth.addr.{name}.allow": "127.0.0.1" for name in names}
    spec = changed(bricks(names)) + volume("server", "protocol/server", {"listen-port": 0, **allowed}, *names)
    (prepare_workdir(workdir) / "served.vol").write_text(spec.format(workdir=workdir))
    server = start_process([*VOLGRAPH, "serve", str(workdir / "served.vol")], stdout=subprocess.PIPE, text=True)
    try:
        assert server.stdout is not None
        address = {"remote-host": "127.0.0.1", "remote-port": re.findall(r":(\d+)", server.stdout.readline())[0]}
        yield "".join(volume(name, "protocol/client", {**address, "remote-subvolume": name}) for name in names)
    finally:
        server.terminate()
        server.communicate(timeout=TIMEOUT_SECONDS)


@contextmanager
def mounted(workdir: Path, *options: str, spec: str = MIRROR, program: Sequence[str] = VOLGRAPH) -> Iterator[Mounted]:
    require_fuse()
    prepare_workdir(workdir, spec)
    command = [*program, "mount", *options, str(workdir / "mirror.vol"), str(workdir / "mnt")]
    with open(workdir / "log", "w") as log:
        process = start_process(command, stdout=subprocess.PIPE, stderr=log, text=True)
    mount, finished = Mounted(workdir, process), threading.Event()
    watchdog = threading.Thread(target=abort_on_timeout, args=[mount, finished])
    try:
        assert process.stdout is not None
        assert "is mounted" in process.stdout.readline(), (workdir / "log").read_text()
        watchdog.start()
        yield mount
    finally:
        finished.set()
        if process.poll() is None:
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        abort(workdir / "mnt")
        process.stdout.close()


@contextmanager
def stack_mounted(stack: str, workdir: Path, *options: str) -> Iterator[Mounted]:
    """Mount one of `STACKS`. In each, the directories a and b are replicas of one mirror."""
    with ExitStack() as exits:
        spec = _with_fast_health_check(UNIFY if stack == "a unify of mirrors" else MIRROR)
        if stack == "a disk and a server":
            spec = (
                bricks("a")
                + exits.enter_context(served(workdir, "b", _with_fast_health_check))
                + afr_volume("mirror", "ab")
            )
        elif stack == "recommended disks":
            spec = _with_fast_health_check(RECOMMENDED)
        elif stack == "recommended servers":
            spec = exits.enter_context(served(workdir, "abc", _with_fast_health_check))
            spec += recommended_volume()
        yield exits.enter_context(mounted(workdir, *options, spec=spec))


def _with_fast_health_check(spec: str) -> str:
    """Make brick b notice promptly that its directory is gone."""
    return spec.replace("{workdir}/b\n", "{workdir}/b\n  option health-check-interval 0.2\n")


@contextmanager
def flapping_replica(mount: Mounted, seconds: float = 1.0) -> Iterator[None]:
    """Take the replica b offline and bring it back, at least once. Each state lasts `seconds` after it is noticed."""
    finished = threading.Event()

    def cycle() -> None:
        while True:
            for change in (mount.lose_b, mount.restore_b):
                finished.wait(seconds)
                change()
            if finished.is_set():
                return

    with ThreadPoolExecutor(1) as thread:
        cycling = thread.submit(cycle)
        try:
            yield
        finally:
            finished.set()
        cycling.result()


def abort_on_timeout(mount: Mounted, finished: threading.Event) -> None:
    """Abort the mount if a test takes too long. Each test that shares the mount gets the full timeout."""
    test, begun = None, time.monotonic()
    while not finished.wait(0.5):
        running = os.environ.get("PYTEST_CURRENT_TEST")
        if (running, mount.steps) != test:
            test, begun = (running, mount.steps), time.monotonic()
        elif running and time.monotonic() > begun + TIMEOUT_SECONDS:  # a benchmark may take longer
            mount.aborted_in = running
            abort(mount.workdir / "mnt")
            return


def abort(directory: Path) -> None:
    """Force an unmount. Blocked calls fail."""
    ctypes.CDLL(None).umount2(os.fsencode(directory), 3)


def errno_of(call: Callable[..., object], *args: object) -> int:
    """Return the errno of a call, or 0 if it succeeds."""
    try:
        call(*args)
    except OSError as error:
        return error.errno or -1
    return 0


def wait_for_lock_request(pid: int, directory: Path) -> None:
    """Wait until the mount has read the request of a process whose next blocking call is a lock."""
    stat = Path(f"/proc/{pid}/stat")
    wait_until(lambda: stat.read_text().rpartition(")")[2].split()[0] == "S", "the process to block")
    os.statvfs(directory)  # the kernel hands out requests in order


def python(program: str, *args: str | Path | int) -> subprocess.CompletedProcess[str]:
    """Run Python source in a new process."""
    command = [sys.executable, "-I", "-c", program, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


def shell(script: str, *args: Path, user: int, groups: Sequence[int] = ()) -> subprocess.CompletedProcess[str]:
    """Run a shell script with arguments as another user."""
    command = ["/bin/sh", "-c", script, "sh", *map(str, args)]
    credentials = {"user": user, "group": user, "extra_groups": groups}
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **credentials)
