"""Real sockets, on every event loop."""

import asyncio
import errno
import gc
import os
import socket
import struct
import sys
from importlib.util import find_spec
from pathlib import Path

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import Buffer, ReplyFuture, host
from volgraph.graph.net.asyncio import Sockets, _errno_of
from volgraph.graph.net.base import Connection, Peer
from volgraph.graph.net.windows import with_errno

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]

LOOPS = {"asyncio": ("asyncio", {"use_uvloop": False}), "trio": ("trio", {})}
if find_spec("uvloop") is not None:
    LOOPS["uvloop"] = ("asyncio", {"use_uvloop": True})
if host.IS_WINDOWS:
    LOOPS["selector"] = ("asyncio", {"loop_factory": asyncio.SelectorEventLoop})


@pytest.fixture(scope="module", params=LOOPS)
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, bool]]:
    return LOOPS[request.param]


@attrs.define(eq=False)
class Recorder:
    buffer: bytearray = attrs.field(factory=bytearray)
    pieces: int = 0
    drains: int = 0
    echo: Connection | None = None
    lost_with: list[OSError | None] = attrs.field(factory=list)
    _changed: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def received(self, data: Buffer) -> None:
        self.buffer += data
        self.pieces += 1
        if self.echo is not None:
            self.echo.send((bytes(data),))
        self._wake()

    def drained(self) -> None:
        self.drains += 1
        self._wake()

    def lost(self, error: OSError | None) -> None:
        self.lost_with.append(error)
        self._wake()

    def _wake(self) -> None:
        changed, self._changed = self._changed, ReplyFuture()
        changed.resolve(None)

    async def wait_for_event(self) -> None:
        await self._changed

    async def wait_for_bytes(self, count: int) -> None:
        while len(self.buffer) < count:
            await self._changed

    async def wait_closed(self) -> OSError | None:
        while not self.lost_with:
            await self._changed
        return self.lost_with[0]


@attrs.define(eq=False)
class Acceptor:
    """Accepts connections, and keeps each with its receiver."""

    echo: bool = False
    taken: list[tuple[Connection, Recorder]] = attrs.field(factory=list)
    _one: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    def __call__(self, connection: Connection) -> Recorder:
        receiver = Recorder(echo=connection if self.echo else None)
        self.taken.append((connection, receiver))
        self._one.resolve(None)
        return receiver

    async def first(self) -> tuple[Connection, Recorder]:
        await self._one
        return self.taken[0]


async def test_bytes_arrive_in_order_both_ways() -> None:
    acceptor = Acceptor(echo=True)
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect("127.0.0.1", listener.port, receiver)
    assert connection.peer == f"127.0.0.1:{listener.port}"
    data = os.urandom(3_000_001)

    connection.send((data[:10], memoryview(data)[10:1000]))
    connection.send((data[1000:],))
    with anyio.fail_after(HANG_SECONDS):
        await receiver.wait_for_bytes(len(data))

    assert bytes(receiver.buffer) == data
    assert (await acceptor.first())[0].peer.startswith("127.0.0.1:")
    connection.close()
    assert await receiver.wait_closed() is None
    await (await acceptor.first())[1].wait_closed()
    listener.close()


async def test_sends_in_one_loop_iteration_are_coalesced() -> None:
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    connection = await Sockets().connect("127.0.0.1", listener.port, Recorder())
    _, peer = await acceptor.first()

    for number in range(100):
        connection.send((b"%04d" % number,))
    with anyio.fail_after(HANG_SECONDS):
        await peer.wait_for_bytes(400)

    assert bytes(peer.buffer) == b"".join(b"%04d" % number for number in range(100))
    assert peer.pieces <= 3
    connection.close()
    await peer.wait_closed()
    listener.close()


async def test_close_is_reported_once_to_each_side() -> None:
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect("127.0.0.1", listener.port, receiver)
    accepted, peer = await acceptor.first()

    accepted.close()
    with anyio.fail_after(HANG_SECONDS):
        await peer.wait_closed()
        await receiver.wait_closed()
    connection.send((b"into the void",))
    connection.close()
    accepted.close()
    await anyio.wait_all_tasks_blocked()

    assert len(peer.lost_with) == len(receiver.lost_with) == 1
    listener.close()


