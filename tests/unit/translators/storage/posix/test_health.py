"""storage/posix: health checks take a brick down and up again, and possible write loss makes it suspect."""

import errno
import os
import shutil
import subprocess
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import anyio
import anyio.lowlevel
import anyio.to_thread
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk, InterceptingDisk
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import PosixBench, condition, fails, in_both_modes, running
from tests.support.storage.disk_faults import SECONDS, TIMEOUT, outcomes, seams_with, timing_out, wait_for_state
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, Call, Flock, Graph, Loc, LockCommand, LockType, State, XattropKind
from volgraph.graph.runtime.mounts import DISKS
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import SPEC, Code
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.storage.posix.disk import health

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time(autojump=False)]


# --- the health check -------------------------------------------------------------------------------------------------


class FailingCheckDisk(InterceptingDisk):
    """Fails to open the health check file while an errno is set."""

    def __init__(self, code: int = 0) -> None:
        self._code = code

    def fail(self, code: int) -> None:
        self._code = code

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if self._code and name == "open" and args[0] == b"health_check":
            raise OSError(self._code, os.strerror(self._code))
        return call(*args, **kwargs)


FREQUENT_CHECKS: dict[str, Any] = {"health_check_interval": 0.02}


@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_failed_health_check_takes_brick_down_until_one_passes(tmp_path: Path, mode: str, io_mode: str) -> None:
    disk = FailingCheckDisk()
    async with running(tmp_path, mode, seams_with(disk), io_mode=io_mode, **FREQUENT_CHECKS) as bench:
        brick = bench.brick
        gfid = await bench.file(b"f", b"data")
        fd, closed = await bench.opened(gfid), await bench.opened(gfid)
        await brick.lk(Call(client="a", lk_owner=b"a"), fd, LockCommand.SET, Flock())
        disk.fail(errno.EIO)
        await wait_for_state(brick, State.DOWN)
        assert "Input/output error" in brick.down_reason
        assert brick.fault.message == brick.down_reason
        fops: list[Callable[[], Any]] = [
            lambda: brick.readv(Call(), fd, 4, 0),
            lambda: brick.writev(Call(), fd, b"x", 0),
            lambda: brick.fsync(Call(), fd),
            lambda: brick.flush(Call(lk_owner=b"a"), fd),
            lambda: brick.fstat(Call(), fd),
            lambda: brick.lk(Call(client="b", lk_owner=b"b"), fd, LockCommand.SET, Flock()),
            lambda: brick.stat(Call(), Loc(gfid)),
            lambda: brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f")),
            lambda: brick.mkdir(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0),
        ]
        for fop in fops:
            with fails(errno.ENOTCONN):
                await fop()
        brick.release(closed)
        brick.disconnect("a")
        disk.fail(0)
        await wait_for_state(brick, State.UP)
        assert bytes((await brick.readv(Call(), fd, 4, 0)).data) == b"data"
        assert await bench.names() == [b"f"]
        await brick.lk(Call(client="b", lk_owner=b"b"), fd, LockCommand.SET, Flock())
    async with running(tmp_path, mode) as bench:
        assert not bench.brick.suspect


@pytest.mark.parametrize("interval", [0, 3600])
async def test_location_is_verified_between_health_checks(tmp_path: Path, monkeypatch, interval: int) -> None:
    monkeypatch.setattr(health, "LOCATION_SECONDS", 0.01)
    place = tmp_path / "brick"
    place.mkdir()
    async with running(place, health_check_interval=interval) as bench:
        await anyio.sleep(0.05)
        assert bench.brick.space is None  # no health check has woken the disk
        place.rename(tmp_path / "covered")
        place.mkdir()
        await wait_for_state(bench.brick, State.DOWN)


