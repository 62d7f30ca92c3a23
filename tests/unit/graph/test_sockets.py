"""The network of production, on every event loop."""

import asyncio
import errno
import os
import socket
import sys
from importlib.util import find_spec
from pathlib import Path

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.waiting import HANG_SECONDS
from volgraph.graph import Buffer, ReplyFuture
from volgraph.graph.net.asyncio import Sockets, _errno_of
from volgraph.graph.net.base import Connection, Peer

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]

LOOPS = {"asyncio": ("asyncio", {"use_uvloop": False}), "trio": ("trio", {})}
if find_spec("uvloop") is not None:
    LOOPS["uvloop"] = ("asyncio", {"use_uvloop": True})


@pytest.fixture(scope="module", params=LOOPS)
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, bool]]:
    return LOOPS[request.param]


@attrs.define(eq=False)
class Ear:
    heard: bytearray = attrs.field(factory=bytearray)
    pieces: int = 0
    relieved: int = 0
    echo: Connection | None = None
    lost_with: list[OSError | None] = attrs.field(factory=list)
    _changed: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def received(self, data: Buffer) -> None:
        self.heard += data
        self.pieces += 1
        if self.echo is not None:
            self.echo.send((bytes(data),))
        self._wake()

    def drained(self) -> None:
        self.relieved += 1
        self._wake()

    def lost(self, error: OSError | None) -> None:
        self.lost_with.append(error)
        self._wake()

    def _wake(self) -> None:
        changed, self._changed = self._changed, ReplyFuture()
        changed.resolve(None)

    async def changes(self) -> None:
        await self._changed

    async def hears(self, count: int) -> None:
        while len(self.heard) < count:
            await self._changed

    async def ends(self) -> OSError | None:
        while not self.lost_with:
            await self._changed
        return self.lost_with[0]


@attrs.define(eq=False)
class Taker:
    """Accepts, and keeps both ends' receivers."""

    echo: bool = False
    taken: list[tuple[Connection, Ear]] = attrs.field(factory=list)
    _one: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def __call__(self, connection: Connection) -> Ear:
        ear = Ear(echo=connection if self.echo else None)
        self.taken.append((connection, ear))
        self._one.resolve(None)
        return ear

    async def first(self) -> tuple[Connection, Ear]:
        await self._one
        return self.taken[0]


async def test_bytes_arrive_in_order_both_ways() -> None:
    take = Taker(echo=True)
    listener = await Sockets().listen("127.0.0.1", 0, take)
    ear = Ear()
    connection = await Sockets().connect("127.0.0.1", listener.port, ear)
    assert connection.peer == f"127.0.0.1:{listener.port}"
    data = os.urandom(3_000_001)

    connection.send((data[:10], memoryview(data)[10:1000]))
    connection.send((data[1000:],))
    with anyio.fail_after(HANG_SECONDS):
        await ear.hears(len(data))

    assert bytes(ear.heard) == data
    assert (await take.first())[0].peer.startswith("127.0.0.1:")
    connection.close()
    assert await ear.ends() is None
    await (await take.first())[1].ends()
    listener.close()


async def test_what_is_sent_in_one_turn_arrives_together() -> None:
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    connection = await Sockets().connect("127.0.0.1", listener.port, Ear())
    _, far = await take.first()

    for number in range(100):
        connection.send((b"%04d" % number,))
    with anyio.fail_after(HANG_SECONDS):
        await far.hears(400)

    assert bytes(far.heard) == b"".join(b"%04d" % number for number in range(100))
    assert far.pieces <= 3
    connection.close()
    await far.ends()
    listener.close()


async def test_each_side_hears_once_that_the_other_has_closed() -> None:
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    ear = Ear()
    connection = await Sockets().connect("127.0.0.1", listener.port, ear)
    accepted, far = await take.first()

    accepted.close()
    with anyio.fail_after(HANG_SECONDS):
        await far.ends()
        await ear.ends()
    connection.send((b"into the void",))
    connection.close()
    accepted.close()
    await anyio.wait_all_tasks_blocked()

    assert len(far.lost_with) == len(ear.lost_with) == 1
    listener.close()


