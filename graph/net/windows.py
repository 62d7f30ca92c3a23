"""A TCP transport and listener for both asyncio loops of Windows.

Those of asyncio do not meet the contract of `Connection`. The selector loop of the Python that the tests run under
Wine silently drops a buffer whose send would block. On the proactor loop, which is the default:

- A second write waits for the next loop iteration, so `send_now` could not release a lock before the loop blocks.
- A long write shows no progress, so a slow link would look like a dead server.
- Resuming twice in one iteration starts two reads into one buffer.
- Closing a connection that the peer has reset raises, and leaves the socket open.
- A client that resets its connection before it is accepted closes the listener.

This module uses the futures of the loop's proactor. The public `sock_*` methods need tasks, which a loop that is ending
cancels while the graph still needs its connections to flush writes and release locks.
"""

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

from ..errors import fail
from ..logs import get_logger
from ..types import Buffer
from .base import RECEIVE_BYTES, SEND_HIGH_WATER, SEND_LOW_WATER

log = get_logger("network")

SEND_BYTES = 256 * 1024
"""The size of one send. Windows would buffer one of any size, which hides both backpressure and progress."""
FIRST_RECEIVE_BYTES = 16 * 1024
"""A pending read needs a buffer of its own, which grows to `RECEIVE_BYTES` once it has been filled."""
ACCEPT_RETRY_SECONDS = 0.1
ERRNOS = {
    52: errno.EADDRINUSE,  # ERROR_DUP_NAME
    64: errno.ECONNRESET,  # ERROR_NETNAME_DELETED
    121: errno.ETIMEDOUT,  # ERROR_SEM_TIMEOUT
    995: errno.ECONNABORTED,  # ERROR_OPERATION_ABORTED
    1214: errno.EADDRNOTAVAIL,  # ERROR_INVALID_NETNAME
    1225: errno.ECONNREFUSED,  # ERROR_CONNECTION_REFUSED
    1231: errno.ENETUNREACH,  # ERROR_NETWORK_UNREACHABLE
    1232: errno.EHOSTUNREACH,  # ERROR_HOST_UNREACHABLE
    1233: errno.ENETUNREACH,  # ERROR_PROTOCOL_UNREACHABLE
    1234: errno.ECONNREFUSED,  # ERROR_PORT_UNREACHABLE
    1236: errno.ECONNABORTED,  # ERROR_CONNECTION_ABORTED
    1256: errno.EHOSTUNREACH,  # ERROR_HOST_DOWN
}
"""Overlapped calls fail with Win32 codes instead of Winsock's, and Python gives all of these the errno EINVAL."""


def with_errno(error: OSError) -> OSError:
    """Return the error that a plain socket call would have raised."""
    for each in (error, error.__context__):  # asyncio raises some again without their code
        if code := ERRNOS.get(getattr(each, "winerror", 0)):
            return fail(code)
    return error


async def connect_overlapped(unconnected: socket.socket, address: Any) -> None:
    try:
        await asyncio.get_running_loop().sock_connect(unconnected, address)
    except OSError as error:
        raise with_errno(error) from None


class SelectorCall(asyncio.Future[Any]):
    """A socket call that a selector loop makes once it would not block."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, fd: int, call: Callable[[], object], writes: bool = False
    ) -> None:
        super().__init__(loop=loop)
        watch, unwatch = (loop.add_writer, loop.remove_writer) if writes else (loop.add_reader, loop.remove_reader)
        self._unwatch = partial(unwatch, fd)
        watch(fd, self._attempt, call)

    def _attempt(self, call: Callable[[], object]) -> None:
        try:
            self.set_result(call())
        except BlockingIOError:
            return
        except OSError as error:
            self.set_exception(error)
        self._unwatch()

    def cancel(self, msg: object = None) -> bool:
        if not self.done():
            self._unwatch()  # not in a callback, since `select` fails once the socket is closed
        return super().cancel(msg)


class SelectorProactor:
    """Three methods of asyncio's `IocpProactor`, for a selector loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def accept(self, listening: socket.socket) -> asyncio.Future[tuple[socket.socket, Any]]:
        return SelectorCall(self._loop, listening.fileno(), listening.accept)

    def recv_into(self, connected: socket.socket, buffer: Any) -> asyncio.Future[int]:
        return SelectorCall(self._loop, connected.fileno(), partial(connected.recv_into, buffer))

    def send(self, connected: socket.socket, data: Buffer) -> asyncio.Future[int]:
        return SelectorCall(self._loop, connected.fileno(), partial(connected.send, data), writes=True)


def _proactor_of(loop: asyncio.AbstractEventLoop) -> SelectorProactor:
    return getattr(loop, "_proactor", None) or SelectorProactor(loop)


