"""Batch heals of a mirror whose first child is a mirror itself."""

from contextlib import asynccontextmanager

import pytest

from tests.support.cluster.bench import NO_BACKGROUND, Bench, FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import Call, Fd, Graph, Loc
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal import inode, runner
from volgraph.translators.cluster.afr.blame.heal.batch import can_batch_heal
from volgraph.translators.cluster.afr.blame.heal.run import Run
from volgraph.translators.cluster.afr.mirror.changelog import Kind

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.usefixtures("inline_contents")]

NAMES = [f"f{number}" for number in range(5)]
THIRD, PAIR = 2, 3


@asynccontextmanager
async def nested(stale, old=b"old"):
    """Yield a bench on which the child `stale` has missed new contents, or without `old` the files themselves."""
    bricks = [Memory(f"m{number}") for number in range(3)]
    links = [FaultyLink(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
    links.append(FaultyLink("link", [blame_mirror("pair", links[:2], quorum_type="none", **NO_BACKGROUND)]))
    top = blame_mirror("top", [links[PAIR], links[THIRD]], quorum_type="none", **NO_BACKGROUND)
    async with Graph(top) as graph:
        await graph.heard_from_all(30)
        bench = Bench(graph, top, links, bricks)
        for name in NAMES if old else ():
            await bench.write(name, old)
        await top.rest()
        with bench.offline(stale):
            for name in NAMES:
                await bench.write(name, b"new")
            await top.rest()
        await graph.heard_from_all(30)
        yield bench


async def split_the_pair(bench, name, versions):
    gfid, pair = bench.bricks[0].image()[f"/{name}"].gfid, bench.graph.node("pair")
    for number, version in enumerate(versions):
        brick = bench.bricks[number]
        await brick.ftruncate(Call(), Fd(gfid), 0)
        await brick.writev(Call(), Fd(gfid), version, 0)
        await pair.replicas.keys.blame([1 - number], [Kind.DATA]).store(brick, Call(), Loc(gfid))
    pair.replicas.invalidate(gfid)
    return gfid


def contents(brick):
    found = {path[1:]: bytes(item.content) for path, item in brick.image().items()}
    return [found.get(name) for name in NAMES]


@pytest.fixture
def healed_alone(monkeypatch):
    """The files that the outer mirror heals individually."""
    gfids = set()

    async def heal_object(healing, found):
        try:
            return await inode.heal_object(healing, found)
        finally:
            if healing.afr.name == "top" and not healing.may_be_directory:
                gfids.add(healing.gfid)

    monkeypatch.setattr(runner, "heal_object", heal_object)
    return gfids


@pytest.mark.slow
@pytest.mark.parametrize("old", [b"old", None])
@pytest.mark.parametrize("stale", [THIRD, PAIR])
async def test_nested_mirror_heals_small_files_in_batches(stale, old, healed_alone):
    async with nested(stale, old) as bench:
        assert (await bench.top.heal()).clean
        assert bench.images_equal()
        assert not healed_alone


@pytest.mark.slow
@pytest.mark.parametrize("versions", [(b"one", b"two"), (b"new", b"two"), (b"", b"two")])
async def test_inner_split_brain_in_a_batch_is_healed_from_above(versions, healed_alone):
    async with nested(PAIR) as bench:
        gfid = await split_the_pair(bench, "f2", versions)
        assert (await bench.top.heal()).clean
        assert [contents(brick) for brick in bench.bricks] == [[b"new"] * 5] * 3
        assert gfid in healed_alone


@pytest.mark.slow
@pytest.mark.parametrize("old", [b"old", None])
@pytest.mark.parametrize("versions", [(b"one", b"two"), (b"", b"two"), (b"one", b"")])
async def test_inner_split_brain_in_a_batch_is_not_a_source(old, versions, healed_alone):
    async with nested(THIRD, old) as bench:
        gfid = await split_the_pair(bench, "f2", versions)
        for _ in range(2):
            assert not (await bench.top.heal()).clean
        assert contents(bench.bricks[THIRD]) == [b"new", b"new", old, b"new", b"new"]
        assert tuple(contents(brick)[2] for brick in bench.bricks[:2]) == versions
        assert healed_alone == {gfid}


async def test_offline_or_suspect_inner_replica_disables_batches():
    async with nested(THIRD) as bench:
        with bench.offline(1):
            assert not can_batch_heal(bench.top, Run())
        await bench.graph.heard_from_all(30)
        assert can_batch_heal(bench.top, Run())
        bench.graph.node("pair").suspects.children.add(1)
        assert not can_batch_heal(bench.top, Run())


async def test_inner_replica_that_goes_offline_stops_the_batch():
    async with nested(THIRD) as bench:

        def disconnect(fop, args):
            if fop == "inodelk" and bench.links[1].reachable:
                bench.links[1].go_down()

        bench.links[THIRD].refuse = disconnect
        assert not (await bench.top.heal()).clean
        assert contents(bench.bricks[THIRD]) == [b"old"] * 5
