"""With `strict-reads`, reads are monotonic across all clients, whichever replicas each one reaches."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import combinations, permutations
from typing import Any

import anyio
import attrs
import pytest

from tests.support.cluster.bench import Bench, ReplyGate, clients, lock_count, mirror
from volgraph.graph import ROOT_GFID, Fd, Iatt, Loc, fail
from volgraph.graph.errors import ReplicasDiffer
from volgraph.translators.cluster.afr.blame.read import inode_read

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

PAIRS = list(combinations(range(3), 2))


async def test_strict_read_avoids_replica_that_missed_another_clients_write() -> None:
    async with clients(read_subvolume="b1", strict_reads=True, quorum_type="none") as (writer, reader):
        await writer.write("f", b"old")
        fd = await reader.open("f")
        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"old"
        writer.links[1].go_down()
        await writer.write("f", b"new")

        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"new"


async def listed(reader: Bench, size: int = 1 << 16) -> dict[bytes, Iatt | None]:
    """Return the entries of the root, read in pages of at most `size` bytes."""
    fd, found, offset = Fd(ROOT_GFID, is_dir=True), dict[bytes, Iatt | None](), 0
    await reader.top.opendir(reader.call, Loc(ROOT_GFID), fd)
    while True:
        page = await reader.top.readdirp(reader.call, fd, size, offset)
        found |= {entry.name: entry.iatt for entry in page.entries}
        if page.end:
            return found
        offset = page.entries[-1].offset


async def test_strict_listing_returns_no_stale_attributes() -> None:
    """It returns no attributes at all, so the caller looks up each entry."""
    async with clients(copies=3, read_subvolume="b1", strict_reads=True) as (writer, reader):
        await writer.write("f", b"old")
        assert (await reader.find("f")).size == 3
        writer.links[1].go_down()
        await writer.write("f", b"newer")

        assert await listed(reader) == {b"f": None}
        assert (await reader.find("f")).size == 5


async def test_strict_listing_omits_entry_held_by_a_minority() -> None:
    async with mirror(3, strict_reads=True, read_subvolume="b1") as bench:
        names = {b"file-%d" % number for number in range(9)}
        for name in sorted(names):
            await bench.write(name.decode(), b"")
        await bench.bricks[0].mknod(bench.call_with_gfid(), await bench.loc("minority"), 0o100644, 0, 0)

        for size in (100, 1 << 16):
            assert (await listed(bench, size)).keys() == names


async def test_default_read_may_return_stale_data() -> None:
    """The control for the first test in this module."""
    async with clients(read_subvolume="b1", quorum_type="none") as (writer, reader):
        await writer.write("f", b"old")
        fd = await reader.open("f")
        await reader.top.readv(reader.call, fd, 9, 0)
        writer.links[1].go_down()
        await writer.write("f", b"new")

        assert bytes((await reader.top.readv(reader.call, fd, 9, 0)).data) == b"old"


async def contents(reader: Bench) -> object:
    return await reader.read("f")


async def lookup_size(reader: Bench) -> object:
    return (await reader.find("f")).size


async def stat_size(reader: Bench) -> object:
    return (await reader.top.stat(reader.call, Loc((await reader.find("f")).gfid))).iatt.size


async def fstat_size(reader: Bench) -> object:
    return (await reader.top.fstat(reader.call, await reader.open("f"))).iatt.size


@pytest.mark.parametrize(
    ("observe", "text"),
    [
        (contents, b"new"),
        (contents, b"newer"),
        (lookup_size, b"newer"),
        (stat_size, b"newer"),
        (fstat_size, b"newer"),
    ],
)
@pytest.mark.parametrize("reached", range(3))
async def test_failed_write_is_visible_to_all_readers_or_none(
    reached: int, observe: Callable[[Bench], Awaitable[object]], text: bytes
) -> None:
    """monotonic-reads: the write reached one replica, and successive readers each reach a different pair."""
    for order in permutations(PAIRS):
        async with clients(4, copies=3, strict_reads=True) as (writer, *readers):
            await writer.write("f", b"old")
            fd = await writer.open("f")
            for number, link in enumerate(writer.links):
                if number != reached:
                    link.refuse = lambda name, args: fail(errno.ENOTCONN) if name == "writev" else None
            with pytest.raises(OSError):
                await writer.top.writev(writer.call, fd, text, 0)
            for link in writer.links:
                link.go_down()
            seen = []
            for reader, pair in zip(readers, order, strict=True):
                for number in set(range(3)) - set(pair):
                    reader.links[number].go_down()
                with suppress(OSError):  # an error is allowed
                    seen.append(await observe(reader))
            readers[0].links[({0, 1, 2} - set(order[0])).pop()].come_up()
            seen.append(await observe(readers[0]))

            assert len(set(seen)) == 1


@pytest.mark.parametrize("attributes", [True, False])
async def test_failed_write_racing_with_read_keeps_reads_monotonic(
    attributes: bool,
) -> None:
    """monotonic-reads: the write fails on the heal sources just before the reader asks the other replica."""
    async with clients(3, copies=3, strict_reads=True, read_subvolume="b2") as (writer, early, late):
        await writer.write("f", b"old")
        fd, reader_fd = await writer.open("f"), await early.open("f")
        for link in writer.links[:2]:
            link.refuse = lambda name, args: fail(errno.ENOTCONN) if name == "writev" else None
        slow, relay = early.links[2], early.links[2].relay

        async def after_the_write(fop: Any, *args: Any) -> Any:
            with pytest.raises(OSError):
                await writer.top.writev(writer.call, fd, b"new", 0)
            for link in writer.links:
                link.go_down()
            return await relay(fop, *args)

        def once(fop: Any, *args: Any, **kwargs: Any) -> Any:
            if fop.__name__ != "readv":
                return relay(fop, *args, **kwargs)
            slow.relay = relay  # type: ignore[method-assign]
            return after_the_write(fop, *args)

        slow.relay = once  # type: ignore[method-assign]
        call = attrs.evolve(early.call, attributes=attributes)
        seen = bytes((await early.top.readv(call, reader_fd, 9, 0)).data)

        assert not writer.links[0].reachable
        assert await late.read("f") == seen


async def test_strict_read_heals_leftovers_of_failed_write() -> None:
    async with mirror(3, strict_reads=True) as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        for link in bench.links[:2]:
            link.refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
        with pytest.raises(OSError):
            await bench.top.writev(bench.call, fd, b"new", 0)
        for link in bench.links:
            link.refuse = lambda name, args: None

        assert await bench.read("f") in (b"old", b"new")
        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}, {}]


@pytest.mark.both_loops
async def test_strict_read_waits_for_write_in_flight() -> None:
    async with clients(strict_reads=True, post_op_delay=3600) as (writer, reader):
        await writer.write("f", b"old")
        reader_fd = await reader.open("f")
        fd = await writer.open("f")
        gate = ReplyGate(writer.links[1], "writev")
        seen: list[bytes] = []

        async def read() -> None:
            seen.append(bytes((await reader.top.readv(reader.call, reader_fd, 9, 0)).data))

        with anyio.fail_after(5):
            async with gate.holding(writer.top.writev, writer.call, fd, b"new", 0) as group:
                group.start_soon(read)
                await anyio.wait_all_tasks_blocked()
                assert seen == []
                gate.open()

        assert seen == [b"new"]


async def test_strict_read_fails_without_quorum() -> None:
    async with mirror(3, strict_reads=True) as bench:
        await bench.write("f", b"old")
        bench.links[0].go_down()
        assert await bench.read("f") == b"old"
        bench.links[1].go_down()
        with pytest.raises(OSError) as caught:
            await bench.read("f")

        assert caught.value.errno == errno.ENOTCONN


async def test_writer_reads_own_data_without_ending_its_transaction() -> None:
    async with mirror(strict_reads=True, post_op_delay=3600) as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        await bench.top.writev(bench.call, fd, b"new", 0)
        began = [len(link.received) for link in bench.links]

        assert bytes((await bench.top.readv(bench.call, fd, 9, 0)).data) == b"new"
        fops = [link.received[start:] for link, start in zip(bench.links, began, strict=True)]
        assert sorted(fops) == [["lookup"], ["lookup", "readv"]]


async def test_clients_agree_on_entries_after_failed_create() -> None:
    async with clients(copies=3, strict_reads=True) as (writer, reader):
        await writer.mkdir("d")
        assert await reader.names("d") == []
        for number in (1, 2):
            writer.links[number].refuse = lambda name, args: fail(errno.EIO) if name == "create" else None
        with pytest.raises(OSError):
            await writer.create("d/f")
        reader.links[0].go_down()
        with pytest.raises(FileNotFoundError):
            await reader.find("d/f")  # the two online replicas are a quorum, and decide the outcome
        reader.links[0].come_up()
        names = await reader.names("d")

        assert names == await writer.names("d")
        assert ("f" in names) == await exists(reader, "d/f")


async def exists(bench: Bench, path: str) -> bool:
    try:
        await bench.find(path)
    except FileNotFoundError:
        return False
    return True


async def test_unlinked_open_file_supports_strict_read_and_fstat() -> None:
    async with mirror(strict_reads=True) as bench:
        await bench.write("f", b"bytes")
        fd = await bench.open("f")
        await bench.unlink("f")

        assert (await bench.top.fstat(bench.call, fd)).iatt.size == 5
        assert bytes((await bench.top.readv(bench.call, fd, 9, 0)).data) == b"bytes"


async def test_permanently_stale_replica_does_not_block_strict_reads() -> None:
    """One of three disks is full. Its missed changes are journaled, and two good replicas are enough."""
    async with mirror(3, strict_reads=True) as bench:
        bench.links[2].refuse = lambda fop, args: fail(errno.ENOSPC) if fop == "writev" else None
        await bench.write("f", b"whole")

        assert (await bench.find("f")).size == 5
        assert await bench.read("f") == b"whole"
        assert await listed(bench) != {}


async def test_continuously_changing_file_is_read_under_lock() -> None:
    """Each read is overtaken by a write that reaches only the replica being read, fails, and is undone by a heal."""
    async with clients(3, copies=3, strict_reads=True, read_subvolume="b2") as (writer, early, late):
        await writer.write("f", b"old")
        fd, reader_fd = await writer.open("f"), await early.open("f")
        for link in writer.links[:2]:
            link.refuse = lambda name, args: fail(errno.ENOTCONN) if name == "writev" else None
        relay = early.links[2].relay

        async def after_a_failed_write(fop: Any, *args: Any) -> Any:
            with pytest.raises(OSError):
                await writer.top.writev(writer.call, fd, b"new", 0)
            return await relay(fop, *args)

        def overtaken(fop: Any, *args: Any, **kwargs: Any) -> Any:
            if fop.__name__ != "readv" or lock_count(early):
                return relay(fop, *args, **kwargs)
            return after_a_failed_write(fop, *args)

        early.links[2].relay = overtaken  # type: ignore[method-assign]
        seen = bytes((await early.top.readv(early.call, reader_fd, 9, 0)).data)

        assert seen == await late.read("f") == b"old"
        assert not lock_count(early)


@pytest.mark.parametrize("error", [ReplicasDiffer("no quorum"), fail(errno.ESTALE)], ids=["failed write", "unlink"])
async def test_read_retries_if_file_changes_just_before_locking(
    error: OSError, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_changing = True

    def locked(*_: object) -> None:
        nonlocal is_changing
        is_changing = False
        raise error

    async with mirror(3, strict_reads=True) as bench:
        await bench.write("f", b"data")
        fd = await bench.open("f")
        monkeypatch.setattr(inode_read, "matches_quorum", lambda *_: not is_changing)
        monkeypatch.setattr(inode_read, "quorum_copies_locked", locked)

        assert bytes((await bench.top.readv(bench.call, fd, 9, 0)).data) == b"data"
        assert not is_changing
