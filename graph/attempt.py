"""What a mirror reports to `volgraph.vfs.front`: whether it has a quorum, and whether a call has sent a change."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from contextvars import ContextVar
from typing import Any, ClassVar

from .runtime.futures import ReadyReply


class Attempt:
    """The record of an application's call, or of one fop within it. The tasks that it starts share the record."""

    changes = 0
    """How many of its steps may take effect, or have done so."""
    lock_blocks: Sequence[Any] = ()
    """The `LockBlock`s within which the call began."""


current_attempt: ContextVar[Attempt | None] = ContextVar("volgraph.attempt", default=None)


def forbid_repeat() -> None:
    """Record that the current call is about to send a change, or has consumed an error that is reported only once."""
    if (attempt := current_attempt.get()) is not None:
        attempt.changes += 1


class QuorumSource(ABC):
    """A mirror whose quorum applications may wait for, or the client of the local process that runs it."""

    name: str
    tracks_attempts: ClassVar[bool] = False
    """Whether it calls `forbid_repeat` before it sends anything that may apply a change."""

    @property
    @abstractmethod
    def quorum_wait_seconds(self) -> float:
        """How long calls wait. 0 if they do not."""

    @property
    @abstractmethod
    def has_quorum(self) -> bool: ...

    def cleanup_done(self) -> Awaitable[None]:
        """Wait until the fds of failed opens have been released on the replicas."""
        return ReadyReply(None)
