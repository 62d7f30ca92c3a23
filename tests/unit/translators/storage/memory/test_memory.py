"""storage/memory: state after crashes and restarts, space limits, and the image for tests."""

import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Contention,
    Event,
    Fd,
    Flock,
    Gfid,
    Graph,
    Loc,
    LockCommand,
    LockType,
    State,
    Translator,
    XattropKind,
    host,
)
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.testing.conformance.harness import FopBench, at
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = pytest.mark.anyio

PENDING_KEY = "trusted.afr.client-1"
ONE = b"\0\0\0\1" + bytes(8)


@asynccontextmanager
async def open_brick(
    store: MemoryStore | None = None, size_limit: int = 1 << 30
) -> AsyncIterator[tuple[Memory, FopBench]]:
    memory = Memory("brick", store=store or MemoryStore(), size_limit=size_limit)
    async with Graph(memory):
        yield memory, FopBench(memory)


async def sync(bench: FopBench, gfid: Gfid) -> None:
    await bench.top.fsync(bench.call(), bench.new_fd(gfid), 0)


async def sync_directory(bench: FopBench, gfid: Gfid = ROOT_GFID) -> None:
    await bench.top.fsyncdir(bench.call(), bench.new_fd(gfid), 0)


def contents(memory: Memory) -> dict[str, bytes]:
    return {path: item.content for path, item in memory.image().items()}


def assert_fails(code: int, fop: Callable[..., object], *args: object) -> None:
    with pytest.raises(OSError) as caught:
        fop(*args)
    assert caught.value.errno == code


async def test_new_brick_on_existing_store_finds_its_files() -> None:
    store = MemoryStore()
    async with open_brick(store) as (_, bench):
        await bench.file(b"f", b"KEPT")
    async with open_brick(store) as (memory, bench):
        assert contents(memory) == {"/": b"", "/f": b"KEPT"}


async def test_image_reports_contents_and_metadata_without_internal_xattrs() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file(b"\xff", b"DATA", mode=0o640)
        await bench.top.setxattr(bench.call(), Loc(gfid), {"user.a": b"1", PENDING_KEY: ONE})
        link = await bench.symlink(b"s", b"T")

        image = memory.image()
        assert image["/\udcff"] == ("file", 0o640, 0, 0, b"DATA", {"user.a": b"1"}, gfid)
        assert image["/s"] == ("symlink", 0o777, 0, 0, b"T", {}, link)
        assert list(image) == ["/", "/s", "/\udcff"]


async def test_marks_returns_only_nonzero_afr_counters() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file()
        add = {PENDING_KEY: ONE, "trusted.afr.dirty": bytes(8) + b"\0\0\0\2", "trusted.other": ONE}
        await bench.top.xattrop(bench.call(), Loc(gfid), XattropKind.ADD_ARRAY, add)
        await bench.top.setxattr(
            bench.call(), Loc(gfid), {"trusted.afr.x": bytes(12), "trusted.afr.m.volgraph-id": ONE}
        )

        assert memory.marks() == {gfid: {PENDING_KEY: (1, 0, 0), "trusted.afr.dirty": (0, 0, 2)}}


# --- crashes ---------------------------------------------------------------------------------------------------------


async def test_process_crash_drops_locks_and_fds_but_keeps_data() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file(b"f", b"DATA")
        fd = await bench.opened(gfid)
        await memory.inodelk(Call(lk_owner=b"a"), "d", Loc(gfid), LockCommand.SET, Flock())
        waiting = memory.inodelk(Call(lk_owner=b"b"), "d", Loc(gfid), LockCommand.WAIT, Flock())
        memory.crash()

        with pytest.raises(OSError) as caught:
            await waiting
        assert caught.value.errno == errno.ENOTCONN
        assert memory.state is State.DOWN
        assert_fails(errno.ENOTCONN, memory.stat, Call(), Loc(gfid))
        assert_fails(errno.ENOTCONN, memory.lookup, Call(), at(ROOT_GFID, b"f"))
        memory.restart()
        assert memory not in fd.slots
        assert contents(memory) == {"/": b"", "/f": b"DATA"}
        await memory.inodelk(Call(lk_owner=b"b"), "d", Loc(gfid), LockCommand.SET, Flock())


