"""Mirrors stacked on served mirrors."""

import errno
import os
from contextlib import asynccontextmanager, suppress
from itertools import count, pairwise
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import Switch
from tests.support.cluster.served_tree import contents_of_bricks, empty_tree, put, record_fops, served_tree
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Fd, Gfid, Loc, XattropKind, fail
from volgraph.graph.missed import STOOD_KEY, expecting
from volgraph.testing import afr, brick, draw_faults, draw_workload, run, simulate, simulated, violations
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.afr.changelog import Kind, packed, unpacked
from volgraph.translators.cluster.afr.reads import indices
from volgraph.translators.protocol.served_chain import ServedChain


def at(name):
    return Loc(parent=ROOT_GFID, name=name)


def test_closing_a_file_leaves_no_lock_on_an_inner_server():
    async def main():
        async with empty_tree() as tree:
            node = Memory("n0000")
            for name in ("n000", "n00", "n0", "n"):
                node = Afr(name, [await tree.serve(node), await tree.serve(Memory(f"{name}1"))])
            await tree.open(node)
            await put(tree.vol, "/f")
            await anyio.sleep(20)
            assert [node.locks.held for node in tree.nodes.values() if isinstance(node, Memory)] == [0] * 5
            with anyio.fail_after(120):
                await put(tree.vol, "/f", "r+")

    run(main, seed=1)


def decode_late(chain, procedure, caller, request):
    """Resolve the fd of a chained call only in its turn, as the servers of release 0.2 do."""
    args = []
    chain.left.append((procedure, lambda: chain.serving.wind(chain.header, procedure, request, args), args))


@mock.patch.object(ServedChain, "_decode", decode_late)
def test_a_release_does_not_overtake_an_unlock_on_an_older_server():
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/f")
            top = tree.nodes["n"]
            fd = Fd((await top.lookup(Call(), at(b"f"))).iatt.gfid, os.O_RDWR)
            await top.open(Call(), Loc(fd.gfid), os.O_RDWR, fd)
            await top.fsetxattr(Call(), fd, {"user.colour": b"red"})
            top.release(fd)
            await anyio.sleep(20)
            assert [node.locks.held for node in tree.nodes.values() if isinstance(node, Memory)] == [0] * 4

    run(main, seed=1)


# --- the caller's expectation -----------------------------------------------------------------------------------------

