"""features/shard: where the blocks of a file are stored, and that sharding is invisible to callers."""

import errno
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.clock import real_asyncio
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES
from tests.support.waiting import HANG_SECONDS, POLL_SECONDS
from volgraph.graph import (
    ROOT_GFID,
    SEEK_DATA,
    SEEK_HOLE,
    Buffer,
    Call,
    Fd,
    Gfid,
    Graph,
    Loc,
    LockType,
    NewAttributes,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    Xdata,
    host,
)
from volgraph.graph.features import MESSAGE_BYTES, features_of
from volgraph.graph.helpers import entries_of
from volgraph.testing import run
from volgraph.translators import DelayGen, Distribute, Memory, Posix, Shard, Unify
from volgraph.translators.features.shard.blocks import DIRECTORY, REMOVED
from volgraph.translators.features.shard.removal import FIRST_SECONDS
from volgraph.translators.features.shard.sizes import BLOCK_SIZE_KEY, SIZE_KEY, Size, xattrs_of
from volgraph.translators.performance.pass_through import PassThrough
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLOCK = 1024
MANY = 4096
"""More blocks than are tried one by one."""


def shard(child: Translator, name: str = "blocks", size: int = BLOCK) -> Shard:
    return Shard(name, [child], shard_block_size=size)


class Clients(Translator):
    """Two clients of one brick, in one graph."""

    children_allowed = (2, 2)


@asynccontextmanager
async def two_clients() -> AsyncIterator[tuple[Translator, Translator]]:
    brick = DelayGen("late", [Memory("brick")], delay_percentage=100, delay_duration=0)  # so that calls overlap
    async with Graph(Clients("clients", [shard(brick, "one"), shard(brick, "two")])) as graph:
        assert await graph.up(10)
        yield graph.top.children[0], graph.top.children[1]


async def stored(brick: Translator) -> list[tuple[int, int]]:
    """The number and the size of each block in the directory of blocks."""
    try:
        names = [entry.name for entry in await entries_of(brick, Call(), DIRECTORY)]
    except OSError:
        return []
    sizes = []
    for name in names:
        if name != b".remove_me":
            found = await brick.lookup(Call(), Loc(parent=DIRECTORY, name=name))
            sizes.append((int(name.partition(b".")[2]), found.iatt.size))
    return sorted(sizes)


async def wait_for_block_removal(brick: Translator) -> None:
    """Wait until no removal marker is left. A marker is created before the unlink, and deleted after the blocks."""
    with anyio.fail_after(HANG_SECONDS):
        while True:
            if not await entries_of(brick, Call(), REMOVED):
                return
            await anyio.sleep(POLL_SECONDS)


@pytest.fixture
def no_marker_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Postpone the periodic scan, which would hide an unlink or a close that does not remove the blocks."""
    monkeypatch.setattr("volgraph.translators.features.shard.removal.FIRST_SECONDS", 10 * HANG_SECONDS)


async def stored_sizes(brick: Translator, name: bytes) -> tuple[int, Size, int]:
    """Return a file's stored block size and total size, and the size of its first block."""
    xdata: Xdata = {BLOCK_SIZE_KEY: 8, SIZE_KEY: 32}
    found = await brick.lookup(Call(xdata=xdata), Loc(parent=ROOT_GFID, name=name))
    assert found.xdata is not None
    size = Size.unpacked(found.xdata[SIZE_KEY], found.iatt.gfid)
    return int.from_bytes(found.xdata[BLOCK_SIZE_KEY], "big"), size, found.iatt.size


async def test_failed_unlock_does_not_fail_an_applied_change(caplog: pytest.LogCaptureFixture) -> None:
    class FailingUnlock(Translator):
        async def finodelk(self, call, domain, target, command, lock):
            reply = await self.child.finodelk(call, domain, target, command, lock)
            if lock.type == LockType.UNLOCK:
                raise OSError(errno.EIO, "injected")
            return reply

    async with volgraph.open(shard(FailingUnlock("failing", [Memory("brick")]))) as vol:
        await vol.write_bytes("/f", b"x" * 3 * BLOCK)
        async with vol.open("/f", "r+") as file:
            await file.truncate(BLOCK + 1)
        assert await vol.read_bytes("/f") == b"x" * (BLOCK + 1)
    assert any(record.levelname == "WARNING" for record in caplog.records)