@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_fd_that_lost_lock_in_outage_fails_with_ebadfd(tmp_path: Path, mode: str, io_mode: str) -> None:
    """The lock was dropped, and another client may hold it by now."""
    disk, own, third = FailingCheckDisk(), Call(client="a", lk_owner=b"a"), Call(client="a", lk_owner=b"c")
    other = Call(client="b", lk_owner=b"b")
    async with running(tmp_path, mode, seams_with(disk), io_mode=io_mode, **FREQUENT_CHECKS) as bench:
        brick, gfid = bench.brick, await bench.file(b"f", b"data")
        held, closed, unlocked, of_other = [await bench.opened(gfid) for _ in range(4)]
        for fd, call, start in ((held, own, 0), (closed, own, 1), (unlocked, third, 2), (of_other, other, 3)):
            await brick.lk(call, fd, LockCommand.SET, Flock(LockType.WRITE, start, 1))
        await brick.lk(third, unlocked, LockCommand.SET, Flock(LockType.UNLOCK))
        disk.fail(errno.EIO)
        await wait_for_state(brick, State.DOWN)
        with fails(errno.ENOTCONN):
            await brick.readv(own, held, 4, 0)
        brick.release(closed)
        brick.disconnect("b")
        disk.fail(0)
        await wait_for_state(brick, State.UP)

        fops: list[Callable[[], Any]] = [
            lambda: brick.readv(own, held, 4, 0),
            lambda: brick.writev(own, held, b"x", 0),
            lambda: brick.ftruncate(own, held, 0),
            lambda: brick.fsync(own, held),
            lambda: brick.fstat(own, held),
            lambda: brick.fxattrop(own, held, XattropKind.ADD_ARRAY, {"trusted.afr.x": bytes(12)}),
            lambda: brick.lk(own, held, LockCommand.GET, Flock()),
            lambda: brick.flush(own, held),
        ]
        for fop in fops:
            with fails(errno.EBADFD):
                await fop()
        for fd in (unlocked, of_other):
            assert bytes((await brick.readv(other, fd, 4, 0)).data) == b"data"
        await brick.lk(other, of_other, LockCommand.SET, Flock(LockType.WRITE))
        brick.release(held)
        again = await bench.opened(gfid)
        await brick.writev(own, again, b"D", 0)
        assert await bench.read(gfid) == b"Data"
        for fd in (again, unlocked, of_other):
            brick.release(fd)
        await until(lambda: not brick._open_slots)


