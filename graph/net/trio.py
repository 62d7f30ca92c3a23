"""The network seam on trio: plain TCP and unix sockets, with two tasks per connection."""

import errno
from collections.abc import Callable, Sequence
from socket import socket as stdlib_socket

import trio
from trio import lowlevel

from ..errors import fail
from ..logs import get_logger
from ..types import Buffer
from .base import (
    SEND_BUFFER_BYTES_MAX,
    SEND_HIGH_WATER,
    SEND_LOW_WATER,
    Connection,
    Listener,
    Peer,
    ReceiveBuffer,
    Receiver,
)
from .sockopts import drop_on_fork, is_path, keep_alive, reset_if_self_connected, unregister_socket
from .unix import has_hung_up, peer_of

log = get_logger("network")

BACKLOG = 128

_arriving = ReceiveBuffer()


async def connect(host: str, port: int, receiver: Receiver) -> Connection:
    stream = await trio.open_unix_socket(host) if is_path(host) else await trio.open_tcp_stream(host, port)
    if not is_path(host) and reset_if_self_connected(stream.socket):
        stream.socket.close()
        raise fail(errno.ECONNREFUSED)
    connection = TrioConnection(stream.socket)
    connection.begin(receiver)
    return connection


def accept_on(bound: stdlib_socket, accept: Callable[[Connection], Receiver]) -> Listener:
    return TrioListener(trio.socket.from_stdlib_socket(bound), accept, 0)


async def listen(host: str, port: int, accept: Callable[[Connection], Receiver]) -> Listener:
    listener, *others = await trio.open_tcp_listeners(port, host=host, backlog=BACKLOG)
    for other in others:  # if a host name has several addresses, use the first
        other.socket.close()
    return TrioListener(listener.socket, accept, listener.socket.getsockname()[1])


class TrioListener:
    def __init__(self, socket: trio.socket.SocketType, accept: Callable[[Connection], Receiver], port: int) -> None:
        self.port = port
        self._socket = socket
        drop_on_fork(socket.fileno())
        self._accept = accept
        self._scope = trio.CancelScope()
        lowlevel.spawn_system_task(self._accept_loop)

    def close(self) -> None:
        self._scope.cancel()
        unregister_socket(self._socket.fileno())
        self._socket.close()

    async def _accept_loop(self) -> None:
        with self._scope:
            while True:
                try:
                    socket, _ = await self._socket.accept()
                except OSError as error:
                    if self._scope.cancel_called or error.errno == errno.EBADF:
                        return
                    log.warning("cannot accept a connection: %s", error)
                    await trio.sleep(0.1)  # for example, out of descriptors: some may be freed
                    continue
                try:
                    connection = TrioConnection(socket)
                except OSError:  # the peer has closed already
                    socket.close()
                    continue
                connection.begin(self._accept(connection))


class TrioConnection:
    """One connection. It runs in system tasks, because it may outlive every nursery of its caller."""

    def __init__(self, socket: trio.socket.SocketType) -> None:
        self.process: Peer | None = peer_of(socket)
        if self.process is not None:
            self.peer = f"unix:{self.process.pid}"
        else:
            host, port = socket.getpeername()[:2]
            keep_alive(socket)
            self.peer = f"{host}:{port}"
        drop_on_fork(socket.fileno())
        self._socket = socket
        self._scope = trio.CancelScope()
        self._outgoing: list[Buffer] = []
        self._unsent = 0
        self._reading = trio.Event()
        self._reading.set()
        self._finished = False
        self._sender: lowlevel.Task | None = None
        self._error: OSError | None = None

    def begin(self, receiver: Receiver) -> None:
        lowlevel.spawn_system_task(self._run, receiver)

    # --- the `Connection` interface -----------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        return self._unsent

    def send(self, buffers: Sequence[Buffer]) -> None:
        if self._scope.cancel_called or self._finished:
            return
        self._outgoing += buffers
        self._unsent += sum(map(len, buffers))
        if self._unsent > SEND_BUFFER_BYTES_MAX:
            self._abort(fail(errno.ENOBUFS, self.peer))
        else:
            self._wake_sender()

    @property
    def is_hung_up(self) -> bool:
        """Whether the peer of this unix socket is known to read no more."""
        return self._scope.cancel_called or has_hung_up(self._socket.fileno())

    def hold(self) -> None:
        """Do nothing: the sender task already runs after the other tasks of this loop iteration."""

    def stop_reading(self) -> None:
        self._reading = trio.Event()

    def read_on(self) -> None:
        self._reading.set()

    def finish(self) -> None:
        self._finished = True
        self._wake_sender()
        self._reading.set()

    def close(self) -> None:
        self._scope.cancel()

    # --- send and receive tasks ---------------------------------------------------------------------------------------

    async def _run(self, receiver: Receiver) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send, receiver)
                    await self._receive(receiver)
                    nursery.cancel_scope.cancel()
        finally:
            self._scope.cancel()  # from now on `send` drops all bytes
            unregister_socket(self._socket.fileno())
            self._socket.close()
            self._outgoing.clear()
            receiver.lost(self._error)

    async def _receive(self, receiver: Receiver) -> None:
        # trio's `recv_into` yields after it has read, and another connection could then overwrite the buffer.
        reader = stdlib_socket(self._socket.family, self._socket.type, self._socket.proto, self._socket.fileno())
        try:
            reader.setblocking(False)
            while True:
                await lowlevel.wait_readable(reader)
                try:
                    count = reader.recv_into(_arriving.view)
                except BlockingIOError:  # a spurious wakeup
                    continue
                if not count:
                    return
                receiver.received(_arriving.view[:count])
                if not self._reading.is_set():  # an unconditional `wait` would cost a loop iteration
                    await self._reading.wait()
        except OSError as error:
            self._error = self._error or error
        except Exception:  # in a system task, a receiver's exception would crash the process
            log.exception("%s: dropped", self.peer)
        finally:
            reader.detach()  # `_socket` owns the descriptor

    async def _send(self, receiver: Receiver) -> None:
        much = False
        try:
            while True:
                if not self._outgoing:
                    if self._finished:
                        self._socket.shutdown(trio.socket.SHUT_WR)
                        return
                    await self._wait_for_more()
                left, self._outgoing = memoryview(b"".join(self._outgoing)), []
                while left:
                    count = await self._socket.send(left)
                    left = left[count:]
                    before, self._unsent = self._unsent, self._unsent - count
                    much = much or before > SEND_HIGH_WATER
                    if much and self._unsent <= SEND_LOW_WATER:
                        much = False
                        receiver.drained()
                del left  # even an empty view would keep the data while the connection is idle
        except OSError as error:
            self._abort(error)

    async def _wait_for_more(self) -> None:
        def abort(_: object) -> lowlevel.Abort:
            self._sender = None
            return lowlevel.Abort.SUCCEEDED

        self._sender = lowlevel.current_task()
        await lowlevel.wait_task_rescheduled(abort)

    def _wake_sender(self) -> None:
        if self._sender is not None:
            sender, self._sender = self._sender, None
            lowlevel.reschedule(sender)

    def _abort(self, error: OSError) -> None:
        self._error = self._error or error
        self._scope.cancel()
