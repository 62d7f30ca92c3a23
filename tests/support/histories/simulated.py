"""Run plans in virtual time, where a failure is reproducible and can be shrunk."""

import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import MappingProxyType

import anyio

from tests.support.histories.model import Mismatch, Snapshot, snapshot_of
from tests.support.histories.plans import Heal, Step
from tests.support.histories.runner import PING_TIMEOUT, RECONNECT_INTERVAL, Runner
from volgraph import Volume
from volgraph.testing import Tree, run
from volgraph.testing._common import innermost_error
from volgraph.testing._common import shrink as shrink_list
from volgraph.testing.simulation.cluster import Cluster, to_brick

CLIENT = "client"
LATENCIES = (0.0, 0.0, 0.001, 0.005)


class SimulatedServers(Cluster):
    link_options = MappingProxyType({"ping_timeout": PING_TIMEOUT, "reconnect_interval": RECONNECT_INTERVAL})

    async def kill(self, name: str) -> None:
        await self.servers[name].kill("all")

    async def freeze(self, name: str, seconds: float) -> None:
        self.network.freeze(name, seconds)
        await anyio.sleep(seconds)

    @asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator[Volume]:
        async with self.graph("operator", to_brick(name)) as graph:
            await graph.up(60)
            yield Volume(graph)

    def snapshot(self, brick: str) -> Snapshot:
        image = self.hosts[brick].store.image()
        return snapshot_of({path: (item.kind, item.content, item.gfid) for path, item in image.items()})


def run_simulated(tree: Tree, plan: Sequence[Step], seed: int) -> Counter[str]:
    """Run a plan. The seed picks the latencies and the order of tasks; the client's healer is off if it is odd."""
    log: list[str] = []

    async def main() -> Counter[str]:
        async with anyio.create_task_group() as tasks:
            servers, rng = SimulatedServers(tree, seed, tasks), random.Random(f"{seed}/latencies")
            for name in tree.servers():
                servers.network.set_latency(tree.server_above(name) or CLIENT, name, rng.choice(LATENCIES))
            await servers.start()
            graph = servers.client(CLIENT)
            graph.top.self_heal_daemon = seed % 2 == 0
            async with graph:
                await graph.up(60)
                counts = await Runner(tree, servers, Volume(graph, umask=0o022), log).run(plan)
            await servers.stop()
        return counts

    try:
        return run(main, seed).value
    except Exception as raised:
        error = innermost_error(raised)
        error.__notes__ = ["\n".join([f"seed {seed}, {tree}", *log])]
        raise error from error.__cause__


def shrink(tree: Tree, plan: Sequence[Step], seed: int) -> list[Step]:
    """Return a short plan that still ends in a mismatch."""
    best = list(plan)

    def fails(steps: list[Step]) -> bool:
        nonlocal best
        try:
            run_simulated(tree, [*steps, Heal()], seed)
        except Mismatch:
            best = steps
            return True
        return False

    while True:
        before = len(best)
        shrink_list(best, fails)
        if len(best) == before:
            return [*best, Heal()]
