"""Mirrors over served memory bricks whose syncs fail or whose hosts lose power, on virtual time."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Afr, Client, Memory, Server

LARGE = bytes(range(1, 256)) * 4200
"""More than one block of a heal, which therefore compares a remote sink."""
IDLE_SECONDS = 5
"""Long enough for an eager lock to end, and for a client to reconnect."""
WHERE = {"remote_port": 24007, "reconnect_interval": 0.5}


class Hosts:
    """Three servers. With `nested`, each serves a mirror of two bricks."""

    def __init__(self, stack, strict, nested):
        self.stack, self.strict, self.network = stack, strict, SimNetwork(1)
        self.bricks = {host: [Memory(host + n) for n in ("12" if nested else [""])] for host in "abc"}
        self.clients = []

    async def serve(self):
        for host, bricks in self.bricks.items():
            top = blame_mirror(host, bricks) if len(bricks) > 1 else bricks[0]
            server = Server("server", [top], listen_port=24007, auth={host: "*"})
            await self.stack.enter_async_context(volgraph.Graph(server, simulated(1, host, self.network)))

    async def client(self, name="app", **options):
        return await self._open(name, self._mirror(name, **options))

    def _mirror(self, client, **options):
        self.clients.append(client)
        children = [Client(host, remote_host=host, remote_subvolume=host, **WHERE) for host in "abc"]
        return Afr("mirror", children, strict_writes=self.strict, **{"self_heal_daemon": False, **options})

    async def _open(self, name, top):
        vol = await self.stack.enter_async_context(volgraph.open(top, seams=simulated(1, name, self.network)))
        await anyio.sleep(1)
        return vol

    async def gateway(self, host):
        """Serve a mirror of the three servers from another host."""
        server = Server("server", [self._mirror(host)], listen_port=24007, auth={"mirror": "*"})
        await self.stack.enter_async_context(volgraph.Graph(server, simulated(1, host, self.network)))

    async def plain_client(self, hosts, volume):
        """Open a client that has no mirror of its own."""
        self.clients.append("app")
        return await self._open("app", Client("far", remote_host=hosts, remote_subvolume=volume, **WHERE))

    def on(self, hosts):
        return [brick for host in hosts for brick in self.bricks[host]]

    async def crash(self, hosts, keep="synced"):
        """Cut the power of these hosts, or with "all" kill their servers, and start them again."""
        for brick in self.on(hosts):
            brick.crash(keep)
        for host in hosts:
            for client in self.clients:
                self.network.cut(client, host)
        await anyio.sleep(0.2)
        for brick in self.on(hosts):
            brick.restart()
        await anyio.sleep(IDLE_SECONDS)

    async def disconnect(self, client, hosts):
        for host in hosts:
            self.network.cut(client, host)
            self.network.partition(client, host)
        await anyio.sleep(0.2)

    async def reconnect(self):
        self.network.mend()
        await anyio.sleep(2 * IDLE_SECONDS)

    @contextmanager
    def failing_writeback(self, hosts):
        for brick in self.on(hosts):
            brick.store.writeback_error = errno.EIO
        yield
        for brick in self.on(hosts):
            brick.store.writeback_error = 0

    def on_disk(self, hosts="abc"):
        """Drop the caches, and return the different contents of /f."""
        for brick in self.on(hosts):
            brick.store.drop_caches()
        return {brick.image()["/f"].content for brick in self.on(hosts)}


@asynccontextmanager
async def open_file(strict=False, nested=False, via=None, **options):
    """Yield the hosts, a client, and its open file /f, which durably holds `old.`.

    With `via`, the client has no mirror. It uses "server" a, or the "gateways" east and west.
    """
    async with AsyncExitStack() as stack:
        hosts = Hosts(stack, strict, nested)
        await hosts.serve()
        if via == "gateways":
            for host in ("east", "west"):
                await hosts.gateway(host)
                await anyio.sleep(1)
            vol = await hosts.plain_client("east,west", "mirror")
        else:
            vol = await (hosts.plain_client("a", "a") if via else hosts.client(**options))
        file = await stack.enter_async_context(vol.open("/f", "w+"))
        await file.pwrite(b"old.", 0)
        await file.fsync()
        await vol.fsync("/")
        yield hosts, vol, file


async def append_and_idle(file):
    await file.pwrite(b"new.", 4)
    await anyio.sleep(IDLE_SECONDS)


async def errno_of(call):
    try:
        await call
    except OSError as error:
        return error.errno
    return 0
