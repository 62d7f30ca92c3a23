"""A client and a server on separate simulated hosts, in virtual time."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import anyio
import attrs
import pytest

from volgraph.graph import ROOT_GFID, Buffer, Call, Fd, Graph, Loc, ReplyFuture, Translator
from volgraph.graph.host import errno_from_linux
from volgraph.graph.net.base import Connection
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.procedures import BY_FOP, RESULT
from volgraph.translators.protocol.wire.xdr import Reader, Records

both_backends = pytest.mark.parametrize("backend", BACKENDS)
PORT = 24007
SECONDS_MAX = 2000
CALL = Call(pid=77)


@attrs.define(eq=False)
class ServedBrick:
    """The host `server`, which exports `brick`, and a factory for clients on other hosts."""

    network: SimNetwork
    server: Server
    brick: Translator
    seed: int = 1

    def client(self, host: str = "client", **options: Any) -> Graph:
        options = {"remote_port": PORT, "ping_timeout": 10.0, **options}
        client = Client(host, remote_host="server", remote_subvolume=self.brick.name, **options)
        return Graph(client, simulated(self.seed, host, self.network))

    @asynccontextmanager
    async def connected(self, host: str = "client", **options: Any) -> AsyncIterator[tuple[Graph, Client]]:
        """Yield a connected client and its graph."""
        async with self.client(host, **options) as graph:
            assert await graph.up(10)
            yield graph, client_of(graph)

    def cut(self, host: str = "client") -> None:
        self.network.cut(host, "server")


def serving(
    network: SimNetwork, brick: Translator, seed: int = 1, auth: Mapping[str, str] | None = None, **options: Any
) -> Graph:
    allowed = {brick.name: "*"} if auth is None else auth
    server = Server("served", [brick], listen_port=PORT, auth=allowed, **options)
    return Graph(server, simulated(seed, "server", network))


def run_with_server(
    test: Callable[[ServedBrick], Awaitable[None]], backend: str, seed: int = 1, **options: Any
) -> float:
    """Run a test on a served memory brick, and return its duration in virtual seconds."""

    async def main() -> None:
        network = SimNetwork(seed)
        brick = Memory("brick")
        async with serving(network, brick, seed, **options) as graph:
            server = graph.top
            assert isinstance(server, Server)
            with anyio.fail_after(SECONDS_MAX):  # in virtual time
                await test(ServedBrick(network, server, brick, seed))

    return run(main, seed, backend).seconds


def fails(code: int) -> pytest.RaisesExc[OSError]:
    """Return a context manager that expects an OSError with this errno."""
    return pytest.raises(OSError, check=lambda error: error.errno == code)


def client_of(graph: Graph) -> Client:
    client = graph.top
    assert isinstance(client, Client)
    return client


async def create_file(client: Client, name: bytes = b"f", contents: bytes = b"contents", flags: int = os.O_RDWR) -> Fd:
    """Create a file in the root, and return its open fd."""
    fd = Fd(flags=flags)
    gfid = client.seams.new_gfid()
    call = CALL.with_xdata({"gfid-req": gfid})
    await client.create(call, Loc(parent=ROOT_GFID, name=name), flags, 0o644, 0, fd)
    fd.gfid = gfid
    await client.writev(CALL, fd, contents, 0)
    return fd


@attrs.define(eq=False)
class RawPeer:
    """A client that sends the bytes that a test gives it."""

    network: SimNetwork
    host: str = "raw"
    records: list[bytes] = attrs.field(factory=list)
    closed: bool = False
    _parts: Records = attrs.field(factory=Records)
    _connection: Connection | None = None
    _changed: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    async def connect(self, server: str = "server") -> RawPeer:
        self._connection = await self.network.at(self.host).connect(server, PORT, self)
        return self

    def received(self, data: Buffer) -> None:
        self.records += [bytes(record) for record in self._parts.feed(data)]
        self._wake()

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        self.closed = True
        self._wake()

    def _wake(self) -> None:
        changed, self._changed = self._changed, ReplyFuture()
        changed.resolve(None)

    def send(self, raw: bytes) -> None:
        assert self._connection is not None
        self._connection.send((raw,))

    def close(self) -> None:
        assert self._connection is not None
        self._connection.close()

    def stop_reading(self) -> None:
        assert self._connection is not None
        self._connection.stop_reading()

    def resume_reading(self) -> None:
        assert self._connection is not None
        self._connection.read_on()

    async def next_record(self) -> bytes:
        """Return the next record. Raise EOFError if the connection is closed."""
        while not self.records:
            if self.closed:
                raise EOFError
            await self._changed
        return self.records.pop(0)

    async def wait_closed(self) -> None:
        while not self.closed:
            await self._changed

    async def call(self, program: int, version: int, procedure: int, body: bytes) -> tuple[int, bytes]:
        """Make one RPC call, and return its accept status and result."""
        self.send(rpc.plain_call(9, program, version, procedure, body))
        reader = Reader(await self.next_record())
        xid, kind, accepted = rpc.parse_reply(reader)
        assert (xid, kind) == (9, rpc.REPLY)
        return accepted, bytes(reader.rest())

    async def fop(self, name: str, *args: Any, number: int = -2) -> tuple[int, int, bytes]:
        """Send one fop, with `number` for every fd. Return op_ret, op_errno and the whole result."""
        procedure = BY_FOP[name]
        body = procedure.encode_request(args, lambda fd: number, None)
        payload = args[procedure.data_at] if procedure.data_at is not None else b""
        accepted, result = await self.call(rpc.FOPS_PROGRAM, rpc.FOPS_VERSION, procedure.number, body + payload)
        assert accepted == rpc.Accept.SUCCESS
        op_ret, op_errno = RESULT.unpack_from(result)
        return op_ret, errno_from_linux(op_errno), result

    async def attach(self, volume: str = "brick", **options: str) -> tuple[int, int, dict[str, bytes]]:
        request = {
            "remote-subvolume": volume,
            "fops-version": str(rpc.FOPS_PROGRAM),
            "process-uuid": "raw",
            **{key.replace("_", "-"): value for key, value in options.items()},
        }
        body = handshake.setvolume_request({key: value for key, value in request.items() if value})
        accepted, result = await self.call(rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.SETVOLUME, body)
        assert accepted == rpc.Accept.SUCCESS
        return handshake.read_setvolume_reply(Reader(result))
