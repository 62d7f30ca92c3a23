"""Unix sockets: listeners, and the credentials of peers. Both need Linux."""

import errno
import os
import select
import socket
from struct import Struct
from typing import Protocol

from ..host import require_linux
from ..logs import get_logger, ignoring
from .base import Peer

log = get_logger("network")

BACKLOG = 128
SO_PEERGROUPS = 59
"""A Linux socket option for which Python has no constant."""
CREDENTIALS = Struct("iII")
GROUP_BYTES = 4
GROUPS_BYTES_MAX = 1024
"""The largest result of Python's `getsockopt`."""


def require_unix_sockets() -> None:
    require_linux("a unix socket", "use a TCP address such as 127.0.0.1")


class HasOptions(Protocol):
    @property
    def family(self) -> int: ...
    def getsockopt(self, level: int, option: int, length: int, /) -> bytes: ...


def peer_of(connection: HasOptions) -> Peer | None:
    """Return the credentials of a unix socket's peer, or None for a network peer, which could claim anything.

    A user with more than 256 groups gets only the primary group, which errs towards fewer permissions.
    """
    if connection.family in (socket.AF_INET, socket.AF_INET6):
        return None
    pid, uid, gid = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    groups = b""
    # ERANGE means too many groups. The others mean that the kernel lacks the option, as before Linux 4.13.
    with ignoring(log, errno.ERANGE, errno.ENOPROTOOPT, errno.EOPNOTSUPP, errno.EINVAL, errno.ENODATA):
        groups = connection.getsockopt(socket.SOL_SOCKET, SO_PEERGROUPS, GROUPS_BYTES_MAX)
    return Peer(pid, uid, gid, Struct(f"{len(groups) // GROUP_BYTES}I").unpack(groups))


def has_hung_up(fd: int) -> bool:
    """Return whether the peer has closed its side, even if the event loop has not noticed yet."""
    poll = select.poll()
    poll.register(fd, select.POLLRDHUP)
    return bool(poll.poll(0))


def listen_at(unbound: socket.socket, path: str) -> None:
    """Like `listening`, for an existing socket. This writes to the file system, and may run on any thread."""
    unbound.setblocking(False)
    os.fchmod(unbound.fileno(), 0o600)  # before `bind`, so that it is never open to others
    unbound.bind(path)
    unbound.listen(BACKLOG)


def listening(path: str) -> socket.socket:
    """Return a listening socket at `path` that only this user can reach. Raise EADDRINUSE if the path exists.

    The caller removes the file. Closing a listener must not: by then a path below /proc/self/fd may name another file,
    and in a forked child the file belongs to the parent.
    """
    require_unix_sockets()
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listen_at(made, path)
    except BaseException:
        made.close()
        raise
    return made
