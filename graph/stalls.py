"""Holding back an application's calls after its process has stalled.

A process that was suspended, or whose event loop was blocked, may have lost its sessions without knowing it yet. Its
next call would go to a dead connection and fail. The call must wait above the graph: inside, a translator further up
may already have chosen to make it under a lock that is gone.
"""

from __future__ import annotations

import math

from .admin import Remote, find_all
from .graph import children_first
from .runtime.seams import monotonic_here
from .translator import Translator

RECHECK_SECONDS = 0.1
"""How long a check stays valid. No lease is shorter than a second."""
POLL_SECONDS = 0.005


class StallGuard:
    """Before each call to `top`: `if guard.must_wait(): await guard.wait()`."""

    def __init__(self, top: Translator) -> None:
        self._top = top
        self._now = monotonic_here(top.seams.clock)
        self._valid_until = -math.inf

    def must_wait(self) -> bool:
        now = self._now()
        if now < self._valid_until:
            return False
        if any(remote.session_in_doubt for remote in find_all(children_first(self._top), Remote).values()):
            return True
        self._valid_until = now + RECHECK_SECONDS
        return False

    async def wait(self) -> None:
        """Wait until each session is confirmed or replaced, or its server has turned out to be unreachable."""
        while self.must_wait() and not self._top.tasks.closed:
            await self._top.seams.clock.sleep(POLL_SECONDS)
