"""A brick that lost power is suspect: trusted replicas take precedence over it until a full heal."""

import errno
import os
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.cluster.bench import NO_BACKGROUND, Bench, FaultyLink, afr_of
from tests.support.cluster.power_loss import SuspectBrick
from tests.support.rules import blame_mirror
from volgraph.graph import (
    ROOT_LOC,
    Call,
    Fd,
    Graph,
    Loc,
    State,
    fail,
)
from volgraph.graph.xdata import SUSPECT_KEY
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.mirror.changelog import COUNTERS
from volgraph.translators.cluster.afr.mirror.membership.resync import TRUSTED
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def brick(name: str, store: MemoryStore, suspect: bool) -> tuple[FaultyLink, SuspectBrick, Memory]:
    memory = Memory(f"{name}-disk", store=store)
    power = SuspectBrick(f"{name}-power", (memory,), suspect=suspect)
    return FaultyLink(name, (power,)), power, memory


@asynccontextmanager
async def mirror_with_suspects(
    stores: Collection[MemoryStore], suspect: Collection[int], **options: Any
) -> AsyncIterator[tuple[Bench, list[SuspectBrick]]]:
    options = NO_BACKGROUND | options
    made = [brick(f"b{number}", store, number in suspect) for number, store in enumerate(stores)]
    top = blame_mirror("mirror", [link for link, _, _ in made], **options)
    async with Graph(top) as graph:
        bench = Bench(graph, top, [link for link, _, _ in made], [memory for _, _, memory in made])
        yield bench, [power for _, power, _ in made]


async def with_a_loss(count: int, loser: int) -> list[MemoryStore]:
    """Return a mirror's disks, one of which has lost the latest writes without a trace in the changelog."""
    stores = [MemoryStore() for _ in range(count)]
    async with mirror_with_suspects(stores, ()) as (bench, _):
        await bench.mkdir("d")
        await bench.write("f", b"what was written")
        await bench.write("d/lost", b"a whole file")
        gfid = (await bench.find("f")).gfid
        await bench.bricks[loser].truncate(Call(), Loc(gfid), 4)
        await bench.bricks[loser].unlink(Call(), await bench.loc("d/lost"))
    return stores


@pytest.mark.parametrize("known", [True, False])
@pytest.mark.parametrize("loser", [0, 1])
async def test_suspect_replica_is_not_read_while_trusted_one_is_online(loser: int, known: bool) -> None:
    stores = await with_a_loss(2, loser)
    async with mirror_with_suspects(stores, [loser], known_children=known) as (bench, _):
        for _ in range(2):
            assert await bench.read("f") == b"what was written"
            assert await bench.read("d/lost") == b"a whole file"
            assert await bench.names("d") == ["lost"]
        bench.links[1 - loser].refuse = lambda name, args: fail(errno.EIO) if name == "readv" else None
        with pytest.raises(OSError) as caught:
            await bench.read("f")
        assert caught.value.errno == errno.EIO


async def test_lone_suspect_replica_serves_reads() -> None:
    stores = await with_a_loss(2, 1)
    async with mirror_with_suspects(stores, [1]) as (bench, _):
        with bench.offline(0):
            assert await bench.read("f") == b"what"
        assert await bench.read("f") == b"what was written"


async def test_write_reaches_suspect_but_must_succeed_on_trusted_replica() -> None:
    stores = await with_a_loss(2, 1)
    async with mirror_with_suspects(stores, [1]) as (bench, _):
        await bench.write("g", b"new")
        assert bench.bricks[1].image()["/g"].content == b"new"
        bench.links[0].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        with pytest.raises(OSError) as caught:
            await bench.write("g", b"lost with the next heal")
        assert caught.value.errno == errno.ENOSPC


@pytest.mark.slow
@pytest.mark.parametrize("loser", [0, 1, 2])
async def test_full_heal_repairs_suspect_replica_and_clears_flag(loser: int) -> None:
    stores = await with_a_loss(3, loser)
    async with mirror_with_suspects(stores, [loser]) as (bench, powers):
        assert (await afr_of(bench).heal()).clean
        assert powers[loser].suspect, "only a full heal clears the flag"
        report = await afr_of(bench).heal(full=True)
        assert report.clean, report
        assert not powers[loser].suspect
        assert bench.images_equal()
        assert not any(bench.pending_counters())
        assert bench.bricks[loser].image()["/d/lost"].content == b"a whole file"
        epoch = afr_of(bench).replicas.epoch
        assert not (await afr_of(bench).heal(full=True)).healed
        assert afr_of(bench).replicas.epoch == epoch


