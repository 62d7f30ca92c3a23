"""A lock is not released while a change of its client is still running."""

import errno

import anyio
import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import HangingDisk
from tests.support.protocol.wired import wired
from tests.support.storage.buckets import BucketBrick
from tests.support.storage.disk_faults import seams_with, wait_for_state, wait_until_hung
from tests.support.waiting import until
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    EntryLockCommand,
    Flock,
    Graph,
    Loc,
    LockCommand,
    LockType,
    ReplyFuture,
    State,
    Translator,
)
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.anyio

HOLDER, OTHER = Call(lk_owner=b"holder", client="holder"), Call(lk_owner=b"other", client="other")
WRITE, UNLOCK = Flock(LockType.WRITE), Flock(LockType.UNLOCK)
SET, WAIT = LockCommand.SET, LockCommand.WAIT
LARGE = 2 << 20
SLOW_CALLS = "fallocate", "copy_file_range"

CHANGES = {
    "copy_file_range": lambda node, fd: node.copy_file_range(HOLDER, fd, 0, fd, LARGE, LARGE),
    "fallocate": lambda node, fd: node.fallocate(HOLDER, fd, 0, 0, LARGE),
    "zerofill": lambda node, fd: node.zerofill(HOLDER, fd, 0, LARGE),
    "discard": lambda node, fd: node.discard(HOLDER, fd, 0, LARGE),
}


def lk(node, call, fd, command, flock=WRITE):
    return node.lk(call, fd, command, flock)


def inodelk(node, call, fd, command, flock=WRITE):
    return node.finodelk(call, "domain", fd, command, flock)


RELEASES = {
    "inodelk-disconnect": (inodelk, lambda node, fd: node.disconnect(HOLDER.client)),
    "inodelk-unlock": (inodelk, lambda node, fd: inodelk(node, HOLDER, fd, SET, UNLOCK)),
    "lk-disconnect": (lk, lambda node, fd: node.disconnect(HOLDER.client)),
    "lk-unlock": (lk, lambda node, fd: lk(node, HOLDER, fd, SET, UNLOCK)),
    "lk-flush": (lk, lambda node, fd: node.flush(HOLDER, fd)),
    "lk-release": (lk, lambda node, fd: node.release(fd)),
}


async def open_twice(node):
    await wait_for_state(node, State.UP)
    bench = FopBench(node)
    gfid = await bench.file(data=b"data")
    return bench, await bench.opened(gfid), await bench.opened(gfid)


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
@pytest.mark.parametrize("change", CHANGES)
async def test_posix_lock_outlasts_change_on_thread(tmp_path, io_mode, change):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path, io_mode=io_mode)
    async with Graph(brick, seams_with(disk)):
        bench, fd, other = await open_twice(brick)
        for lock, release in RELEASES.values():
            await lock(brick, HOLDER, fd, SET)
            with disk.hanging(*SLOW_CALLS):
                running = CHANGES[change](brick, fd)
                await wait_until_hung(disk)
                release(brick, fd)
                await bench.refuses(errno.EAGAIN, lock, brick, OTHER, other, SET)
            await running
            await lock(brick, OTHER, other, SET)
            await lock(brick, OTHER, other, SET, UNLOCK)


async def test_deferred_lock_fops_keep_their_order_and_spare_other_files(tmp_path):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path)
    async with Graph(brick, seams_with(disk)):
        bench, fd, other = await open_twice(brick)
        unrelated = await bench.opened(await bench.file(b"unrelated"))
        await lk(brick, HOLDER, fd, SET)
        with disk.hanging(*SLOW_CALLS):
            CHANGES["zerofill"](brick, fd)
            replies = lk(brick, HOLDER, fd, SET, UNLOCK), lk(brick, HOLDER, fd, SET)
            await lk(brick, HOLDER, unrelated, SET)
        for reply in replies:
            await reply
        await bench.refuses(errno.EAGAIN, lk, brick, OTHER, other, SET)


async def test_entry_lock_outlasts_unlink_on_worker(tmp_path):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path, io_mode="worker")
    async with Graph(brick, seams_with(disk)):
        await open_twice(brick)
        await brick.entrylk(HOLDER, "domain", ROOT_LOC, b"file", EntryLockCommand.LOCK, LockType.WRITE)
        with disk.hanging("unlink"):
            running = brick.unlink(HOLDER, Loc(parent=ROOT_GFID, name=b"file"))
            brick.entrylk(HOLDER, "domain", ROOT_LOC, b"file", EntryLockCommand.UNLOCK, LockType.WRITE)
            assert brick.locks.held == 1
        await running
        assert brick.locks.held == 0


@pytest.mark.parametrize(("lock", "release"), RELEASES.values(), ids=RELEASES)
async def test_path_store_lock_outlasts_queued_write(lock, release):
    brick = BucketBrick("brick")
    async with Graph(brick):
        bench, fd, other = await open_twice(brick)
        await lock(brick, HOLDER, fd, SET)
        running = brick.writev(HOLDER, fd, b"late", 0)
        release(brick, fd)
        await bench.refuses(errno.EAGAIN, lock, brick, OTHER, other, SET)
        await running
        await lock(brick, OTHER, other, WAIT)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("release", ["disconnect", "unlock"])
async def test_served_lock_outlasts_change_on_thread(tmp_path, change, release):
    disk, brick = HangingDisk(tmp_path), Posix("brick", directory=tmp_path)
    top = wired(brick)
    async with Graph(top, seams_with(disk)):
        bench, fd, _ = await open_twice(top)
        other = await FopBench(brick).opened(fd.gfid)
        await inodelk(top, HOLDER, fd, SET)
        with disk.hanging(*SLOW_CALLS):
            CHANGES[change](top, fd)
            await wait_until_hung(disk)
            if release == "unlock":
                inodelk(top, HOLDER, fd, SET, UNLOCK)
                await top.fstat(HOLDER, fd)  # the server has received the unlock
            else:
                (session,) = top.server._sessions
                session.end("the link broke")
            await bench.refuses(errno.EAGAIN, inodelk, brick, OTHER, other, SET)
        await inodelk(brick, OTHER, other, WAIT)


class BackgroundWrites(Translator):
    """Finishes a cancelled write in a task, as a mirror, a shard and a cipher do."""

    def __attrs_post_init__(self):
        self.started, self.resume = False, ReplyFuture()

    def writev(self, *args):
        async def write():
            self.started = True
            await self.resume
            return await self.child.writev(*args)

        return self.tasks.start(write())


@pytest.mark.both_loops
@pytest.mark.parametrize("release", ["unlock", "close", "close-volume"])
@pytest.mark.parametrize("same_fd", [True, False])
async def test_file_lock_outlasts_cancelled_write(release, same_fd):
    brick = Memory("brick")
    top = BackgroundWrites("top", [brick])
    async with volgraph.open(top) as vol, await vol.open("/f", "w") as file, await vol.open("/f", "r+") as second:
        lock = file.lock()
        await lock.__aenter__()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon((file if same_fd else second).write, b"late")
            await until(lambda: top.started)
            tasks.cancel_scope.cancel()
        async with anyio.create_task_group() as tasks:
            if release == "unlock":
                tasks.start_soon(lock.__aexit__, None, None, None)
            elif release == "close":
                tasks.start_soon(file.close)
            else:
                vol.close()
            await anyio.wait_all_tasks_blocked()
            held = brick.locks.held
            top.resume.resolve(None)
        assert held == 1
        await until(lambda: not brick.locks.held)
