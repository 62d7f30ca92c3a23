"""A watcher that rereads only the reported paths has the exact tree, through partitions and restarts."""

import random
from contextlib import suppress

import anyio
import pytest

from tests.support.cases import soak_except
from tests.support.rules import blame_plan
from tests.support.simulation.clusters import TREES
from tests.support.simulation.schedules import recommended_mirror
from tests.support.watching import TreeCopy, read_tree
from volgraph import Volume
from volgraph.testing import Fault, afr, brick, served
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.plan import Go, unify

STACKS = {
    "mirror": TREES["mirror of three"],
    "recommended": recommended_mirror(),
    "tree": TREES["tree of four"],
    "served-tree": blame_plan(
        "top", served(blame_plan("left", *map(brick, "ab"))), served(blame_plan("right", *map(brick, "cd")))
    ),
    "served-strict": served(afr("mirror", *map(brick, "abc"), strict_writes=True)),
    "pool": unify("pool", *map(brick, "ab"), namespace=brick("n")),
    "pool-of-mirrors": TREES["unify over mirrors"],
}
DIRECTORIES = ("/w/d", "/w/e", "/w/d/e", "/out")
SETTLE_SECONDS = 30


async def change(vol, rng, steps=10):
    def file():
        return f"{rng.choice(('/w', '/w', '', *DIRECTORIES))}/{rng.choice('xy')}"

    operations = [
        *[lambda: vol.write_bytes(file(), rng.randbytes(4))] * 4,
        lambda: vol.makedirs(rng.choice(DIRECTORIES)),
        lambda: vol.rename(*rng.sample(DIRECTORIES, 2)),
        lambda: vol.rename(file(), file()),
        lambda: vol.link(file(), file()),
        lambda: vol.unlink(file()),
        lambda: vol.chmod(file(), 0o600 | rng.randrange(64)),
        lambda: vol.rmtree(rng.choice(DIRECTORIES)),
    ]
    for _ in range(steps):
        await anyio.sleep(rng.choice((0, 0.02, 0.5)))
        with suppress(OSError):
            await rng.choice(operations)()


async def watch_through_faults(tree, seed):
    rng = random.Random(seed)
    async with anyio.create_task_group() as hosts:
        cluster = Cluster(tree, seed, hosts)
        await cluster.start()
        async with cluster.client("client-0") as ours, cluster.client("client-1") as theirs:
            await anyio.sleep(10)
            own, other = Volume(ours), Volume(theirs)
            await other.makedirs("/w/d")
            copy = TreeCopy(own, "/w")

            async def change_with(*faults):
                async with anyio.create_task_group() as work:
                    work.start_soon(cluster.inject_faults, faults)
                    work.start_soon(change, own, rng, 3)
                    await change(other, rng)

            async def assert_exact():
                await anyio.sleep(SETTLE_SECONDS)
                assert dict(copy.tree) == await read_tree(other, "/w")

            async with anyio.create_task_group() as watching:
                await watching.start(copy.follow)
                for what, client in [(Go.PARTITION, 0), (Go.PARTITION, 1), (Go.KILL, 0)]:
                    await change_with()  # no reconnection covers for a missed change
                    await assert_exact()
                    server = rng.choice(sorted(cluster.servers))
                    await change_with(Fault(anyio.current_time() + rng.random(), what, server, client, after=5))
                    await cluster.recover()
                    await assert_exact()
                assert set(copy.reported) > {"/w"}
                copy.reported.clear()
                await anyio.sleep(10)
                assert not copy.reported, "reading must not cause reports"
                watching.cancel_scope.cancel()
        await cluster.stop()


@pytest.mark.parametrize("name", soak_except(STACKS, ci=["recommended", "pool"], nightly=["mirror", "served-tree"]))
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_rereading_reported_paths_gives_exact_tree(name, seed):
    run(lambda: watch_through_faults(STACKS[name], seed), seed)