async def test_background_healer_repairs_suspect_replica() -> None:
    stores = await with_a_loss(2, 0)
    async with mirror_with_suspects(stores, [0], self_heal_daemon=True) as (bench, powers):
        await afr_of(bench).healer.rest()
        assert not powers[0].suspect
        assert bench.images_equal()


async def test_incomplete_heal_keeps_suspect_flag() -> None:
    stores = await with_a_loss(2, 1)
    async with mirror_with_suspects(stores, [1]) as (bench, powers):
        bench.links[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        assert not (await afr_of(bench).heal(full=True)).clean
        assert powers[1].suspect
        assert await bench.read("f") == b"what was written"
        bench.links[1].refuse = lambda name, args: None
        assert (await afr_of(bench).heal(full=True)).clean
        assert not powers[1].suspect
        assert bench.images_equal()


async def test_suspect_replica_is_source_for_write_its_peer_missed() -> None:
    """A suspect replica may be stale, but a blamed one certainly is."""
    stores = await with_a_loss(2, 1)
    async with mirror_with_suspects(stores, ()) as (bench, _):
        bench.links[0].go_down()
        await bench.write("f", b"only here")
    async with mirror_with_suspects(stores, [1]) as (bench, powers):
        assert await bench.read("f") == b"only here"
        assert (await afr_of(bench).heal(full=True)).clean
        assert await bench.read("f") == b"only here"
        assert bench.images_equal()
        assert not powers[1].suspect


@pytest.mark.parametrize("quorum", ["none", "auto"])
async def test_suspect_blaming_its_peer_serves_io_before_heal(quorum: str) -> None:
    """The peer is trusted but blamed, so the suspect is the only good replica of this object."""
    stores = await with_a_loss(2, 0)
    async with mirror_with_suspects(stores, [0]) as (bench, _):
        bench.links[1].go_down()
        await bench.write("f", b"only here")
        await bench.write("g", b"and this")
        await bench.top.setxattr(bench.call, await bench.loc("f"), {"user.a": b"1"})
    async with mirror_with_suspects(stores, [0], quorum_type=quorum) as (bench, powers):
        await bench.write("f", b"again")
        await bench.write("h", b"one more")
        await bench.rename("g", "i")
        await bench.top.setxattr(bench.call, await bench.loc("f"), {"user.a": b"2"})
        assert await bench.read("f") == b"again"

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert bench.images_equal()
        assert sorted(bench.bricks[1].image()) == ["/", "/d", "/d/lost", "/f", "/h", "/i"]
        assert bench.bricks[1].image()["/f"].xattrs == {"user.a": b"2"}
        assert not powers[0].suspect


async def test_solo_write_on_suspect_after_failed_heal_causes_no_conflict() -> None:
    """The heal records no blame against the suspect, whose own flag already requests the repair."""
    stores = await with_a_loss(2, 0)
    async with mirror_with_suspects(stores, [0]) as (bench, powers):
        bench.links[0].refuse = lambda name, args: fail(errno.EIO) if name == "xattrop" else None
        assert not (await afr_of(bench).heal(full=True)).clean
        bench.links[0].refuse = lambda name, args: None
        with bench.offline(1):
            await bench.write("f", b"taken alone")
            await bench.write("g", b"taken alone")

        report = await afr_of(bench).heal(full=True)

        assert report.clean, report
        assert not powers[0].suspect
        assert bench.images_equal()
        assert await bench.read("f") == await bench.read("g") == b"taken alone"


async def test_suspect_replica_does_not_resolve_split_brain_between_peers() -> None:
    """It blames neither peer, so it may have had a newer version than both."""
    async with mirror_with_suspects([MemoryStore() for _ in range(3)], ()) as (bench, _):
        await bench.write("f", b"text")
        gfid = (await bench.find("f")).gfid
        for child, other in ((1, 2), (2, 1)):
            blame = COUNTERS.pack(1, 0, 0)
            await bench.bricks[child].setxattr(Call(), Loc(gfid), {f"trusted.afr.b{other}": blame})
            await bench.bricks[child].writev(Call(), Fd(gfid, os.O_RDWR), b"%d" % child, 0)
        stores = [memory.store for memory in bench.bricks]
    async with mirror_with_suspects(stores, [0]) as (bench, powers):
        for work in (bench.read("f"), bench.write("f", b"more")):
            with pytest.raises(OSError) as caught:
                await work
            assert caught.value.errno == errno.EIO

        before = [brick.image() for brick in bench.bricks]

        report = await afr_of(bench).heal(full=True)

        assert [item.gfid for item in report.split_brain] == [gfid]
        assert powers[0].suspect
        assert [brick.image() for brick in bench.bricks] == before


async def test_strict_read_quorum_excludes_suspect_replica() -> None:
    """The lost data may have the same size as the data that remains."""
    stores = await with_a_loss(3, 0)
    async with mirror_with_suspects(stores, [0], strict_reads=True, read_subvolume="b0") as (bench, _):
        gfid = (await bench.find("f")).gfid
        await bench.bricks[0].writev(Call(), Fd(gfid), b"what was there..", 0)
        assert await bench.read("f") == b"what was written"


async def test_changelog_picks_source_when_all_replicas_are_suspect() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with mirror_with_suspects(stores, ()) as (bench, _):
        await bench.write("f", b"old")
        bench.links[0].go_down()
        await bench.write("f", b"newer")
    async with mirror_with_suspects(stores, [0, 1]) as (bench, powers):
        assert await bench.read("f") == b"newer"
        report = await afr_of(bench).heal(full=True)
        assert [item.blamed for item in report.healed] == [("b0",)]
        assert [power.suspect for power in powers] == [False, False]
        assert bench.images_equal()


async def test_suspect_healed_by_another_client_is_not_healed_again() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with mirror_with_suspects(stores, ()) as (bench, _):
        await bench.write("f", b"text")
    async with mirror_with_suspects(stores, [1]) as (bench, powers):
        powers[1].suspect = False
        assert not (await afr_of(bench).heal(full=True)).healed
        assert afr_of(bench).suspects.children == set()


# --- nested mirrors --------------------------------------------------------------------------------------------------


@asynccontextmanager
async def tree(
    suspect: Collection[int], **options: Any
) -> AsyncIterator[tuple[Graph, list[FaultyLink], list[SuspectBrick], list[Afr]]]:
    made = [brick(f"b{number}", MemoryStore(), number in suspect) for number in range(4)]
    links = [link for link, _, _ in made]
    left = blame_mirror("left", links[:2], self_heal_daemon=False, **options)
    right = blame_mirror("right", links[2:], self_heal_daemon=False, **options)
    top = blame_mirror("top", [left, right], self_heal_daemon=False)
    async with Graph(top) as graph:
        assert await graph.up(5)
        await graph.heard_from_all(5)
        yield graph, links, [power for _, power, _ in made], [left, right, top]


@pytest.mark.parametrize(
    ("suspect", "quorum", "expected"),
    [([0], "none", {0}), ([1], "none", {0}), ([0], "auto", {0}), ([1], "auto", set())],
)
async def test_inner_mirror_is_suspect_if_suspect_alone_meets_quorum(
    suspect: Collection[int], quorum: str, expected: Collection[int]
) -> None:
    """A write that only the suspect acknowledged is lost, and the inner mirror cannot detect that."""
    async with tree(suspect, quorum_type=quorum) as (_, _, powers, (left, _, top)):
        assert top.suspects.children == expected
        assert (await left.heal(full=True)).clean
        assert any(power.suspect for power in powers) is bool(expected)
        assert (await top.heal(full=True)).clean
        assert not any(power.suspect for power in powers)
        assert top.suspects.children == left.suspects.children == set()


async def test_inner_mirror_is_suspect_while_too_few_trusted_replicas_online() -> None:
    made = [brick(f"b{number}", MemoryStore(), number == 0) for number in range(4)]
    links = [link for link, _, _ in made]
    three = blame_mirror("three", links[:3], self_heal_daemon=False)
    top = blame_mirror("top", [three, links[3]], self_heal_daemon=False)
    async with Graph(top) as graph:
        await graph.heard_from_all(5)
        assert top.suspects.children == set()
        links[1].go_down()
        await graph.heard_from_all(5)
        assert top.suspects.children == {0}
        links[1].come_up()
        await graph.heard_from_all(5)
        assert top.suspects.children == set()


async def test_only_outer_mirror_clears_suspect_inner_mirror() -> None:
    async with tree([0, 1]) as (_, _, powers, (left, right, top)):
        assert top.suspects.children == {0}
        assert (await left.heal(full=True)).clean
        assert powers[0].suspect, "the outer afr has a better replica"
        assert (await top.heal(full=True)).clean
        assert not any(power.suspect for power in powers)
        assert left.suspects.children == top.suspects.children == right.suspects.children == set()


async def test_application_cannot_clear_suspect_flag() -> None:
    stores = await with_a_loss(2, 1)
    async with mirror_with_suspects(stores, [1]) as (bench, powers):
        for call, value, code in (
            (Call(), TRUSTED, errno.EPERM),
            (Call(pid=-6), b"1", errno.EINVAL),
        ):
            with pytest.raises(OSError) as caught:
                await bench.top.setxattr(call, ROOT_LOC, {SUSPECT_KEY: value})
            assert caught.value.errno == code
        assert powers[1].suspect
        assert bench.top.state is State.UP
