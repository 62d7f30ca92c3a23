"""A client against servers that violate the protocol or implement only part of it. In virtual time."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio
import pytest

from tests.support.protocol.fake_server import Responder, ScriptedServer, reply_record
from tests.support.protocol.golden import record
from tests.support.protocol.simulated import CALL, PORT, both_backends, fails
from volgraph.graph import ROOT_GFID, ROOT_LOC, ChildDown, Event, Fd, Graph, State
from volgraph.graph.net.base import Connection
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client
from volgraph.translators.protocol.wire import codecs, handshake, rpc
from volgraph.translators.protocol.wire.handshake import Program
from volgraph.translators.protocol.wire.procedures import BY_FOP
from volgraph.translators.protocol.wire.xdr import WORD, Reader, opaque

pytestmark = both_backends

PORTMAP = (Program("portmap", rpc.PORTMAP_PROGRAM, 1), Program("dump", rpc.DUMP_PROGRAM, 1))


def against(
    respond: Responder, test: Callable[[Client, Graph], Awaitable[None]], backend: str, **options: object
) -> None:
    async def main() -> None:
        network = SimNetwork(1)

        def accept(connection: Connection) -> ScriptedServer:
            return ScriptedServer(respond, connection=connection, **options)  # type: ignore[arg-type]

        await network.at("server").listen("*", PORT, accept)
        client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume="b", ping_timeout=10.0)
        async with Graph(client, simulated(1, "client", network)) as graph:
            await test(client, graph)

    run(main, 1, backend)


def good_iatt() -> bytes:
    return record("lookup reply")[-296:-148]


STAT = bytes(8) + codecs.NULL_DICT + good_iatt()


@pytest.mark.parametrize(
    "respond",
    [
        lambda self, header, reader: reply_record(header.xid + 77, STAT),  # a reply to a call that was never made
        lambda self, header, reader: reply_record(header.xid, STAT) * 2,  # a duplicate reply
        lambda self, header, reader: reply_record(header.xid, STAT + b"more"),
        lambda self, header, reader: reply_record(header.xid, STAT[:-1]),
        lambda self, header, reader: reply_record(header.xid, b""),
        lambda self, header, reader: b"\x80\0\0\2ab",
        lambda self, header, reader: b"\xff\xff\xff\xff",
        lambda self, header, reader: b"\x80\0\0\x18" + WORD.pack(header.xid) + WORD.pack(7) + bytes(16),
    ],
)
def test_malformed_reply_closes_connection(backend: str, respond: Responder) -> None:
    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(5)
        with suppress(OSError):  # the first of two replies is valid
            await client.stat(CALL, ROOT_LOC)
        await anyio.sleep(0.1)
        assert client.state is State.DOWN
        assert "protocol" in client.down_reason
        assert await graph.up(5)

    against(respond, test, backend)


def test_connection_lost_during_handshake_is_never_reported_up(backend: str) -> None:
    async def test(client: Client, graph: Graph) -> None:
        events: list[Event] = []

        def record_event(event: Event) -> None:
            events.append(event)
            Client.rise(client, event)

        client.__dict__["rise"] = record_event
        await anyio.sleep(10)
        assert [type(event) for event in events] == [ChildDown]
        with fails(errno.ENOTCONN):
            client.stat(CALL, ROOT_LOC)

    against(lambda self, header, reader: None, test, backend, after_handshake=reply_record(4711, b""))


@pytest.mark.parametrize("pieces", range(1, 4))
def test_callback_after_handshake_reply_overrides_its_state(backend: str, pieces: int) -> None:
    """The volume comes up during the handshake: CHILD_UP directly follows a reply that reports it down."""

    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(2)

    program, version = rpc.CALLBACK_PROGRAM, rpc.CALLBACK_VERSION
    procedures = [handshake.CHILD_UP, handshake.CHILD_DOWN, handshake.CHILD_UP][-pieces:]
    callbacks = [rpc.plain_call(1, program, version, procedure, b"", rpc.AUTH_NULL) for procedure in procedures]
    down = handshake.setvolume_reply(0, 0, {"ERROR": "Success", "child_up": 0})
    against(lambda self, header, reader: None, test, backend, attached=down, after_handshake=b"".join(callbacks))


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (rpc.Accept.PROCEDURE_UNKNOWN, errno.EOPNOTSUPP),
        (rpc.Accept.GARBAGE_ARGUMENTS, errno.EINVAL),
        (rpc.Accept.SYSTEM_ERROR, errno.EPROTO),
        (4711, errno.EPROTO),
    ],
)
def test_rejected_rpc_fails_without_disconnecting(backend: str, status: int, code: int) -> None:
    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(5)
        with fails(code):
            await client.stat(CALL, ROOT_LOC)
        assert client.state is State.UP

    against(lambda self, header, reader: rpc.reply(header.xid, 0, status), test, backend)


def test_invalid_errno_becomes_eio(backend: str) -> None:
    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(5)
        with fails(errno.EIO):
            await client.stat(CALL, ROOT_LOC)

    against(lambda self, header, reader: reply_record(header.xid, BY_FOP["stat"].encode_failure(99999)), test, backend)


def test_reply_after_timeout_is_dropped(backend: str) -> None:
    overdue: list[int] = []

    def respond(self: ScriptedServer, header: rpc.CallHeader, reader: Reader) -> bytes | None:
        if not overdue:
            overdue.append(header.xid)
            return None
        return reply_record(overdue[0], STAT) + reply_record(header.xid, STAT)

    async def test(client: Client, graph: Graph) -> None:
        client.frame_timeout = 20.0
        assert await graph.up(5)
        with fails(errno.ENOTCONN):
            await client.stat(CALL, ROOT_LOC)
        assert (await client.stat(CALL, ROOT_LOC)).iatt.gfid == ROOT_GFID
        assert client.state is State.UP

    against(respond, test, backend)


def test_invalid_entry_name_in_listing_closes_connection(backend: str) -> None:
    def respond(self: ScriptedServer, header: rpc.CallHeader, reader: Reader) -> bytes:
        entry = b"\0\0\0\1" + bytes(8) + bytes(8) + bytes(8) + opaque(b"../../etc")
        return reply_record(header.xid, b"\0\0\0\1" + bytes(4) + codecs.NULL_DICT + entry + bytes(4))

    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(5)
        with fails(errno.ENOTCONN):
            await client.readdir(CALL, Fd(ROOT_GFID, is_dir=True), 4096, 0)

    against(respond, test, backend)


def test_unsupported_protocol_version_is_reported_as_down_reason(backend: str) -> None:
    async def test(client: Client, graph: Graph) -> None:
        await graph.heard_from_top(5)
        assert client.state is State.DOWN
        assert "version 4" in client.down_reason

    old = (Program("GlusterFS 3.3", rpc.FOPS_PROGRAM, 330),)
    against(lambda self, header, reader: None, test, backend, programs=old)


def test_unknown_callbacks_are_ignored(backend: str) -> None:
    def respond(self: ScriptedServer, header: rpc.CallHeader, reader: Reader) -> bytes:
        callbacks = b"".join(
            rpc.plain_call(1, rpc.CALLBACK_PROGRAM, 1, procedure, b"whatever", rpc.AUTH_NULL)
            for procedure in (1, 2, 3, 4, 5, 8, 9, 99)
        )
        return callbacks + rpc.plain_call(1, 4711, 1, 1, b"") + reply_record(header.xid, STAT)

    async def test(client: Client, graph: Graph) -> None:
        assert await graph.up(5)
        assert (await client.stat(CALL, ROOT_LOC)).iatt.is_dir

    against(respond, test, backend)


def test_client_without_port_queries_portmap(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)

        def port_map(connection: Connection) -> ScriptedServer:
            return ScriptedServer(lambda *_: None, PORTMAP, ports={"b": 49152}, connection=connection)

        def brick(connection: Connection) -> ScriptedServer:
            return ScriptedServer(lambda self, header, reader: reply_record(header.xid, STAT), connection=connection)

        await network.at("server").listen("*", PORT, port_map)
        await network.at("server").listen("*", 49152, brick)
        clients = [Client(name, remote_host="server", remote_subvolume=name) for name in ("b", "none")]
        for client in clients:
            async with Graph(client, simulated(1, "client", network)) as graph:
                await graph.heard_from_top(5)
                if client.name == "b":
                    assert (await client.stat(CALL, ROOT_LOC)).iatt.is_dir
                else:
                    assert client.state is State.DOWN

    run(main, 1, backend)


def test_client_without_port_uses_brick_on_default_port(backend: str) -> None:
    async def main() -> None:
        network = SimNetwork(1)

        def brick(connection: Connection) -> ScriptedServer:
            return ScriptedServer(lambda self, header, reader: reply_record(header.xid, STAT), connection=connection)

        await network.at("server").listen("*", PORT, brick)
        client = Client("client", remote_host="server", remote_subvolume="b")
        async with Graph(client, simulated(1, "client", network)) as graph:
            assert await graph.up(5)

    run(main, 1, backend)
