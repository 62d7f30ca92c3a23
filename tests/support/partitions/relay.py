"""A TCP relay on loopback that injects faults into the link between one client and one server."""

import socket
import threading
import time
from contextlib import suppress
from enum import Flag, auto

LOOPBACK = "127.0.0.1"
PATTERN_MAX = 4096


class Direction(Flag):
    NONE = 0
    REQUESTS = auto()
    REPLIES = auto()
    BOTH = REQUESTS | REPLIES


class Relay:
    """Forward connections from `port` to the loopback port `target`. Any thread may call the methods.

    Like TCP, the relay never drops or reorders bytes within a connection. Every fault lasts until `restore`.
    """

    def __init__(self, target):
        self.target = target
        self.triggered = False  # whether the pattern of the last `cut_on` or `stall_on` has been seen
        self.faulty_since = None  # the `time.monotonic()` of the first fault since `restore`
        self._changed = threading.Condition()
        self._is_cut = False
        self._silent = Direction.NONE
        self._trigger = None
        self._sockets = set()
        self._listener = socket.create_server((LOOPBACK, 0))
        self.port = self._listener.getsockname()[1]
        self._connections = []
        self._acceptor = _spawn(self._accept)

    def cut(self):
        """Close all connections, and close new ones immediately. Bytes that were held back are lost."""
        with self._changed:
            self._is_cut = True
            self.faulty_since = self.faulty_since or time.monotonic()
            for each in self._sockets:
                _shut_down(each)
            self._sockets.clear()
            self._changed.notify_all()

    def silence(self, direction=Direction.BOTH):
        """Hold back all bytes, and the end of the stream, as a network that drops packets does."""
        with self._changed:
            self._silent |= direction
            self.faulty_since = self.faulty_since or time.monotonic()

    def cut_on(self, pattern):
        """Cut the link instead of forwarding the next request that contains `pattern`."""
        self._arm(pattern, self.cut)

    def stall_on(self, pattern, direction=Direction.REQUESTS):
        """Silence the link at the next request that contains `pattern`. With `REPLIES`, the server still gets it."""
        self._arm(pattern, lambda: self.silence(direction))

    def restore(self):
        """End all faults, and deliver the bytes that were held back."""
        with self._changed:
            self._is_cut, self._silent, self._trigger = False, Direction.NONE, None
            self.faulty_since = None
            self._changed.notify_all()

    def close(self):
        _shut_down(self._listener)
        self._acceptor.join()
        self._listener.close()
        self.cut()
        for thread in self._connections:
            thread.join()

    def __enter__(self):
        return self

    def __exit__(self, *ignored):
        self.close()

    def _arm(self, pattern, fault):
        assert 0 < len(pattern) <= PATTERN_MAX
        with self._changed:
            self._trigger, self.triggered = (pattern, fault), False

    def _accept(self):
        with suppress(OSError):  # the listener was shut down
            while True:
                client, _ = self._listener.accept()
                self._connections = [each for each in self._connections if each.is_alive()]
                self._connections.append(_spawn(self._connect, client))

    def _connect(self, client):
        with client, socket.socket() as server:
            if self._is_cut or server.connect_ex((LOOPBACK, self.target)):
                return
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._changed:
                if self._is_cut:
                    return
                self._sockets |= {client, server}
            replies = _spawn(self._forward, server, client, Direction.REPLIES)
            self._forward(client, server, Direction.REQUESTS)
            replies.join()
            with self._changed:
                self._sockets -= {client, server}

    def _forward(self, source, sink, direction):
        previous = b""
        while True:
            try:
                data = source.recv(1 << 16)
            except ConnectionError:
                data = b""
            with self._changed:
                if direction is Direction.REQUESTS:
                    self._match(previous, data)
                    previous = (previous + data)[-PATTERN_MAX:]
                self._changed.wait_for(lambda: direction not in self._silent or source not in self._sockets)
            if not data:
                _shut_down(sink, socket.SHUT_WR)
                return
            with suppress(ConnectionError):  # the other direction forwards the end of the stream
                sink.sendall(data)

    def _match(self, previous, data):
        """Start the armed fault if its pattern ends in `data`. The pattern may begin in `previous`."""
        if self._trigger is not None:
            pattern, fault = self._trigger
            if pattern in previous[max(0, len(previous) - len(pattern) + 1) :] + data:
                fault()
                self._trigger, self.triggered = None, True


def _spawn(function, *args):
    thread = threading.Thread(target=function, args=args, name="relay", daemon=True)
    thread.start()
    return thread


def _shut_down(sock, how=socket.SHUT_RDWR):
    with suppress(OSError):  # no longer connected
        sock.shutdown(how)
