"""A mirror of distant servers on virtual time, with two clients."""

from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import attrs

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.translators import Client, Memory, Server

ROUND_TRIP = 0.02
CLIENTS = ("healer", "other")


def simulate(main, seed=1):
    return testing.run(main, seed, steps_max=10**8).value


async def elapsed(work):
    began = anyio.current_time()
    await work
    return anyio.current_time() - began


@attrs.define
class DistantMirror:
    network: testing.SimNetwork
    bricks: dict[str, Memory]
    volume: volgraph.Volume
    other: volgraph.Volume

    @asynccontextmanager
    async def offline(self, server):
        self.network.refuse(server)
        for client in CLIENTS:
            self.network.cut(client, server)
        await anyio.sleep(5)
        yield
        await anyio.sleep(5)
        self.network.accept_again(server)
        await anyio.sleep(30)

    async def assert_in_sync(self):
        await anyio.sleep(5)  # eager locks expire
        first, *others = [brick.image() for brick in self.bricks.values()]
        for image in others:
            assert not {path for path in first | image if first.get(path) != image.get(path)}
        assert (await self.volume.pending()).clean
        assert not any(brick.locks.held or brick.locks.waiting for brick in self.bricks.values())


@asynccontextmanager
async def distant_mirror(servers="ab", network=None, seed=1):
    network = network or testing.SimNetwork(seed, delay=(ROUND_TRIP / 2, ROUND_TRIP / 2))
    bricks, volumes = {name: Memory(name) for name in servers}, []
    async with AsyncExitStack() as stack:
        for name, brick in bricks.items():
            server = Server("server", [brick], listen_port=1, auth={name: "*"})
            await stack.enter_async_context(volgraph.Graph(server, testing.simulated(seed, name, network)))
        for host in CLIENTS:
            children = [
                Client(f"to-{name}", remote_host=name, remote_port=1, remote_subvolume=name) for name in servers
            ]
            top, seams = (
                blame_mirror("mirror", children, self_heal_daemon=False),
                testing.simulated(seed, host, network),
            )
            volumes.append(await stack.enter_async_context(volgraph.open(top, seams=seams, wait=100)))
            await anyio.sleep(2)
        await volumes[0].mkdir("/d")
        await anyio.sleep(5)
        yield DistantMirror(network, bricks, *volumes)
