"""A TCP connection of a socket to itself. If nobody listens on a port of this machine, the system may give a client
that very port as its own. The client would then wait for its own answer, and no server could take the port."""

from __future__ import annotations

import socket
import struct
from typing import Any, Protocol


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