async def test_peer_that_does_not_read_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("volgraph.graph.net.asyncio", "volgraph.graph.net.trio"):
        __import__(name)
        monkeypatch.setattr(sys.modules[name], "SEND_BUFFER_BYTES_MAX", 1 << 20)
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    with socket.create_connection(("127.0.0.1", listener.port)) as stalled:
        accepted, receiver = await acceptor.first()
        with anyio.fail_after(HANG_SECONDS):
            while not receiver.lost_with:
                accepted.send((bytes(1 << 20),))
                await anyio.lowlevel.checkpoint()
        error = await receiver.wait_closed()
        assert error is not None
        assert error.errno == errno.ENOBUFS
        del stalled
    listener.close()


@pytest.mark.slow
async def test_paused_reader_applies_backpressure() -> None:
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect("127.0.0.1", listener.port, receiver)
    accepted, peer = await acceptor.first()
    data = os.urandom(1 << 20) * 24

    accepted.stop_reading()
    connection.send((data,))
    connection.send((b"the last",))
    for _ in range(100):
        await anyio.lowlevel.checkpoint()
    assert connection.unsent > len(data) // 4  # what the system does not buffer
    assert not receiver.drains

    accepted.read_on()
    with anyio.fail_after(HANG_SECONDS):
        await peer.wait_for_bytes(len(data) + 8)
        while not receiver.drains:
            await receiver.wait_for_event()
        while connection.unsent:  # the peer may receive the last bytes before the sender runs again
            await anyio.lowlevel.checkpoint()
    assert bytes(peer.buffer) == data + b"the last"
    assert receiver.drains == 1
    connection.close()
    await peer.wait_closed()
    listener.close()


async def test_repeated_pauses_keep_bytes_in_order() -> None:
    listener = await Sockets().listen("127.0.0.1", 0, acceptor := Acceptor())
    connection = await Sockets().connect("127.0.0.1", listener.port, Recorder())
    accepted, peer = await acceptor.first()

    connection.send((data := os.urandom(2 << 20),))
    with anyio.fail_after(HANG_SECONDS):
        while len(peer.buffer) < len(data):
            accepted.stop_reading()
            await anyio.sleep(0.001)
            accepted.read_on()
            accepted.stop_reading()
            accepted.read_on()
            await anyio.sleep(0.001)

    assert peer.buffer == data
    connection.close()
    await peer.wait_closed()
    listener.close()


async def test_send_now_needs_no_loop_iteration(anyio_backend_name: str) -> None:
    if anyio_backend_name == "trio":
        pytest.skip("on trio, a task sends")
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = await Sockets().connect(*server.getsockname(), receiver := Recorder())
        with server.accept()[0] as peer:
            peer.settimeout(HANG_SECONDS)
            for byte in (b"1", b"2", b"3"):
                connection.send((byte,))
                connection.send_now()
                assert peer.recv(1) == byte
    await receiver.wait_closed()


def reset(connected: socket.socket) -> None:
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH" if host.IS_WINDOWS else "ii", 1, 0))
    connected.close()


async def test_reset_is_reported_once_as_econnreset() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = await Sockets().connect(*server.getsockname(), receiver := Recorder())
        reset(server.accept()[0])

    await receiver.wait_closed()
    connection.close()
    await anyio.lowlevel.checkpoint()

    [error] = receiver.lost_with
    if error is not None or not host.IS_WINDOWS:  # under Wine, a plain `recv` reports a reset as the end of the stream
        assert error.errno == errno.ECONNRESET


