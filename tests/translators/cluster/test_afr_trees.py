"""Mirrors stacked on served mirrors."""

import errno
from contextlib import asynccontextmanager
from itertools import pairwise

import anyio
import pytest

import volgraph
from tests.translators.cluster.bench import Switch
from tests.translators.cluster.served_tree import empty_tree, put, record_fops, served_tree
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Loc, XattropKind, fail
from volgraph.graph.missed import STOOD_KEY, expecting
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.afr.changelog import Kind, packed, unpacked
from volgraph.translators.cluster.afr.reads import indices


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


def test_a_heal_finds_missed_writes_through_the_index_of_a_served_mirror(monkeypatch):
    monkeypatch.setattr(indices, "ENTRY_BYTES", 50_000)  # several pages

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
    assert [deeper - count for count, deeper in pairwise(counts)] == [4, 4]


@asynccontextmanager
async def inner_mirror(replicas):
    """A mirror with one file, its bricks, and the location of the file."""
    bricks = [Memory(f"m{number}") for number in range(replicas)]
    inner = Afr("inner", [Switch(f"s{brick.name}", [brick]) for brick in bricks], self_heal_daemon=False)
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
            assert [await flag_of(brick, loc) for brick in bricks] == [1 + amount] * 2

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
            assert [brick.marks() for brick in bricks] == [{}] * 3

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
