"""A client and a server refuse each other unless they have the same protocol number. In virtual time."""

import errno

import pytest

from tests.support.protocol.fake_server import ScriptedServer
from tests.support.protocol.simulated import PORT, RawPeer, run_with_server
from volgraph.graph import Graph, State
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client
from volgraph.translators.common.protocol_number import PROTOCOL
from volgraph.translators.protocol.wire import codecs, handshake

UUID = "01234567-89ab-cdef-0123-456789abcdef"


@pytest.mark.parametrize(
    ("number", "outdated"), [("", "the client"), ("junk", "the client"), (str(PROTOCOL + 1), "the server")]
)
def test_server_refuses_a_client_with_another_number(number, outdated):
    async def test(world):
        peer = await RawPeer(world.network).connect()
        op_ret, op_errno, reply = await peer.attach(client_version="volgraph", volgraph_protocol=number)

        assert (op_ret, op_errno) == (-1, errno.EPROTONOSUPPORT)
        assert f"upgrade volgraph for {outdated}" in codecs.old_text(reply, "ERROR")

    run_with_server(test, "asyncio")


@pytest.mark.parametrize(
    "options", [{"client_version": "10.3"}, {"client_version": "volgraph", "volgraph_protocol": str(PROTOCOL)}], ids=str
)
def test_server_admits_glusterfs_and_its_own_number(options):
    async def test(world):
        peer = await RawPeer(world.network).connect()
        op_ret, _, reply = await peer.attach(**options)

        assert (op_ret, codecs.old_text(reply, handshake.PROTOCOL_KEY)) == (0, str(PROTOCOL))

    run_with_server(test, "asyncio")


def state_against(options):
    """Return the state and problems of a client whose server admits it with these options."""
    reply = handshake.setvolume_reply(0, 0, {"ERROR": handshake.ATTACHED, "child_up": 1, **options})

    async def main():
        network = SimNetwork(1)
        await network.at("server").listen(
            "*", PORT, lambda connection: ScriptedServer(lambda *_: None, attached=reply, connection=connection)
        )
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="b")
        async with Graph(client, simulated(1, "client", network)) as graph:
            await graph.heard_from_top(5)
            return client.state, client.diagnose()

    return run(main, 1).value


@pytest.mark.parametrize(
    ("options", "outdated"),
    [({"process-uuid": UUID}, "the server"), ({handshake.PROTOCOL_KEY: PROTOCOL + 1}, "the client")],
    ids=["unnumbered", "later"],
)
def test_client_refuses_a_server_with_another_number(options, outdated):
    state, (problem,) = state_against(options)

    assert state is State.DOWN
    assert problem.message.endswith(f"upgrade volgraph for {outdated}, and restart it")
    assert ["upgrade" in remedy.purpose for remedy in problem.remedies] == [True]


@pytest.mark.parametrize(
    "options",
    [{"process-uuid": UUID, "transport-ptr": 1}, {handshake.PROTOCOL_KEY: PROTOCOL}],
    ids=["GlusterFS", "own"],
)
def test_client_admits_glusterfs_and_its_own_number(options):
    assert state_against(options)[0] is State.UP
