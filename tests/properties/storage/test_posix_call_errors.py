"""storage/posix: the brick stays consistent when any one system call fails, in any fop or at startup.

Call number N of a fop is failed, for N = 0, 1, ... until the fop is over before that call. After each failure:

- the fop has returned or raised, and has leaked no descriptor;
- a retry succeeds, or reports that the change was already made;
- entries, handles and gfids agree, before and after a restart, and acknowledged changes are present.
"""

import errno
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.proofs.power_loss.failing_disk import SHORT, FailingDisk
from tests.support.cases import soak_except
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES, running
from tests.support.storage.posix_cases import CASES, Case, PopulatedBrick, at
from tests.support.waiting import until
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Gfid,
    Graph,
    Loc,
    Seams,
    State,
)
from volgraph.translators import Memory, Posix
from volgraph.translators.storage.posix.disk.create import Creation
from volgraph.translators.storage.posix.disk.sidecar import SidecarMetadata

CALLS_MAX = 200
"""More calls than any fop here makes."""
CODES = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
ALTERNATIVE_ERRNOS = {errno.EIO: (errno.EUCLEAN,)}
"""Other errnos that a fop may raise for a disk error: EIO on a single object means that it is damaged."""


@pytest.fixture(autouse=True)
def _no_check_after_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A health check runs on its own thread, and its calls and descriptors would be counted as the fop's."""
    monkeypatch.setattr(Posix, "calls_for_check", lambda self, error: False)


# --- consistency checks -----------------------------------------------------------------------------------------------


async def assert_consistent(world: PopulatedBrick) -> None:
    """Assert that entries, handles and gfids agree."""
    assert world.leaked() == set(), f"descriptors left open: {world.leaked()}"
    handles = {path: os.lstat(path) for path in _handles(world.directory)}
    for directory, names, files in os.walk(world.directory):
        if ".glusterfs" in names:
            names.remove(".glusterfs")
        parent = await _gfid_of(world, Path(directory))
        for name in (*names, *files):
            found = await world.brick.lookup(Call(), at(parent, os.fsencode(name)))
            handle = world.handle(found.iatt.gfid)
            assert handle in handles, f"{name} has no handle"
            st = os.lstat(os.path.join(directory, name))
            if stat.S_ISDIR(st.st_mode):
                assert os.readlink(handle).endswith(f"{parent.text}/{name}"), f"{name}: the handle names another place"
            else:
                assert handles[handle].st_ino == st.st_ino, f"{name}: the handle is another object"
            again = await world.brick.lookup(Call(), Loc(found.iatt.gfid))
            assert again.iatt.st.st_size == found.iatt.st.st_size  # the object is found by its gfid too


async def assert_no_leftovers(world: PopulatedBrick) -> None:
    """Assert that startup has left no orphaned handle, and has emptied the staging directories."""
    named = {world.handle(ROOT_GFID)}
    for directory, names, files in os.walk(world.directory):
        if ".glusterfs" in names:
            names.remove(".glusterfs")
        parent = await _gfid_of(world, Path(directory))
        named |= {world.handle(await world.find(os.fsencode(name), parent)) for name in (*names, *files)}
    orphans = set(_handles(world.directory)) - named
    assert not orphans, f"handles without a name: {[path.name for path in orphans]}"
    for staging in ("unlink", "landfill", "volgraph.new"):
        assert os.listdir(world.directory / ".glusterfs" / staging) == [], staging


def _handles(directory: Path) -> Iterator[Path]:
    for outer in (directory / ".glusterfs").iterdir():
        if len(outer.name) == 2:
            for inner in outer.iterdir():
                yield from inner.iterdir()


async def _gfid_of(world: PopulatedBrick, directory: Path) -> Gfid:
    gfid = ROOT_GFID
    for name in directory.relative_to(world.directory).parts:
        gfid = await world.find(os.fsencode(name), gfid)
    return gfid


# --- the sweep --------------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _statements_fail_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sidecar's statements count as calls of its disk. (A rollback needs no disk.)"""
    for name in ("_do", "_one"):
        original = getattr(SidecarMetadata, name)

        def through(self: SidecarMetadata, statement: str, *values: object, _original: Any = original) -> Any:
            if statement == "ROLLBACK" or not isinstance(self.disk, FailingDisk):
                return _original(self, statement, *values)
            return self.disk.intercept("sqlite", partial(_original, self), (statement, *values), {})

        monkeypatch.setattr(SidecarMetadata, name, through)


@pytest.fixture
def base_dir(tmp_path: Path) -> Iterator[Path]:
    """A directory on tmpfs, if that supports xattrs. These tests do not depend on durability."""
    if os.path.isdir("/dev/shm"):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as inside, suppress(OSError):
            os.setxattr(inside, "user.a", b"a")
            yield Path(inside)
            return
    yield tmp_path