async def test_a_peer_that_does_not_read_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("volgraph.graph.net.asyncio", "volgraph.graph.net.trio"):
        __import__(name)
        monkeypatch.setattr(sys.modules[name], "SEND_BUFFER_BYTES_MAX", 1 << 20)
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    with socket.create_connection(("127.0.0.1", listener.port)) as deaf:
        accepted, ear = await take.first()
        with anyio.fail_after(HANG_SECONDS):
            while not ear.lost_with:
                accepted.send((bytes(1 << 20),))
                await anyio.lowlevel.checkpoint()
        error = await ear.ends()
        assert error is not None
        assert error.errno == errno.ENOBUFS
        del deaf
    listener.close()


async def test_a_peer_that_reads_no_more_makes_the_other_side_wait() -> None:
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    ear = Ear()
    connection = await Sockets().connect("127.0.0.1", listener.port, ear)
    accepted, far = await take.first()
    data = os.urandom(1 << 20) * 24

    accepted.stop_reading()
    connection.send((data,))
    connection.send((b"the last",))
    for _ in range(100):
        await anyio.lowlevel.checkpoint()
    assert connection.unsent > len(data) // 4  # what the system does not buffer
    assert not ear.relieved

    accepted.read_on()
    with anyio.fail_after(HANG_SECONDS):
        await far.hears(len(data) + 8)
        while not ear.relieved:
            await ear.changes()
        while connection.unsent:  # the far side may hear the last bytes before the sender has its turn
            await anyio.lowlevel.checkpoint()
    assert bytes(far.heard) == data + b"the last"
    assert ear.relieved == 1
    connection.close()
    await far.ends()
    listener.close()


async def test_what_was_sent_before_the_end_arrives() -> None:
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    ear = Ear()
    connection = await Sockets().connect("127.0.0.1", listener.port, ear)
    accepted, far = await take.first()
    data = os.urandom(1 << 20) * 8

    accepted.stop_reading()
    connection.send((b"not read any more",))
    accepted.send((data,))
    accepted.send((b"the last",))
    accepted.finish()
    accepted.send((b"too late",))
    with anyio.fail_after(HANG_SECONDS):
        assert await ear.ends() is None
        assert await far.ends() is None
    assert bytes(ear.heard) == data + b"the last"
    listener.close()


@pytest.mark.parametrize("buffers", [(b"reply", b""), (b"", b"reply"), (b"",)])
async def test_an_empty_buffer_does_not_block_the_connection(buffers: tuple[bytes, ...]) -> None:
    """The reply to a read at the end of a file ends with an empty buffer."""
    take = Taker()
    listener = await Sockets().listen("127.0.0.1", 0, take)
    ear = Ear()
    connection = await Sockets().connect("127.0.0.1", listener.port, ear)
    _, far = await take.first()

    connection.send(buffers)
    connection.finish()
    with anyio.fail_after(HANG_SECONDS):
        assert await far.ends() is None
        assert await ear.ends() is None

    assert bytes(far.heard) == b"".join(buffers)
    listener.close()


async def test_a_port_without_a_listener_refuses() -> None:
    listener = await Sockets().listen("127.0.0.1", 0, Taker())
    port = listener.port
    listener.close()
    await anyio.lowlevel.checkpoint()

    with pytest.raises(OSError):
        await Sockets().connect("127.0.0.1", port, Ear())


async def test_a_taken_port_says_so() -> None:
    listener = await Sockets().listen("127.0.0.1", 0, Taker())
    with pytest.raises(OSError) as caught:
        await Sockets().listen("127.0.0.1", listener.port, Taker())
    assert caught.value.errno == errno.EADDRINUSE
    listener.close()


async def test_a_unix_socket_carries_bytes_and_tells_who_is_there(tmp_path: Path) -> None:
    take, path = Taker(echo=True), f"{tmp_path}/door"
    listener = await Sockets().listen(path, 0, take)
    ear = Ear()
    connection = await Sockets().connect(path, 0, ear)
    accepted, _ = await take.first()

    connection.send((b"text",))
    with anyio.fail_after(HANG_SECONDS):
        await ear.hears(4)

    me = Peer(os.getpid(), os.geteuid(), os.getegid(), tuple(os.getgroups()))
    assert accepted.process == connection.process == me
    assert accepted.peer == f"unix:{os.getpid()}"
    assert os.stat(path).st_mode & 0o777 == 0o600
    with pytest.raises(OSError) as caught:
        await Sockets().listen(path, 0, take)
    assert caught.value.errno == errno.EADDRINUSE
    connection.close()
    await ear.ends()
    listener.close()