async def test_fd_that_lost_lock_in_crash_fails_with_ebadfd() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file(b"f", b"DATA")
        locked, unlocked = await bench.opened(gfid), await bench.opened(gfid)
        for fd, owner, start in ((locked, b"a", 0), (unlocked, b"b", 1)):
            await memory.lk(Call(lk_owner=owner), fd, LockCommand.SET, Flock(LockType.WRITE, start, 1))
        await memory.lk(Call(lk_owner=b"b"), unlocked, LockCommand.SET, Flock(LockType.UNLOCK))
        memory.crash()
        assert_fails(errno.ENOTCONN, memory.lk, Call(lk_owner=b"a"), locked, LockCommand.GET, Flock())
        memory.restart()

        assert_fails(host.EBADFD, memory.writev, Call(), locked, b"x", 0)
        assert_fails(host.EBADFD, memory.lk, Call(lk_owner=b"a"), locked, LockCommand.GET, Flock())
        assert_fails(host.EBADFD, memory.flush, Call(lk_owner=b"a"), locked)
        await memory.writev(Call(), unlocked, b"y", 0)
        memory.release(locked)
        await memory.open(Call(), Loc(gfid), os.O_RDWR, locked)
        await memory.writev(Call(), locked, b"z", 1)
        assert contents(memory) == {"/": b"", "/f": b"yzTA"}


async def test_crash_frees_unlinked_open_file() -> None:
    async with open_brick() as (memory, bench):
        fd = await bench.created()
        await bench.top.writev(bench.call(), fd, b"X" * 10_000, 0)
        await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
        assert memory.store.pages == 3
        memory.crash()
        memory.restart()

        assert memory.store.pages == 0
        assert_fails(errno.ESTALE, memory.fstat, bench.call(), fd)


async def test_power_loss_keeps_only_synced_state() -> None:
    async with open_brick() as (memory, bench):
        kept = await bench.file(b"kept", b"OLD")
        await sync(bench, kept)
        await bench.file(b"empty", b"NEVER SYNCED")
        await sync_directory(bench)
        await bench.file(b"lost", b"DATA")
        fd = await bench.opened(kept)
        await bench.top.writev(bench.call(), fd, b"NEW", 0)
        await bench.top.fsetxattr(bench.call(), fd, {"user.a": b"1"})
        memory.crash("synced")
        memory.restart()

        assert contents(memory) == {"/": b"", "/kept": b"OLD", "/empty": b""}
        assert memory.image()["/kept"].xattrs == {}


async def test_fsync_makes_contents_size_and_xattrs_durable() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file(b"f", b"1234567890")
        await bench.top.truncate(bench.call(), Loc(gfid), 4)
        await bench.top.setxattr(bench.call(), Loc(gfid), {PENDING_KEY: ONE})
        await sync(bench, gfid)
        await sync_directory(bench)
        await bench.top.setxattr(bench.call(), Loc(gfid), {PENDING_KEY: bytes(12)})
        assert memory.marks() == {}
        memory.crash("synced")
        memory.restart()

        assert contents(memory)["/f"] == b"1234"
        assert memory.marks() == {gfid: {PENDING_KEY: (1, 0, 0)}}
        call = Call(xdata={"link-count": "glusterfs.xattrop_index_count"})
        assert (await memory.lookup(call, Loc(gfid))).xdata == {"link-count": 1}


async def test_o_sync_write_survives_power_loss() -> None:
    async with open_brick() as (memory, bench):
        fd = await bench.created(b"f", os.O_RDWR | host.O_SYNC)
        await sync_directory(bench)
        await bench.top.writev(bench.call(), fd, b"SYNCED", 0, host.O_SYNC)
        memory.crash("synced")
        memory.restart()

        assert contents(memory)["/f"] == b"SYNCED"


async def test_paged_listing_is_complete_after_power_loss() -> None:
    async with open_brick() as (memory, bench):
        for number in range(9):
            await bench.file(b"%d" % number)
        await sync_directory(bench)
        memory.crash("synced")
        memory.restart()
        await bench.file(b"9")

        assert [entry.name for entry in await bench.listed(size=1)] == [b"%d" % number for number in range(10)]