async def test_block_layout_matches_glusterfs() -> None:
    brick = Memory("brick")
    megabyte = 1 << 20
    async with volgraph.open(shard(brick, size=4 * megabyte)) as volume:
        await volume.write_bytes("/short", bytes(100))
        assert await stored_sizes(brick, b"short") == (4 * megabyte, Size(100, 8), 100)
        assert not await stored(brick)

        await volume.write_bytes("/long", b"x" * 10 * megabyte)
        assert await stored(brick) == [(1, 4 * megabyte), (2, 2 * megabyte)]
        assert await stored_sizes(brick, b"long") == (4 * megabyte, Size(10 * megabyte, 20480), 4 * megabyte)
        await volume.truncate("/long", 5 * megabyte)
        assert await stored(brick) == [(1, megabyte)]
        assert await stored_sizes(brick, b"long") == (4 * megabyte, Size(5 * megabyte, 10240), 4 * megabyte)
        await volume.unlink("/long")

        async with await volume.open("/far", "w") as file:
            await file.pwrite(b"end", 13 * megabyte)
        assert await stored(brick) == [(3, megabyte + 3)]
        assert (await stored_sizes(brick, b"far"))[1].length == 13 * megabyte + 3
        await volume.truncate("/far", 0)
        await volume.truncate("/far", 20 * megabyte)
        assert not await stored(brick)
        assert await stored_sizes(brick, b"far") == (4 * megabyte, Size(20 * megabyte, 0), 0)
        assert (await volume.stat("/far")).st_size == 20 * megabyte


