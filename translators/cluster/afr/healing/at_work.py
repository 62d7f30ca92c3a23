"""How far the present heal has come."""

from __future__ import annotations

from collections.abc import Sized

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Clock

from .pace import Pace

SECONDS_MIN = 2.0
"""How long a heal must have worked before its speed tells when it ends."""


@define(eq=False)
class AtWork:
    """Counts objects. More may be found on the way."""

    _clock: Clock
    pace: Pace
    done: int = 0
    waiting: Sized = ()
    """Those that wait for their turn."""
    _parts: dict[Gfid, float] = field(init=False, factory=dict)
    """For each long file that is being healed: how much of it is done, between 0 and 1."""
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
        """An object that is being healed neither waits nor is done. So the largest number so far counts."""
        return max(self._most, self.done + len(self.waiting) + len(self._parts))

    @property
    def begun(self) -> float:
        """What is done of the long files: 0.5 is half a file."""
        return sum(self._parts.values())

    @property
    def seconds_left(self) -> float | None:
        """If the heal goes on at the same speed. None: it is too early to say."""
        took, done = self._clock.monotonic() - self._began, self.done + self.begun
        return took * (self.total - done) / done if took >= SECONDS_MIN and done else None
