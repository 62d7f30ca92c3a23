"""The network seam. Connections deliver bytes by callbacks and take bytes to send; neither awaits.

With callbacks instead of streams, a frame can be answered in the same call that delivered it.
"""

from __future__ import annotations

import pwd
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct
from typing import Protocol, runtime_checkable

from .._attrs import frozen
from ..types import Buffer

# --- peers ------------------------------------------------------------------------------------------------------------
# Users of this machine: who is at the other end of a unix socket, and how people call them. The kernel tells who it is,
# so no program can claim to be another user.

SO_PEERGROUPS = 59
"""Linux has it; Python has no name for it."""
CREDENTIALS = Struct("iII")
GROUP_BYTES = 4
GROUPS_BYTES_MAX = 1024
"""As much as Python's `getsockopt` returns."""


@frozen
class Peer:
    """The process at the other end. `pid` is 0 if it runs in another container."""

    pid: int
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class HasOptions(Protocol):
    @property
    def family(self) -> int: ...
    def getsockopt(self, level: int, option: int, length: int, /) -> bytes: ...


def peer_of(connection: HasOptions) -> Peer | None:
    """None for a connection over the network, whose other end may say what it likes.

    A user with more than 256 groups counts as a member of none but the first: too few rights, never too many.
    """
    if connection.family != socket.AF_UNIX:
        return None
    pid, uid, gid = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    groups = b""
    with suppress(OSError):  # ERANGE: too many; ENOPROTOOPT: a kernel before 4.13
        groups = connection.getsockopt(socket.SOL_SOCKET, SO_PEERGROUPS, GROUPS_BYTES_MAX)
    return Peer(pid, uid, gid, Struct(f"{len(groups) // GROUP_BYTES}I").unpack(groups))


def name_of_user(uid: int) -> str:
    """The number, for a user without a name."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


# --- network (main) ---------------------------------------------------------------------------------------------------

RECEIVE_BYTES = 256 * 1024
"""The most that one callback delivers."""
SEND_BUFFER_BYTES_MAX = 64 * 1024 * 1024
"""A peer with more unsent bytes than this does not read any more: its connection is closed."""
MUCH_UNSENT = 1024 * 1024
LITTLE_UNSENT = 256 * 1024
"""`Receiver.drained` is called when the unsent bytes have risen above the first, and fall to the second."""


class Receiver(Protocol):
    """The callbacks of one connection."""

    def received(self, data: Buffer) -> None:
        """The next bytes, in pieces of any size. The buffer is valid only during the call."""
        ...

    def drained(self) -> None:
        """More than `MUCH_UNSENT` bytes were unsent, and now `LITTLE_UNSENT` or fewer are."""
        ...

    def lost(self, error: OSError | None) -> None:
        """The connection is gone (None: it was closed in order). Called once, as the last callback."""
        ...


class Connection(Protocol):
    peer: str
    """The address of the peer, for messages and for address rules: `127.0.0.1:49152`, or `unix:PID`."""
    process: Peer | None
    """The process at the other end of a unix socket. None: the connection comes over the network."""

    @property
    def unsent(self) -> int:
        """How many bytes were given to `send` and have not left yet."""
        ...

    def send(self, buffers: Sequence[Buffer]) -> None:
        """Send these bytes after all earlier ones. Sends of one turn of the loop go out together.

        A lost connection drops them without an error: `Receiver.lost` reports the loss.
        """
        ...

    def hold(self) -> None:
        """A hint: more is about to be sent in this turn of the loop. So what is sent next may wait for the end of the
        turn, to leave in one system call with the rest."""
        ...

    def stop_reading(self) -> None:
        """Read no more, so that the system makes the peer wait. One more piece may still be received."""
        ...

    def read_on(self) -> None:
        """Read again after `stop_reading`."""
        ...

    def finish(self) -> None:
        """Close in order: bytes already sent still arrive. `lost` is called once the peer has closed its side, too. The
        caller ignores all that is received until then."""
        ...

    def close(self) -> None:
        """Close at once. `lost` is still called."""
        ...


class Listener(Protocol):
    port: int

    def close(self) -> None: ...


class Network(Protocol):
    """A `host` that begins with a slash is the path of a unix socket. The port then has no meaning."""

    async def connect(self, host: str, port: int, receiver: Receiver) -> Connection:
        """Connect. The caller sets a time limit. OSError (ECONNREFUSED, EHOSTUNREACH, ...) if it fails."""
        ...

    async def listen(self, host: str, port: int, accept: Callable[[Connection], Receiver]) -> Listener:
        """Accept connections. Port 0 stands for any free port. EADDRINUSE if the port is taken."""
        ...


@runtime_checkable
class Resolver(Protocol):
    """A network that resolves host names. In other networks, such as simulated ones, a name is its own address."""

    async def resolve(self, host: str) -> Sequence[str]:
        """Return the numeric addresses of a host. The caller sets a time limit. OSError if there are none."""
        ...
