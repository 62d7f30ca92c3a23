"""Power loss of storage/posix: rebuilds every state in which a disk may be left, and starts a brick on it.

    report = explore(recordings("xattr", scratch), scratch, seed=1, limit=40)
    assert not report.violations

A workload runs on a `RecordingDisk`. A crash can follow any system call. If only the process dies, every effect
survives. After a power loss, a legal subset of the unsynced effects survives. The restarted brick must
keep all that was synced. Anything else may be old or new, but each object's gfid, handle and entries must agree.
"""

import os
import random
import shutil
import sqlite3
import stat as mode_bits
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

import attrs

from tests.proofs.power_loss.oracle import Expected
from tests.proofs.power_loss.session import BOOT, Recorded, opened
from tests.proofs.power_loss.view import View, heal_index, view
from tests.support.storage.crash_states import crash_states, image_key, log_until, rebuild
from tests.support.storage.recording_disk import RecordingDisk
from volgraph.graph import ROOT_GFID, Gfid
from volgraph.graph.runtime.syscalls import Disk
from volgraph.testing.crash.model import Image, Log
from volgraph.translators.storage.posix import Posix
from volgraph.translators.storage.posix.disk.recovery import sweep

NEXT_BOOT = "next boot"
LAST_BOOT = "the boot after"


def scratch_directory() -> str | None:
    """Return a tmpfs directory if it supports a brick's xattrs, or None for the default temporary directory."""
    with suppress(OSError), tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        os.setxattr(directory, "user.probe" if os.geteuid() else "trusted.probe", b"1")
        return "/dev/shm"
    return None


@attrs.define
class Violation:
    workload: str
    mode: str
    crash: str
    fault: str

    def __str__(self) -> str:
        return f"{self.workload} [{self.mode}] {self.crash}: {self.fault}"


@attrs.define
class Report:
    workloads: int = 0
    states: int = 0
    """The number of crash states generated, including duplicates."""
    distinct: int = 0
    """The states that were rebuilt and started."""
    crashes_in_recovery: int = 0
    violations: list[Violation] = attrs.field(factory=list)
    seconds: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.workloads} workloads, {self.states} states, {self.distinct} distinct, {self.crashes_in_recovery} of"
            f" them crashes during recovery, {len(self.violations)} violations, {self.seconds:.1f} s"
        )


@attrs.frozen
class Crash:
    """A crash after `calls` system calls: a power loss that keeps the effects `kept`, or a killed process."""

    calls: int
    kept: frozenset[int]
    torn: int | None = None
    killed: bool = False

    def describe(self, log: Log) -> str:
        if self.killed:
            return f"killed after call {self.calls}"
        lost = [number for number in range(log.made(self.calls)) if number not in self.kept]
        what = "; ".join(_describe_effect(log, number) for number in lost[:12])
        torn = "" if self.torn is None else f", torn: {_describe_effect(log, self.torn)}"
        return f"power lost after call {self.calls}, without {len(lost)} effects ({what}){torn}"


def _describe_effect(log: Log, number: int) -> str:
    return ", ".join(
        f"{key[0]} {' '.join(str(part) for part in key[1:])}={str(value)[:60]}" if key[0] != "database" else "commit"
        for key, value in log.effects[number].changes.items()
    )


