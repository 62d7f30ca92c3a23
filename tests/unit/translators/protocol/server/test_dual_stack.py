"""`bind-address ::` also accepts IPv4 clients."""

import errno

import pytest

from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Graph, Seams, State, fail
from volgraph.graph.net.asyncio import Sockets
from volgraph.translators import Client, Memory, Server

pytestmark = pytest.mark.anyio


class Loopback(Sockets):
    """Listens on a loopback address in place of each wildcard. `ports` has the port that each one got."""

    def __init__(self, taken=""):
        self.taken, self.asked, self.ports = taken, {}, {}

    async def listen(self, host, port, accept):
        if host == self.taken:
            raise fail(errno.EADDRINUSE)
        listener = await super().listen("127.0.0.1", 0, accept)
        self.asked[host], self.ports[host] = port, listener.port
        return listener


def serving(network, address="::", **rules):
    server = Server("server", [Memory("brick")], bind_address=address, listen_port=0, auth={"brick": "127.*"}, **rules)
    return Graph(server, Seams(network=network))


async def attaches(port):
    async with Graph(Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume="brick")) as graph:
        await graph.heard_from_top(HANG_SECONDS)
        return graph.top.state is State.UP


@pytest.mark.parametrize("reject", [{}, {"brick": "127.0.0.*"}])
async def test_ipv4_clients_use_the_same_port_and_rules(reject):
    async with serving(network := Loopback(), auth_reject=reject) as graph:
        assert network.asked == {"::": 0, "0.0.0.0": graph.top.port}
        assert await attaches(network.ports["0.0.0.0"]) == (not reject)


@pytest.mark.parametrize(("address", "taken"), [("::", "0.0.0.0"), ("::0", "")])
async def test_server_accepts_only_ipv6_if_asked_or_ipv4_port_is_taken(address, taken):
    async with serving(network := Loopback(taken), address) as graph:
        assert list(network.ports) == [address]
        assert await attaches(graph.top.port)
