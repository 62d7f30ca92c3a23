"""storage/posix in a process that is short of file descriptors."""

import errno
import gc
import os

import pytest

from tests.support.storage.bricks import fails, in_both_modes, needs_xattrs, running
from tests.support.storage.descriptors import low_limit, soft_limit, until_refused
from tests.support.storage.disk_faults import SlowPool
from volgraph.graph import ROOT_LOC, Call, Fd, Flock, Loc, LockCommand, Seams, State, XattropKind
from volgraph.testing.runtime.network import simulated
from volgraph.translators.common.descriptors import Use, is_available
from volgraph.translators.storage.changelog import INDEX_OF_GFID

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def _no_collection():
    """The garbage of earlier tests must not free descriptors."""
    gc.disable()
    yield
    gc.enable()


@in_both_modes
async def test_open_files_and_locks_work_without_any_free_descriptor(tmp_path, mode):
    async with running(tmp_path, mode, simulated(0)) as bench:
        brick, fd = bench.brick, await bench.opened(await bench.file(b"f"))
        await brick.lk(Call(lk_owner=b"one"), fd, LockCommand.SET, Flock())
        with soft_limit(1):
            await brick.check_now()
            await brick.fxattrop(Call(), fd, XattropKind.ADD_ARRAY, {"trusted.afr.b": b"\0\0\0\1" + bytes(8)})
            await brick.writev(Call(), fd, b"data", 0)
            await brick.fsync(Call(), fd)
        assert brick.state is State.UP
        with fails(errno.EAGAIN):
            await brick.lk(Call(lk_owner=b"two"), fd, LockCommand.SET, Flock())


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
async def test_refused_opens_change_nothing_and_leave_reserve(tmp_path, io_mode):
    async with running(tmp_path, io_mode=io_mode) as bench:
        brick, gfid = bench.brick, await bench.file(b"f", b"data")
        with low_limit():
            await until_refused(lambda _: bench.opened(gfid))
            with fails(errno.EMFILE):
                await bench.opened(gfid, os.O_RDWR | os.O_TRUNC)
            with fails(errno.EMFILE):
                await bench.file(b"new")
            with fails(errno.EMFILE):
                await brick.opendir(Call(), ROOT_LOC, Fd())
            assert await until_refused(lambda _: brick.open(Call(pid=-6), Loc(gfid), os.O_RDONLY, Fd(gfid)))
            await brick.opendir(Call(), Loc(next(iter(INDEX_OF_GFID))), Fd())
            await brick.check_health()
            assert is_available(Use.CONNECTION)
            assert (await bench.names(), await bench.read(gfid)) == ([b"f"], b"data")


async def test_directory_cache_and_queued_syncs_leave_reserve(tmp_path):
    pool = SlowPool()
    async with running(tmp_path, seams=Seams(blocking=pool)) as bench:
        gfid = await bench.file(b"f")
        with low_limit():
            fds = await until_refused(lambda _: bench.opened(gfid))
            for number in range(40):
                await bench.dir(b"below", await bench.dir(b"%d" % number))
            syncs = [bench.brick.fsync(Call(), fd) for fd in fds]
            has_reserve = is_available(Use.CONNECTION)
        pool.resume()
        for sync in syncs:
            await sync
    assert has_reserve


async def test_shortage_does_not_hide_replaced_directory(tmp_path):
    (directory := tmp_path / "brick").mkdir()
    async with running(directory) as bench:
        directory.rename(tmp_path / "old")
        directory.mkdir()
        with soft_limit(1):
            bench.brick.check_location()
        assert bench.brick.state is State.DOWN


@needs_xattrs
async def test_shortage_does_not_make_moved_directory_absent(tmp_path):
    async with running(tmp_path) as bench:
        gfid = await bench.dir(b"d")
        await bench.dir(b"parent")
    (tmp_path / "d").rename(tmp_path / "parent/d")
    async with running(tmp_path) as bench:
        os.close(lowest := os.open(tmp_path, os.O_PATH))
        with soft_limit(lowest + 1), fails(errno.EMFILE):
            await bench.brick.lookup(Call(), Loc(gfid))
        assert (await bench.brick.lookup(Call(), Loc(gfid))).iatt.is_dir