async def test_power_loss_undoes_unsynced_unlink_and_rmdir() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file(b"f", b"DATA")
        await sync(bench, gfid)
        directory = await bench.directory(b"d")
        await sync_directory(bench)
        await bench.top.unlink(bench.call(), at(ROOT_GFID, b"f"))
        await bench.top.rmdir(bench.call(), at(ROOT_GFID, b"d"))
        memory.crash("synced")
        memory.restart()

        assert contents(memory) == {"/": b"", "/d": b"", "/f": b"DATA"}
        assert (await bench.iatt(gfid)).nlink == 1
        assert (await bench.iatt(directory)).nlink == 2
        assert (await bench.iatt(ROOT_GFID)).nlink == 3


@pytest.mark.parametrize("synced", ["nothing", "old", "new"])
async def test_cross_directory_rename_is_atomic_under_power_loss(synced: str) -> None:
    async with open_brick() as (memory, bench):
        old, new = await bench.directory(b"old"), await bench.directory(b"new")
        gfid = await bench.file(b"f", b"DATA", parent=old)
        await sync(bench, gfid)
        for each in (old, new, ROOT_GFID):
            await sync_directory(bench, each)
        await bench.top.rename(bench.call(), at(old, b"f"), at(new, b"g"))
        if synced != "nothing":
            await sync_directory(bench, old if synced == "old" else new)
        memory.crash("synced")
        memory.restart()

        path = "/old/f" if synced == "nothing" else "/new/g"
        assert contents(memory) == {"/": b"", "/new": b"", "/old": b"", path: b"DATA"}
        await bench.top.writev(bench.call(), await bench.opened(gfid), b"MORE", 4)
        assert contents(memory)[path] == b"DATAMORE"


# --- space -----------------------------------------------------------------------------------------------------------


async def test_size_limit_is_enforced_and_freed_pages_are_reclaimed() -> None:
    async with open_brick(size_limit=40960) as (memory, bench):
        fd = await bench.created()
        await bench.top.writev(bench.call(), fd, b"X" * 36864, 0)
        assert_fails(errno.ENOSPC, memory.writev, bench.call(), fd, b"X" * 8192, 36864)
        assert_fails(errno.ENOSPC, memory.fallocate, bench.call(), fd, 0, 0, 1 << 40)
        assert (await bench.iatt(fd.gfid)).size == 36864
        await bench.top.writev(bench.call(), fd, b"X" * 4096, 36864)
        assert_fails(errno.ENOSPC, memory.mkdir, bench.making(), at(ROOT_GFID, b"d"), 0o755, 0)
        await bench.top.writev(bench.call(), fd, b"Y", 0)  # takes no further page
        space = await bench.top.statfs(bench.call(), Loc(ROOT_GFID))
        assert (space.blocks, space.bfree) == (10, 0)
        await bench.top.ftruncate(bench.call(), fd, 4096)
        assert memory.store.pages == 1
        await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
        assert memory.store.pages == 1
        bench.close(fd)
        assert memory.store.pages == 0


async def test_exceeding_maximum_file_size_fails_with_efbig() -> None:
    async with open_brick() as (memory, bench):
        fd = await bench.created()
        assert_fails(errno.EFBIG, memory.writev, bench.call(), fd, b"X", 1 << 44)
        assert_fails(errno.EFBIG, memory.ftruncate, bench.call(), fd, (1 << 44) + 1)


# --- events, the heal index and fds ----------------------------------------------------------------------------------


async def test_contention_event_names_the_lock_holder() -> None:
    events: list[tuple[Gfid, str, bytes | None, str]] = []

    class Listener(Translator):
        def notify(self, event: Event) -> None:
            if isinstance(event, Contention):
                events.append((event.gfid, event.domain, event.name, event.client))
            super().notify(event)

    top = Listener("top", [Memory("brick")])
    async with Graph(top):
        one, loc = Call(client="one", lk_owner=b"a"), Loc(ROOT_GFID)
        await top.inodelk(one, "d", loc, LockCommand.SET, Flock())
        assert_fails(
            errno.EAGAIN, top.inodelk, Call(client="two", lk_owner=b"a"), "d", Loc(ROOT_GFID), LockCommand.SET, Flock()
        )
        await top.inodelk(one, "d", loc, LockCommand.SET, Flock(LockType.UNLOCK))

    assert events == [(ROOT_GFID, "d", None, "one")]


