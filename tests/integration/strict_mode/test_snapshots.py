"""A machine that is reverted to a snapshot is healed or quarantined before it serves a read."""

from functools import partial

import anyio
import pytest

from tests.support.cluster.marks import revert, snapshot, unverified
from tests.support.simulation import snapshots
from tests.support.simulation.silence import servers
from tests.support.simulation.snapshots import NEW, change, contents, require_repaired, settled, work
from volgraph.graph import ROOT_GFID
from volgraph.testing import run
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.membership.generations import STRICT_PAUSE_SECONDS
from volgraph.translators.storage.strict.marks import CHECKPOINT_SECONDS, WHOLE_WORD, WORDS

pair_and_three = pytest.mark.parametrize("names", ["ab", "abc"])


@pair_and_three
def test_recent_snapshot_is_healed(names):
    run(partial(snapshots.recent_snapshot, names), 1)


@pytest.mark.parametrize("scenario", [snapshots.slow_handover, snapshots.late_peer, snapshots.long_outage])
def test_no_read_has_the_contents_of_the_snapshot(scenario):
    run(scenario, 1)


@pair_and_three
@pytest.mark.parametrize("seconds", [STRICT_PAUSE_SECONDS + 10, 20 * STRICT_PAUSE_SECONDS])
def test_older_snapshot_is_quarantined_until_it_is_accepted(names, seconds):
    async def main():
        async with settled(names) as (cluster, vol):
            saved = snapshot(cluster.bricks["a"])
            await change(vol)
            await work(vol, seconds)
            cluster.bricks["a"].crash()
            await anyio.sleep(5)
            revert(cluster.bricks["a"], saved)
            await anyio.sleep(10)
            for client in vol, await cluster.client("y", read_subvolume="a"):
                assert await contents(client) == NEW
                assert "rolled-back" in {finding.code for finding in (await client.health()).findings}
            await vol.admin.accept("a")
            await anyio.sleep(15)
            await require_repaired(cluster, vol)

    run(main, 1)


@pytest.mark.parametrize("state", ["awaiting", "absorbed", "without marks"])
def test_new_client_waits_for_the_only_peer_with_the_newer_state(state):
    async def main():
        async with settled(self_heal_daemon=False) as (cluster, vol):
            a, _, c = cluster.bricks.values()
            c.crash()
            await anyio.sleep(2)
            saved = snapshot(a)
            await vol.write_bytes("/d/edited", b"new")
            await anyio.sleep(2)
            if state == "without marks":
                saved._recent.void()
            if state != "absorbed":
                cluster.network.partition("x", "a")
            revert(a, saved)
            c.restart()
            await anyio.sleep(8)
            cluster.network.set_latency("y", "b", 0.1)
            async with cluster.opening("y", read_subvolume="a") as new:
                assert await new.read_bytes("/d/edited") == b"new"

    run(main, 1)


def test_marks_are_dropped_after_a_suspect_replica_is_forgotten():
    async def main():
        async with settled(self_heal_daemon=False) as (cluster, vol):
            a, _, c = cluster.bricks.values()
            c.crash("synced")
            c.restart()
            await anyio.sleep(5)
            c.crash()
            await anyio.sleep(5)
            await vol.admin.forget("c")
            await anyio.sleep(10)
            await change(vol)
            await work(vol, 5 * CHECKPOINT_SECONDS)
            a.crash("synced")
            a.restart()
            assert a.store.root.names[b"d"].names[b"edited"].gfid not in await unverified(a)

    run(main, 1)


@pair_and_three
def test_power_loss_leaves_idle_files_verified(names):
    async def main():
        async with settled(names, self_heal_daemon=False) as (cluster, vol):
            await write_in_place(vol, "/d/edited", b"new")
            await anyio.sleep(2)
            for brick in cluster.bricks.values():
                brick.crash("synced")
                brick.restart()
            await anyio.sleep(10)
            for brick in cluster.bricks.values():
                paths = {inode.gfid: path for path, inode in brick.store.walk()}
                assert not brick.store._recent.awaited
                found = {paths[gfid] for gfid in await unverified(brick)}
                assert found >= {"/", "/d/edited"}
                assert len(found) < 6  # a few gfids share a mark

    run(main, 1)


def test_peer_that_returns_late_from_the_same_power_cut_fails_no_fsync():
    async def main():
        async with settled("ab") as (cluster, vol):
            a, b = cluster.bricks.values()
            await change(vol)
            await anyio.sleep(2)
            b.crash("synced")
            a.crash("synced")
            a.restart()
            await anyio.sleep(20)
            assert not a.store.suspect
            async with vol.open("/d/edited", "r+b") as file:
                await file.write(b"NEW")
                await file.flush()
                await anyio.sleep(2)
                b.restart()
                await anyio.sleep(20)
                await file.fsync()
            assert await vol.read_bytes("/d/edited") == b"NEW"
            assert (await vol.health()).verdict == "healthy"

    run(main, 1)


def test_largest_set_of_marks_crosses_the_wire():
    async def main():
        async with settled(self_heal_daemon=False) as (cluster, _):
            a, b, _ = cluster.bricks.values()
            b.store._recent._unsealed = dict.fromkeys(range(1, WORDS), WHOLE_WORD)
            a.crash("synced")
            a.restart()
            await anyio.sleep(10)
            assert len(a.store._recent.lost) >= WORDS - 1
            assert ROOT_GFID in await unverified(a)
            assert cluster.mirrors["x"].replicas.all_online

    run(main, 1)


def test_marks_of_an_outage_are_dropped_after_the_replica_has_returned():
    async def main():
        async with settled() as (cluster, vol):
            a, b, _ = cluster.bricks.values()
            a.crash()
            await change(vol)
            await work(vol, 4 * CHECKPOINT_SECONDS)
            edited = b.store.root.names[b"d"].names[b"edited"].gfid
            assert b.store._recent._stored[int.from_bytes(edited[:2])] >> edited[15] % 64 & 1
            a.restart()
            await work(vol, 4 * CHECKPOINT_SECONDS)
            b.crash("synced")
            b.restart()
            assert edited not in await unverified(b)

    run(main, 1)


@pytest.mark.parametrize("others", [0, 150], ids=["small", "large"])
def test_outage_before_the_scrub_of_a_snapshot_with_memory_records_a_tie_and_keeps_the_new_file(others):
    async def main():
        async with servers() as cluster:
            vol, bricks = await cluster.client(), cluster.bricks
            await vol.mkdir("/d")
            for name in "old", "older", *map(str, range(others)):
                await vol.write_bytes(f"/d/{name}", b"old")
            await anyio.sleep(15)
            taken = snapshot(bricks["c"])
            await vol.unlink("/d/old")
            await vol.unlink("/d/older")
            await vol.put("/d/new", b"synced")
            await anyio.sleep(15)
            bricks["c"].crash()
            bricks["c"].store = taken  # it is not suspect, and no generation has passed
            bricks["c"].restart()
            await anyio.sleep(15)
            await vol.heal()
            bricks["a"].crash()
            await anyio.sleep(2)
            await vol.put("/d/other", b"x")
            bricks["a"].restart()
            await anyio.sleep(15)

            assert [item.path for item in (await vol.heal(verify=True)).split_brain] == [b"/d"]
            assert (await vol.health()).verdict != "healthy"
            assert bricks["b"].image()["/d/new"].content == b"synced"
            await vol.heal("/d", resolve="source=b", discard=True)
            assert (await vol.heal(verify=True)).clean
            assert await vol.read_bytes("/d/new") == b"synced"
            assert not await vol.exists("/d/old")

    run(main, 0)
