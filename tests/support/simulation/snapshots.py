"""Strict mirrors of simulated servers, one of whose machines is reverted to a snapshot."""

from contextlib import asynccontextmanager

import anyio

from tests.proofs.mutants.detectors import require
from tests.support.cluster.marks import revert, snapshot
from tests.support.simulation.marks import small_marks
from tests.support.simulation.silence import servers
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.membership.generations import FIRST_SECONDS, STRICT_PAUSE_SECONDS
from volgraph.translators.storage.strict.marks import CHECKPOINT_SECONDS

IDLE = {f"idle{number}": b"idle" for number in range(8)}
OLD = {"replaced": b"old", "edited": b"old", "removed": b"old", **IDLE}
NEW = {"replaced": b"new", "edited": b"new", "added": b"new", **IDLE}


async def work(vol, seconds):
    """Keep changing a file outside /d, so that generations and checkpoints pass."""
    for _ in range(int(seconds / 10)):
        await write_in_place(vol, "/busy", b"x")
        await anyio.sleep(10)


async def change(vol):
    await vol.put("/d/replaced", b"new")
    await write_in_place(vol, "/d/edited", b"new")
    await vol.fsync("/d/edited")
    await vol.unlink("/d/removed")
    await vol.put("/d/added", b"new")


async def contents(vol):
    return {name: await vol.read_bytes(f"/d/{name}") for name in await vol.listdir("/d")}


def stored(brick):
    return {path[3:]: each.content for path, each in brick.image().items() if path.startswith("/d/")}


async def next_generation(vol):
    """Return just after a generation, so that the next is a whole pause away."""
    await anyio.sleep(2 * STRICT_PAUSE_SECONDS)
    await write_in_place(vol, "/busy", b"x")
    await anyio.sleep(FIRST_SECONDS + 1)


@asynccontextmanager
async def settled(names="abc", **options):
    """Yield a cluster and a client. No brick has a mark in /d."""
    with small_marks(CHECKPOINT_SECONDS, hastens_generations=False):
        async with servers(names) as cluster:
            vol = await cluster.client(read_subvolume="a", **options)
            await vol.mkdir("/d")
            for name, data in OLD.items():
                await vol.put(f"/d/{name}", data)
            await work(vol, 4 * CHECKPOINT_SECONDS)
            await next_generation(vol)
            yield cluster, vol


async def require_repaired(cluster, vol):
    require(await contents(vol) == NEW, "no-stale-reads", "a read has the contents of the snapshot")
    await vol.heal()
    require(all(stored(each) == NEW for each in cluster.bricks.values()), "heal-converges", "a brick is out of date")
    health = await vol.health()
    require(health.verdict == "healthy", "heal-converges", f"the volume is not healthy: {health.findings}")


async def recent_snapshot(names="abc"):
    async with settled(names) as (cluster, vol):
        saved = snapshot(cluster.bricks["a"])
        await change(vol)
        await anyio.sleep(5)
        revert(cluster.bricks["a"], saved)
        await anyio.sleep(10)
        await require_repaired(cluster, vol)


async def slow_handover():
    """The reverted brick is near, and its peers are far."""
    async with settled(self_heal_daemon=False) as (cluster, vol):
        a, online = cluster.bricks["a"], cluster.mirrors["x"].replicas.up
        saved = snapshot(a)
        await change(vol)
        await anyio.sleep(2)
        for name in "bc":
            cluster.network.set_latency("x", name, 0.1)
        revert(a, saved)
        await anyio.sleep(0.01)
        for _ in range(120):
            require(0 not in online or not a.store._recent.awaited, "no-stale-reads", "it serves without their marks")
            await anyio.sleep(0.05)
        assert 0 in online
        require(await contents(vol) == NEW, "no-stale-reads", "a read has the contents of the snapshot")


async def late_peer():
    """The reverted brick of a pair serves alone, and is trusted again, before its peer returns."""
    async with settled("ab") as (cluster, vol):
        a, b = cluster.bricks.values()
        saved = snapshot(a)
        await change(vol)
        await anyio.sleep(2)
        b.crash()
        revert(a, saved)
        await anyio.sleep(20)
        assert not a.store.suspect
        b.restart()
        await anyio.sleep(10)
        await require_repaired(cluster, vol)


async def long_outage():
    """The reverted machine stays off while its peers pass many generations and checkpoints."""
    async with settled() as (cluster, vol):
        a = cluster.bricks["a"]
        saved = snapshot(a)
        await change(vol)
        await anyio.sleep(2)
        a.crash()
        await work(vol, 5 * CHECKPOINT_SECONDS)
        revert(a, saved)
        await anyio.sleep(10)
        await require_repaired(cluster, vol)
