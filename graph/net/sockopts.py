"""TCP options by which the system notices that a peer is gone. Otherwise its locks and fds would stay for ever.

The times are GlusterFS's: after 20 s of silence 9 probes, one every 2 s. Data that the peer does not acknowledge for 42
s ends the connection.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from typing import Any, Protocol

OPTIONS = (
    (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
    (socket.IPPROTO_TCP, "TCP_KEEPIDLE", 20),
    (socket.IPPROTO_TCP, "TCP_KEEPINTVL", 2),
    (socket.IPPROTO_TCP, "TCP_KEEPCNT", 9),
    (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", 42_000),
    (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
)


class HasOptions(Protocol):
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def keep_alive(connection: HasOptions) -> None:
    """Set the options that the platform has. Errors are ignored: a lost connection is reported to its `Receiver`."""
    for level, name, value in OPTIONS:
        option = getattr(socket, name, None)
        if option is not None:
            with suppress(OSError):
                connection.setsockopt(level, option, value)


# --- self_connection --------------------------------------------------------------------------------------------------
# A TCP connection of a socket to itself. If nobody listens on a port of this machine, the system may give a client that
# very port as its own. The client would then wait for its own answer, and no server could take the port.


class HasEnds(Protocol):
    def getsockname(self) -> Any: ...
    def getpeername(self) -> Any: ...
    def setsockopt(self, level: int, option: int, value: bytes, /) -> None: ...


def reset_if_to_itself(connection: HasEnds) -> bool:
    """Are both ends one address? Then closing it will reset it, so that no TIME-WAIT keeps the port for a minute."""
    try:
        if connection.getsockname() != connection.getpeername():
            return False
    except OSError:  # the peer has closed already
        return False
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return True


# --- forked_sockets ---------------------------------------------------------------------------------------------------
# What a forked child does with the sockets of its parent: it lets go of them at once.

_ours: dict[int, int] = {}
"""The inode of each socket of this process, by its descriptor."""


def keep_from_children(fd: int) -> None:
    """Take a socket away from every child that is forked from now on.

    A child that kept it would hold the connection beyond the end of its parent: the server would keep the locks of a
    dead client, and clients would wait for a dead server.
    """
    _ours[fd] = os.fstat(fd).st_ino


def about_to_close(fd: int) -> None:
    """Forget a socket: its number may soon belong to another file."""
    _ours.pop(fd, None)


def _in_forked_child() -> None:
    """Put `/dev/null` in the place of each socket. If it were closed, its number would soon belong to another file,
    which the object that still has the number would close."""
    if not _ours:
        return
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd, inode in _ours.items():
        try:
            if os.fstat(fd).st_ino == inode:
                os.dup2(nothing, fd, inheritable=False)
        except OSError:  # closed meanwhile
            pass
    os.close(nothing)
    _ours.clear()


os.register_at_fork(after_in_child=_in_forked_child)


# --- unix_sockets -----------------------------------------------------------------------------------------------------
# Unix sockets: what a path is, and how a program listens there for its own user alone.

BACKLOG = 128


def is_path(host: str) -> bool:
    """Is this the path of a unix socket, and no name or address of a machine?"""
    return host.startswith("/")


def listening(path: str) -> socket.socket:
    """Return a listening socket at `path` that only this user can reach. Raise EADDRINUSE if the path exists.

    The caller removes the file. Closing a listener must not: by then a path below /proc/self/fd may name another file,
    and in a forked child the file belongs to the parent.
    """
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        os.fchmod(made.fileno(), 0o600)  # before `bind`, so that it is never open to others
        made.bind(path)
        made.listen(BACKLOG)
    except BaseException:
        made.close()
        raise
    return made