SERVED = {
    "brick": lambda: Memory("x"),
    "afr": lambda: Afr("x", [Memory("a"), Memory("b")]),
    "afr that locks each name": lambda: Afr("x", [Memory("a"), Memory("b")], eager_entry_lock="off"),
    "unify": lambda: Unify("x", [Memory("a"), Memory("b")], namespace=Memory("names")),
}
OTHER = Gfid(b"another object..")
CHANGES = {
    "unlink": ("unlink", [b"f"], lambda gfids: expecting(gfids["f"]), lambda gfids: expecting(OTHER)),
    "rmdir": ("rmdir", [b"d"], lambda gfids: expecting(gfids["d"]), lambda gfids: expecting(OTHER)),
    "move another file": (
        "rename",
        [b"f", b"new"],
        lambda gfids: expecting(NULL_GFID, gfids["f"]),
        lambda gfids: expecting(NULL_GFID, OTHER),
    ),
    "replace another file": (
        "rename",
        [b"f", b"g"],
        lambda gfids: expecting(gfids["g"], gfids["f"]),
        lambda gfids: expecting(OTHER, gfids["f"]),
    ),
    "replace at a name taken for free": (
        "rename",
        [b"f", b"g"],
        lambda gfids: expecting(gfids["g"], gfids["f"]),
        lambda gfids: expecting(NULL_GFID, gfids["f"]),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kind", SERVED)
def test_a_served_volume_changes_only_the_object_that_the_caller_expects(kind, change):
    fop, names, right, wrong = CHANGES[change]

    async def main():
        async with empty_tree() as tree:
            client = await tree.serve(SERVED[kind]())
            await tree.open(client)
            await put(tree.vol, "/f")
            await put(tree.vol, "/g")
            await tree.vol.mkdir("/d")
            gfids = {name: (await client.lookup(Call(), at(name.encode()))).iatt.gfid for name in "fgd"}
            with pytest.raises(OSError) as refused:
                await getattr(client, fop)(Call(xdata={STOOD_KEY: wrong(gfids)}), *map(at, names))
            assert refused.value.errno == errno.ESTALE
            assert (await tree.vol.heal()).clean
            assert sorted(await tree.vol.listdir("/")) == ["d", "f", "g"]
            await getattr(client, fop)(Call(xdata={STOOD_KEY: right(gfids)}), *map(at, names))
            assert names[0].decode() not in await tree.vol.listdir("/")

    run(main, seed=1)


def test_a_subtree_that_missed_a_replacement_does_not_move_the_old_file():
    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol = tree.vol
            await vol.mkdir("/done")
            await vol.write_bytes("/job", b"old")
            async with tree.offline("n0"):
                await vol.unlink("/job")
                await vol.write_bytes("/job", b"new!")
            await vol.rename("/job", "/done/job")
            assert (await vol.heal()).clean
            assert await vol.listdir("/done") == ["job"]
            assert await vol.read_bytes("/done/job") == b"new!"

    run(main, seed=1)


def test_a_subtree_that_missed_the_removal_of_a_hard_link_does_not_keep_both_names():
    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol = tree.vol
            await vol.mkdir("/backup")
            await vol.write_bytes("/f", b"data")
            await vol.link("/f", "/backup/f")
            async with tree.offline("n0"):
                await vol.unlink("/f")
            await vol.rename("/backup/f", "/f")
            assert (await vol.heal()).clean
            async with tree.offline("n1"):
                assert (sorted(await vol.listdir("/")), await vol.listdir("/backup")) == (["backup", "f"], [])

    run(main, seed=1)


# --- the joined heal index --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("action", ["start", "status", "heal"])
def test_the_cost_of_a_healthy_tree_does_not_grow_with_its_files(monkeypatch, action):
    seen = record_fops(monkeypatch)

    async def fops_with(files):
        async with served_tree(2) as tree:
            for number in range(files):
                await tree.vol.write_bytes(f"/f{number}", b"x")
            await tree.vol.fsync("/")
            await anyio.sleep(1300)  # until the last generation number is written
            seen.clear()
            if action == "start":
                await tree.open(Afr("n", [tree.client("n0"), tree.client("n1")]), host="second")
            elif action == "status":
                assert (await tree.vol.health()).verdict == "healthy"
            else:
                assert (await tree.vol.heal()).clean
            await anyio.sleep(5)
            return len(seen)

    few, many = (run(lambda files=files: fops_with(files), seed=1).value for files in (3, 30))
    assert 0 < few == many


@mock.patch.object(indices, "ENTRY_BYTES", 50_000)  # several pages
def test_a_heal_finds_missed_writes_through_the_index_of_a_served_mirror():
    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol, paths = tree.vol, [f"/f{number}" for number in range(7)]
            for path in paths:
                await vol.write_bytes(path, b"old")
            await vol.fsync("/")
            async with tree.offline("n0"):
                for path in paths[1:]:
                    await put(vol, path, "r+", b"new")
            async with tree.offline("n10"):
                assert len((await vol.heal()).healed) == 6
            async with tree.offline("n1"):
                assert [await vol.read_bytes(path) for path in paths] == [b"old", *[b"new"] * 6]

    run(main, seed=1)


# --- dirty flags from a mirror above ----------------------------------------------------------------------------------

FLAG = "trusted.afr.top.dirty"


def test_each_level_adds_the_same_number_of_fops(monkeypatch):
    seen = record_fops(monkeypatch)

    async def fops_at_a_brick(depth):
        async with served_tree(depth) as tree:
            await put(tree.vol, "/f")
            await anyio.sleep(60)
            seen.clear()
            await put(tree.vol, "/f", "r+")
            await anyio.sleep(20)
            return len(seen) / 2**depth

    counts = [run(lambda depth=depth: fops_at_a_brick(depth), seed=1).value for depth in (1, 2, 3)]
    assert [deeper - fops for fops, deeper in pairwise(counts)] == [4, 4]


@asynccontextmanager
async def inner_mirror(replicas):
    """A mirror with one file, its bricks, and the location of the file."""
    bricks = [Memory(f"m{number}") for number in range(replicas)]
    inner = Afr("inner", [Switch(f"s{each.name}", [each]) for each in bricks], self_heal_daemon=False)
    async with volgraph.open(inner, seams=simulated(1)) as vol:
        await put(vol, "/f")
        yield inner, bricks, Loc((await inner.lookup(Call(), at(b"f"))).iatt.gfid)


async def add_to_flag(node, loc, amount):
    await node.xattrop(Call(), loc, XattropKind.ADD_ARRAY, {FLAG: packed(Kind.DATA, amount)})


async def flag_of(node, loc):
    return unpacked(((await node.lookup(Call(xdata={FLAG: 12}), loc)).xdata or {}).get(FLAG))[Kind.DATA]


@pytest.mark.parametrize("amount", [1, -1])
def test_a_replica_that_misses_a_change_of_a_flag_is_healed(amount):
    async def main():
        async with inner_mirror(2) as (inner, bricks, loc):
            await add_to_flag(inner, loc, 1)
            inner.children[0].refuse = lambda fop, _: fail(errno.EIO) if fop == "xattrop" else None
            await add_to_flag(inner, loc, amount)
            inner.children[0].refuse = lambda *_: None
            assert await flag_of(inner, loc) == 1 + amount
            assert [item.blamed for item in (await inner.heal()).healed] == [("sm0",)]
            assert [await flag_of(each, loc) for each in bricks] == [1 + amount] * 2

    run(main, seed=1)


@pytest.mark.parametrize("holder", range(3))
def test_a_surplus_flag_on_one_replica_is_shown_and_can_be_removed(holder):
    """An inner server has died after it sent the flag to one replica."""

    async def main():
        async with inner_mirror(3) as (inner, bricks, loc):
            await add_to_flag(bricks[holder], loc, 1)
            assert (await inner.heal(full=True)).clean
            assert await flag_of(inner, loc) == 1
            await add_to_flag(inner, loc, -1)
            assert [each.marks() for each in bricks] == [{}] * 3

    run(main, seed=1)


def test_a_flag_takes_a_transaction_on_bricks_of_glusterfs(monkeypatch):
    """Their counters wrap below zero, so the replicas must stay equal."""
    monkeypatch.setattr(Afr, "has_only_our_bricks", False)

    async def main():
        async with inner_mirror(2) as (inner, _, loc):
            inner.children[0].seen.clear()
            await add_to_flag(inner, loc, 1)
            assert inner.children[0].seen == ["inodelk", "xattrop", "xattrop", "xattrop", "inodelk"]

    run(main, seed=1)


# --- faults inside a subtree ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ahead", ["n00", "n01"])
def test_an_inner_mirror_settles_an_unknown_outcome_before_the_mirror_above_heals(ahead):
    """The server of n0 has died in a write that reached one of its bricks. Both mirrors must choose a version."""

    async def main():
        async with empty_tree() as tree:
            left = await tree.serve(await tree.mirror("n0", (0, 0), self_heal_daemon=False))
            right = await tree.serve(await tree.mirror("n1", (0, 0)))
            await tree.open(Afr("n", [left, right], self_heal_daemon=False))
            await put(tree.vol, "/f", "w", b"old")
            await anyio.sleep(60)
            loc = Loc((await left.lookup(Call(), at(b"f"))).iatt.gfid)
            dirty = {"trusted.afr.dirty": packed(Kind.DATA, 1)}
            for node in (left, right, tree.nodes["n00"], tree.nodes["n01"]):
                await node.xattrop(Call(), loc, XattropKind.ADD_ARRAY, dirty)
            await tree.nodes[ahead].writev(Call(), Fd(loc.gfid, os.O_RDWR), b"newer", 0)
            assert (await tree.nodes["n"].heal()).clean
            assert (await tree.nodes["n0"].heal()).clean
            assert len(set(contents_of_bricks(tree, "/f").values())) == 1

    run(main, seed=1)


@pytest.mark.parametrize("sites", [["n0"], ["n0", "n1"]])
def test_what_a_served_mirror_lost_with_its_power_is_healed_from_above(sites):
    """The inner mirrors have healed their own bricks long before the mirror above is back."""

    async def sync(leaf):
        await leaf.fsync(Call(), Fd((await leaf.lookup(Call(), at(b"f"))).iatt.gfid), 0)
        await leaf.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True), 0)

    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/f", "w", b"synced")
            await anyio.sleep(60)
            for leaf in ("n00", "n01", "n10", "n11"):
                await sync(tree.nodes[leaf])
            await put(tree.vol, "/f", "a", b", and not synced")
            await anyio.sleep(5)
            async with tree.offline("n0"), tree.offline("n1"):
                for site in sites:
                    for leaf in (tree.nodes[f"{site}0"], tree.nodes[f"{site}1"]):
                        if site == "n1":
                            await sync(leaf)
                        leaf.crash("synced")
                        leaf.restart()
                await anyio.sleep(60)
                assert contents_of_bricks(tree, "/f")["n00"] == b"synced"
            assert set(contents_of_bricks(tree, "/f").values()) == {b"synced, and not synced"}
            assert (await tree.vol.health()).verdict == "healthy"
            assert not tree.nodes["n"].suspects.children

    run(main, seed=1)