async def one_failure(directory: Path, mode: str, case: Case, number: int, code: int, done: bool = False) -> str:
    """Fail one system call of a modifying fop, and check the brick. Return its name, or "" if it was not reached."""
    directory.mkdir()
    disk, seams = FailingDisk(), Seams()
    seams.blocking.disk = disk
    assert case.effect is not None
    async with running(directory, mode, seams, health_check_interval=0, io_mode="inline") as bench:
        world = PopulatedBrick(bench.brick, directory, disk)
        await world.fill()
        error = await run_with_fault(world, case, number, code, done)
        if not disk.failed:
            assert error is None
            return ""
        if error is not None:
            first, world.new = world.new, world.gfid()
            again = await error_of(case, world)
            if again is not None:
                world.new = first
            known = again is None or again.errno in case.retry_errnos
            assert known, f"{disk.failed} failed; the retry gave: {again}"
        assert await case.effect(world), f"{disk.failed} failed, the fop gave {error}, and the change is missing"
        await assert_consistent(world)
    assert disk.open_fds == set()
    async with running(directory, mode, health_check_interval=0, io_mode="inline") as bench:
        later = PopulatedBrick(bench.brick, directory, disk)
        later.d, later.f, later.new = world.d, world.f, world.new
        await assert_consistent(later)
        await assert_no_leftovers(later)
        assert await case.effect(later)
    return disk.failed


async def run_with_fault(
    world: PopulatedBrick, case: Case, number: int, code: int, done: bool = False
) -> OSError | None:
    world.disk.arm(number, code, done)
    error = await error_of(case, world)
    world.disk.disarm()
    is_expected = error is None or (
        code != SHORT and error.errno in (code, *ALTERNATIVE_ERRNOS.get(code, ()), errno.ESTALE)
    )
    assert is_expected, f"{world.disk.failed} fails with {os.strerror(code)}, the fop with {error}"
    return error


async def error_of(case: Case, world: PopulatedBrick) -> OSError | None:
    try:
        await case.act(world)
    except OSError as error:
        return error
    return None


async def read_failures(directory: Path, mode: str, case: Case, code: int) -> list[str]:
    """Fail each call of a fop that changes nothing, all on one brick."""
    disk, seams = FailingDisk(), Seams()
    seams.blocking.disk = disk
    failed: list[str] = []
    async with running(directory, mode, seams, health_check_interval=0, io_mode="inline") as bench:
        world = PopulatedBrick(bench.brick, directory, disk)
        await world.fill()
        for number in range(CALLS_MAX):
            bench.brick.brick._gfids.clear()
            await run_with_fault(world, case, number, code)
            if not disk.failed:
                break
            failed.append(disk.failed)
            if disk.failed == "fsync" and (recorded := bench.brick.brick.failed_syncs).files:
                assert await error_of(case, world) is not None, "a mirror's retry must fail until the file is rewritten"
                recorded.discard(*recorded.files)
            assert await error_of(case, world) is None, f"{disk.failed} had failed, and the retry fails"
            assert world.leaked() == set(), f"{disk.failed} fails, and leaves a descriptor"
        await assert_consistent(world)
    assert disk.open_fds == set()
    return failed


async def failures(directory: Path, mode: str, case: Case, code: int, done: bool = False) -> list[str]:
    """Fail every call of a fop in turn; return their names."""
    if case.effect is None:
        return await read_failures(directory, mode, case, code)
    failed: list[str] = []
    for number in range(CALLS_MAX):
        try:
            name = await one_failure(directory / str(number), mode, case, number, code, done)
        except BaseException as error:
            error.add_note(f"call number {number}, {os.strerror(code)}")
            raise
        if not name:
            return failed
        failed.append(name)
    raise AssertionError(f"more than {CALLS_MAX} calls")


CHANGING = [name for name, case in CASES.items() if case.effect is not None]
READING = [name for name, case in CASES.items() if case.effect is None]


EACH_KIND = ["create", "mkdir", "unlink", "rename over a file", "writev", "setxattr", "xattrop"]
NATIVE = MODES[0]
"""`xattr`, or `sidecar` for a user who may not set `trusted.*`."""


@pytest.mark.parametrize(
    ("name", "mode", "code"),
    soak_except(
        product(CASES, MODES, CODES),
        ci=[
            *product(READING, MODES, [errno.EIO]),
            *product(EACH_KIND, [NATIVE], [errno.EIO]),
        ],
        nightly=[
            *product(CHANGING, [NATIVE], [errno.EIO]),
            *product(EACH_KIND, ["sidecar"], [errno.ENOSPC]),
            *product(["mknod", "rename of a directory"], ["sidecar"], [errno.EDQUOT]),
        ],
    ),
)
def test_failed_system_call_leaves_brick_consistent(base_dir: Path, mode: str, name: str, code: int) -> None:
    assert anyio.run(failures, base_dir, mode, CASES[name], code)


