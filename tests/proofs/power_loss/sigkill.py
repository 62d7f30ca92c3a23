"""Kill a process with SIGKILL while it changes a brick, and check the brick with the crash oracle.

    report = kill_workers("xattr", scratch, seed=1, kills=20)
    assert not report.violations

A fork server starts one worker per trial. The worker runs a sequence of fops that depends only on a seed, and
records the number of the current one. Every earlier fop must have taken effect, and the current one wholly or not at
all. The same fops run on a reference brick to compute the expected state.
"""

import mmap
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.proofs.power_loss.oracle import Expected
from tests.proofs.power_loss.session import MINUS_ONE, Session, Step, opened
from tests.proofs.power_loss.states import Report, Violation, check_brick
from tests.proofs.power_loss.view import view
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import ROOT_GFID
from volgraph.graph.runtime.syscalls import Disk

FOPS_MAX = 400
"""The number of fops after which a worker idles until it is killed."""
DELAY_MAX = 0.02
"""The maximum seconds that a worker runs before the kill."""

_SERVER_CODE = "from tests.proofs.power_loss.sigkill import serve; serve()"


class RandomWorkload:
    """Runs random fops on a few paths. The same seed gives the same sequence."""

    def __init__(self, session: Session, seed: int) -> None:
        self._session = session
        self._rng = random.Random(f"{seed}/fops")
        self._created = 0

    def step(self) -> None:
        rng, session = self._rng, self._session
        path, other = self._path(), self._path()
        gfid = f"g{rng.randrange(self._created + 1)}"
        choice = rng.randrange(14)
        if choice < 3:
            self._created += 1
            session.create(path, f"g{self._created}", pending=choice == 0)
        elif choice == 3:
            session.mkdir(rng.choice("uvw"), f"d{rng.choice('uvw')}")
        elif choice in (4, 5):
            session.rename(path, other)
        elif choice == 6:
            session.rename(rng.choice("uvw"), rng.choice("uvw"))
        elif choice == 7:
            session.link(gfid, path)
        elif choice in (8, 9):
            session.unlink(path)
        elif choice == 10:
            session.rmdir(rng.choice("uvw"), tree=rng.random() < 0.5)
        elif choice == 13:
            self._created += 1
            session.create_inline(path, f"g{self._created}", b"whole")
        elif choice == 11:
            session.write(gfid, b"x" * rng.randrange(9), rng.randrange(4))
        else:
            session.blame(gfid, MINUS_ONE if rng.random() < 0.5 else b"\0\0\0\1" * 3)

    def _path(self) -> str:
        name = self._rng.choice("abc")
        return name if self._rng.random() < 0.6 else f"d{self._rng.choice('uvw')}/{name}"


def serve() -> None:
    """Run the fork server.

    For each input line `mode seed directory file`, fork a worker and print its pid. Reap it at the next empty line.
    """
    for line in sys.stdin:
        mode, seed, directory, file = line.split()
        pid = os.fork()
        if not pid:
            _work(mode, int(seed), directory, file)
        print(pid, flush=True)
        sys.stdin.readline()
        os.waitpid(pid, 0)
        print(flush=True)


def _work(mode: str, seed: int, directory: str, file: str) -> None:
    with (
        open(file, "r+b") as shared,
        mmap.mmap(shared.fileno(), 8) as progress,
        opened(directory, mode, Disk()) as brick,
    ):
        workload = RandomWorkload(Session(brick), seed)
        for number in range(1, FOPS_MAX):
            progress[:8] = number.to_bytes(8, "big")
            workload.step()
        signal.pause()


def kill_workers(mode: str, scratch: str, seed: int, kills: int) -> Report:
    """Kill workers until `kills` of them were interrupted mid-workload, or a violation is found."""
    report, started = Report(), time.perf_counter()
    rng = random.Random(seed)
    with _fork_server() as server:
        while report.distinct < kills and not report.violations:
            directory = tempfile.mkdtemp(dir=scratch)
            try:
                _kill_one(server, mode, rng.randrange(1 << 30), rng.random() * DELAY_MAX, Path(directory), report)
            finally:
                shutil.rmtree(directory)
    report.seconds = time.perf_counter() - started
    return report


@contextmanager
def _fork_server() -> Iterator[subprocess.Popen[str]]:
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [sys.executable, "-c", _SERVER_CODE], stdin=pipe, stdout=pipe, text=True, bufsize=1
    ) as server:
        try:
            yield server
        finally:
            assert server.stdin is not None
            server.stdin.close()


def _kill_one(server: subprocess.Popen[str], mode: str, seed: int, delay: float, workdir: Path, report: Report) -> None:
    assert server.stdin is not None
    assert server.stdout is not None
    progress = workdir / "at"
    progress.write_bytes(bytes(8))
    (workdir / "brick").mkdir()
    server.stdin.write(f"{mode} {seed} {workdir}/brick {progress}\n")
    pid = int(server.stdout.readline())
    deadline = time.perf_counter() + HANG_SECONDS
    while not any(progress.read_bytes()) and time.perf_counter() < deadline:
        time.sleep(0.0005)
    time.sleep(delay)
    os.kill(pid, signal.SIGKILL)
    server.stdin.write("\n")
    server.stdout.readline()
    number = int.from_bytes(progress.read_bytes(), "big")
    assert number, "the worker did not start"
    expected = _expected(mode, seed, number, workdir / "reference")
    report.workloads += 1
    report.states += 1
    report.distinct += number < FOPS_MAX - 1  # otherwise the worker was idle
    found = list(check_brick(str(workdir / "brick"), mode, Disk(), expected))
    report.violations += [Violation(f"seed {seed}", mode, f"killed in fop {number}", fault) for fault in found]


def _expected(mode: str, seed: int, number: int, directory: Path) -> Expected:
    """Compute the brick's states before and after the interrupted fop."""
    directory.mkdir()
    with opened(str(directory), mode, Disk()) as brick:
        workload = RandomWorkload(Session(brick), seed)
        for _ in range(number - 1):
            workload.step()
        before = view(brick)
        steps = [Step(0, before, ("all", ROOT_GFID))]
        workload.step()
        return Expected(steps, Step(1, view(brick)), killed=True, has_sidecar=False)
