"""Series: calls on one object that follow each other without a pause, and so keep its hold (rules 72 and 73).

These decisions only delay a release. They do no I/O and read no clock, so the model of turns calls them too.
"""

import math

from attrs import define

SYNC_PAUSE_SECONDS = 0.01
"""The longest gap between two syncs of a series. After a longer one, a new hold costs little in comparison."""
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.001, 0.01
"""The limits of the same for changes of a directory."""
TURN_PAUSES = 12
"""The length of a turn, in pauses."""


@define
class Series:
    """The pace of this client's calls of one kind on one object."""

    ended_at: float = -math.inf
    pause: float = 0.0
    """The longest gap after `ended_at` that continues the series."""
    is_running: bool = False
    """Whether the latest call has begun within that gap."""

    def begin(self, now: float) -> None:
        self.is_running = now < self.ended_at + self.pause

    def end_sync(self, now: float) -> None:
        self.ended_at, self.pause = now, SYNC_PAUSE_SECONDS

    def end_change(self, began: float, now: float) -> None:
        """A handover takes at least two round trips, so a shorter wait for the next change is cheaper."""
        self.ended_at, self.pause = now, min(max(2 * (now - began), PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX)

    def turn_seconds(self, laggard_timeout: float) -> float:
        """Rule 73: return the length of a turn. A lock queue must move long before rule 27 bypasses it."""
        assert self.pause <= PAUSE_SECONDS_MAX, "rule 73: the pause is bounded, and so is the turn"
        return min(TURN_PAUSES * self.pause, laggard_timeout / 4 or math.inf)

    def keeps_turn_for(self, now: float, turn_ends: float, is_busy: bool) -> float:
        """Rule 73: return how long a wanted hold stays before this is asked again, or 0 to release it."""
        pause_ends = (now if is_busy else self.ended_at) + self.pause
        stay = max(min(turn_ends, pause_ends) - now, 0.0)
        assert not stay or now < turn_ends, "rule 73: a wanted hold stays for at most one turn"
        return stay
