"""A keeper and an application that share a mirror of two served bricks, in virtual time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import attrs

from tests.support.cluster.bench import FaultyLink
from volgraph import Graph, Volume
from volgraph.daemon.daemon import Plan, kept
from volgraph.testing import SimNetwork, simulated
from volgraph.text import SpecWords
from volgraph.translators import Afr, Client, Memory, Server

PORT = 24007
PLAN = Plan(SpecWords("m.vol"), wait=10.0)


@attrs.define
class MirrorClient:
    """One client of the mirror, with its links to the bricks."""

    volume: Volume
    a: FaultyLink
    b: FaultyLink


@attrs.define
class ServedMirror:
    network: SimNetwork
    user: MirrorClient
    a: Memory
    b: Memory

    @property
    def equal(self) -> bool:
        return self.a.image() == self.b.image()


@asynccontextmanager
async def mirror_client(network: SimNetwork, name: str, plan: Plan | None) -> AsyncIterator[MirrorClient]:
    """Open a client. With a `plan` it is the keeper; otherwise it does not heal, and its quorum is one replica."""

    def connection(brick: str) -> FaultyLink:
        return FaultyLink(
            brick, (Client(f"{brick}-there", remote_host="server", remote_port=PORT, remote_subvolume=brick),)
        )

    a, b = map(connection, "ab")
    user = {} if plan else {"self_heal_daemon": False, "quorum_type": "fixed", "quorum_count": 1}
    afr = Afr("mirror", (a, b), **user)
    async with Graph(afr, simulated(1, name, network)) as graph, AsyncExitStack() as stack:
        if plan:
            await stack.enter_async_context(kept(graph, plan))
        else:
            afr.offline_log.close()  # so that only the keeper logs outages
        await graph.heard_from_all(10)
        yield MirrorClient(Volume(graph), a, b)


@asynccontextmanager
async def served_mirror() -> AsyncIterator[ServedMirror]:
    """Start the bricks and the application's client."""
    network, bricks = SimNetwork(seed=1), (Memory("a"), Memory("b"))
    server = Server("server", bricks, listen_port=PORT, auth={"a": "*", "b": "*"})
    async with Graph(server, simulated(1, "server", network)), mirror_client(network, "user", None) as user:
        yield ServedMirror(network, user, *bricks)