async def test_heal_index_allows_unlink_but_no_other_change() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file()
        await bench.top.setxattr(bench.call(), Loc(gfid), {PENDING_KEY: ONE})
        key = "glusterfs.xattrop_index_gfid"
        index = Gfid((await bench.top.getxattr(bench.call(), Loc(ROOT_GFID), key)).values[key])
        assert (await bench.iatt(index)).is_dir
        await bench.top.unlink(bench.call(), at(index, gfid.text.encode()))
        assert await bench.names(index) == []
        assert_fails(errno.ENOENT, memory.unlink, bench.call(), at(index, gfid.text.encode()))
        assert_fails(errno.ENOENT, memory.unlink, bench.call(), at(index, b"no gfid"))
        assert_fails(errno.EPERM, memory.mkdir, bench.making(), at(index, b"d"), 0o755, 0)
        assert_fails(errno.EPERM, memory.setxattr, bench.call(), Loc(index), {"trusted.a": b"1"})


async def test_gfid_can_be_reused_while_unlinked_file_is_open() -> None:
    async with open_brick() as (memory, bench):
        fd = await bench.created()
        await bench.top.writev(bench.call(), fd, b"OLD", 0)
        await bench.top.unlink(bench.call(), at(ROOT_GFID, b"file"))
        again = bench.new_fd(fd.gfid)
        await bench.top.create(bench.making(fd.gfid), at(ROOT_GFID, b"file"), os.O_RDWR, 0o644, 0, again)
        await bench.top.writev(bench.call(), again, b"NEW!", 0)

        assert bytes((await bench.top.readv(bench.call(), fd, 10, 0)).data) == b"OLD"
        assert await bench.contents(fd.gfid) == b"NEW!"
        bench.close(fd)
        assert contents(memory)["/file"] == b"NEW!"
        assert memory.store.pages == 1


async def test_opening_an_open_fd_fails_with_einval() -> None:
    async with open_brick() as (memory, bench):
        gfid = await bench.file()
        fd = await bench.opened(gfid)

        assert_fails(errno.EINVAL, memory.open, bench.call(), Loc(gfid), os.O_RDONLY, fd)


async def test_open_refuses_symlinks_and_fifos() -> None:
    async with open_brick() as (memory, bench):
        link = await bench.symlink()
        fifo = (await memory.mknod(bench.making(), at(ROOT_GFID, b"p"), 0o010600, 0, 0)).iatt.gfid

        assert_fails(errno.ELOOP, memory.open, bench.call(), Loc(link), os.O_RDONLY, Fd(link))
        assert_fails(errno.ENXIO, memory.open, bench.call(), Loc(fifo), os.O_RDONLY, Fd(fifo))


async def test_power_loss_sets_suspect_flag_until_healer_clears_it() -> None:
    async with open_brick() as (memory, bench):
        memory.crash()
        memory.restart()
        assert memory.lookup(Call(), ROOT_LOC).value.xdata is None

        memory.crash("synced")
        memory.restart()

        assert memory.lookup(Call(), ROOT_LOC).value.xdata == {SUSPECT_KEY: 1}
        assert memory.lookup(Call(xdata={"list-xattr": 1}), ROOT_LOC).value.xdata == {SUSPECT_KEY: 1}
        gfid = await bench.file(b"f")
        assert memory.lookup(Call(), Loc(gfid)).value.xdata is None
        for call, loc, value, code in (
            (Call(), ROOT_LOC, b"0", errno.EPERM),
            (Call(pid=-6), ROOT_LOC, b"1", errno.EINVAL),
            (Call(pid=-6), Loc(gfid), b"0", errno.EINVAL),
        ):
            with pytest.raises(OSError) as caught:
                memory.setxattr(call, loc, {SUSPECT_KEY: value})
            assert caught.value.errno == code
        memory.setxattr(Call(pid=-6), ROOT_LOC, {SUSPECT_KEY: b"0"})
        assert memory.lookup(Call(), ROOT_LOC).value.xdata is None