CHANGES: dict[str, Callable[[Translator, Fd], Awaitable[object]]] = {
    "write": lambda top, fd: top.writev(Call(), fd, b"x", 0),
    "truncate": lambda top, fd: top.truncate(Call(), Loc(fd.gfid), 5),
    "ftruncate": lambda top, fd: top.ftruncate(Call(), fd, 5),
    "fallocate": lambda top, fd: top.fallocate(Call(), fd, 0, 0, 5),
    "zerofill": lambda top, fd: top.zerofill(Call(), fd, 0, 5),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("on_one_brick", [False, True])
async def test_first_change_creates_shard_directory_on_all_bricks(change: str, on_one_brick: bool) -> None:
    """Without it a GlusterFS mount reads zeros. Another client has created the file."""
    stores = [MemoryStore(), MemoryStore()]

    def spread() -> Distribute:
        return Distribute("all", [Memory(name, store=store) for name, store in zip("ab", stores, strict=True)])

    place, fd = Loc(parent=ROOT_GFID, name=b".shard"), Fd(Gfid(b"g" * 16), os.O_RDWR)
    async with volgraph.open(spread()) as volume:
        top = volume.graph.top
        made = Call(xdata={"gfid-req": fd.gfid, **xattrs_of(BLOCK, Size())})
        await top.mknod(made, Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
        if on_one_brick:
            await top.children[0].mkdir(Call(xdata={"gfid-req": DIRECTORY}), place, 0o755, 0)
    async with volgraph.open(shard(spread())) as volume:
        await CHANGES[change](volume.graph.top, fd)
        for brick in volume.graph.top.child.children:
            assert (await brick.lookup(Call(), place)).iatt.gfid == DIRECTORY


STACKS: dict[str, Callable[[Path], Translator]] = {
    "memory": lambda _: Memory("brick"),
    "posix": lambda directory: Posix("brick", directory=directory),
    "spread": lambda _: Distribute("all", [Memory("a"), Memory("b")]),
    "three-copies": lambda _: blame_mirror("mirror", [Memory(name) for name in "abc"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize("seed", range(3))
@real_asyncio
async def test_sharded_file_matches_bytearray_model(stack: str, seed: int, tmp_path: Path) -> None:
    async with volgraph.open(shard(STACKS[stack](tmp_path))) as volume:
        await check_against_model([volume.graph.top], random.Random(seed), 150)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_two_clients_see_each_others_changes(seed: int) -> None:
    async with two_clients() as clients:
        await check_against_model(clients, random.Random(seed), 300)


async def check_against_model(
    clients: list[Translator] | tuple[Translator, ...], rng: random.Random, steps: int
) -> None:
    """Apply random fops through random clients, and compare the file with a bytearray model."""
    call, model = Call(client="test"), bytearray()
    made = Call(client="test", xdata={"gfid-req": Gfid(rng.randbytes(16))})
    fds: list[tuple[Translator, Fd, Fd]] = []
    for number, client in enumerate(clients):
        fd, appending = Fd(flags=os.O_RDWR), Fd(flags=os.O_RDWR | os.O_APPEND)
        if not number:
            gfid = (await client.create(made, Loc(parent=ROOT_GFID, name=b"f"), fd.flags, 0o644, 0, fd)).iatt.gfid
        else:
            fd.gfid = gfid
            await client.open(call, Loc(gfid), fd.flags, fd)
        fd.gfid = appending.gfid = gfid
        await client.open(call, Loc(gfid), appending.flags, appending)
        fds.append((client, fd, appending))
    for _ in range(steps):
        client, fd, appending = rng.choice(fds)
        offset, length = rng.randrange(12 * BLOCK), rng.choice((1, 100, BLOCK, 5 * BLOCK))
        data = rng.randbytes(length)
        match rng.randrange(8):
            case 0 | 1:
                await client.writev(call, fd, data, offset)
                model[len(model) :] = bytes(max(offset - len(model), 0))
                model[offset : offset + length] = data
            case 2:
                await client.writev(call, appending, data, offset)
                model += data
            case 3:
                await client.ftruncate(call, fd, offset)
                model[offset:] = bytes(max(offset - len(model), 0))
            case 4:
                await client.discard(call, fd, offset, length)
                part = model[offset : offset + length]
                model[offset : offset + length] = bytes(len(part))
            case 5:
                await client.zerofill(call, fd, offset, length)
                model[len(model) :] = bytes(max(offset + length - len(model), 0))
                model[offset : offset + length] = bytes(length)
            case 6:
                await check_holes(client, fd, model, offset)
            case _:
                read = await client.readv(call, fd, length, offset)
                assert bytes(read.data) == model[offset : offset + length]
                assert read.end == (offset + length >= len(model))
                assert read.iatt is not None
                assert read.iatt.size == len(model)
    for client, fd, appending in fds:
        assert bytes((await client.readv(call, fd, 100 * BLOCK, 0)).data) == model
        assert (await client.lookup(call, Loc(gfid))).iatt.size == len(model)
        client.release(fd)
        client.release(appending)


async def check_holes(client: Translator, fd: Fd, model: bytearray, offset: int) -> None:
    """Assert that SEEK_DATA skips only zeros."""
    call = Call()
    if offset >= len(model) or not any(model[offset:]):
        with pytest.raises(OSError) as caught:
            await client.seek(call, fd, max(offset, len(model)), SEEK_DATA)
        assert caught.value.errno == errno.ENXIO
        return
    data = (await client.seek(call, fd, offset, SEEK_DATA)).offset
    hole = (await client.seek(call, fd, offset, SEEK_HOLE)).offset
    assert offset <= data < len(model)
    assert offset <= hole <= len(model)
    assert not any(model[offset:data])


@pytest.mark.both_loops
async def test_concurrent_appends_from_two_clients_lose_no_line() -> None:
    async with two_clients() as clients:
        made = Call(xdata={"gfid-req": Gfid(b"g" * 16)})
        fds = [Fd(Gfid(b"g" * 16), os.O_RDWR | os.O_APPEND) for _ in clients]
        await clients[0].create(made, Loc(parent=ROOT_GFID, name=b"log"), fds[0].flags, 0o644, 0, fds[0])
        await clients[1].open(Call(), Loc(fds[1].gfid), fds[1].flags, fds[1])

        async def append(number: int, line: bytes) -> None:
            await clients[number].writev(Call(), fds[number], line, 0)

        lines = [b"%d %s\n" % (number, b"x" * 99) for number in range(60)]
        async with anyio.create_task_group() as group:
            for number, line in enumerate(lines):
                group.start_soon(append, number % 2, line)
        text = bytes((await clients[0].readv(Call(), fds[0], 1 << 20, 0)).data)
        assert sorted(text.splitlines(True)) == sorted(lines)
        for client, fd in zip(clients, fds, strict=True):
            client.release(fd)


@pytest.mark.parametrize("counted_after", [0, 1, None], ids=["immediately", "late", "never"])
@pytest.mark.parametrize("moment", ["before", "meanwhile"])
def test_append_preserves_unlocked_append_of_glusterfs_client(moment: str, counted_after: int | None) -> None:
    """A client of GlusterFS lets the brick append to the first block, and then adds to the size."""

    async def main() -> None:
        brick, waiting = Memory("brick"), [b"theirs\n"]

        async def count(fd: Fd, line: bytes, seconds: int) -> None:
            await anyio.sleep(seconds)
            await brick.fxattrop(Call(), fd, XattropKind.ADD_ARRAY64, {SIZE_KEY: Size(len(line)).packed()})

        async def theirs(fd: Fd) -> None:
            line = waiting.pop()
            await brick.writev(Call(), fd, line, 0, os.O_APPEND)
            if counted_after is not None:
                group.start_soon(count, Fd(fd.gfid, os.O_RDWR), line, counted_after)

        class Overtaken(Translator):
            async def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
                if waiting and bytes(data) == b"ours\n":
                    await theirs(fd)
                return await self.child.writev(call, fd, data, offset, flags)

        async with volgraph.open(shard(Overtaken("overtaken", [brick]))) as volume:
            await volume.write_bytes("/log", b"first\n")
            async with anyio.create_task_group() as group, await volume.open("/log", "a") as log:
                if moment == "before":
                    found = await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"log"))
                    await theirs(Fd(found.iatt.gfid, os.O_RDWR))
                await log.write(b"ours\n")
                assert await volume.read_bytes("/log") == b"first\ntheirs\nours\n"
            assert await volume.read_bytes("/log") == b"first\ntheirs\nours\n"

    run(main, seed=1)


async def test_append_uses_recorded_size_beyond_first_block_data() -> None:
    """A GlusterFS client extends a file by changing only its recorded size."""
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", b"a")
        gfid = (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid
        await brick.xattrop(Call(), Loc(gfid), XattropKind.ADD_ARRAY64, {SIZE_KEY: Size(3).packed()})
        async with await volume.open("/f", "a") as file:
            await file.write(b"z")
        assert await volume.read_bytes("/f") == b"a\0\0\0z"


@pytest.mark.both_loops
@pytest.mark.parametrize("seed", range(5))
async def test_concurrent_disjoint_writes_are_all_kept(seed: int) -> None:
    """Each byte is written once, in any order, into blocks that both may have to make."""
    rng = random.Random(seed)
    async with two_clients() as clients:
        gfid = Gfid(b"g" * 16)
        fds = [Fd(gfid, os.O_RDWR) for _ in clients]
        made = Call(xdata={"gfid-req": gfid})
        await clients[0].create(made, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, fds[0])
        await clients[1].open(Call(), Loc(gfid), os.O_RDWR, fds[1])
        data, places = rng.randbytes(20 * BLOCK), [0]
        while places[-1] < len(data):
            places.append(min(places[-1] + rng.randrange(1, 2 * BLOCK), len(data)))
        pieces = list(pairwise(places))
        rng.shuffle(pieces)
        async with anyio.create_task_group() as group:
            for start, end in pieces:
                number = rng.randrange(2)
                group.start_soon(clients[number].writev, Call(), fds[number], data[start:end], start)
        for client, fd in zip(clients, fds, strict=True):
            assert bytes((await client.readv(Call(), fd, 1 << 20, 0)).data) == data
            client.release(fd)


async def test_shard_directory_and_xattrs_are_hidden_and_protected() -> None:
    async with volgraph.open(shard(Memory("brick"))) as volume:
        await volume.write_bytes("/f", bytes(3 * BLOCK))
        assert await volume.listdir("/") == ["f"]
        assert [entry.name async for entry in volume.scandir("/")] == ["f"]
        for name in ("/.shard", "/.shard/.remove_me", "/.shard/x"):
            for use in (volume.stat, volume.mkdir, volume.listdir, volume.unlink, volume.rmdir):
                with pytest.raises(PermissionError):
                    await use(name)
        with pytest.raises(PermissionError):
            await volume.rename("/f", "/.shard")
        await volume.mkdir("/d")
        await volume.mkdir("/d/.shard")
        assert await volume.listxattr("/f") == []
        with pytest.raises(PermissionError):
            await volume.setxattr("/f", SIZE_KEY, bytes(32))


async def test_preexisting_unsharded_file_stays_unsharded() -> None:
    store = MemoryStore()
    async with volgraph.open(Memory("brick", store=store)) as volume:
        await volume.write_bytes("/old", b"a" * 5 * BLOCK)
    brick = Memory("brick", store=store)
    async with volgraph.open(shard(brick)) as volume:
        assert await volume.read_bytes("/old") == b"a" * 5 * BLOCK
        async with await volume.open("/old", "a") as file:
            await file.write(b"b" * BLOCK)
        assert (await volume.stat("/old")).st_size == 6 * BLOCK
        assert not await stored(brick)


async def test_file_keeps_its_block_size_when_option_changes() -> None:
    store = MemoryStore()
    async with volgraph.open(shard(Memory("brick", store=store))) as volume:
        await volume.write_bytes("/f", data := os.urandom(5 * BLOCK))
    async with volgraph.open(shard(Memory("brick", store=store), size=4 * BLOCK)) as volume:
        assert await volume.read_bytes("/f") == data
        await volume.write_bytes("/new", data)
    async with volgraph.open(shard(brick := Memory("brick", store=store))) as volume:
        assert await volume.read_bytes("/new") == data
        assert len(await stored(brick)) == 5


@pytest.mark.both_loops
@pytest.mark.usefixtures("no_marker_scan")
async def test_blocks_are_removed_with_last_link() -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        for name in ("/one", "/two"):
            await volume.write_bytes(name, bytes(BLOCK * 3))
        await volume.link("/one", "/three")
        await volume.unlink("/one")
        assert len(await stored(brick)) == 4
        await volume.rename("/two", "/two")
        await volume.rename("/two", "/three")
        await wait_for_block_removal(brick)
        assert len(await stored(brick)) == 2
        await volume.unlink("/three")
        await wait_for_block_removal(brick)
        assert not await stored(brick)
        assert not await entries_of(brick, Call(), REMOVED)


@pytest.mark.both_loops
@pytest.mark.usefixtures("no_marker_scan")
async def test_unlinked_open_file_keeps_blocks_until_close() -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", b"a" * 100)
        async with await volume.open("/f", "r+") as file:
            await volume.unlink("/f")
            await file.pwrite(b"b" * 3 * BLOCK, 100)
            assert await file.pread(10 * BLOCK, 0) == b"a" * 100 + b"b" * 3 * BLOCK
            assert len(await stored(brick)) == 3
        await wait_for_block_removal(brick)
        assert not await stored(brick)


@pytest.mark.parametrize("removed", [False, True])
async def test_missing_blocks_of_unlinked_file_fail_with_estale(removed: bool) -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", b"a" * 3 * BLOCK)
        async with await volume.open("/f", "r") as file:
            if removed:  # a client of GlusterFS removes the blocks even if the file is open
                await brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
            for entry in await entries_of(brick, Call(), DIRECTORY):
                if not entry.name.startswith(b"."):
                    await brick.unlink(Call(), Loc(parent=DIRECTORY, name=entry.name))
            if not removed:
                assert await file.pread(3 * BLOCK, 0) == b"a" * BLOCK + bytes(2 * BLOCK)
                return
            assert await file.pread(BLOCK, 0) == b"a" * BLOCK
            for call in (file.pread(BLOCK, BLOCK), volume.graph.top.seek(Call(), file._fd, 0, SEEK_HOLE)):
                with pytest.raises(OSError, match="its blocks are gone") as caught:
                    await call
                assert caught.value.errno == errno.ESTALE


def test_next_client_finishes_interrupted_block_removal() -> None:

    async def main() -> None:
        store = MemoryStore()
        brick = Memory("brick", store=store)
        async with volgraph.open(shard(brick)) as volume:
            await volume.write_bytes("/f", bytes(BLOCK * 3))
            gfid = (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid
            removal = volume.graph.top._removal  # type: ignore[attr-defined]
            await removal.announce(Call(), gfid, BLOCK, 3 * BLOCK)
            await anyio.sleep(FIRST_SECONDS * 2)
            assert len(await stored(brick)) == 2  # the file still has its name
            await brick.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        brick = Memory("brick", store=store)
        async with volgraph.open(shard(brick)):
            assert len(await stored(brick)) == 2
            await anyio.sleep(FIRST_SECONDS * 2)
            assert not await stored(brick)
            assert not await entries_of(brick, Call(), REMOVED)

    run(main, seed=0)


@pytest.mark.both_loops
@pytest.mark.usefixtures("no_marker_scan")
async def test_huge_sparse_file_supports_seek_truncate_and_unlink() -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        async with await volume.open("/f", "w+") as file:
            for number in (1, MANY, 1 << 40):
                await file.pwrite(b"x", number * BLOCK)
            assert await file.seek(2 * BLOCK, host.SEEK_DATA) == MANY * BLOCK
            await file.truncate(MANY * BLOCK)
        assert [number for number, _ in await stored(brick)] == [1]
        await volume.truncate("/f", 1 << 60)
        await volume.unlink("/f")
        await wait_for_block_removal(brick)
        assert not await stored(brick)


async def test_write_to_any_block_updates_file_mtime() -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", bytes(BLOCK * 3))
        await volume.utime("/f", ns=(5, 5))
        async with await volume.open("/f", "r+") as file:
            await file.pwrite(b"x", 2 * BLOCK)
            assert (await file.stat()).st_mtime_ns > 5
        assert (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.mtime_ns > 5
        async with await volume.open("/f", "r+") as file:
            await file.pwrite(b"x", 2 * BLOCK)
            await file.set_attributes(NewAttributes(mtime_ns=7))
        assert (await volume.stat("/f")).st_mtime_ns == 7


async def test_overwrite_of_later_block_advances_ctime_before_close() -> None:
    brick, loc = Memory("brick"), Loc(parent=ROOT_GFID, name=b"f")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", b"x" * BLOCK * 3)
        async with await volume.open("/f", "r+") as file:
            for _ in range(2):
                before = (await brick.lookup(Call(), loc)).iatt.ctime_ns
                await anyio.sleep(2)
                await file.pwrite(b"y", 2 * BLOCK)
                assert (await brick.lookup(Call(), loc)).iatt.ctime_ns > before
            await file.set_attributes(NewAttributes(mtime_ns=2**62))
            before = (await file.stat()).st_ctime_ns
            await anyio.sleep(0.1)
            await file.pwrite(b"z", 2 * BLOCK)
            assert (await file.stat()).st_ctime_ns > before


async def test_corrupt_size_xattr_fails_with_eio() -> None:
    brick = Memory("brick")
    async with volgraph.open(shard(brick)) as volume:
        await volume.write_bytes("/f", bytes(BLOCK * 3))
        gfid = (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid
        for key, value in ((SIZE_KEY, b"short"), (SIZE_KEY, b"\xff" * 32), (BLOCK_SIZE_KEY, bytes(8))):
            before = (await brick.getxattr(Call(), Loc(gfid), key)).values
            await brick.setxattr(Call(), Loc(gfid), {key: value})
            with pytest.raises(OSError) as caught:
                await volume.read_bytes("/f")
            assert caught.value.errno == errno.EIO
            await brick.setxattr(Call(), Loc(gfid), before)
        assert await volume.read_bytes("/f") == bytes(BLOCK * 3)


@pytest.mark.skipif("xattr" not in MODES, reason="NOT RUN: GlusterFS's brick format (needs root)")
@real_asyncio
async def test_blocks_belong_to_root_but_follow_file_permissions(tmp_path: Path) -> None:
    async with volgraph.open(shard(brick := Posix("brick", directory=tmp_path))) as volume:
        top, user = volume.graph.top, Call(uid=1000, gid=1000)
        gfid = Gfid(b"g" * 16)
        fd = Fd(flags=os.O_RDWR)
        made = Call(uid=1000, gid=1000, xdata={"gfid-req": gfid})
        await volume.chmod("/", 0o777)
        await top.create(made, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o600, 0, fd)
        await top.writev(user, fd, b"x" * 3 * BLOCK, 0)
        assert bytes((await top.readv(user, fd, 9 * BLOCK, 0)).data) == b"x" * 3 * BLOCK
        for use in (top.readv(Call(uid=2), Fd(gfid), 5, 2 * BLOCK), top.truncate(Call(uid=2), Loc(gfid), 2 * BLOCK)):
            with pytest.raises(PermissionError):
                await use
        top.release(fd)
        assert len(await stored(brick)) == 2
        assert {path.stat().st_uid for path in (tmp_path / ".shard").iterdir()} == {0}


async def test_large_write_batches_size_updates() -> None:
    """A round trip for the size after each message would take longer than the data."""
    brick, calls = Memory("brick"), list[int | str]()

    class WriteRecorder(Translator):
        def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Awaitable[Written]:
            calls.append(len(data))
            return self.child.writev(call, fd, data, offset, flags)

        def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Awaitable[Xattrs]:
            calls.append("size")
            return self.child.fxattrop(call, fd, kind, values)

    data = random.Random(1).randbytes(20 * MESSAGE_BYTES + 5)
    async with volgraph.open(shard(WriteRecorder("heard", [brick]), size=3 * MESSAGE_BYTES)) as volume:
        await volume.write_bytes("/f", data)
        assert await volume.read_bytes("/f") == data
        assert (await volume.stat("/f")).st_blocks == (20 * MESSAGE_BYTES + 4096) // 512
    assert [place for place, each in enumerate(calls) if each == "size"] == [8, 17, 23]
    assert sorted(each for each in calls if isinstance(each, int)) == [5] + [MESSAGE_BYTES] * 20


async def test_large_write_to_unsharded_file_reads_back() -> None:
    data = random.Random(1).randbytes(3 * MESSAGE_BYTES + 5)
    store = MemoryStore()
    async with volgraph.open(Memory("brick", store=store)) as volume:
        await volume.write_bytes("/f", b"")
    async with volgraph.open(shard(Memory("brick", store=store))) as volume:
        async with await volume.open("/f", "r+") as file:
            await file.write(data)
        assert await volume.read_bytes("/f") == data


def test_max_write_is_minimum_over_all_children() -> None:
    blocks = shard(Memory("a"))
    assert features_of(PassThrough("cache", [blocks])).max_write == 8 * MESSAGE_BYTES
    assert features_of(blame_mirror("mirror", [blocks, Memory("b")])).max_write == MESSAGE_BYTES
    assert features_of(Memory("c")).max_write == MESSAGE_BYTES


# --- no block outlives its file ---------------------------------------------------------------------------------------


class SlowQuota(Translator):
    """Delays each fop by a second. While `full` is set, writes fail except to the first block."""

    full = False

    async def relay(self, fop, *args, **kwargs):
        await anyio.sleep(1)
        if self.full and fop.__name__ == "writev" and not args[1].slots:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return await getattr(self.child, fop.__name__)(*args, **kwargs)


def blocks_left(work) -> list[tuple[int, int]]:
    async def main() -> list[tuple[int, int]]:
        slow = SlowQuota("slow", [Memory("brick")])
        async with volgraph.open(shard(slow)) as volume:
            await work(volume, slow)
            await anyio.sleep(100)
            return await stored(slow.child)

    return run(main, seed=0).value


@pytest.mark.parametrize("names", ["abc", "ab"])
def test_concurrent_unlinks_remove_blocks_only_with_last_link(names: str) -> None:
    async def work(volume, _) -> None:
        await volume.write_bytes("/a", bytes(2 * BLOCK))
        for name in "bc":
            await volume.link("/a", f"/{name}")
        async with anyio.create_task_group() as group:
            for name in names:
                group.start_soon(volume.unlink, f"/{name}")

    assert blocks_left(work) == ([] if names == "abc" else [(1, BLOCK)])


@pytest.mark.parametrize("seconds", range(7))
def test_unlink_after_cancelled_write_leaves_no_block(seconds: int) -> None:
    async def work(volume, _) -> None:
        async with volume.open("/a", "wb") as file:
            await file.write(b"x")
            with anyio.move_on_after(seconds + 0.5):
                await file.write(bytes(40 * BLOCK))
        await volume.unlink("/a")

    assert blocks_left(work) == []


def test_unlink_after_failed_write_leaves_no_block() -> None:
    async def work(volume, slow) -> None:
        slow.full = True
        async with volume.open("/a", "wb") as file:
            with pytest.raises(OSError, match="quota"):
                await file.write(bytes(3 * BLOCK))
        await volume.unlink("/a")

    assert blocks_left(work) == []


@pytest.mark.parametrize("code", [errno.ENOTCONN, errno.EMFILE])
@pytest.mark.parametrize("fop", ["unlink", "rename"])
async def test_failed_lookup_does_not_orphan_blocks(fop: str, code: int) -> None:
    brick, loc = Memory("brick"), Loc(parent=ROOT_GFID, name=b"f")
    top = shard(brick)

    def failing(call: Call, loc: Loc) -> None:
        del brick.__dict__["lookup"]
        raise OSError(code, os.strerror(code))

    async with volgraph.open(top) as volume:
        await volume.write_bytes("/f", b"x" * 3 * BLOCK)
        await volume.write_bytes("/new", b"y")
        brick.__dict__["lookup"] = failing
        with pytest.raises(OSError) as caught:
            await (
                top.unlink(Call(), loc)
                if fop == "unlink"
                else top.rename(Call(), Loc(parent=ROOT_GFID, name=b"new"), loc)
            )
        assert caught.value.errno == code
        assert await volume.read_bytes("/f") == b"x" * 3 * BLOCK


async def test_lost_file_is_removed_with_warning_about_its_blocks(caplog: pytest.LogCaptureFixture) -> None:
    brick, loc = Memory("brick"), Loc(parent=ROOT_GFID, name=b"f")
    top = shard(Unify("pool", [brick], namespace=Memory("names")))
    async with volgraph.open(top) as volume:
        await volume.write_bytes("/f", b"x" * 3 * BLOCK)
        await brick.unlink(Call(), loc)
        await top.unlink(Call(), loc)
        assert await volume.listdir("/") == []
    assert "removing 'f' may leave its blocks behind" in caplog.text


@pytest.mark.parametrize("code", [errno.E2BIG, host.EUCLEAN])
async def test_file_whose_lookup_always_fails_can_be_removed(code: int) -> None:
    brick = Memory("brick")
    top = shard(brick)

    def failing(call: Call, loc: Loc) -> None:
        raise OSError(code, os.strerror(code))

    async with volgraph.open(top) as volume:
        await volume.write_bytes("/f", b"x")
        brick.__dict__["lookup"] = failing
        await top.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))
        del brick.__dict__["lookup"]
        assert await volume.listdir("/") == []
