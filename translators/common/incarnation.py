"""Incarnations, by which a mirror knows whether a served volume has been available without interruption.

A server starts a new incarnation of a volume when the server starts or reloads, when the volume has been down, and on a
request by `END_INCARNATION_KEY`. No id is used twice.
"""

from abc import ABC, abstractmethod

INCARNATION_BYTES = 8
NO_INCARNATION = bytes(INCARNATION_BYTES)


class IncarnationSource(ABC):
    """A client that can report the incarnation of its served volume."""

    @abstractmethod
    def track_incarnation(self) -> None:
        """Request the id on every connection, and raise `ChildChanged` when it changes. Call this from `start`."""

    @property
    @abstractmethod
    def incarnation(self) -> bytes:
        """The id that was last received. It outlasts the connection. `NO_INCARNATION` if the server sends none."""

    @abstractmethod
    async def reconnect(self) -> None:
        """Return once the client is connected, or an attempt that began after this call has failed.

        Raise ENOTCONN if the client has stopped trying.
        """
