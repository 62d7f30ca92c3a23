"""An fd that was opened while a replica was offline is reopened on that replica after it reconnects."""

import errno
import os
from collections.abc import Callable
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, ReplyGate, afr_of, awaiting, lock_count, mirror
from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    ReplyFuture,
    fail,
    host,
)

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

USER = Call(client="test", lk_owner=b"somebody", uid=1000, gid=1000)


def open_fds(bench: Bench, child: int, gfid: Gfid) -> int:
    inode = bench.bricks[child].store.inodes.get(gfid) or bench.bricks[child].store.unlinked[gfid]
    return inode.open_fds


def flags_at(bench: Bench, child: int, fd: Fd) -> int:
    flags: int = fd.slots[bench.bricks[child]].flags
    return flags


async def open_during_outage(bench: Bench, child: int, flags: int = os.O_RDWR) -> Fd:
    """Open a fully replicated file while `child` is offline, then reconnect the child."""
    await bench.write("f", b"0123456789")
    with bench.offline(child):
        return await bench.open("f", flags)


@pytest.mark.parametrize("child", [0, 1])
async def test_write_reopens_fd_on_reconnected_replica(child: int) -> None:
    async with mirror() as bench:
        fd = await open_during_outage(bench, child)
        assert open_fds(bench, child, fd.gfid) == 0

        await bench.top.writev(bench.call, fd, b"new", 0)
        await bench.top.flush(bench.call, fd)

        assert [open_fds(bench, each, fd.gfid) for each in (0, 1)] == [1, 1]
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        bench.top.release(fd)
        assert [open_fds(bench, each, fd.gfid) for each in (0, 1)] == [0, 0]


async def test_reopen_keeps_flags_except_creation_truncation_and_append() -> None:
    """O_DSYNC matters most, because no fsync follows such writes."""
    dropped_flags = os.O_CREAT | os.O_EXCL | os.O_TRUNC | os.O_APPEND
    async with mirror() as bench:
        with bench.offline(0):
            fd, loc = Fd(flags=os.O_RDWR), await bench.loc("f")
            flags = os.O_RDWR | host.O_DSYNC | host.O_DIRECT | host.O_NOATIME | dropped_flags
            made = await bench.top.create(bench.call_with_gfid(), loc, flags, 0o644, 0, fd)
            fd.gfid = made.iatt.gfid
            await bench.top.writev(bench.call, fd, b"one ", 0)
        assert (await afr_of(bench).heal()).clean
        await bench.top.writev(bench.call, fd, b"two", 0)
        await bench.top.flush(bench.call, fd)

        assert [brick.image()["/f"].content for brick in bench.bricks] == [b"one two"] * 2
        assert flags_at(bench, 0, fd) & (host.O_DSYNC | host.O_DIRECT | host.O_NOATIME | dropped_flags) == (
            host.O_DSYNC | host.O_DIRECT | host.O_NOATIME
        )


async def test_reopen_keeps_write_access_after_permissions_are_revoked() -> None:
    async with mirror() as bench:
        await bench.write("f", b"0123456789")
        gfid = (await bench.find("f")).gfid
        await bench.top.setattr(Call(), Loc(gfid), NewAttributes(mode=0o600, uid=1000, gid=1000))
        with bench.offline(1):
            fd = Fd(gfid, os.O_RDWR)
            await bench.top.open(USER, Loc(gfid), os.O_RDWR, fd)
        await bench.top.setattr(Call(), Loc(gfid), NewAttributes(mode=0o400, uid=0, gid=0))

        await bench.top.writev(USER, fd, b"new", 0)
        await bench.top.flush(USER, fd)

        assert bench.images_equal()
        assert not any(bench.pending_counters())
        bench.links[0].go_down()
        assert bytes((await bench.top.readv(USER, fd, 10, 0)).data) == b"new3456789"


async def test_read_only_fd_is_reopened_read_only() -> None:
    async with mirror(read_subvolume="b1") as bench:
        fd = await open_during_outage(bench, 1, os.O_RDONLY)

        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"0123456789"

        assert flags_at(bench, 1, fd) & host.O_ACCMODE == os.O_RDONLY
        with pytest.raises(OSError) as caught:
            await bench.top.writev(bench.call, fd, b"x", 0)
        assert caught.value.errno == errno.EBADF


async def test_readdir_reopens_directory_on_reconnected_replica() -> None:
    async with mirror(read_subvolume="b1") as bench:
        await bench.mkdir("d")
        with bench.offline(1):
            fd = Fd(ROOT_GFID, is_dir=True)
            await bench.top.opendir(bench.call, ROOT_LOC, fd)

        reply = await bench.top.readdir(bench.call, fd, 1 << 16, 0)

        assert [entry.name for entry in reply.entries] == [b"d"]
        assert [open_fds(bench, each, ROOT_GFID) for each in (0, 1)] == [1, 1]
        bench.top.release(fd)
        assert [open_fds(bench, each, ROOT_GFID) for each in (0, 1)] == [0, 0]


async def test_open_file_unlinked_during_outage_stays_readable_and_writable() -> None:
    """The replica keeps the entry until it is healed. After that, only the fds refer to the file."""
    async with mirror(3) as bench:
        await bench.write("f", b"0123456789")
        with bench.offline(2):
            fd = await bench.open("f")
            await bench.unlink("f")
        await bench.top.writev(bench.call, fd, b"one", 0)
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        await bench.top.writev(bench.call, fd, b"two", 3)

        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"onetwo6789"
        await bench.top.flush(bench.call, fd)
        bench.top.release(fd)
        await afr_of(bench).protocol.transactions.close(fd.gfid)
        assert not any(brick.store.unlinked for brick in bench.bricks)
        assert not any(bench.pending_counters())


