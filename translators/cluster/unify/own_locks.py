"""In-process entry locks, used when access to the disks is exclusive."""

from __future__ import annotations

from collections import deque
from typing import TypeAlias

from volgraph.graph import Gfid, ReplyFuture

Name: TypeAlias = tuple[Gfid, bytes]
"""The gfid of a directory, and a name in it."""


class OwnLocks:
    """The locked names, each with a FIFO queue of waiters."""

    def __init__(self) -> None:
        self._waiting: dict[Name, deque[ReplyFuture[None]] | None] = {}

    def is_taken(self, name: Name) -> bool:
        return name in self._waiting

    def take_if_free(self, name: Name) -> bool:
        if name in self._waiting:
            return False
        self._waiting[name] = None
        return True

    async def wait_for(self, name: Name) -> None:
        """Wait for a lock that is currently held, and acquire it."""
        waiting = self._waiting[name] = self._waiting[name] or deque()
        turn: ReplyFuture[None] = ReplyFuture()
        waiting.append(turn)
        try:
            await turn
        except BaseException:
            if turn.settled:  # cancelled just as the lock was granted
                self.give(name)
            else:
                waiting.remove(turn)
            raise

    def give(self, name: Name) -> None:
        """Release a lock, and pass it to the longest waiter, if any."""
        if waiting := self._waiting[name]:
            waiting.popleft().resolve(None)
        else:
            del self._waiting[name]
