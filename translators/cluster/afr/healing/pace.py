"""How fast a heal may go: programs that work with the same disks must not wait for it."""

from __future__ import annotations

import math

import anyio.lowlevel

from volgraph.graph.lazy_attrs import define, field

from ..replica_set import ReplicaSet

OBJECT_BYTES = 4096
"""An object counts as so many bytes at least: a million empty files keep a disk busy, too."""
PAUSE_SECONDS = 0.01
"""Shorter pauses are put off, and add up."""
CREDIT_SECONDS = 1.0
"""A heal that was slower than its rate may be faster afterwards, but only for so long."""
CALLERS_SHARE = 1.5
"""Callers that are at work get so many times the time of the heal. With equal times they kept less than half of their
speed (`make bench`, table sharing)."""
GIVES_WAY_SECONDS = 0.5
"""The longest pause for callers that are at work."""


@define(eq=False)
class Pace:
    """Counts what a heal has copied and compared. The heal calls `rest` where it holds no lock of the object."""

    rate: float = math.inf
    """Bytes a second."""
    bytes: int = field(init=False, default=0)
    """All that was copied and compared so far."""
    _ahead: float = field(init=False, default=0.0)
    """How many seconds what was done should have taken."""
    _since: float | None = field(init=False, default=None)
    """The end of the last `rest`."""
    _paused: float | None = field(init=False, default=None)
    """The end of the last `rest`, or of a later pause for callers."""

    def went_through(self, size: int = OBJECT_BYTES) -> None:
        self.bytes += size
        self._ahead += size / self.rate

    def is_due(self, now: float) -> bool:
        """Is the heal so far ahead of its rate that it should rest?"""
        return self._since is not None and self._ahead - (now - self._since) > PAUSE_SECONDS

    async def rest(self, afr: ReplicaSet) -> None:
        """Wait until the rate is kept. While callers change or read files, wait longer than the heal has worked: so
        they have half of the time at least."""
        clock = afr.seams.clock
        now = clock.monotonic()
        worked = 0.0 if self._since is None else now - self._since
        pause = max(self._ahead - worked, self._owed_to_callers(afr, now))
        if pause > PAUSE_SECONDS:
            await clock.sleep(pause)
        elif self._since is not None and worked < CREDIT_SECONDS:
            return
        self._ahead = 0.0
        self._since = self._paused = clock.monotonic()

    async def give_way(self, afr: ReplicaSet) -> None:
        """Between the steps of a long directory, which is locked. Local bricks answer at once, so callers run only if
        the heal lets them. With servers it does not pause: other clients may be waiting for that lock."""
        clock = afr.seams.clock
        now = clock.monotonic()
        if self._paused is None:
            self._paused = now
        pause = 0.0 if afr.servers else self._owed_to_callers(afr, now)
        if pause > PAUSE_SECONDS:
            await clock.sleep(pause)
            self._paused = clock.monotonic()
        else:
            await anyio.lowlevel.checkpoint()

    def _owed_to_callers(self, afr: ReplicaSet, now: float) -> float:
        """Their share for what the heal has worked since its last pause, in seconds; none if they are not at work."""
        if self._paused is None or not (afr.transactions.any_open or any(afr.choice.under_way)):
            return 0.0
        return min((now - self._paused) * CALLERS_SHARE, GIVES_WAY_SECONDS)