def test_served_mirrors_that_all_lost_power_are_compared_only_after_each_has_healed_itself():
    """Otherwise the mirror above would compare a replica that the inner mirror then overwrites."""

    async def main():
        async with empty_tree() as tree:
            sites = [await tree.serve(await tree.mirror(name, (0, 0), self_heal_daemon=False)) for name in ("n0", "n1")]
            await tree.open(Afr("n", sites, self_heal_daemon=False))
            await put(tree.vol, "/f", "w", b"old")
            await anyio.sleep(60)
            gfid = (await sites[0].lookup(Call(), at(b"f"))).iatt.gfid
            unread = tree.nodes[f"n0{1 - tree.nodes['n0'].choice.of({0, 1}, gfid)}"]
            await unread.writev(Call(), Fd(gfid, os.O_RDWR), b"newer", 0)
            for leaf in [node for node in tree.nodes.values() if isinstance(node, Memory)]:
                await leaf.fsync(Call(), Fd(gfid), 0)
                await leaf.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True), 0)
                leaf.crash("synced")
                leaf.restart()
            await anyio.sleep(60)
            for name in ("n", "n0", "n1", "n"):
                with suppress(OSError):
                    await tree.nodes[name].heal(full=bool(tree.nodes[name].suspects.children))
            assert set(contents_of_bricks(tree, "/f").values()) == {b"newer"}

    run(main, seed=1)