async def test_closing_a_unix_listener_leaves_the_file_to_its_owner(tmp_path: Path) -> None:
    listener = await Sockets().listen(f"{tmp_path}/socket", 0, Taker())

    listener.close()
    await anyio.lowlevel.checkpoint()

    assert (tmp_path / "socket").is_socket()


async def test_a_forked_child_keeps_no_socket(tmp_path: Path) -> None:
    """Neither the one that listens nor a connection outlives the parent in its child."""
    take, path = Taker(), f"{tmp_path}/door"
    listener = await Sockets().listen(path, 0, take)
    ear = Ear()
    connection = await Sockets().connect(path, 0, ear)
    _, far = await take.first()
    sockets = [name for name in os.listdir("/proc/self/fd") if _is_socket_of(f"/proc/self/fd/{name}", path)]
    assert sockets
    ready, told = os.pipe()
    hold, let_go = os.pipe()
    if not (pid := os.fork()):
        kept = [name for name in sockets if "socket" in os.readlink(f"/proc/self/fd/{name}")]
        os.write(told, b"kept" if kept else b"none")
        os.close(let_go)
        os.read(hold, 1)
        os._exit(0)
    try:
        assert os.read(ready, 4) == b"none"
        connection.close()
        with anyio.fail_after(HANG_SECONDS):
            assert await far.ends() is None  # though the child is alive
        listener.close()
        await anyio.lowlevel.checkpoint()
        with pytest.raises(ConnectionRefusedError):
            await Sockets().connect(path, 0, Ear())
    finally:
        os.close(let_go)
        os.waitpid(pid, 0)
        for fd in (ready, told, hold):
            os.close(fd)


def _is_socket_of(name: str, path: str) -> bool:
    """Is it a descriptor of the unix socket at `path`, at either end?"""
    try:
        inode = os.readlink(name).removeprefix("socket:[").removesuffix("]")
    except OSError:
        return False
    with open("/proc/net/unix") as table:
        return any(inode in line.split() for line in table if path in line)


async def test_a_port_that_nobody_listens_on_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    with pytest.raises(ConnectionRefusedError, match=r"Connection refused$"):
        await Sockets().connect("127.0.0.1", port, Ear())


async def test_a_connection_to_itself_is_refused_and_leaves_the_port_free(
    anyio_backend_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The system may give a client the very port that it asks for, if nobody listens there."""
    own, ear = socket.socket(), Ear()
    own.bind(("127.0.0.1", 0))
    address = own.getsockname()
    own.connect(address)
    if anyio_backend_name == "trio":
        import trio

        async def opened(*_: object) -> trio.SocketStream:
            return trio.SocketStream(trio.socket.from_stdlib_socket(own))

        monkeypatch.setattr(trio, "open_tcp_stream", opened)
    else:
        loop = asyncio.get_running_loop()
        create = loop.create_connection
        monkeypatch.setattr(loop, "create_connection", lambda made, *_: create(made, sock=own))

    with pytest.raises(ConnectionRefusedError, match=r"Connection refused$"):
        (await Sockets().connect(*address, ear)).close()
    await anyio.lowlevel.checkpoint()

    with socket.socket() as server:
        server.bind(address)
    own.detach()  # uvloop 0.19 closes the descriptor without telling this object
    assert ear.lost_with == []


def test_of_several_addresses_that_refuse_the_errno_is_found() -> None:
    """So asyncio says it of `localhost` with an IPv4 and an IPv6 address."""
    refused = "[Errno 111] Connect call failed"
    assert _errno_of(OSError(f"Multiple exceptions: {refused} ('::1', 7, 0, 0), {refused} ('127.0.0.1', 7)")) == 111
    assert _errno_of(TimeoutError(110, "too late")) is None
