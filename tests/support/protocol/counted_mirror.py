"""A strict mirror of three servers in memory, on a simulated network that counts the client's messages."""

from contextlib import AsyncExitStack, asynccontextmanager

import anyio

import volgraph
from benchmarks.counts import ROUND_TRIP_SECONDS, SERVERS, SETTLE_SECONDS, CountingNetwork
from benchmarks.simulation import PORT, SEED, client_of
from volgraph.testing import simulated
from volgraph.translators import Afr, Memory, Server


class CountedMirror:
    def __init__(self, stack):
        self._stack, self._clients = stack, 0
        self.network = CountingNetwork()

    async def connect(self, wrap=lambda mirror: mirror):
        """Return the volume of a new client."""
        self._clients += 1
        mirror = Afr.recommended("mirror", [client_of(name) for name in SERVERS], self_heal_daemon=False)
        seams = simulated(SEED + self._clients, f"client{self._clients}", self.network)
        return await self._stack.enter_async_context(volgraph.open(wrap(mirror), seams=seams))

    async def measure(self, work):
        """Return the result of a coroutine, its round trips, and its messages by procedure."""
        await anyio.sleep(SETTLE_SECONDS)
        self.network.fops.clear()
        began = anyio.current_time()
        result = await work
        round_trips = round((anyio.current_time() - began) / ROUND_TRIP_SECONDS)
        await anyio.sleep(10 * ROUND_TRIP_SECONDS)  # releases are not awaited
        return result, round_trips, self.network.fops.copy()


@asynccontextmanager
async def counted_mirror():
    async with AsyncExitStack() as stack:
        mirror = CountedMirror(stack)
        for name in SERVERS:
            server = Server("server", [Memory(name)], listen_port=PORT, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, simulated(SEED, name, mirror.network)))
        yield mirror