async def test_hung_health_check_takes_brick_down_without_starting_another(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    async with running(tmp_path, "auto", seams_with(disk), health_check_timeout=TIMEOUT, **FREQUENT_CHECKS) as bench:
        async with timing_out(disk, "fdatasync"):
            await wait_for_state(bench.brick, State.DOWN)
            assert "health-check-timeout" in bench.brick.fault.message
            checks = [each for each in threading.enumerate() if each.name.startswith("volgraph-pool")]
        await wait_for_state(bench.brick, State.UP)
        assert condition(bench.brick) == ["up"]
    assert len(checks) == 1


@pytest.mark.both_loops
async def test_hung_fsync_fails_with_enotconn_when_brick_goes_down(tmp_path: Path) -> None:
    disk = HangingDisk(tmp_path)
    seams = seams_with(disk)
    async with running(
        tmp_path, "auto", seams, io_mode="inline", health_check_timeout=TIMEOUT, **FREQUENT_CHECKS
    ) as bench:
        fd = await bench.opened(await bench.file(b"f"))
        results: list[object] = []
        async with timing_out(disk, "fsync", "fdatasync", calls=4 + 1):  # the threads, and the check
            replies = [bench.brick.fsync(Call(), fd) for _ in range(6)]
            with anyio.fail_after(SECONDS):
                results = await outcomes(replies)
            assert bench.brick.state is State.DOWN
        assert results == [errno.ENOTCONN] * 6
        await wait_for_state(bench.brick, State.UP)
        await bench.brick.fsync(Call(), fd)


async def test_enospc_does_not_fail_health_check(tmp_path: Path) -> None:
    class FullDisk(InterceptingDisk):
        def __init__(self) -> None:
            self.refused = 0

        def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
            if name == "pwrite" and len(args[1]) == 31:
                self.refused += 1
                raise OSError(errno.ENOSPC, "full")
            return call(*args, **kwargs)

    disk = FullDisk()
    async with running(tmp_path, "auto", seams_with(disk), **FREQUENT_CHECKS) as bench:
        await until(lambda: disk.refused >= 3)
        assert condition(bench.brick) == ["up"]


async def test_health_check_fails_if_read_back_data_differs(tmp_path: Path) -> None:
    class CorruptingDisk(InterceptingDisk):
        def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
            data = call(*args, **kwargs)
            return bytes(len(data)) if name == "pread" and args[1] == 31 else data

    async with running(tmp_path, "auto", seams_with(CorruptingDisk()), **FREQUENT_CHECKS) as bench:
        await wait_for_state(bench.brick, State.DOWN)
        assert "different data" in bench.brick.fault.message


@pytest.mark.parametrize("replaced", [False, True])
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_brick_is_down_while_its_directory_is_missing_or_replaced(
    tmp_path: Path, io_mode: str, replaced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reason stays the same throughout, so a watcher sees one change."""
    reasons, go_down = list[tuple](), Posix.go_down
    monkeypatch.setattr(Posix, "go_down", lambda brick, *why: (reasons.append(why), go_down(brick, *why)))
    mount_point, unmounted = tmp_path / "home", tmp_path / "away"
    mount_point.mkdir()
    async with running(mount_point, "auto", io_mode=io_mode, **FREQUENT_CHECKS) as bench:
        await bench.file(b"f", b"data")
        mount_point.rename(unmounted)
        if replaced:
            mount_point.mkdir()
        await wait_for_state(bench.brick, State.DOWN)
        await until(lambda: len(reasons) > 2)  # the brick has closed the disk, and is trying to reopen it
        assert [code for _, code, *_ in set(reasons)] == [Code.BLANK if replaced else Code.UNMOUNTED]
        if replaced:
            mount_point.rmdir()
        unmounted.rename(mount_point)
        await wait_for_state(bench.brick, State.UP)
        assert await bench.names() == [b"f"]


DETECTING_FOPS: dict[str, Callable[[PosixBench], Any]] = {
    "lookup": lambda bench: bench.brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"none")),
    "lookup of the root": lambda bench: bench.brick.lookup(Call(), Loc(ROOT_GFID)),
    "mkdir": lambda bench: bench.brick.mkdir(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0),
}


@pytest.mark.parametrize("fop", DETECTING_FOPS)
async def test_first_fop_on_deleted_brick_directory_takes_brick_down(tmp_path: Path, fop: str) -> None:
    """It does not wait for the next health check."""
    mount_point = tmp_path / "home"
    mount_point.mkdir()
    async with running(mount_point, "auto", io_mode="inline") as bench:
        assert await bench.names() == []
        shutil.rmtree(mount_point)
        with pytest.raises(OSError):
            await DETECTING_FOPS[fop](bench)
        await wait_for_state(bench.brick, State.DOWN)


@pytest.mark.both_loops
async def test_zero_interval_disables_health_checks(tmp_path: Path) -> None:
    async with running(tmp_path, "auto", seams_with(FailingCheckDisk(errno.EIO)), health_check_interval=0) as bench:
        await anyio.sleep(0.05)
        assert condition(bench.brick) == ["up"]
    assert not (tmp_path / ".glusterfs" / "health_check").exists()


class DyingDisk(InterceptingDisk):
    """Once `dead`, fails every call with EIO, except those that only manage descriptors."""

    dead = False

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if self.dead and name not in ("dup", "close"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return call(*args, **kwargs)


FOPS_ON_A_DEAD_DISK = {
    "mkdir": lambda bench, fd: bench.brick.mkdir(bench.call(), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0),
    "readv": lambda bench, fd: bench.brick.readv(Call(), fd, 4, 0),
    "writev": lambda bench, fd: bench.brick.writev(Call(), fd, b"x", 0),
    "fsync": lambda bench, fd: bench.brick.fsync(Call(), fd),
    "fstat": lambda bench, fd: bench.brick.fstat(Call(), fd),
}


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
@pytest.mark.parametrize("fop", FOPS_ON_A_DEAD_DISK)
async def test_eio_triggers_a_check_even_with_interval_0(tmp_path: Path, io_mode: str, fop: str) -> None:
    disk = DyingDisk()
    async with running(tmp_path, "auto", seams_with(disk), io_mode=io_mode, health_check_interval=0) as bench:
        fd = await bench.opened(await bench.file(b"f", b"data"))
        disk.dead = True
        with pytest.raises(OSError):
            await FOPS_ON_A_DEAD_DISK[fop](bench, fd)
        await wait_for_state(bench.brick, State.DOWN)
        disk.dead = False


async def test_health_check_uses_glusterfs_path_and_leaks_no_descriptor(tmp_path: Path) -> None:
    async with running(tmp_path, **FREQUENT_CHECKS) as bench:
        file = tmp_path / ".glusterfs" / "health_check"
        await until(lambda: bench.brick.space is not None)
        descriptors, first = len(os.listdir("/proc/self/fd")), file.read_bytes()
        await until(lambda: file.read_bytes() != first)
        second = file.read_bytes()
        await until(lambda: file.read_bytes() != second)
        assert len(os.listdir("/proc/self/fd")) <= descriptors + 2  # those of the check under way


@pytest.mark.both_loops
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_brick_comes_up_when_its_disk_is_mounted_late(tmp_path: Path, io_mode: str) -> None:
    """Only an existing brick comes up late. An empty directory in its place must not become a new brick."""
    (tmp_path / "well").mkdir()
    unmounted, mount_point = tmp_path / "away", tmp_path / "late"
    mount_point.mkdir()
    async with running(mount_point) as bench:
        await bench.file(b"f", b"data")
    mount_point.rename(unmounted)
    late = Posix("late", directory=str(mount_point), io_mode=io_mode, **FREQUENT_CHECKS)
    async with Graph(blame_mirror("mirror", [late, Posix("well", directory=str(tmp_path / "well"))])):
        assert late.state is State.DOWN
        mount_point.mkdir()
        await anyio.sleep(0.1)
        assert late.state is State.DOWN
        mount_point.rmdir()
        unmounted.rename(mount_point)
        await wait_for_state(late, State.UP)
        assert await PosixBench(late, mount_point).read(await PosixBench(late, mount_point).find(b"f")) == b"data"


class UnmountedDisk(InterceptingDisk):
    """Fails every call below a directory, like a file system that was forcibly unmounted."""

    def __init__(self, directory: Path) -> None:
        self._directory = str(directory)

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        by = kwargs.get("dir_fd")
        if by is not None and os.readlink(f"/proc/self/fd/{by}").startswith(self._directory):
            raise OSError(errno.ENOTCONN, "gone")
        return call(*args, **kwargs)


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_remounted_brick_is_reopened_and_old_fds_fail(tmp_path: Path, io_mode: str) -> None:
    mount_point, gone, new = (tmp_path / name for name in ("home", "gone", "new"))
    new.mkdir()
    async with running(new) as bench:
        await bench.file(b"f", b"new")
    mount_point.mkdir()
    async with running(
        mount_point, "auto", seams_with(UnmountedDisk(gone)), io_mode=io_mode, **FREQUENT_CHECKS
    ) as bench:
        brick = bench.brick
        fd = await bench.opened(await bench.file(b"f", b"old"))
        mount_point.rename(gone)
        await wait_for_state(brick, State.DOWN)
        assert str(mount_point) in brick.fault.message
        new.rename(mount_point)
        await wait_for_state(brick, State.UP)
        assert await bench.read(await bench.find(b"f")) == b"new"
        with fails(errno.EBADF):
            await brick.readv(Call(), fd, 4, 0)
        brick.release(fd)
        await bench.names()
        assert os.readlink(f"/proc/self/fd/{brick.brick.root_fd}") == str(mount_point)
    assert not _open_fds_below(tmp_path)


def _points_below(fd: str, directory: Path) -> bool:
    try:
        return os.readlink(f"/proc/self/fd/{fd}").startswith(str(directory))
    except FileNotFoundError:
        return False


@pytest.mark.both_loops
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_ejected_disk_stays_closed_until_replugged_or_undone(tmp_path: Path, io_mode: str) -> None:
    mount_point, unmounted = tmp_path / "home", tmp_path / "away"
    mount_point.mkdir()
    async with running(mount_point, "auto", io_mode=io_mode, **FREQUENT_CHECKS) as bench:
        fd = await bench.opened(await bench.file(b"f", b"data"))
        await bench.brick.eject()
        await bench.brick.eject()
        assert not _open_fds_below(tmp_path)
        assert b"clean 1" in (mount_point / ".glusterfs" / "volgraph.owner").read_bytes().replace(b"\n", b" ")
        await anyio.sleep(0.1)
        (problem,) = bench.brick.diagnose()
        assert problem.code == Code.EJECTED
        assert [remedy.argv for remedy in problem.remedies] == [("volgraph", "eject", "--undo", SPEC, bench.brick.name)]

        mount_point.rename(unmounted)
        await until(lambda: bench.brick.fault.code != Code.EJECTED)
        unmounted.rename(mount_point)
        await wait_for_state(bench.brick, State.UP)
        assert bytes((await bench.brick.readv(Call(), fd, 4, 0)).data) == b"data"
        bench.brick.release(fd)
        assert await bench.names() == [b"f"]

        await bench.brick.eject()
        await bench.brick.undo_eject()
        assert await bench.names() == [b"f"]


@pytest.mark.both_loops
async def test_undo_eject_racing_with_health_check_brings_brick_up(tmp_path: Path) -> None:
    async with running(tmp_path) as bench, anyio.create_task_group() as group:
        await bench.brick.eject()
        group.start_soon(bench.brick.undo_eject)
        await anyio.lowlevel.checkpoint()
        bench.brick.check_passed()  # by the check that began before
        await wait_for_state(bench.brick, State.UP)


async def test_brick_closes_descriptors_on_force_unmounted_disk(tmp_path: Path) -> None:
    mount_point = tmp_path / "home"
    mount_point.mkdir()
    async with running(mount_point, "auto", **FREQUENT_CHECKS) as bench:
        await bench.opened(await bench.file(b"f", b"data"))
        mount_point.rename(tmp_path / "away")
        await until(lambda: not _open_fds_below(tmp_path))


class UnpluggedDisk(FailingCheckDisk):
    """An unplugged disk: the kernel still caches its directories, but no longer lists the device."""

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if self._code and name == "stat" and str(args[0]).startswith(f"{DISKS}/"):
            raise FileNotFoundError
        return super().intercept(name, call, args, kwargs)


async def test_unplugged_disk_is_closed_and_returns_as_suspect(tmp_path: Path) -> None:
    if not os.major(tmp_path.stat().st_dev):
        pytest.skip("this file system has no disk of its own")
    disk = UnpluggedDisk()
    async with running(tmp_path, "auto", seams_with(disk), **FREQUENT_CHECKS) as bench:
        await bench.file(b"f", b"data")
        disk.fail(errno.EIO)
        await until(lambda: bench.brick.fault and bench.brick.fault.code == "unplugged")
        assert not _open_fds_below(tmp_path)
        disk.fail(0)
        await wait_for_state(bench.brick, State.UP)
        assert bench.brick.suspect


async def test_disk_unmounted_after_failure_returns_as_suspect(tmp_path: Path) -> None:
    """The kernel still lists it, as it does an encrypted one whose cable was pulled."""
    mount_point, disk = tmp_path / "home", FailingCheckDisk()
    mount_point.mkdir()
    async with running(mount_point, "auto", seams_with(disk), **FREQUENT_CHECKS) as bench:
        await bench.file(b"f", b"data")
        disk.fail(errno.EIO)
        await wait_for_state(bench.brick, State.DOWN)
        mount_point.rename(tmp_path / "away")
        await until(lambda: not _open_fds_below(tmp_path))
        disk.fail(0)
        (tmp_path / "away").rename(mount_point)
        await wait_for_state(bench.brick, State.UP)
        assert bench.brick.suspect


async def errno_of_close(stack: AsyncExitStack) -> int | None:
    try:
        await stack.aclose()
    except OSError as error:
        return error.errno
    return None


async def close_after_failures(directory: Path, names: str, failing: str, vanishes: bool = False) -> int | None:
    """Write a file, let some disks fail, and close the volume. Return the errno of the close, if it fails."""
    bricks = {name: Posix(name, directory=str(directory / name), **FREQUENT_CHECKS) for name in names}
    for name in names:
        (directory / name).mkdir()
    async with AsyncExitStack() as stack:
        top = Afr("mirror", [*bricks.values()]) if len(names) > 1 else bricks[names]
        vol = await stack.enter_async_context(volgraph.open(top))
        await vol.write_bytes("/f", b"data")
        for name in failing:
            if vanishes:
                (directory / name).rename(directory / f"{name}.unmounted")
                await until(lambda name=name: not bricks[name].holds_disk)
            else:
                (directory / name / ".glusterfs/broken").symlink_to("nowhere")
                (directory / name / ".glusterfs/broken").rename(directory / name / ".glusterfs/health_check")
                await wait_for_state(bricks[name], State.DOWN)
        return await errno_of_close(stack)


@pytest.mark.checks_close
@pytest.mark.parametrize(
    ("names", "failing", "code"), [("a", "a", errno.EIO), ("abc", "c", None), ("abc", "bc", errno.EIO)]
)
async def test_close_reports_failed_disks_unless_a_mirror_has_a_quorum(
    tmp_path: Path, names: str, failing: str, code: int | None
) -> None:
    assert await close_after_failures(tmp_path, names, failing) == code


@pytest.mark.checks_close
async def test_close_succeeds_if_a_vanished_disk_was_synced(tmp_path: Path) -> None:
    assert await close_after_failures(tmp_path, "a", "a", vanishes=True) is None


@pytest.mark.checks_close
@pytest.mark.parametrize("returns", [False, True])
async def test_close_reports_an_unplugged_disk(tmp_path: Path, returns: bool) -> None:
    mount_point, disk = tmp_path / "home", FailingCheckDisk()
    mount_point.mkdir()
    brick = Posix("a", directory=str(mount_point), **FREQUENT_CHECKS)
    async with AsyncExitStack() as stack:
        vol = await stack.enter_async_context(volgraph.open(brick, seams=seams_with(disk)))
        await vol.write_bytes("/f", b"data")
        disk.fail(errno.EIO)
        await wait_for_state(brick, State.DOWN)
        mount_point.rename(tmp_path / "away")
        await until(lambda: not brick.holds_disk)
        if returns:
            disk.fail(0)
            (tmp_path / "away").rename(mount_point)
            await wait_for_state(brick, State.UP)
        with pytest.raises(OSError, match="changes may not be on disk"):
            await stack.aclose()


@pytest.mark.checks_close
@pytest.mark.parametrize(
    ("history", "code"), [("none", None), ("failed", errno.EIO), ("unplugged", errno.EIO), ("scrubbed", None)]
)
async def test_close_reports_an_ejected_disk_only_if_it_has_missed_a_sync(
    tmp_path: Path, history: str, code: int | None
) -> None:
    for name in "nab":
        (tmp_path / name).mkdir()
    namespace, other = (Posix(name, directory=str(tmp_path / name)) for name in "na")
    brick = Posix("b", directory=str(tmp_path / "b"), **FREQUENT_CHECKS)
    pool, disk = Unify("pool", [other, brick], namespace=namespace), FailingCheckDisk()
    async with AsyncExitStack() as stack:
        vol = await stack.enter_async_context(volgraph.open(pool, seams=seams_with(disk)))
        await vol.mkdir("/d")
        if history != "none":
            disk.fail(errno.EIO)
            await wait_for_state(brick, State.DOWN)
        if history in ("unplugged", "scrubbed"):
            (tmp_path / "b").rename(tmp_path / "away")
            await until(lambda: not brick.holds_disk)
            disk.fail(0)
            (tmp_path / "away").rename(tmp_path / "b")
            await wait_for_state(brick, State.UP)
        if history == "scrubbed":
            await vol.scrub()
            assert not brick.suspect
        await brick.eject()
        assert await errno_of_close(stack) == code


class MountIdDisk(Disk):
    """A disk with a given mount id."""

    def __init__(self, mount_id: str) -> None:
        self.mount_id = mount_id

    def mounting_id(self, fd: int) -> str:
        return self.mount_id


@pytest.mark.parametrize(
    ("old_mount", "new_mount", "killed", "suspect"),
    [
        ("1", "2", True, True),
        ("1", "1", True, False),
        ("1", "2", False, False),
        ("", "2", True, True),
        ("1", "", True, True),
        ("", "", True, True),
        ("", "", False, False),
    ],
)
async def test_remount_after_unclean_shutdown_makes_brick_suspect(
    tmp_path: Path, old_mount, new_mount, killed, suspect
) -> None:
    async with running(tmp_path, "auto", seams_with(MountIdDisk(old_mount))) as bench:
        if killed:
            bench.brick.brick.owner.abandon()
    async with running(tmp_path, "auto", seams_with(MountIdDisk(new_mount))) as bench:
        assert bench.brick.suspect == suspect


async def test_force_unmounted_healthy_disk_is_not_suspect(tmp_path: Path) -> None:
    mount_point, disk = tmp_path / "home", MountIdDisk("1")
    mount_point.mkdir()
    async with running(mount_point, "auto", seams_with(disk), **FREQUENT_CHECKS) as bench:
        await bench.file(b"f", b"data")
        mount_point.rename(tmp_path / "away")
        await until(lambda: not _open_fds_below(tmp_path))
        disk.mount_id = "2"
        (tmp_path / "away").rename(mount_point)
        await wait_for_state(bench.brick, State.UP)
        assert not bench.brick.suspect


def _open_fds_below(directory: Path) -> list[str]:
    return [fd for fd in os.listdir("/proc/self/fd") if _points_below(fd, directory)]


# --- suspect ----------------------------------------------------------------------------------------------------------


@in_both_modes
@pytest.mark.parametrize("into", [False, True])
async def test_backup_restored_under_running_brick_makes_it_suspect(tmp_path: Path, mode: str, into: bool) -> None:
    """The backup is copied `into` the directory, or replaces it. A mirror would treat its files as current."""
    root, backup = tmp_path / "brick", tmp_path / "backup"
    root.mkdir()
    async with running(root, mode, **FREQUENT_CHECKS) as bench:
        await bench.file(b"f", b"old")
        checked = root / ".glusterfs/health_check"
        await until(checked.exists)
        shutil.copytree(root, backup, symlinks=True)
        before = (backup / ".glusterfs/health_check").read_bytes()
        await until(lambda: checked.read_bytes() > before)
        assert not bench.brick.suspect
        if not into:
            root.rename(tmp_path / "removed")
        subprocess.run(["cp", "-a", f"{backup}/.", root], check=True)
        await until(lambda: bench.brick.suspect)


class RebootedDisk(Disk):
    """A disk as seen after a reboot."""

    def boot_id(self) -> str:
        return "another-boot"


@in_both_modes
@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_suspect_flag_persists_until_healer_clears_it(tmp_path: Path, mode: str, io_mode: str) -> None:
    record = tmp_path / ".glusterfs" / "volgraph.owner"
    async with running(tmp_path, mode) as bench:
        held = record.read_bytes()
    record.write_bytes(held)
    clear_flag = {"volgraph.suspect": b"0"}
    for _ in range(2):  # a clean shutdown does not clear it
        async with running(tmp_path, mode, seams_with(RebootedDisk()), io_mode=io_mode) as bench:
            assert condition(bench.brick) == ["up", "suspect"]
            for call in (Call(), Call(pid=7), Call(pid=-6, uid=7)):
                with fails(errno.EPERM):
                    await bench.brick.setxattr(call, Loc(ROOT_GFID), clear_flag)
            with fails(errno.EINVAL):
                await bench.brick.setxattr(Call(pid=-6), Loc(ROOT_GFID), {"volgraph.suspect": b"1"})
            with fails(errno.EINVAL):
                await bench.brick.setxattr(Call(pid=-6), Loc(await bench.dir(b"d%d" % bench.gfid()[-1])), clear_flag)
    async with running(tmp_path, mode, seams_with(RebootedDisk()), io_mode=io_mode) as bench:
        await bench.brick.setxattr(Call(pid=-6), Loc(ROOT_GFID), clear_flag)
        assert condition(bench.brick) == ["up"]
        assert (await bench.brick.lookup(Call(), Loc(ROOT_GFID))).xdata is None
        bench.brick.brick.owner.abandon()
    async with running(tmp_path, mode, seams_with(RebootedDisk())) as bench:
        assert condition(bench.brick) == ["up"], "the flag must stay cleared after a later kill"


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_full_disk_is_reported_in_brick_health(tmp_path: Path, io_mode: str) -> None:
    async with running(tmp_path, reserve="100%", io_mode=io_mode) as bench:
        with fails(errno.ENOSPC):
            await bench.file(b"f")
        assert condition(bench.brick) == ["up", "full"]
