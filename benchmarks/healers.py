"""The requests that background heals cost, by the number of idle clients and the size of the backlog.

The servers are simulated, so the figures are the same on every machine. Every client polls like a keeper or a mount.
"""

import argparse
import logging
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

import anyio

import volgraph
from benchmarks.counts import CountingNetwork
from benchmarks.simulation import PORT, SEED, client_of, simulate
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.daemon.schedule import start_heal_triggers
from volgraph.testing import simulated
from volgraph.translators import Afr, Memory, Server

RULES = {"recommended": Afr.recommended, "blame": blame_mirror}
WINDOW_SECONDS = 30


class Site:
    """Servers with one brick each, and the clients of their mirror."""

    def __init__(self, stack: AsyncExitStack, rules: str, servers: str) -> None:
        self.network = CountingNetwork()
        self.bricks = {name: Memory(name) for name in servers}
        self.hosts: list[str] = []
        self._stack, self._rules = stack, rules

    async def client(self, polls: bool = True, **options: Any) -> Volume:
        self.hosts.append(host := f"client{len(self.hosts)}")
        mirror = RULES[self._rules]("mirror", [client_of(name) for name in self.bricks], **options)
        volume = await self._stack.enter_async_context(volgraph.open(mirror, seams=simulated(SEED, host, self.network)))
        if polls:
            start_heal_triggers(volume.graph)
        return volume

    def stop(self, server: str) -> None:
        self.network.refuse(server)
        for host in self.hosts:
            self.network.cut(host, server)

    async def write_without(self, server: str, volume: Volume, files: int) -> None:
        """Stop a server, and leave a backlog for it."""
        self.stop(server)
        for number in range(files):
            await volume.write_bytes(f"/{number}", server.encode())
        await anyio.sleep(WINDOW_SECONDS)

    async def requests(self, work: Awaitable[object] | None = None) -> int:
        """Count the requests of all clients during `work`, and for `WINDOW_SECONDS` after it."""
        before = self.network.fops.total()
        if work is not None:
            await work
        await anyio.sleep(WINDOW_SECONDS)
        return self.network.fops.total() - before


@asynccontextmanager
async def site(rules: str, servers: str = "abc") -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        made = Site(stack, rules, servers)
        for name, brick in made.bricks.items():
            server = Server("server", [brick], listen_port=PORT, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, simulated(SEED, name, made.network)))
        yield made


async def cost_of_return(rules: str, clients: int, files: int, polls: bool = True) -> int:
    """Count the requests after a server returns, including those of reconnecting and polling."""
    async with site(rules) as cluster:
        writer, *_ = [await cluster.client(polls) for _ in range(clients)]
        await cluster.write_without("c", writer, files)
        cluster.network.accept_again("c")
        cost = await cluster.requests()
        assert (await writer.health()).verdict == "healthy"
        return cost


class OutageCosts(NamedTuple):
    idle: int
    one_write: int
    repeated_status: int
    new_client: int


async def costs_of_outage(rules: str, files: int) -> OutageCosts:
    async with site(rules) as cluster:
        volume = await cluster.client()
        await cluster.write_without("c", volume, files)
        await volume.health()
        return OutageCosts(
            await cluster.requests(),
            await cluster.requests(volume.write_bytes("/new", b"x")),
            await cluster.requests(volume.health()),
            await cluster.requests(cluster.client()),
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.healers", description=__doc__)
    parser.add_argument("--files", type=int, default=500, help="the size of the backlog (default: 500)")
    files = parser.parse_args().files
    logging.disable(logging.WARNING)
    for rules in RULES:
        for clients in (1, 20):
            fixed, total = (simulate(cost_of_return(rules, clients, each)) for each in (0, files))
            print(f"{rules}, return, {clients} clients: {total - fixed} for the heal, {fixed} without a backlog")
        for each in (files // 10, files):
            costs = simulate(costs_of_outage(rules, each))._asdict()
            print(f"{rules}, outage, {each} files:", ", ".join(f"{name} {cost}" for name, cost in costs.items()))


if __name__ == "__main__":
    main()
