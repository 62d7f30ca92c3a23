"""A heal returns a report, whatever happens to the replicas or the tree while it runs."""

import stat

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.cluster.served_tree import empty_tree
from tests.support.rules import blame_mirror
from volgraph.graph import Gfid, Iatt, Stat
from volgraph.testing import OK, REQUEST_LOST, FaultInjector, run, simulated
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.rules import vote_on_name
from volgraph.translators.cluster.afr.mirror.changelog import NONE, Changelog
from volgraph.translators.cluster.afr.mirror.quorum import Copy


@pytest.mark.parametrize("at", range(20))
def test_heal_succeeds_after_replica_disconnects_right_after_reconnecting(at):
    async def main():
        a, b = (FaultInjector(name, [Memory(f"{name}-disk")]) for name in "ab")
        async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as vol:
            await vol.write_bytes("/old", b"old")
            await anyio.sleep(60)
            b.go_down()
            await vol.unlink("/old")
            await anyio.sleep(60)
            seen = iter(range(1000))

            def decide(moment):
                if next(seen) != at:
                    return OK
                b.go_down()
                return REQUEST_LOST

            b.watch(decide)
            b.come_up()
            await anyio.sleep(60)
            b.watch(None)
            if not b.reachable:
                b.come_up()
            assert (await vol.heal()).clean

    run(main, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [1, 2, 3])
@pytest.mark.parametrize("seed", range(4))
def test_replica_count_heal_tolerates_concurrent_rmdir(seed, steps):
    async def main():
        mirror = blame_mirror("mirror", [Memory(name) for name in "abc"], replicate="*:2", self_heal_daemon=False)
        async with volgraph.open(mirror, seams=simulated(seed)) as vol:
            for number in range(4):
                await vol.mkdir(f"/directory-{number}")
            healed = anyio.Event()

            async def churn():
                while not healed.is_set():
                    await vol.mkdir("/scratch")
                    for _ in range(steps):
                        await anyio.lowlevel.checkpoint()
                    await vol.rmdir("/scratch")

            async with anyio.create_task_group() as group:
                group.start_soon(churn)
                try:
                    assert not (await vol.heal(verify=True)).split_brain
                finally:
                    healed.set()

    anyio.run(main)


def test_entry_vote_result_is_hashable():
    """The healer puts the results into a set for a directory with a dirty flag and journal entries."""
    file = Iatt(Gfid(b"the file's gfid."), Stat(stat.S_IFREG | 0o644, 1))
    copies = {file.gfid: {0: Copy(file, Changelog([NONE, NONE]))}}
    assert {vote_on_name({0: file}, copies, [0, 1], None)} == {(file.gfid, frozenset([0]))}


@pytest.mark.slow
@pytest.mark.parametrize("background", [False, True])
def test_replica_slower_than_laggard_timeout_is_healed(background):
    async def main():
        async with empty_tree() as tree:
            far = await tree.serve(Memory("far"))
            await tree.open(
                blame_mirror("m", [Memory("near"), far], laggard_timeout=0.005, self_heal_daemon=background)
            )
            tree.network.set_latency("client", "far", 0.03)
            await tree.vol.mkdir("/d")
            for number in range(20):
                await tree.vol.write_bytes(f"/d/{number}", b"text")
            assert tree.nodes["far"].image() != tree.nodes["m"].children[0].image()
            if background:
                for _ in range(30):  # as `keep` does
                    await tree.vol.health()
                    await anyio.sleep(1)
            else:
                assert (await tree.vol.heal()).clean
            assert tree.nodes["far"].image() == tree.nodes["m"].children[0].image()

    run(main, seed=1)


def test_heal_progress_excludes_pending_objects():
    async def main():
        a, b, c = (FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc")
        mirror, done = blame_mirror("m", [a, b, c], self_heal_daemon=False), []
        async with volgraph.open(mirror) as vol:
            c.go_down()
            await vol.write_bytes("/f", b"text")
            mirror.heal_listeners.append(lambda *_: done.append(mirror.healer.heal_progress.done))
            assert len((await mirror.heal()).pending) == 2
            assert done == [0]

    run(main, seed=1)
