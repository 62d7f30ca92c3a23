"""Faults on several levels of a served tree, as found by random histories and by the simulation."""

import errno

import anyio
import pytest

import volgraph
from tests.support.cluster.served_tree import PORT, contents_of_bricks, empty_tree, put, served_tree
from volgraph.graph import ROOT_LOC, Call, EntryLockCommand, LockType
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Memory, Server


@pytest.mark.parametrize("leaf", ["n00", "n01"])
@pytest.mark.parametrize("other_leaf_fails", [False, True])
def test_a_removal_that_only_one_leaf_journaled_is_applied(leaf, other_leaf_fails):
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


def test_locks_are_released_below_an_inner_node_that_loses_its_quorum():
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
def test_a_write_to_an_unlinked_file_does_not_restore_it_from_a_stale_replica(depth):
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
def test_changes_that_only_a_lost_leaf_had_are_restored_from_another_site(quorum, decision):
    """Leaf n01 misses an overwrite and a removal. Then n00 is lost, and with it the journal of both."""

    def leaf_server(tree):
        tree.nodes["n00"] = Memory("n00")
        server = Server("server", [tree.nodes["n00"]], listen_port=PORT, auth={"n00": "*"})
        return volgraph.Graph(server, simulated(1, "n00", tree.network))

    def pair(tree):
        return Afr("n0", [tree.client("n00"), tree.client("n01")], quorum_type=quorum)

    async def main():
        async with anyio.create_task_group() as tasks, empty_tree() as tree:

            async def serve_leaf(until):
                async with leaf_server(tree):
                    await until.wait()

            lost, finished = anyio.Event(), anyio.Event()
            tasks.start_soon(serve_leaf, lost)
            await tree.serve(Memory("n01"))
            sites = [await tree.serve(pair(tree)), await tree.serve(Memory("n1")), await tree.serve(Memory("n2"))]
            await tree.open(Afr("n", sites, self_heal_daemon=False))
            await put(tree.vol, "/f", data=b"old")
            await put(tree.vol, "/removed")
            await anyio.sleep(5)
            async with tree.offline("n01"):
                await put(tree.vol, "/f", data=b"new")
                await tree.vol.unlink("/removed")
                await anyio.sleep(5)
                lost.set()
                await anyio.sleep(5)
            if decision == "accept":
                tasks.start_soon(serve_leaf, finished)
            async with volgraph.Graph(command := pair(tree), simulated(2, "operator", tree.network)):
                await anyio.sleep(30)
                await (command.accept if decision == "accept" else command.take_out)("to-n00")
                await command.heal(full=True)
            await anyio.sleep(60)

            assert tree.nodes["n"].suspects.children == {0}
            assert await tree.vol.listdir("/") == ["f"]
            assert await tree.vol.read_bytes("/f") == b"new"
            await tree.vol.heal(verify=True)
            for brick in ("n01", "n1", "n2"):
                assert tree.nodes[brick].image().keys() == {"/", "/f"}
            assert set(contents_of_bricks(tree, "/f").values()) == {b"new"}
            if decision == "accept":  # else the inner server has yet to be restarted without the leaf
                assert not tree.nodes["n"].suspects.children
            finished.set()

    run(main, seed=1)
