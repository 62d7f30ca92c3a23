"""The locks of names, where no other program can change the disks."""

from __future__ import annotations

from collections import deque
from typing import TypeAlias

from volgraph.graph import Gfid, ReplyFuture

Name: TypeAlias = tuple[Gfid, bytes]
"""The gfid of a directory, and a name in it."""


class OwnLocks:
    """The names that are locked in this program, each with those who wait for it."""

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
        """Take a lock that is not free."""
        waiting = self._waiting[name] = self._waiting[name] or deque()
        turn: ReplyFuture[None] = ReplyFuture()
        waiting.append(turn)
        try:
            await turn
        except BaseException:
            if turn.settled:  # cancelled, and the lock came at the same time
                self.give(name)
            else:
                waiting.remove(turn)
            raise

    def give(self, name: Name) -> None:
        """The one who has waited longest gets the lock."""
        if waiting := self._waiting[name]:
            waiting.popleft().resolve(None)
        else:
            del self._waiting[name]
