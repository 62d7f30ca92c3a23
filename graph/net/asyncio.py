"""The production network seam: TCP and unix sockets on asyncio and uvloop. On trio it delegates to `net.trio`."""

import asyncio
import errno
import ipaddress
import os
import re
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

import anyio

from ..errors import fail
from ..host import IS_PYODIDE, IS_WINDOWS, strerror
from ..runtime.futures import ReplyFuture, running_loop
from ..runtime.markers import MarkerFiles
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
from .unix import has_hung_up, listening, peer_of, require_unix_sockets
lazy from . import trio, windows

NEXT_ADDRESS_SECONDS = 0.25
"""How long a connection attempt runs before that to the host's next address begins (RFC 8305). trio does the same."""

_arriving = ReceiveBuffer()


def _errno_of(error: OSError) -> int | None:
    """Return the errno of a failed connect, or None if the error should be raised as it is.

    Event loops put the addresses they tried into the message, and omit the errno if there were several (trio always
    does). A server that is not running would then look like one that rejected this client.
    """
    if error.errno is not None:
        return error.errno if error.errno == errno.ECONNREFUSED else None
    tried = error.__cause__
    while isinstance(tried, BaseExceptionGroup):
        tried = tried.exceptions[0]
    found = re.search(r"\[(?:Errno|WinError) (\d+)\]", f"{error} {tried}")
    return int(found[1]) if found else None


def _is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


async def _addresses(loop: asyncio.AbstractEventLoop, host: str, port: int) -> Sequence[tuple[Any, ...]]:
    """Resolve a host on a thread of its own. The loop's executor accepts no work once the main thread has ended."""
    resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
    if _is_numeric(host):
        return resolve()
    found = ReplyFuture[Sequence[tuple[Any, ...]]]()

    def work() -> None:
        try:
            settle = partial(found.resolve, resolve())
        except Exception as error:
            settle = partial(found.reject, error)
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(settle)

    try:
        threading.Thread(target=work, name="volgraph-resolver", daemon=True).start()
    except RuntimeError:  # at the limit on threads
        return resolve()
    return await found


async def _connect_to_any(addresses: Sequence[tuple[Any, ...]]) -> socket.socket:
    """Return a socket that is connected to the first result of `getaddrinfo` to accept. Close all others.

    asyncio can do this too, but uvloop cannot.
    """
    sockets, connected, errors = list[socket.socket](), list[socket.socket](), list[OSError]()

    async def attempt(family: int, address: Any, failed: anyio.Event) -> None:
        try:
            sockets.append(each := socket.socket(family, socket.SOCK_STREAM))
            await _connect_socket(each, address)
        except OSError as error:
            errors.append(error)
            failed.set()
        else:
            connected.append(each)
            attempts.cancel_scope.cancel()

    try:
        async with anyio.create_task_group() as attempts:
            for family, *_, address in addresses:
                attempts.start_soon(attempt, family, address, failed := anyio.Event())
                with anyio.move_on_after(NEXT_ADDRESS_SECONDS):
                    await failed.wait()
        if connected:
            sockets.remove(connected[0])
            return connected[0]
    finally:
        for each in sockets:
            each.close()
    # A refusal shows that the host is reachable, which says more than the lack of a route to another of its addresses.
    raise max(errors, key=lambda error: error.errno == errno.ECONNREFUSED, default=fail(errno.EHOSTUNREACH))


async def _connect_socket(unconnected: socket.socket, address: Any) -> None:
    unconnected.setblocking(False)
    if isinstance(running_loop(), getattr(asyncio, "ProactorEventLoop", ())):
        await windows.connect_overlapped(unconnected, address)
        return
    try:
        unconnected.connect(address)
    except BlockingIOError, InterruptedError:
        await anyio.wait_writable(unconnected.fileno())
        if code := unconnected.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise fail(code) from None


def _require_sockets() -> None:
    if IS_PYODIDE:
        raise OSError(errno.ENOSYS, "Pyodide has no sockets")


