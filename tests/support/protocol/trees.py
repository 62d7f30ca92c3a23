"""Trees of mirrors whose inner nodes are servers, each on a simulated host."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import anyio.abc
import attrs

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, Translator
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server

PORT = 24007


def client(volume: str, hosts: Any = None, **options: Any) -> Client:
    """A client of `volume`, by default on the host of the same name."""
    return Client(volume, remote_host=hosts or volume, remote_port=PORT, remote_subvolume=volume, **options)


@attrs.define
class Site:
    """The hosts of one simulation."""

    tasks: anyio.abc.TaskGroup
    network: SimNetwork = attrs.field(factory=lambda: SimNetwork(1))
    volumes: dict[str, Translator] = attrs.field(factory=dict)
    """The exported volume of each host."""
    closing: anyio.Event = attrs.field(factory=anyio.Event)

    async def serve(self, volume: Translator, host: str = "") -> None:
        async def run(task_status: anyio.abc.TaskStatus[None]) -> None:
            server = Server("server", [volume], listen_port=PORT, auth={volume.name: "*"})
            async with Graph(server, simulated(1, host or volume.name, self.network)):
                task_status.started()
                await self.closing.wait()

        self.volumes[host or volume.name] = volume
        await self.tasks.start(run)

    async def tree(self, name: str, depth: int, **options: Any) -> Translator:
        """Serve a binary tree below `name`, and return its top, which is not started. Children are NAME0 and NAME1."""
        if not depth:
            return Memory(name)
        for side in "01":
            await self.serve(await self.tree(name + side, depth - 1, **options))
        await anyio.sleep(2)
        return blame_mirror(name, [client(name + side) for side in "01"], **options)

    def open(self, top: Translator, wait: float | None = None) -> Any:
        return volgraph.open(top, wait=wait, seams=simulated(1, "client", self.network))


@asynccontextmanager
async def new_site(network: SimNetwork | None = None) -> AsyncIterator[Site]:
    async with anyio.create_task_group() as tasks:
        site = Site(tasks, network or SimNetwork(1))
        yield site
        site.closing.set()
