"""Unix sockets: what a path is, and how a program listens there for its own user alone."""

from __future__ import annotations

import os
import socket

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
