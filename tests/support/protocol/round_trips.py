"""Count the round trips of operations on a served mirror."""

from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

import anyio

from tests.support.protocol.fixed_latency import FixedLatencyNetwork
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Graph, Loc, Seams
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Afr, Client, Memory, Server

CALL = Call(lk_owner=b"application")


@asynccontextmanager
async def remote_mirror(**options: object) -> AsyncIterator[tuple[Afr, list[Memory]]]:
    network = FixedLatencyNetwork()
    bricks = [Memory("a"), Memory("b")]

    def seams() -> Seams:
        found = simulated(1)
        found.network = network
        return found

    served = [
        Server(f"{brick.name}-server", [brick], listen_port=port, auth={brick.name: "*"})
        for port, brick in enumerate(bricks, 7000)
    ]
    async with Graph(served[0], seams()), Graph(served[1], seams()):
        replicas = [
            Client(brick.name, remote_host="far", remote_port=port, remote_subvolume=brick.name)
            for port, brick in enumerate(bricks, 7000)
        ]
        mirror = blame_mirror("mirror", replicas, **{"self_heal_daemon": False, **options})
        async with Graph(mirror, seams()) as graph:
            assert await graph.up(60)
            await anyio.sleep(120)  # until the replica identities and first generation numbers are stored
            await mirror.lookup(CALL, Loc(ROOT_GFID))
            yield mirror, bricks


async def count_round_trips(work: Awaitable[object]) -> float:
    began = anyio.current_time()
    await work
    return anyio.current_time() - began