def crashes(recorded: Recorded, rng: random.Random, limit: int, exhaustive_max: int = 64) -> Iterator[Crash]:
    """Yield every process crash, and at most `limit` power losses."""
    log, last = recorded.log, recorded.steps[-1].calls
    for calls in range(recorded.first, last + 1):
        yield Crash(calls, frozenset(range(log.made(calls))), killed=True)
    found: dict[Crash, None] = {}
    for calls in range(last, recorded.first - 1, -1):
        for kept, torn in crash_states(log, calls, rng, limit // 4, exhaustive_max):
            found[Crash(calls, frozenset(kept), torn)] = None
    candidates = list(found)
    yield from candidates if len(candidates) <= limit else rng.sample(candidates, limit)


def explore(
    recordings: Iterable[Recorded],
    scratch: str,
    seed: int,
    limit: int,
    recovery_crashes: int = 1,
    stop_at_first: bool = False,
) -> Report:
    """Check every process crash and at most `limit` power losses per workload.

    `recovery_crashes` is the number of recoveries per workload that are interrupted by a second crash.
    """
    report, started = Report(), time.perf_counter()
    for recorded in recordings:
        rng = random.Random(f"{seed}/{recorded.name}/{recorded.mode}")
        _Trial(recorded, scratch, rng, report).run(limit, recovery_crashes, stop_at_first)
        report.workloads += 1
        if stop_at_first and report.violations:
            break
    report.seconds = time.perf_counter() - started
    return report


@attrs.define(eq=False)
class _Trial:
    """One workload, its crashes, and the outcomes."""

    recorded: Recorded
    scratch: str
    rng: random.Random
    report: Report
    _visited: set[object] = attrs.field(factory=set)

    def run(self, limit: int, recovery_crashes: int, stop_at_first: bool) -> None:
        candidates = list(crashes(self.recorded, self.rng, limit))
        crash_again = set(self.rng.sample(range(len(candidates)), min(recovery_crashes, len(candidates))))
        for number, crash in enumerate(candidates):
            self._check(crash, number in crash_again)
            if stop_at_first and self.report.violations:
                return

    def _check(self, crash: Crash, crash_again: bool) -> None:
        log = self.recorded.log
        image = log.image(crash.kept, crash.torn)
        expected = self._expected(crash)
        self.report.states += 1
        if self._is_new(image, expected, crash.killed):
            boot = BOOT if crash.killed else NEXT_BOOT
            self._start(image, boot, expected, crash.describe(log))
            if crash_again:
                self._crash_recovery(image, boot, crash)

    def _crash_recovery(self, image: Image, boot: str, first: Crash) -> None:
        """Interrupt recovery with a second crash of either kind.

        Effects lost in a first power loss stay lost. Unsynced effects of a killed process can still be lost.
        """
        log = self._record_recovery(image, boot, log_until(self.recorded.log, first.calls) if first.killed else None)
        calls = self.rng.randrange(first.calls if first.killed else 0, log.calls + 1)
        kept, torn = self.rng.choice(list(crash_states(log, calls, self.rng, 8, 1)))
        killed = self.rng.random() < 0.5
        if killed:
            kept, torn = set(range(log.made(calls))), None
        second = Crash(calls, frozenset(kept), torn, killed)
        self.report.crashes_in_recovery += 1
        crash = f"{first.describe(self.recorded.log)}; then {second.describe(log)}"
        expected = self._expected(attrs.evolve(first, killed=first.killed and killed))
        self._start(log.image(kept, torn), boot if killed else LAST_BOOT, expected, crash)

    def _record_recovery(self, image: Image, boot: str, before: Log | None) -> Log:
        """Record the effects of recovery, appended to the possibly unsynced effects in `before`."""
        with self._rebuilt(image) as (directory, objects):
            disk = RecordingDisk(before or Log(attrs.evolve(image, objects=dict(image.objects))), objects, boot)
            with opened(directory, "auto", disk) as node:
                recover(node)
                calls = disk.log.calls
            return log_until(disk.log, calls)

    def _expected(self, crash: Crash) -> Expected:
        steps = [step for step in self.recorded.steps if step.calls <= crash.calls]
        rest = self.recorded.steps[len(steps) :]
        return Expected(steps, rest[0] if rest else None, crash.killed, self.recorded.mode == "sidecar")

    def _is_new(self, image: Image, expected: Expected, killed: bool) -> bool:
        known = (image_key(image), len(expected.steps), expected.in_flight is None, killed)
        if known in self._visited:
            return False
        self._visited.add(known)
        return True

    # --- one start ---------------------------------------------------------------------------------------------------

    def _start(self, image: Image, boot: str, expected: Expected, crash: str) -> None:
        """Rebuild the image, start a brick on it and record violations."""
        self.report.distinct += 1
        with self._rebuilt(image) as (directory, _):
            try:
                found = list(check_brick(directory, self.recorded.mode, _DiskWithBootId(boot), expected))
            except OSError as error:
                found = [f"{type(error).__name__}: {error}"]
        recorded = self.recorded
        self.report.violations += [Violation(recorded.name, recorded.mode, crash, fault) for fault in found]

    @contextmanager
    def _rebuilt(self, image: Image) -> Iterator[tuple[str, dict[int, int]]]:
        directory = tempfile.mkdtemp(dir=self.scratch)
        try:
            yield directory, rebuild(image, directory)
        finally:
            shutil.rmtree(directory)


def recover(node: Posix) -> None:
    """Run crash recovery to completion."""
    for _ in sweep(node.brick):
        pass


class _DiskWithBootId(Disk):
    def __init__(self, boot: str) -> None:
        self._boot = boot

    def mounting_id(self, fd: int) -> str:
        return self.boot_id()

    def boot_id(self) -> str:
        return self._boot


def check_brick(directory: str, mode: str, disk: Disk, expected: Expected) -> Iterator[str]:
    """Start a brick on a crash state, and yield its violations."""
    with opened(directory, "auto", disk) as node:
        yield from _check_reachable(node, expected)
        if not node.brick.owner.swept:
            recover(node)
        found, suspect = view(node), node.suspect
        yield from expected.check_entries(found)
        yield from expected.check_objects(found)
        yield from expected.check_heal_index(found, heal_index(node))
        if not suspect:
            yield from expected.check_nothing_lost(found)
        elif expected.killed:
            yield "suspect, though only the process died"
        before = _all_paths(directory)
        recover(node)
        if _all_paths(directory) != before:
            yield "recovery is not idempotent"
    yield from _check_layout(directory, mode, found)


def _check_reachable(node: Posix, expected: Expected) -> Iterator[str]:
    for gfid in expected.durable():
        try:
            node.brick.find(gfid)
        except OSError as error:
            yield f"an object with durable entries is not reachable by gfid: {error}"


def _all_paths(directory: str) -> list[str]:
    return sorted(
        f"{parent}/{name}" for parent, subdirectories, names in os.walk(directory) for name in (*subdirectories, *names)
    )


def _check_layout(directory: str, mode: str, found: View) -> Iterator[str]:
    """Check that a closed brick has no orphaned handles, temporary files or sidecar rows."""
    internal = f"{directory}/.glusterfs"
    for subdirectory in ("unlink", "landfill", "volgraph.new"):
        if left := os.listdir(f"{internal}/{subdirectory}"):
            yield f"left in {subdirectory}: {left}"
    inodes = set()
    for parent, subdirectories, names in os.walk(directory):
        if parent == directory:
            subdirectories.remove(".glusterfs")
        inodes |= {os.lstat(f"{parent}/{name}").st_ino for name in (*subdirectories, *names)}
    for outer in os.listdir(internal):
        if len(outer) != 2:
            continue
        for inner in os.listdir(f"{internal}/{outer}"):
            for name in os.listdir(f"{internal}/{outer}/{inner}"):
                yield from _check_handle(f"{internal}/{outer}/{inner}/{name}", Gfid.from_text(name), inodes, found)
    if mode == "sidecar" and _metadata_mode(internal) == "sidecar":
        yield from _check_sidecar(internal, found)


def _check_handle(path: str, gfid: Gfid, inodes: set[int], found: View) -> Iterator[str]:
    if gfid == ROOT_GFID:
        return
    st = os.lstat(path)
    if mode_bits.S_ISLNK(st.st_mode) and st.st_nlink == 1:
        if not os.path.exists(path):
            yield f"handle {gfid.text} is dangling: {os.readlink(path)}"
    elif st.st_ino not in inodes:
        yield f"handle {gfid.text} belongs to an unlinked object"
    if gfid not in found.objects:
        yield f"handle {gfid.text} belongs to no visible object"


def _metadata_mode(internal: str) -> str:
    with open(f"{internal}/volgraph.metadata") as file:
        return file.read().strip()


def _check_sidecar(internal: str, found: View) -> Iterator[str]:
    database = sqlite3.connect(f"{internal}/volgraph.sidecar")
    try:
        for table in ("objects", "xattrs", "lent"):
            for (gfid,) in database.execute(f"SELECT DISTINCT gfid FROM {table}"):
                if Gfid(gfid) not in found.objects:
                    yield f"the sidecar's {table} has {Gfid(gfid).text}, which does not exist"
    finally:
        database.close()
