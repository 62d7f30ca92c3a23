"""Served bricks and message counters for tests of whole-path lookups."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.protocol.simulated import CALL
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import ROOT_GFID, Call, Gfid, Graph, Loc
from volgraph.graph.features import PathHint
from volgraph.graph.xdata import PATH_HINT_KEY
from volgraph.translators import Client, Memory, Server
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.wire.extensions import RESOLVE, read_paths
from volgraph.translators.protocol.wire.procedures import PROCEDURES
from volgraph.translators.protocol.wire.xdr import Reader

A, B, OTHER = (Gfid(bytes([number] * 16)) for number in (ord("/"), 2, 3))


def path_hint(*components: tuple[Gfid, bytes]) -> PathHint:
    """Return the path hint for these components, from the root down. The last one is looked up."""
    parents = [ROOT_GFID, *(gfid for gfid, _ in components)]
    return [Loc(gfid, parent, name) for parent, (gfid, name) in zip(parents, components, strict=False)]


async def make(node: Any, components: PathHint) -> None:
    for component in components:
        await node.mkdir(
            CALL.with_xdata({"gfid-req": component.gfid}), Loc(parent=component.parent, name=component.name), 0o755, 0
        )


@asynccontextmanager
async def served(
    network: testing.SimNetwork, *clients: str, strict: bool = False
) -> AsyncIterator[list[volgraph.Volume]]:
    """Yield clients of a mirror whose replicas are served by the hosts `a` and `b`."""
    async with AsyncExitStack() as opened:
        for name in "ab":
            server = Server("server", [Memory(name)], listen_port=1, auth={name: "*"})
            await opened.enter_async_context(Graph(server, testing.simulated(1, name, network)))
        volumes = []
        for host in clients:
            children = [Client(f"to-{n}", remote_host=n, remote_port=1, remote_subvolume=n) for n in "ab"]
            mirror = blame_mirror("mirror", children, strict_writes=strict, self_heal_daemon=False)
            opening = volgraph.open(mirror, seams=testing.simulated(1, host, network), wait=100)
            volumes.append(await opened.enter_async_context(opening))
        yield volumes


def count_messages(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the lookups sent: `way` for one with a path hint, and otherwise `name`."""
    sent: list[str] = []
    wind = Client._wind

    def counted(self: Client, procedure: Any, call: Call, *args: Any) -> Any:
        if procedure.fop == "lookup":
            sent.append("way" if call.asked(PATH_HINT_KEY) else "name")
        return wind(self, procedure, call, *args)

    monkeypatch.setattr(Client, "_wind", counted)
    return sent


def record_messages(monkeypatch):
    """Return a list that collects the fops sent. A batched resolve appears as its number of paths."""
    sent = []
    send = Calls._send_request

    def recorded(self, pending, procedure, call, owner, body, payload):
        if procedure == RESOLVE:
            sent.append(len(read_paths(Reader(body))[1]))
        elif procedure in PROCEDURES:
            sent.append(PROCEDURES[procedure].fop)
        send(self, pending, procedure, call, owner, body, payload)

    monkeypatch.setattr(Calls, "_send_request", recorded)
    return sent


async def with_files(vol, count):
    await vol.makedirs("/d/e")
    for number in range(count):
        await vol.write_bytes(f"/d/e/{number}", bytes(number))
    await anyio.sleep(10)
