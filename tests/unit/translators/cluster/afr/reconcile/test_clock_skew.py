"""Disks whose clocks are wrong. What the volume has removed or written does not count as the work of a person."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import attrs
import pytest

from tests.support.cluster.bench import Bench, Switch, afr_of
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
class Wrong(Memory):
    """A brick whose disk has a clock that is an hour fast."""

    def _now(self) -> int:
        return super()._now() + HOUR_NS


def a_disk(name: str, disk: type[Memory]) -> Translator:
    return disk(name)


def a_unify(name: str, disk: type[Memory]) -> Translator:
    """Its namespace has the right time."""
    return Unify(name, [disk(f"{name}-disk")], namespace=Memory(f"{name}-names"))


def a_mirror(name: str, disk: type[Memory]) -> Translator:
    """The first copy answers."""
    return Afr(name, [disk(f"{name}-1"), Memory(f"{name}-2")], self_heal_daemon=False, known_children=False)


Making = Callable[[str, type[Memory]], Translator]


@asynccontextmanager
async def mirrored(made: Making, served: bool, wrong: int) -> AsyncIterator[Bench]:
    """A mirror of two children of one kind. The disk that has the files of one of them has a wrong clock."""
    children = [made(f"m{number}", Wrong if number == wrong else Memory) for number in range(2)]
    network = SimNetwork(seed=1, delay=(0.0, 0.0))
    async with AsyncExitStack() as servers:
        for number, child in enumerate(children if served else ()):
            server = Server("server", [child], listen_port=24007, auth={child.name: "*"})
            await servers.enter_async_context(Graph(server, Seams(network=network.at(f"host{number}"))))
            children[number] = Client(
                f"c{number}", remote_host=f"host{number}", remote_port=24007, remote_subvolume=child.name
            )
        switches = [Switch(f"b{number}", (child,)) for number, child in enumerate(children)]
        top = Afr("top", switches, self_heal_daemon=False, quorum_type="none")
        async with Graph(top, Seams(network=network.at("client"))) as graph:
            await graph.heard_from_all(5)
            yield Bench(graph, top, switches, [])


@pytest.mark.parametrize("wrong", [0, 1])
@pytest.mark.parametrize("served", [False, True])
@pytest.mark.parametrize("made", [a_disk, a_unify, a_mirror])
async def test_what_was_removed_and_written_while_a_copy_was_away_is_no_work_of_a_person(
    made: Making, served: bool, wrong: int
) -> None:
    async with mirrored(made, served, wrong) as bench:
        await bench.write("removed", b"old")
        await bench.write("written", b"old")
        with bench.without(1):
            await bench.unlink("removed")
            await bench.write("written", b"new")
        for afr in bench.graph.find(Afr):
            await afr.heal()
        assert (await afr_of(bench).heal()).clean
        assert await bench.names() == ["written"]
        assert await bench.read("written") == b"new"
