"""Mirrors stacked on served mirrors."""

import errno
from itertools import pairwise

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.cluster.served_tree import empty_tree, put, record_fops, served_tree
from tests.support.rules import blame_mirror, blame_plan
from tests.support.simulation import tiered_scenarios as scenarios
from tests.support.simulation.tiered_scenarios import add_to_flag, at, inner_mirror
from volgraph.graph import NULL_GFID, Call, Gfid
from volgraph.graph.xdata import PRE_IMAGE_KEY
from volgraph.testing import brick, draw_faults, draw_workload, run, simulate
from volgraph.testing.simulation.history import violations
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.common.missed_changes import expecting


def test_close_leaves_no_lock_on_inner_servers():
    async def main():
        async with empty_tree() as tree:
            node = Memory("n0000")
            for name in ("n000", "n00", "n0", "n"):
                node = blame_mirror(name, [await tree.serve(node), await tree.serve(Memory(f"{name}1"))])
            await tree.open(node)
            await put(tree.vol, "/f")
            await anyio.sleep(20)
            assert [node.locks.held for node in tree.nodes.values() if isinstance(node, Memory)] == [0] * 5
            with anyio.fail_after(120):
                await put(tree.vol, "/f", "r+")

    run(main, seed=1)


def test_release_does_not_overtake_queued_unlock():
    scenarios.release_does_not_overtake_queued_unlock()


# --- the caller's expectation -----------------------------------------------------------------------------------------

SERVED = {
    "brick": lambda: Memory("x"),
    "afr": lambda: blame_mirror("x", [Memory("a"), Memory("b")]),
    "afr that locks each name": lambda: blame_mirror("x", [Memory("a"), Memory("b")], eager_entry_lock="off"),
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
def test_served_volume_rejects_change_with_wrong_pre_image(kind, change):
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
                await getattr(client, fop)(Call(xdata={PRE_IMAGE_KEY: wrong(gfids)}), *map(at, names))
            assert refused.value.errno == errno.ESTALE
            assert (await tree.vol.heal()).clean
            assert sorted(await tree.vol.listdir("/")) == ["d", "f", "g"]
            await getattr(client, fop)(Call(xdata={PRE_IMAGE_KEY: right(gfids)}), *map(at, names))
            assert names[0].decode() not in await tree.vol.listdir("/")

    run(main, seed=1)


def test_subtree_that_missed_replacement_does_not_move_old_file():
    scenarios.stale_subtree_does_not_rename_replaced_file()


def test_subtree_that_missed_unlink_keeps_no_extra_hard_link():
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


@pytest.mark.parametrize("action", ["start", nightly("status"), nightly("heal")])
def test_healthy_tree_cost_is_independent_of_file_count(monkeypatch, action):
    seen = record_fops(monkeypatch)

    async def fops_with(files):
        async with served_tree(2) as tree:
            for number in range(files):
                await tree.vol.write_bytes(f"/f{number}", b"x")
            await tree.vol.fsync("/")
            await anyio.sleep(1300)  # until the last generation number is written
            seen.clear()
            if action == "start":
                await tree.open(blame_mirror("n", [tree.client("n0"), tree.client("n1")]), host="second")
            elif action == "status":
                assert (await tree.vol.health()).verdict == "healthy"
            else:
                assert (await tree.vol.heal()).clean
            await anyio.sleep(5)
            return len(seen)

    few, many = (run(lambda files=files: fops_with(files), seed=1).value for files in (3, 30))
    assert 0 < few == many


def test_heal_finds_missed_writes_through_served_mirror_index():
    scenarios.heal_finds_missed_writes_in_served_mirror_index()


# --- dirty flags from a mirror above ----------------------------------------------------------------------------------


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


@pytest.mark.parametrize("amount", [1, -1])
def test_replica_that_misses_dirty_flag_update_is_healed(amount):
    scenarios.replica_that_missed_flag_update_is_healed(amount)


@pytest.mark.parametrize("holder", range(3))
def test_surplus_dirty_flag_is_visible_and_removable(holder):
    scenarios.surplus_flag_is_reported_and_removable(holder)


def test_dirty_flag_update_uses_transaction_on_glusterfs_bricks(monkeypatch):
    """Their counters wrap below zero, so the replicas must stay equal."""
    monkeypatch.setattr(Afr, "has_only_our_bricks", False)

    async def main():
        async with inner_mirror(2) as (inner, _, loc):
            inner.children[0].received.clear()
            await add_to_flag(inner, loc, 1)
            assert inner.children[0].received == ["inodelk", "xattrop", "xattrop", "xattrop", "inodelk"]

    run(main, seed=1)


# --- faults inside a subtree ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ahead", ["n00", "n01"])
def test_inner_mirror_settles_unknown_outcome_before_outer_heal(ahead):
    scenarios.inner_mirror_settles_interrupted_write_before_outer_heal(ahead)


@pytest.mark.parametrize("sites", [["n0"], ["n0", "n1"]])
def test_outer_mirror_heals_power_loss_of_served_mirror(sites):
    scenarios.outer_mirror_heals_power_loss_of_served_mirror(sites)


def test_inner_mirrors_heal_before_outer_comparison_after_power_loss():
    scenarios.inner_mirrors_heal_first_after_total_power_loss()


def test_pair_recovers_unattended_from_successive_power_losses():
    left, right = (blame_plan(f"t{side}", brick(f"t{side}l"), brick(f"t{side}r"), quorum="none") for side in "lr")
    shape = blame_plan("t", left, right, quorum="none")
    assert violations(simulate(shape, draw_workload(12, steps=12), draw_faults(12, shape, seconds=36), seed=1)) == []


@pytest.mark.parametrize("served", [False, True])
@pytest.mark.parametrize("last", [0, 1])
def test_pair_used_separately_is_not_mistaken_for_restored_backup(served, last):
    scenarios.diverged_pair_is_not_mistaken_for_restored_backup(served, last)