class WindowsTransport(asyncio.Transport):
    """The part of a transport that `LoopConnection` uses. At most one read and one write are in flight."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, connected: socket.socket, protocol: asyncio.BufferedProtocol
    ) -> None:
        try:
            peer = connected.getpeername()
        except OSError:  # the first read reports the loss
            peer = None
        super().__init__({"socket": connected, "peername": peer})
        self._loop, self._socket, self._protocol = loop, connected, protocol
        self._proactor = _proactor_of(loop)
        self._arriving = memoryview(bytearray(FIRST_RECEIVE_BYTES))
        self._reading: asyncio.Future[int] | None = None
        self._writing: asyncio.Future[int] | None = None
        self._outgoing: deque[memoryview] = deque()
        self._unsent = 0
        self._was_full = False
        self._paused = False
        self._eof_wanted = False
        self._eof_received = False
        self._closed = False
        connected.setblocking(False)
        protocol.connection_made(self)
        self._read()

    # --- reading ------------------------------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        self._read()

    def _read(self) -> None:
        if self._reading is not None or self._paused or self.is_closing():
            return
        try:
            self._reading = reading = self._proactor.recv_into(self._socket, self._arriving)
        except OSError as error:
            self._close(error)
        else:
            reading.add_done_callback(partial(self._completed, self._received))

    def _received(self, count: int) -> None:
        if count:
            memoryview(self._protocol.get_buffer(count))[:count] = self._arriving[:count]
            self._protocol.buffer_updated(count)
            if count == len(self._arriving) < RECEIVE_BYTES:
                self._arriving = memoryview(bytearray(RECEIVE_BYTES))
            self._reading = None  # only now, since the receiver may resume reading
            self._read()
        else:
            self._eof_received = True
            self._write()

    # --- writing ------------------------------------------------------------------------------------------------------

    def get_write_buffer_size(self) -> int:
        return self._unsent

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert (high, low) == (SEND_HIGH_WATER, SEND_LOW_WATER)

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        if data := b"".join(list_of_data):
            self._outgoing.append(memoryview(data))
            self._unsent += len(data)
            self._write()
            self._was_full |= self._unsent > SEND_HIGH_WATER

    def write_eof(self) -> None:
        self._eof_wanted = True
        self._write()

    def _write(self) -> None:
        """Send what the socket takes immediately, and leave the next piece to the proactor."""
        if self._writing is not None or self._closed:
            return
        try:
            while self._outgoing:
                piece = self._outgoing[0][:SEND_BYTES]
                try:
                    self._consume(self._socket.send(piece))
                except BlockingIOError:
                    self._writing = writing = self._proactor.send(self._socket, piece)
                    writing.add_done_callback(partial(self._completed, self._written))
                    return
            if self._eof_received:
                self._close(None)
            elif self._eof_wanted:
                self._socket.shutdown(socket.SHUT_WR)
        except OSError as error:
            self._close(error)

    def _consume(self, count: int) -> None:
        self._unsent -= count
        if rest := self._outgoing.popleft()[count:]:
            self._outgoing.appendleft(rest)

    def _written(self, count: int) -> None:
        self._writing = None
        self._consume(count)
        self._write()
        if self._was_full and self._unsent <= SEND_LOW_WATER:
            self._was_full = False
            self._protocol.resume_writing()

    # --- completion and closing ---------------------------------------------------------------------------------------

    def _completed(self, handle: Callable[[int], None], operation: asyncio.Future[int]) -> None:
        if operation.cancelled():
            return
        try:
            count = operation.result()
            if not self._closed:
                handle(count)
        except OSError as error:
            self._close(error)
        except BaseException:  # the receiver may have lost its place in the stream
            self._close(None)
            raise

    def is_closing(self) -> bool:
        return self._closed or self._eof_received

    def abort(self) -> None:
        self._close(None)

    def _close(self, error: OSError | None) -> None:
        if self._closed:
            return
        self._closed = True
        for operation in (self._reading, self._writing):
            if operation is not None:
                operation.cancel()
        self._outgoing.clear()
        self._socket.close()
        self._loop.call_soon(self._protocol.connection_lost, error and with_errno(error))


class WindowsListener:
    """Listens on each result of `getaddrinfo`. On Windows, SO_REUSEADDR would take a port in use, so it is not set."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        addresses: Iterable[tuple[Any, ...]],
        new_protocol: Callable[[], asyncio.BufferedProtocol],
    ) -> None:
        self._loop, self._new_protocol = loop, new_protocol
        self._proactor = _proactor_of(loop)
        self._accepting: dict[socket.socket, asyncio.Future[Any] | asyncio.TimerHandle] = {}
        with ExitStack() as undo:
            sockets = [
                undo.enter_context(socket.create_server(address, family=family))
                for family, *_, address in dict.fromkeys(addresses)
            ]
            undo.pop_all()
        self.port: int = sockets[0].getsockname()[1]
        for each in sockets:
            each.setblocking(False)
            self._accept(each)

    def close(self) -> None:
        while self._accepting:
            listening, accepting = self._accepting.popitem()
            accepting.cancel()
            listening.close()

    def _accept(self, listening: socket.socket) -> None:
        try:
            self._accepting[listening] = accepting = self._proactor.accept(listening)
        except OSError as error:
            self._retry(listening, error)
        else:
            accepting.add_done_callback(partial(self._accepted, listening))

    def _accepted(self, listening: socket.socket, accepting: asyncio.Future[tuple[socket.socket, Any]]) -> None:
        if accepting.cancelled():
            return
        is_open = listening in self._accepting
        try:
            connected, _ = accepting.result()
        except OSError as error:
            if is_open:
                self._retry(listening, error)
            return
        if is_open:
            self._accept(listening)
            WindowsTransport(self._loop, connected, self._new_protocol())
        else:
            connected.close()

    def _retry(self, listening: socket.socket, error: OSError) -> None:
        delay = 0.0
        if not isinstance(with_errno(error), ConnectionError):  # otherwise only that client is affected
            log.warning("cannot accept a connection: %s", error.strerror)
            delay = ACCEPT_RETRY_SECONDS
        self._accepting[listening] = self._loop.call_later(delay, self._accept, listening)
