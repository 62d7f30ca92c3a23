"""Read selection: the cached state of the replicas is either current or refreshed."""

import errno
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, MultiClientRoot, ReplyGate, afr_of, clients, mirror
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Graph, Loc, Translator, fail
from volgraph.translators.storage.posix import Posix

pytestmark = pytest.mark.anyio


async def test_lookup_overtaken_by_missed_write_causes_no_stale_read() -> None:
    async with mirror() as bench:
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"old", 0)
        gate = ReplyGate(bench.links[0], "lookup")
        async with gate.holding(bench.top.lookup, bench.call, Loc(fd.gfid)):
            gate.closed = False
            bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
            await bench.top.writev(bench.call, fd, b"new", 0)
            gate.open()

        assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"new"


async def test_state_seen_during_another_clients_write_is_not_cached() -> None:
    async with clients() as (one, other):
        fd = await one.create("f")
        await one.top.writev(one.call, fd, b"old", 0)
        reading = await other.open("f")
        one.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
        gate = ReplyGate(one.links[1], "writev")
        async with gate.holding(one.top.writev, one.call, fd, b"new", 0):
            await other.find("f")  # the replicas are dirty, and none is blamed yet
            gate.open()

        assert bytes((await other.top.readv(other.call, reading, 3, 0)).data) == b"new"


async def test_other_clients_unlink_is_visible_although_one_replica_missed_it() -> None:
    async with clients() as (one, other):
        await one.write("f", b"x")
        await other.find("f")
        one.links[0].go_down()
        await one.unlink("f")

        with pytest.raises(FileNotFoundError):
            await other.find("f")
        assert await other.names() == []


@pytest.mark.parametrize("first", [0, 1])
async def test_rename_with_unknown_outcome_shows_exactly_one_name(first: int) -> None:
    """One replica applied the rename, and no post-op recorded it."""
    async with mirror() as bench:
        await bench.write("old", b"x")
        bench.links[first].refuse = lambda name, args: fail(errno.ENOTCONN) if name == "rename" else None
        changed = 1 - first
        seen: list[str] = []

        def lose_post_op(name: str, args: tuple[Any, ...]) -> OSError | None:
            seen.append(name)
            return fail(errno.ENOTCONN) if name == "xattrop" and "rename" in seen else None

        bench.links[changed].refuse = lose_post_op
        with pytest.raises(OSError):
            await bench.rename("old", "new")
        for link in bench.links:
            link.refuse = lambda name, args: None
        visible = []
        for name in ("old", "new"):
            try:
                await bench.find(name)
            except FileNotFoundError:
                continue
            visible.append(name)

        assert visible == (["new"] if changed == 0 else ["old"])
        assert (await bench.top.heal()).clean  # type: ignore[attr-defined]
        assert await bench.names() == visible
        assert bench.images_equal()


async def test_unlinked_open_file_is_read_from_good_replica() -> None:
    async with mirror() as bench:
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"one", 0)
        await bench.unlink("f")
        with bench.offline(0):
            await bench.top.writev(bench.call, fd, b"two", 0)

        assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"two"
        bench.top.release(fd)
        assert (await bench.top.heal()).clean  # type: ignore[attr-defined]
        assert bench.pending_counters() == [{}, {}]


async def test_inode_state_of_unlinked_file_is_pinned_until_release() -> None:
    async with mirror(3, read_subvolume="b0") as bench:
        inodes = afr_of(bench).replicas.inodes
        inodes._limit = 4
        await bench.write("f", b"old")
        fd = await bench.open("f")
        await bench.unlink("f")
        with bench.offline(0):
            await bench.top.writev(bench.call, fd, b"new", 0)
            await bench.top.flush(bench.call, fd)
        for number in range(8):
            await bench.write(f"other {number}", b"")

        assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"new"
        bench.top.release(fd)
        await bench.write("one more", b"")
        assert inodes.known(fd.gfid) is None
        assert not inodes._pins


async def test_unlinked_open_file_never_falls_back_to_stale_replica() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        fd = await bench.open("f")
        await bench.unlink("f")
        with bench.offline(0):
            await bench.top.writev(bench.call, fd, b"new", 0)
            await bench.top.flush(bench.call, fd)
        bench.links[1].go_down()

        with pytest.raises(OSError) as raised:
            await bench.top.readv(bench.call, fd, 3, 0)
        assert raised.value.errno == errno.ENOTCONN
        bench.links[1].come_up()
        assert bytes((await bench.top.readv(bench.call, fd, 3, 0)).data) == b"new"


async def test_existing_file_opened_by_create_is_readable_after_unlink() -> None:
    async with clients() as (one, other):
        await one.write("f", b"text")
        fd = Fd(flags=os.O_RDWR)
        reply = await other.top.create(
            other.call_with_gfid(), await other.loc("f"), os.O_RDWR | os.O_CREAT, 0o644, 0, fd
        )
        fd.gfid = reply.iatt.gfid
        await one.unlink("f")

        assert bytes((await other.top.readv(other.call, fd, 4, 0)).data) == b"text"


# --- pre-existing files ----------------------------------------------------------------------------------------------


def delay_replies(link: FaultyLink) -> None:
    """Delay every reply by a few iterations of the event loop."""

    async def slow(fop: Any, *args: Any, **kwargs: Any) -> Any:
        for _ in range(3):
            await anyio.lowlevel.checkpoint()
        return await Translator.relay(link, fop, *args, **kwargs)

    link.relay = slow  # type: ignore[method-assign]


@asynccontextmanager
async def two_clients_of_directories(directories: Sequence[Path]) -> AsyncIterator[list[Bench]]:
    bricks = [Posix(directory.name, directory=str(directory)) for directory in directories]
    links = [[FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)] for _ in range(2)]
    afrs = [blame_mirror("mirror", each, self_heal_daemon=False) for each in links]
    async with Graph(MultiClientRoot("clients", afrs)) as graph:
        await graph.heard_from_all(5)
        yield [
            Bench(graph, afr, each, [], Call(lk_owner=bytes([number])))
            for number, (afr, each) in enumerate(zip(afrs, links, strict=True))
        ]


@pytest.mark.both_loops
async def test_concurrent_lookups_assign_one_gfid_to_preexisting_file(tmp_path: Path) -> None:
    directories = [tmp_path / "a", tmp_path / "b"]
    for directory in directories:
        directory.mkdir()
        (directory / "f").write_bytes(b"planted")
    async with two_clients_of_directories(directories) as benches:
        gfids: list[Gfid] = []
        for number, bench in enumerate(benches):
            delay_replies(bench.links[number])  # each client reaches another brick first

        async def find(bench: Bench) -> None:
            gfids.append((await bench.top.lookup(bench.call_with_gfid(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid)

        async with anyio.create_task_group() as group:
            for bench in benches:
                group.start_soon(find, bench)

        assert gfids[0] == gfids[1]
        fd = Fd(gfids[0], os.O_RDONLY)
        await benches[0].top.open(benches[0].call, Loc(gfids[0]), os.O_RDONLY, fd)
        assert bytes((await benches[0].top.readv(benches[0].call, fd, 99, 0)).data) == b"planted"
        benches[0].top.release(fd)


async def test_stale_replica_is_not_read_while_good_one_returns_eio() -> None:
    async with clients(quorum_type="auto") as (one, other):
        await one.write("f", b"old")
        one.links[1].go_down()
        await one.write("f", b"new")
        other.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "lookup" else None

        with pytest.raises(OSError) as caught:
            await other.read("f")
        assert caught.value.errno == errno.EIO
        other.links[0].refuse = lambda name, args: None
        assert await other.read("f") == b"new"