@pytest.mark.parametrize(
    ("name", "mode"),
    soak_except(
        product(CHANGING, MODES),
        ci=product(EACH_KIND, ["sidecar"]),
        nightly=[*product(EACH_KIND, [NATIVE]), *product(CHANGING, ["sidecar"])],
    ),
)
def test_system_call_failing_after_effect_leaves_brick_consistent(base_dir: Path, mode: str, name: str) -> None:
    assert anyio.run(failures, base_dir, mode, CASES[name], errno.EIO, True)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("name", ["readv", "readv anonymous", "writev", "rchecksum", "copy_file_range"])
def test_short_reads_and_writes_do_not_fail_fop(base_dir: Path, mode: str, name: str) -> None:
    anyio.run(failures, base_dir, mode, CASES[name], SHORT)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("done", [False, True], ids=["without effect", "with effect"])
def test_failed_release_of_unlinked_file_leaves_nothing_after_restart(base_dir: Path, mode: str, done: bool) -> None:
    async def run() -> int:
        for number in range(CALLS_MAX):
            directory = base_dir / str(number)
            directory.mkdir()
            disk, seams = FailingDisk(), Seams()
            seams.blocking.disk = disk
            async with running(directory, mode, seams, health_check_interval=0, io_mode="inline") as bench:
                gfid = await bench.file(b"f", b"data")
                fd = await bench.opened(gfid)
                await bench.brick.unlink(Call(), at(ROOT_GFID, b"f"))
                disk.arm(number, errno.EIO, done)
                bench.brick.release(fd)
                disk.disarm()
            assert disk.open_fds == set()
            async with running(directory, mode, health_check_interval=0, io_mode="inline") as bench:
                await assert_no_leftovers(PopulatedBrick(bench.brick, directory, disk))
                assert gfid not in bench.brick.brick.metadata.gfids(Gfid(), 10)
            if not disk.failed:
                return number
        raise AssertionError(f"more than {CALLS_MAX} calls")

    assert anyio.run(run) >= 2


def test_sweep_detects_missing_create_rollback(base_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Creation, "_undo", lambda self, dir_fd, name: None)
    for name in ("create", "mknod", "symlink"):
        (base_dir / name).mkdir()
        with pytest.raises((AssertionError, OSError)):
            anyio.run(failures, base_dir / name, MODES[0], CASES[name], errno.EIO)


# --- startup ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("used", "done", "mode", "code"),
    soak_except(
        product([False, True], [False, True], MODES, [errno.EIO, errno.EROFS, errno.ENOSPC]),
        ci=[(True, False, NATIVE, errno.EROFS)],
        nightly=[
            (False, False, NATIVE, errno.ENOSPC),
            (False, True, "sidecar", errno.EIO),
            (True, True, "sidecar", errno.EIO),
        ],
    ),
)
def test_startup_failure_names_brick_and_allows_restart(
    base_dir: Path, mode: str, done: bool, used: bool, code: int
) -> None:
    """A standalone brick fails to start. Below a cluster, a disk error only takes the child down."""

    async def run() -> list[str]:
        failed: list[str] = []
        for number in range(CALLS_MAX):
            directory = base_dir / str(number)
            directory.mkdir()
            if used:
                async with running(directory, mode, io_mode="inline") as bench:
                    world = PopulatedBrick(bench.brick, directory, FailingDisk())
                    await world.fill()
            name = await failed_start(directory, mode, number, code, done)
            async with running(directory, mode, io_mode="inline") as bench:
                world = PopulatedBrick(bench.brick, directory, FailingDisk())
                await assert_consistent(world)
                await assert_no_leftovers(world)
                if used:
                    assert await bench.names() == [b"d", b"empty", b"s", b"second", b"tree"]
            if not name:
                return failed
            failed.append(name)
        raise AssertionError(f"more than {CALLS_MAX} calls")

    assert len(anyio.run(run)) > 20


async def failed_start(directory: Path, mode: str, number: int, code: int, done: bool) -> str:
    """Start a brick, alone and in a cluster, while a call fails; return the name of that call."""
    disk, seams = FailingDisk(), Seams()
    seams.blocking.disk = disk
    disk.arm(number, code, done)
    raised: OSError | None = None
    try:
        async with running(directory, mode, seams, io_mode="inline", health_check_interval=0):
            disk.disarm()
    except OSError as error:
        raised = error
    is_reported = raised is None or (raised.errno == code and str(directory) in str(raised))
    assert is_reported, f"{disk.failed} fails with {os.strerror(code)}, the start with {raised}"
    assert disk.open_fds == set(), f"{disk.failed} failed, and descriptors are left open"
    failed = disk.failed
    brick = Posix("brick", directory=str(directory), metadata=mode, io_mode="inline", health_check_interval=0)
    disk.arm(number, code, done)
    async with Graph(blame_mirror("mirror", [brick, Memory("other")]), seams):
        disk.disarm()
        if brick.state is State.DOWN:
            assert str(directory) in brick.down_reason
            assert os.strerror(code) in brick.down_reason
    await until(lambda: not disk.open_fds)  # a health check may still run on its thread
    return failed
