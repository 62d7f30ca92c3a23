"""A client and a server in one graph, with a real or a simulated network between them."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, ClassVar, Concatenate

import attrs

import volgraph
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import ChildDown, ChildUp, Event, Graph, Translator
from volgraph.graph.features import Features
from volgraph.translators import Client, Server


@attrs.define(eq=False, repr=False)
class Wired(Translator):
    """Every fop goes through `client`, over the network and through `server`, to the brick."""

    children_allowed: ClassVar[tuple[int, int | None]] = (2, 2)

    @property
    def server(self) -> Server:
        server = self.children[0]
        assert isinstance(server, Server)
        return server

    @property
    def client(self) -> Client:
        client = self.children[1]
        assert isinstance(client, Client)
        return client

    async def start(self) -> None:
        self.client.remote_port = self.server.port  # it connects later

    def notify(self, event: Event) -> None:
        if not event.rises:
            super().notify(event)
        elif event.source is self.client or not isinstance(event, ChildUp | ChildDown):
            self.rise(event)

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        reply: Awaitable[R] = getattr(self.client, fop.__name__)(*args, **kwargs)
        return reply

    def features(self, inherited: Features) -> Features:
        return Features(checked_lookup=True)

    def release(self, fd: Any) -> None:
        self.client.release(fd)


def wired(brick: Translator, number: str = "", **options: Any) -> Wired:
    """Put a server and a client above a brick. `number` is a suffix that keeps node names unique in a graph."""
    server = Server(f"server{number}", [brick], listen_port=0, auth={brick.name: "127.0.0.1"})
    options = {"reconnect_interval": 0.02, **options}
    client = Client(f"client{number}", remote_host="127.0.0.1", remote_port=1, remote_subvolume=brick.name, **options)
    return Wired(f"wired{number}", [server, client])


@asynccontextmanager
async def mirror_over(bricks, served, **options):
    """Open a mirror without a background healer, once all replicas are online. Each server has a graph of its own."""
    async with AsyncExitStack() as stack:
        replicas = [] if served else bricks
        for brick in bricks if served else ():
            server = Server("server", [brick], bind_address="127.0.0.1", listen_port=0, auth={brick.name: "127.0.0.1"})
            await stack.enter_async_context(Graph(server))
            address = {"remote_host": "127.0.0.1", "remote_port": server.port, "remote_subvolume": brick.name}
            replicas.append(Client(brick.name, reconnect_interval=0.02, **address))
        mirror = blame_mirror("mirror", replicas, self_heal_daemon=False, **options)
        async with volgraph.open(mirror, wait=HANG_SECONDS) as vol:
            await until(lambda: len(mirror.replicas.up) == len(bricks))
            yield vol
