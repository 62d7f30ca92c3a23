"""Clock skew between bricks does not make the volume's own changes look like out-of-band edits."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import attrs
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, afr_of
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Seams, Translator
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.protocol.client.client import Client
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.both_loops]

HOUR_NS = 3600 * 10**9


@attrs.define(eq=False)
class FastClockBrick(Memory):
    """A brick whose disk has a clock that is an hour fast."""

    def _now(self) -> int:
        return super()._now() + HOUR_NS


def brick_child(name: str, disk: type[Memory]) -> Translator:
    return disk(name)


def unify_child(name: str, disk: type[Memory]) -> Translator:
    """Return a unify whose namespace has the correct time."""
    return Unify(name, [disk(f"{name}-disk")], namespace=Memory(f"{name}-names"))


def mirror_child(name: str, disk: type[Memory]) -> Translator:
    """Return a mirror whose first replica, which serves the reads, is `disk`."""
    return blame_mirror(name, [disk(f"{name}-1"), Memory(f"{name}-2")], self_heal_daemon=False, known_children=False)


type ChildFactory = Callable[[str, type[Memory]], Translator]


@asynccontextmanager
async def mirrored(make_child: ChildFactory, served: bool, skewed: int) -> AsyncIterator[Bench]:
    """Yield a mirror of two children of one kind. The data disk of child `skewed` has a fast clock."""
    children = [make_child(f"m{number}", FastClockBrick if number == skewed else Memory) for number in range(2)]
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    async with AsyncExitStack() as servers:
        for number, child in enumerate(children if served else ()):
            server = Server("server", [child], listen_port=24007, auth={child.name: "*"})
            await servers.enter_async_context(Graph(server, Seams(network=network.at(f"host{number}"))))
            children[number] = Client(
                f"c{number}", remote_host=f"host{number}", remote_port=24007, remote_subvolume=child.name
            )
        links = [FaultyLink(f"b{number}", (child,)) for number, child in enumerate(children)]
        top = blame_mirror("top", links, self_heal_daemon=False, quorum_type="none")
        async with Graph(top, Seams(network=network.at("client"))) as graph:
            await graph.heard_from_all(5)
            yield Bench(graph, top, links, [])


@pytest.mark.slow
@pytest.mark.parametrize("skewed", [0, 1])
@pytest.mark.parametrize("served", [False, True])
@pytest.mark.parametrize("make_child", [brick_child, unify_child, mirror_child])
async def test_missed_changes_heal_without_conflict_despite_clock_skew(
    make_child: ChildFactory, served: bool, skewed: int
) -> None:
    async with mirrored(make_child, served, skewed) as bench:
        await bench.write("removed", b"old")
        await bench.write("written", b"old")
        with bench.offline(1):
            await bench.unlink("removed")
            await bench.write("written", b"new")
        for afr in bench.graph.find(Afr):
            await afr.heal()
        assert (await afr_of(bench).heal()).clean
        assert await bench.names() == ["written"]
        assert await bench.read("written") == b"new"
