"""Faults on several levels of a served tree, as found by random histories and by the simulation."""

import errno

import anyio
import pytest

from tests.support.cluster.served_tree import empty_tree, put, served_tree
from tests.support.simulation import tiered_scenarios as scenarios
from volgraph.graph import ROOT_LOC, Call, EntryLockCommand, LockType
from volgraph.testing import run


@pytest.mark.parametrize("leaf", ["n00", "n01"])
@pytest.mark.parametrize("other_leaf_fails", [False, True])
def test_removal_journaled_by_only_one_leaf_is_applied(leaf, other_leaf_fails):
    """Site n1 is offline throughout. In site n0, one leaf misses the removals and is healed."""

    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol = tree.vol
            await vol.makedirs("/tree/inner")
            for path in ("/replaced", "/removed", "/tree/inner/file"):
                await put(vol, path)
            async with tree.offline("n1"):
                tree.network.partition("n0", leaf)
                await anyio.sleep(70)
                await vol.unlink("/replaced")
                await vol.unlink("/removed")
                await vol.rmtree("/tree")
                tree.network.mend("n0", leaf)
                await anyio.sleep(30)
                await vol.mkdir("/replaced")
            if other_leaf_fails:
                tree.network.partition("n0", {"n00": "n01", "n01": "n00"}[leaf])
                await anyio.sleep(70)
            await vol.heal()
            assert await vol.listdir("/") == ["replaced"]
            tree.network.mend()
            await anyio.sleep(30)
            assert (await vol.heal()).clean
            for brick in ("n00", "n01", "n10", "n11"):
                assert tree.nodes[brick].image().keys() == {"/", "/replaced"}

    run(main, seed=1)


def test_inner_mirror_releases_locks_when_it_loses_quorum():
    """The client cannot unlock through a node that is down, but the node's other leaf still holds the lock."""

    async def main():
        async with empty_tree() as tree:
            inner = await tree.serve(await tree.mirror("n0", (0, 0), quorum_type="auto"))
            await tree.open(inner)
            caller = Call(lk_owner=b"mirror above")
            await inner.entrylk(caller, "above", ROOT_LOC, None, EntryLockCommand.TRY, LockType.WRITE)
            assert tree.nodes["n01"].locks.held == 1
            tree.network.cut("n0", "n00")
            await anyio.sleep(30)
            assert [tree.nodes[leaf].locks.held for leaf in ("n00", "n01")] == [0, 0]
            assert await tree.vol.listdir("/") == []

    run(main, seed=1)


@pytest.mark.parametrize("depth", [1, 2])
def test_write_to_unlinked_file_does_not_resurrect_it(depth):
    """The file is open on n0 only, and unlinked on n1 only. So it no longer exists on any good replica."""

    async def main():
        async with served_tree(depth, self_heal_daemon=False) as tree:
            await put(tree.vol, "/f")
            async with tree.offline("n1"):
                file = await tree.vol.open("/f", "r+")
            async with tree.offline("n0"):
                await tree.vol.unlink("/f")
            with pytest.raises(OSError) as caught:
                await file.write(b"late")
            file.drop()
            assert caught.value.errno in (errno.ESTALE, errno.ENOENT)
            assert (await tree.vol.heal()).clean
            assert await tree.vol.listdir("/") == []

    run(main, seed=1)


@pytest.mark.parametrize(("quorum", "decision"), [("auto", "accept"), ("none", "accept"), ("none", "forget")])
def test_lost_leaf_changes_are_restored_from_another_site(quorum, decision):
    scenarios.changes_on_lost_leaf_are_restored_from_another_site(quorum, decision)