class Sockets:
    """The `Network` used in production."""

    _markers = MarkerFiles()

    async def _is_own_host(self, host: str) -> bool:
        """Return whether a name leads to this machine. Only then can a socket be bound to its address."""
        if is_path(host):
            return True
        family, kind, _, _, address = (await anyio.getaddrinfo(host, 0, type=socket.SOCK_DGRAM))[0]
        with socket.socket(family, kind) as probe:
            try:
                probe.bind(address)
            except OSError as error:
                if error.errno != errno.EADDRNOTAVAIL:
                    raise
                return False
        return True

    async def connect(self, host: str, port: int, receiver: Receiver) -> Connection:
        _require_sockets()
        if is_path(host):
            require_unix_sockets()
        loop = running_loop()
        try:
            if loop is None:
                return await trio.connect(host, port, receiver)

            def made() -> LoopConnection:
                return LoopConnection(loop, receiver, None)

            if is_path(host):
                _, connection = await loop.create_unix_connection(made, host)
            elif IS_WINDOWS:
                winner = await _connect_to_any(await _addresses(loop, host, port))
                windows.WindowsTransport(loop, winner, connection := made())
            elif _is_numeric(host) and "%" not in host:  # asyncio resolves a scope in its executor
                _, connection = await loop.create_connection(made, host, port)
            else:
                winner = await _connect_to_any(await _addresses(loop, host, port))
                try:
                    _, connection = await loop.create_connection(made, sock=winner)
                finally:
                    if not isinstance(loop, asyncio.BaseEventLoop):
                        winner.detach()  # uvloop closes the descriptor itself, and this object would do so again
            if connection.is_self_connected:
                raise fail(errno.ECONNREFUSED)
            return connection
        except OSError as error:
            if (code := _errno_of(error)) is None:
                raise
            raise OSError(code, strerror(code)) from error

    async def listen(self, host: str, port: int, accept: Callable[[Connection], Receiver]) -> Listener:
        _require_sockets()
        if is_path(host):
            return await self.accept_on(listening(host), accept)
        loop = running_loop()
        if loop is None:
            return await trio.listen(host, port, accept)
        made = partial(LoopConnection, loop, None, accept)
        if IS_WINDOWS:
            return windows.WindowsListener(loop, await _addresses(loop, host, port), made)
        is_name = host and not _is_numeric(host)
        hosts = list(dict.fromkeys(each[4][0] for each in await _addresses(loop, host, port))) if is_name else host
        server = await loop.create_server(made, hosts, port)
        return LoopListener(server, server.sockets[0].getsockname()[1])

    async def accept_on(self, bound: socket.socket, accept: Callable[[Connection], Receiver]) -> Listener:
        """Take over a unix socket that is already listening."""
        loop = running_loop()
        if loop is None:
            return trio.accept_on(bound, accept)
        made = partial(LoopConnection, loop, None, accept)
        # The caller removes the socket's file, as on every other loop.
        return LoopListener(await loop.create_unix_server(made, sock=bound, cleanup_socket=False), 0)

    async def resolve(self, host: str) -> Sequence[str]:
        try:
            if (loop := running_loop()) is not None:
                found = await _addresses(loop, host, 0)
            else:
                found = await anyio.to_thread.run_sync(socket.getaddrinfo, host, None, abandon_on_cancel=True)
        except (socket.gaierror, UnicodeError) as error:  # UnicodeError: a label is too long
            raise fail(errno.EHOSTUNREACH, host) from error
        return list(dict.fromkeys(str(address[0]) for *_, address in found))


class LoopListener:
    def __init__(self, server: asyncio.Server, port: int) -> None:
        self._server = server
        self.port = port
        self._fds = [each.fileno() for each in server.sockets]
        for fd in self._fds:
            drop_on_fork(fd)

    def close(self) -> None:
        while self._fds:
            unregister_socket(self._fds.pop())
        self._server.close()


