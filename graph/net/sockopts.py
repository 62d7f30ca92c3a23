"""Socket setup for both event loops: keepalive, self-connection detection and fork safety.

Keepalive detects dead peers, whose locks and fds would otherwise be held forever. The timings are those of GlusterFS:
after 20 s of silence, 9 probes 2 s apart. Data left unacknowledged for 42 s ends the connection. Only Linux has
that last option, and no guarantee needs it: a client has its ping timeout, and a server has leases.
"""

import os
import socket
import struct
from typing import Any, Protocol

from ..host import IS_WINDOWS, register_at_fork
from ..logs import best_effort, get_logger

log = get_logger("network")

USER_TIMEOUT_SECONDS = 42
OPTIONS = (
    (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
    (socket.IPPROTO_TCP, "TCP_KEEPIDLE", 20),
    (socket.IPPROTO_TCP, "TCP_KEEPALIVE", 20),  # its name on macOS
    (socket.IPPROTO_TCP, "TCP_KEEPINTVL", 2),
    (socket.IPPROTO_TCP, "TCP_KEEPCNT", 9),
    (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", USER_TIMEOUT_SECONDS * 1000),
    (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
)


class HasOptions(Protocol):
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def keep_alive(connection: HasOptions) -> None:
    """Set the options that the platform has. Errors are ignored: a lost connection is reported to its `Receiver`."""
    for level, name, value in OPTIONS:
        option = getattr(socket, name, None)
        if option is not None:
            with best_effort(log):
                connection.setsockopt(level, option, value)


# --- TCP self-connections ---------------------------------------------------------------------------------------------
# If nothing listens on a local port, the kernel may pick that port as a client's source port and connect the socket to
# itself. The client would wait for its own reply, and no server could bind the port.


class HasAddresses(Protocol):
    def getsockname(self) -> Any: ...
    def getpeername(self) -> Any: ...
    def setsockopt(self, level: int, option: int, value: bytes, /) -> None: ...


def reset_if_self_connected(connection: HasAddresses) -> bool:
    """Return whether a socket is connected to itself. If so, make close reset it, so TIME-WAIT cannot hold the port."""
    try:
        if connection.getsockname() != connection.getpeername():
            return False
    except OSError:  # the peer has closed already
        return False
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH" if IS_WINDOWS else "ii", 1, 0))
    return True


# --- fork safety ------------------------------------------------------------------------------------------------------

_ours: dict[int, int] = {}
"""The inode of each socket of this process, by descriptor."""


def drop_on_fork(fd: int) -> None:
    """Register a socket to be dropped in every child process forked from now on.

    A child that kept it would hold the connection open after its parent exits. The server would keep a dead client's
    locks, and clients would wait for a dead server.
    """
    if hasattr(os, "fork"):  # on Windows, a socket is not a descriptor
        _ours[fd] = os.fstat(fd).st_ino


def unregister_socket(fd: int) -> None:
    """Unregister a socket, since its descriptor may soon be reused."""
    _ours.pop(fd, None)


def _in_forked_child() -> None:
    """Replace each registered socket with `/dev/null`.

    A closed descriptor could be reused for another file, which the old socket object would later close.
    """
    if not _ours:
        return
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd, inode in _ours.items():
        try:
            if os.fstat(fd).st_ino == inode:
                os.dup2(nothing, fd, inheritable=False)
        except OSError:  # closed meanwhile; not logged, since another thread may have held a handler's lock at the fork
            continue
    os.close(nothing)
    _ours.clear()


register_at_fork(after_in_child=_in_forked_child)


# --- unix sockets -----------------------------------------------------------------------------------------------------


def is_path(host: str) -> bool:
    """Return whether `host` is the path of a unix socket rather than a host name or address."""
    return host.startswith("/")