def test_a_pair_whose_disks_lose_power_in_turn_recovers_without_an_operator():
    left, right = (afr(f"t{side}", brick(f"t{side}l"), brick(f"t{side}r"), quorum="none") for side in "lr")
    shape = afr("t", left, right, quorum="none")
    assert violations(simulate(shape, draw_workload(12, steps=12), draw_faults(12, shape, seconds=36), seed=1)) == []


@pytest.mark.parametrize("served", [False, True])
@pytest.mark.parametrize("last", [0, 1])
def test_a_pair_whose_replicas_were_each_used_alone_does_not_look_restored(served, last):
    """Each replica has stored other generation numbers for the mirror above, so their roots are in split-brain."""

    async def main():
        stores = {name: Memory(name).store for name in ("a", "b", "c")}
        hosts = (f"client-{number}" for number in count())  # each draws other gfids

        @asynccontextmanager
        async def opened(offline=None):
            async with empty_tree() as tree:
                pair = [Switch(f"to-{name}", [Memory(name, store=stores[name])], on=name != offline) for name in "ab"]
                inner = Afr("pair", pair)
                top = Afr("n", [await tree.serve(inner) if served else inner, Memory("c", store=stores["c"])])
                await tree.open(top, host=next(hosts))
                yield tree.vol
                await anyio.sleep(60)

        async with opened() as vol:
            await vol.mkdir("/both")
        for offline in ("ab", "ba")[last]:
            async with opened(offline) as vol:
                await vol.mkdir(f"/without-{offline}")
        async with opened() as vol:
            await anyio.sleep(120)
            assert (await vol.heal()).clean
            assert (await vol.health()).verdict == "healthy"
        assert [sorted(store.image()) for store in stores.values()] == [["/", "/both", "/without-a", "/without-b"]] * 3

    run(main, seed=1)
