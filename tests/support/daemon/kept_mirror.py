"""A keeper and an application that share a mirror of served bricks, in virtual time."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

import attrs

from tests.support.cluster.bench import FaultyLink
from tests.support.mirror_kinds import PAIR, MirrorKind
from volgraph import Graph, Volume
from volgraph.daemon.daemon import Plan, kept
from volgraph.testing import SimNetwork, simulated
from volgraph.text import SpecWords
from volgraph.translators import Client, Memory, Server

PORT = 24007
PLAN = Plan(SpecWords("m.vol"), wait=10.0)


@attrs.define
class MirrorClient:
    """One client of the mirror, with its links to the first two bricks."""

    volume: Volume
    a: FaultyLink
    b: FaultyLink


@attrs.define
class ServedMirror:
    network: SimNetwork
    kind: MirrorKind
    user: MirrorClient
    a: Memory
    b: Memory

    @property
    def equal(self) -> bool:
        return self.a.image() == self.b.image()

    def keeper(self, plan: Plan = PLAN) -> AbstractAsyncContextManager[MirrorClient]:
        return mirror_client(self.network, self.kind, "keeper", plan)


@asynccontextmanager
async def mirror_client(
    network: SimNetwork, kind: MirrorKind, name: str, plan: Plan | None
) -> AsyncIterator[MirrorClient]:
    """Open a client. With a `plan` it is the keeper; otherwise it does not heal, and needs one replica of a pair."""

    def connection(brick: str) -> FaultyLink:
        return FaultyLink(
            brick, (Client(f"{brick}-there", remote_host="server", remote_port=PORT, remote_subvolume=brick),)
        )

    links = [connection(brick) for brick in kind.replicas]
    quorum = {} if plan or kind.is_recommended else {"quorum_type": "fixed", "quorum_count": 1}
    afr = kind.of(links, self_heal_daemon=plan is not None, **quorum)
    async with Graph(afr, simulated(1, name, network)) as graph, AsyncExitStack() as stack:
        if plan:
            await stack.enter_async_context(kept(graph, plan))
        else:
            afr.offline_log.close()  # so that only the keeper logs outages
        await graph.heard_from_all(10)
        yield MirrorClient(Volume(graph), *links[:2])


@asynccontextmanager
async def served_mirror(kind: MirrorKind = PAIR) -> AsyncIterator[ServedMirror]:
    """Start the bricks and the application's client."""
    network, bricks = SimNetwork(seed=1), [Memory(name) for name in kind.replicas]
    server = Server("server", bricks, listen_port=PORT, auth=dict.fromkeys(kind.replicas, "*"))
    async with Graph(server, simulated(1, "server", network)), mirror_client(network, kind, "user", None) as user:
        yield ServedMirror(network, kind, user, *bricks[:2])