@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
async def test_listener_survives_reset_before_accept(anyio_backend_name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if host.IS_WINDOWS and anyio_backend_name == "asyncio":  # the proactor logs a failed accept, and drops its socket
        monkeypatch.setattr(asyncio.get_running_loop(), "call_exception_handler", lambda context: None)
    listener = await Sockets().listen("127.0.0.1", 0, acceptor := Acceptor(echo=True))
    for _ in range(3):
        reset(socket.create_connection(("127.0.0.1", listener.port)))

    connection = await Sockets().connect("localhost", listener.port, receiver := Recorder())
    connection.send((b"ping",))
    await until(lambda: receiver.buffer == b"ping")

    connection.close()
    await until(lambda: all(peer.lost_with for _, peer in acceptor.taken))
    listener.close()
    if host.IS_WINDOWS:
        gc.collect()


async def test_unix_socket_is_refused_on_other_systems(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(host, "IS_LINUX", False)
    path = (tmp_path / "socket").as_posix().removeprefix(tmp_path.drive)
    for call in (Sockets().listen, Sockets().connect):
        with pytest.raises(OSError) as caught:
            await call(path, 0, None)
        assert caught.value.errno == errno.ENOSYS


@pytest.mark.parametrize(
    ("winerror", "name"),
    [(64, "ECONNRESET"), (121, "ETIMEDOUT"), (1225, "ECONNREFUSED"), (1232, "EHOSTUNREACH"), (87, "EINVAL")],
)
def test_win32_code_becomes_errno(winerror: int, name: str) -> None:
    error = OSError(errno.EINVAL, "text")
    error.winerror = winerror

    assert with_errno(error).errno == getattr(errno, name)
    assert isinstance(with_errno(error), TimeoutError) == (name == "ETIMEDOUT")


async def test_finish_delivers_queued_data_before_closing() -> None:
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect("127.0.0.1", listener.port, receiver)
    accepted, peer = await acceptor.first()
    data = os.urandom(1 << 20) * 8

    accepted.stop_reading()
    connection.send((b"not read any more",))
    accepted.send((data,))
    accepted.send((b"the last",))
    accepted.finish()
    accepted.send((b"too late",))
    with anyio.fail_after(HANG_SECONDS):
        assert await receiver.wait_closed() is None
        assert await peer.wait_closed() is None
    assert bytes(receiver.buffer) == data + b"the last"
    listener.close()


@pytest.mark.parametrize("buffers", [(b"reply", b""), (b"", b"reply"), (b"",)])
async def test_empty_buffer_does_not_block_connection(buffers: tuple[bytes, ...]) -> None:
    """The reply to a read at the end of a file ends with an empty buffer."""
    acceptor = Acceptor()
    listener = await Sockets().listen("127.0.0.1", 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect("127.0.0.1", listener.port, receiver)
    _, peer = await acceptor.first()

    connection.send(buffers)
    connection.finish()
    with anyio.fail_after(HANG_SECONDS):
        assert await peer.wait_closed() is None
        assert await receiver.wait_closed() is None

    assert bytes(peer.buffer) == b"".join(buffers)
    listener.close()


async def test_connect_fails_after_listener_closes() -> None:
    listener = await Sockets().listen("127.0.0.1", 0, Acceptor())
    port = listener.port
    listener.close()
    await anyio.lowlevel.checkpoint()

    with pytest.raises(OSError):
        await Sockets().connect("127.0.0.1", port, Recorder())


async def test_listen_on_used_port_fails_with_eaddrinuse() -> None:
    listener = await Sockets().listen("127.0.0.1", 0, Acceptor())
    with pytest.raises(OSError) as caught:
        await Sockets().listen("127.0.0.1", listener.port, Acceptor())
    assert caught.value.errno == errno.EADDRINUSE
    listener.close()


@pytest.mark.linux
async def test_unix_socket_carries_data_and_peer_credentials(tmp_path: Path) -> None:
    acceptor, path = Acceptor(echo=True), f"{tmp_path}/sock"
    listener = await Sockets().listen(path, 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect(path, 0, receiver)
    accepted, _ = await acceptor.first()

    connection.send((b"text",))
    with anyio.fail_after(HANG_SECONDS):
        await receiver.wait_for_bytes(4)

    me = Peer(os.getpid(), os.geteuid(), os.getegid(), tuple(os.getgroups()))
    assert accepted.process == connection.process == me
    assert accepted.peer == f"unix:{os.getpid()}"
    assert os.stat(path).st_mode & 0o777 == 0o600
    with pytest.raises(OSError) as caught:
        await Sockets().listen(path, 0, acceptor)
    assert caught.value.errno == errno.EADDRINUSE
    connection.close()
    await receiver.wait_closed()
    listener.close()


@pytest.mark.linux
async def test_closing_unix_listener_keeps_socket_file(tmp_path: Path) -> None:
    listener = await Sockets().listen(f"{tmp_path}/socket", 0, Acceptor())

    listener.close()
    await anyio.lowlevel.checkpoint()

    assert (tmp_path / "socket").is_socket()


@pytest.mark.linux
async def test_forked_child_keeps_no_socket(tmp_path: Path) -> None:
    """The child inherits neither listeners nor connections."""
    acceptor, path = Acceptor(), f"{tmp_path}/sock"
    listener = await Sockets().listen(path, 0, acceptor)
    receiver = Recorder()
    connection = await Sockets().connect(path, 0, receiver)
    _, peer = await acceptor.first()
    sockets = [name for name in os.listdir("/proc/self/fd") if _is_socket_of(f"/proc/self/fd/{name}", path)]
    assert sockets
    ready, ready_writer = os.pipe()
    hold, release = os.pipe()
    if not (pid := os.fork()):
        kept = [name for name in sockets if "socket" in os.readlink(f"/proc/self/fd/{name}")]
        os.write(ready_writer, b"kept" if kept else b"none")
        os.close(release)
        os.read(hold, 1)
        os._exit(0)
    try:
        assert os.read(ready, 4) == b"none"
        connection.close()
        with anyio.fail_after(HANG_SECONDS):
            assert await peer.wait_closed() is None  # though the child is alive
        listener.close()
        await anyio.lowlevel.checkpoint()
        with pytest.raises(ConnectionRefusedError):
            await Sockets().connect(path, 0, Recorder())
    finally:
        os.close(release)
        os.waitpid(pid, 0)
        for fd in (ready, ready_writer, hold):
            os.close(fd)


def _is_socket_of(name: str, path: str) -> bool:
    """Return whether `name` is a descriptor for either end of the Unix socket at `path`."""
    try:
        inode = os.readlink(name).removeprefix("socket:[").removesuffix("]")
    except OSError:
        return False
    with open("/proc/net/unix") as table:
        return any(inode in line.split() for line in table if path in line)


async def test_connect_to_unused_port_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    with pytest.raises(ConnectionRefusedError, match=r"Connection refused$"):
        await Sockets().connect("127.0.0.1", port, Recorder())


@pytest.mark.linux
async def test_tcp_self_connection_is_refused_and_frees_port(
    anyio_backend_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If nothing listens on a port, the kernel may pick that same port as the client's own."""
    own, receiver = socket.socket(), Recorder()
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
        (await Sockets().connect(*address, receiver)).close()
    await anyio.lowlevel.checkpoint()

    with socket.socket() as server:
        server.bind(address)
    assert receiver.lost_with == []


def test_errno_is_extracted_from_multi_address_error() -> None:
    """asyncio raises this for a `localhost` with both an IPv4 and an IPv6 address."""
    refused = "[Errno 111] Connect call failed"
    assert _errno_of(OSError(f"Multiple exceptions: {refused} ('::1', 7, 0, 0), {refused} ('127.0.0.1', 7)")) == 111
    assert _errno_of(TimeoutError(110, "too late")) is None


# --- a name with several addresses ------------------------------------------------------------------------------------


def resolve_to(monkeypatch, backend, *ports):
    """Make every name resolve to these ports of the loopback address."""

    addresses = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in ports]

    async def getaddrinfo(*_, **__):
        return addresses

    if backend == "trio":
        monkeypatch.setattr("trio._highlevel_open_tcp_stream.getaddrinfo", getaddrinfo)
    else:
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)


@pytest.fixture
def silent_port():
    """A port whose backlog is full, so that the kernel drops connection requests."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.create_connection(full.getsockname()):
        yield full.getsockname()[1]


@pytest.fixture
def refusing_port():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        port = bound.getsockname()[1]
        if not host.IS_LINUX:  # macOS ignores requests to a port that is only bound
            bound.close()
        yield port


def attempts_to(port):
    """Count the sockets in the state SYN-SENT."""
    return Path("/proc/net/tcp").read_text().count(f":{port:04X} 02 ")


@pytest.mark.linux
async def test_next_address_is_tried_if_one_is_silent(anyio_backend_name, monkeypatch, silent_port, refusing_port):
    listener = await Sockets().listen("127.0.0.1", 0, acceptor := Acceptor(echo=True))
    resolve_to(monkeypatch, anyio_backend_name, refusing_port, silent_port, listener.port)
    with anyio.fail_after(HANG_SECONDS):
        connection = await Sockets().connect("localhost", 1, receiver := Recorder())
        assert (connection.peer, attempts_to(silent_port)) == (f"127.0.0.1:{listener.port}", 0)
        connection.send((b"ping",))
        await receiver.wait_for_bytes(4)
        connection.close()
        await (await acceptor.first())[1].wait_closed()
    listener.close()


@pytest.mark.slow
@pytest.mark.linux
async def test_cancelled_connect_closes_every_attempt(anyio_backend_name, monkeypatch, silent_port):
    resolve_to(monkeypatch, anyio_backend_name, silent_port, silent_port)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Sockets().connect, "localhost", 1, Recorder())
        await until(lambda: attempts_to(silent_port) == 2)
        tasks.cancel_scope.cancel()
    assert attempts_to(silent_port) == 0


async def test_name_is_refused_if_all_addresses_are(anyio_backend_name, monkeypatch, refusing_port):
    resolve_to(monkeypatch, anyio_backend_name, refusing_port, refusing_port)
    with pytest.raises(ConnectionRefusedError, match=r"Connection refused$"):
        await Sockets().connect("localhost", 1, Recorder())
