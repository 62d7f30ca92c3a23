"""Progress reporting for the running heal."""

from __future__ import annotations

from collections.abc import Sized

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Clock

from .pace import Pace

SECONDS_MIN = 2.0
"""Minimum running time before the remaining time is estimated."""


@define(eq=False)
class AtWork:
    """Progress of a heal, counted in objects. The total may grow as more are found."""

    _clock: Clock
    pace: Pace
    done: int = 0
    waiting: Sized = ()
    """The objects that are still queued."""
    _parts: dict[Gfid, float] = field(init=False, factory=dict)
    """Completed fraction, from 0 to 1, of each large file that is being healed."""
    _most: int = field(init=False, default=0)
    _began: float = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._began = self._clock.monotonic()

    def begin_pass(self, waiting: Sized) -> None:
        self.waiting = waiting
        self._most = self.total

    def is_done(self, gfid: Gfid, succeeded: bool = True) -> None:
        """End an object's turn. It counts as progress only if it needs no further heal."""
        self._most = self.total
        self.done += succeeded
        self._parts.pop(gfid, None)

    def is_done_to(self, gfid: Gfid, part: float) -> None:
        self._parts[gfid] = part

    @property
    def total(self) -> int:
        """The largest total seen so far, since an object that is being healed is neither queued nor done."""
        return max(self._most, self.done + len(self.waiting) + len(self._parts))

    @property
    def begun(self) -> float:
        """The sum of the completed fractions of large files; 0.5 is half a file."""
        return sum(self._parts.values())

    @property
    def seconds_left(self) -> float | None:
        """The remaining time at the present speed, or None if it is too early to estimate."""
        took, done = self._clock.monotonic() - self._began, self.done + self.begun
        return took * (self.total - done) / done if took >= SECONDS_MIN and done else None