async def test_open_file_created_and_unlinked_during_outage_stays_usable() -> None:
    async with mirror(3) as bench:
        with bench.offline(2):
            fd = await bench.create("f")
            await bench.unlink("f")
        await bench.top.writev(bench.call, fd, b"text", 0)

        assert bytes((await bench.top.readv(bench.call, fd, 10, 0)).data) == b"text"
        await bench.top.flush(bench.call, fd)
        bench.top.release(fd)
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        assert not any(bench.pending_counters())


async def test_failed_reopen_is_retried_only_after_membership_change() -> None:
    async with mirror() as bench:
        fd = await open_during_outage(bench, 1)
        bench.links[1].refuse = lambda name, args: fail(errno.EMFILE) if name == "open" else None
        for _ in range(3):
            await bench.top.writev(bench.call, fd, b"x", 0)
        assert bench.links[1].received.count("open") == 1
        bench.links[1].refuse = lambda name, args: None
        bench.links[0].go_down()
        bench.links[0].come_up()
        await bench.top.writev(bench.call, fd, b"y", 0)

        assert open_fds(bench, 1, fd.gfid) == 1


async def test_fd_released_during_reopen_is_not_leaked() -> None:
    async with mirror() as bench:
        fd = await open_during_outage(bench, 1)
        gate = ReplyGate(bench.links[1], "open")
        async with gate.holding(bench.top.readv, bench.call, fd, 10, 0):
            bench.top.release(fd)
            gate.open()

        assert [open_fds(bench, each, fd.gfid) for each in (0, 1)] == [0, 0]


@pytest.mark.both_loops
async def test_concurrent_writes_reopen_fd_only_once() -> None:
    async with mirror() as bench:
        fd = await open_during_outage(bench, 1)
        gate = ReplyGate(bench.links[1], "open")
        async with anyio.create_task_group() as group:
            for offset in (0, 5):
                group.start_soon(awaiting, bench.top.writev, bench.call, fd, b"x", offset)
            await gate.wait_for_reply()
            gate.open()

        assert open_fds(bench, 1, fd.gfid) == 1


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", ["readv", "writev"])
async def test_replica_hanging_in_reopen_is_fenced_without_blocking_io(fop: str) -> None:
    async with mirror(3, laggard_timeout=0.05) as bench:
        fd = await open_during_outage(bench, 2)
        gate = ReplyGate(bench.links[2], "open")
        with anyio.fail_after(10):
            if fop == "readv":
                assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"012"
            else:
                await bench.top.writev(bench.call, fd, b"new", 0)
                await bench.top.flush(bench.call, fd)
        assert set(afr_of(bench).fencing.fenced) == {2}
        gate.open()

        await bench.top.writev(bench.call, fd, b"more", 0)
        await bench.top.flush(bench.call, fd)
        assert (await afr_of(bench).heal()).clean
        assert bench.images_equal()
        bench.top.release(fd)
        assert [open_fds(bench, each, fd.gfid) for each in range(3)] == [0, 0, 0]


async def test_lock_taken_during_outage_still_excludes_others_after_reconnect() -> None:
    """A quorum held the lock throughout, so the replica that lacks it cannot grant it alone."""
    async with mirror(3) as bench:
        await bench.write("f", b"text")
        with bench.offline(2):
            fd, flock = await bench.open("f"), Flock(LockType.WRITE, 0, 0)
            await bench.top.lk(bench.call, fd, LockCommand.SET, flock)

        with pytest.raises(OSError) as caught:
            await bench.top.lk(USER, fd, LockCommand.SET, flock)
        assert caught.value.errno == errno.EAGAIN


class DelayedFop:
    """Delays one kind of fop on a child until `deliver` is called."""

    def __init__(self, link: FaultyLink, name: str) -> None:
        self.requests: list[tuple[ReplyFuture[Any], Callable[[], Any]]] = []
        self.delivered = False

        def relay(fop: Any, *args: Any, **kwargs: Any) -> Any:
            if fop.__name__ != name or self.delivered:
                return FaultyLink.relay(link, fop, *args, **kwargs)
            future: ReplyFuture[Any] = ReplyFuture()
            self.requests.append((future, lambda: FaultyLink.relay(link, fop, *args, **kwargs).value))
            return future

        link.relay = relay  # type: ignore[method-assign]

    def deliver(self) -> None:
        self.delivered = True
        for future, send in self.requests:
            future.resolve(send())


@pytest.mark.both_loops
@pytest.mark.parametrize("fop", ["create", "open", "opendir"])
async def test_cancelled_open_releases_fd_on_replica_that_replies_late(fop: str) -> None:
    async with mirror() as bench:
        await bench.write("old", b"")
        late, fd = DelayedFop(bench.links[1], fop), Fd(flags=os.O_RDWR)
        args: tuple[Any, ...] = (bench.call_with_gfid(), await bench.loc("new"), os.O_RDWR | os.O_CREAT, 0o644, 0, fd)
        if fop == "open":
            fd.gfid = (await bench.find("old")).gfid
            args = bench.call, Loc(fd.gfid), os.O_RDWR, fd
        elif fop == "opendir":
            fd = Fd(ROOT_GFID, is_dir=True)
            args = bench.call, Loc(ROOT_GFID), fd
        async with anyio.create_task_group() as group:
            group.start_soon(awaiting, getattr(bench.top, fop), *args)
            with anyio.fail_after(5):
                while not late.requests:
                    await anyio.lowlevel.checkpoint()
            group.cancel_scope.cancel()
        late.deliver()
        await bench.graph.tasks.finish()

        assert not fd.slots
        assert not afr_of(bench).protocol.in_flight
        assert not lock_count(bench)