class LoopConnection(asyncio.BufferedProtocol):
    """A connection on an asyncio loop. Its transport must call `buffer_updated` right after `get_buffer`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        receiver: Receiver | None,
        accept: Callable[[Connection], Receiver] | None,
    ) -> None:
        self._loop = loop
        self._receiver = receiver
        self._accept = accept
        self._transport: asyncio.Transport | None = None
        self._outgoing: list[Buffer] = []
        self._outgoing_bytes = 0
        self._delivering = False  # inside `Receiver.received`, whose replies are batched
        self._sent = False  # sent since the last receive, or `hold` was called
        self._flush_scheduled = False
        self._finished = False
        self._error: OSError | None = None
        self._fd = -1
        self.peer = ""
        self.is_self_connected = False
        self.process: Peer | None = None

    # --- event loop callbacks -----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        if (connected := self._transport.get_extra_info("socket")) is not None:
            self._fd = connected.fileno()
            drop_on_fork(self._fd)
            self.process = peer_of(connected)
        if self.process is not None:
            self.peer = f"unix:{self.process.pid}"
        else:
            host, port = (self._transport.get_extra_info("peername") or ("gone", 0))[:2]
            self.peer = f"{host}:{port}"
            if connected is not None:
                keep_alive(connected)
                if self._accept is None and reset_if_self_connected(connected):
                    self.is_self_connected, self._receiver = True, None  # `connect` raises, so do not call `lost`
                    self._transport.abort()
                    return
        self._transport.set_write_buffer_limits(SEND_HIGH_WATER, SEND_LOW_WATER)
        if self._accept is not None:
            self._receiver = self._accept(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return _arriving.view

    def buffer_updated(self, nbytes: int) -> None:
        assert self._receiver is not None
        self._delivering = True
        self._receiver.received(_arriving.view[:nbytes])
        self._delivering = self._sent = False
        if self._outgoing and not self._flush_scheduled:
            self._flush()

    def resume_writing(self) -> None:
        if self._receiver is not None:
            self._receiver.drained()

    def connection_lost(self, error: Exception | None) -> None:
        unregister_socket(self._fd)
        self._transport = None
        self._outgoing.clear()
        if self._receiver is not None:
            self._receiver.lost(self._error or (error if isinstance(error, OSError) else None))

    # --- the `Connection` interface -----------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        if self._transport is None:
            return 0
        return self._transport.get_write_buffer_size() + self._outgoing_bytes

    def send(self, buffers: Sequence[Buffer]) -> None:
        """Send buffers. The first send after a receive is immediate, so a sequential client never waits.

        Further sends in the same loop iteration are batched into one system call, as are all replies to one received
        chunk.
        """
        if self._transport is None or self._finished:
            return
        if self._delivering or self._flush_scheduled:
            self._keep(buffers)
        elif self._sent:
            self._keep(buffers)
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)
        else:
            self._sent = True
            self._write(buffers)

    def hold(self) -> None:
        self._sent = True

    def send_now(self) -> None:
        """Flush without waiting for the end of this loop iteration, which may be far off."""
        self._flush()

    def receive_now(self) -> None:
        """Deliver what has arrived, while the event loop is blocked. The loop still finds the end of the stream."""
        if IS_WINDOWS:  # the transport always has a read in progress, which would get the data
            return
        if self._transport is None or self._transport.is_closing() or not self._transport.is_reading():
            return
        try:
            count = os.readinto(self._fd, _arriving.view)
        except BlockingIOError:
            return
        except OSError as error:  # a socket reports its error only once
            self._error = error
            self._transport.abort()
            return
        if count:
            self.buffer_updated(count)

    @property
    def is_hung_up(self) -> bool:
        """Whether the peer of this unix socket is known to read no more."""
        return self._transport is None or has_hung_up(self._fd)

    @property
    def held_back(self) -> object | None:
        """A token for the batch that awaits the end of this loop iteration. The same object until that is sent."""
        return self._outgoing or None

    def stop_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def read_on(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def finish(self) -> None:
        if self._transport is None or self._transport.is_closing() or self._finished:
            return
        self._flush()
        self._finished = True
        try:
            self._transport.write_eof()
            self._transport.resume_reading()
        except OSError:  # the peer is gone, and the transport has not noticed yet
            self._transport.abort()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _keep(self, buffers: Sequence[Buffer]) -> None:
        self._outgoing += buffers
        self._outgoing_bytes += sum(map(len, buffers))

    def _flush(self) -> None:
        self._flush_scheduled = False
        outgoing, self._outgoing, self._outgoing_bytes = self._outgoing, [], 0
        if outgoing:
            self._write(outgoing)

    def _write(self, buffers: Sequence[Buffer]) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        self._transport.writelines(buffers)
        if self._transport.get_write_buffer_size() > SEND_BUFFER_BYTES_MAX:
            self._error = fail(errno.ENOBUFS, self.peer)
            self._transport.abort()
