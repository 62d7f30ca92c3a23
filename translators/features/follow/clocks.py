"""What the history concludes from clocks that may be wrong: how much time has passed, and which state a date means.

These rules do no I/O. All times are in nanoseconds.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

TOLERANCE_NS = 5 * 10**9
"""Clocks that differ by no more than this agree."""
DRIFT_MAX = 0.01
"""Clocks that drift apart by more than this share of the elapsed time have jumped."""
UNCONFIRMED_NS_MAX = 86400 * 10**9
"""The most that a gap counts if no second clock confirms it."""
SPACING_NS = 10**6
"""The least difference between the labels of two states, so that a time in milliseconds can select each."""
UNDATED = -1
"""The `setback` of a stored state that was dated just after its predecessor, because its clock showed less."""


class Reading(NamedTuple):
    """The clocks at one moment. Each index segment stores one."""

    wall: int
    """The sender's clock."""
    age: int
    """A counter of the time that has been credited to the history. Only differences have a meaning."""
    skew: int | None = None
    """The target's clock minus the sender's: 0 if they agree, and None if the target's is unknown."""


class State(NamedTuple):
    """The index as one commit left it."""

    time: int
    """The sequence number. It follows the clock while that rises, since a record without `label` is dated by it."""
    pending: int
    """The number of paths that were still to be sent."""
    label: int
    """The sender's clock. This is the time that users see."""
    age: int
    """As in `Reading`, but never less than that of the previous state."""
    skew: int | None = None
    setback: int = 0
    """The sender's clock has gone back by at least this much since the previous state."""


def credited(last: Reading, wall: int, skew: int | None, measured: int, highest_label: int) -> int:
    """Return the time to credit since a reading. The monotonic clock has `measured` a part of it, or none.

    The result is negative if the clock has gone back, so that jumps back and forth cancel out.
    """
    gap, limit = wall - last.wall, measured + UNCONFIRMED_NS_MAX
    if skew is not None and last.skew is not None:
        unconfirmed = min(gap, limit) if _is_steady(skew - last.skew, gap) else measured
        limit = max(limit, wall - highest_label)  # both clocks may have been behind the index, as after a power cut
        if skew or last.skew:  # either clock may be the wrong one, at either end
            gap = max(unconfirmed, gap + min(skew, 0) - max(last.skew, 0))
    elif skew:
        return measured
    return max(measured - UNCONFIRMED_NS_MAX, min(gap, limit))


def _is_steady(skew_change: int, gap: int) -> bool:
    """Return whether two clocks agree on the length of a gap, though perhaps not on the date."""
    return abs(skew_change) <= 2 * TOLERANCE_NS + DRIFT_MAX * abs(gap)


def candidates(states: Sequence[State], as_of: int, now: int) -> Sequence[State | None]:
    """Return the states that may have been the latest at a time, in sequence. None stands for the time before all.

    A time that is exactly a label, as listed in microseconds or milliseconds, selects that state.
    """
    for unit in (1000, SPACING_NS):
        if named := [state for state in states if state.label + -state.label % unit == as_of]:
            return named[-1:]
    periods = _periods(states, now)
    surely = max((at + 1 for at, (_, latest) in enumerate(periods) if latest <= as_of), default=0)
    possibly = next((at for at, (earliest, _) in enumerate(periods) if earliest > as_of), len(states))
    return [None, *states][min(surely, possibly) : max(surely, possibly) + 1]


def _periods(states: Sequence[State], now: int) -> list[tuple[float, float]]:
    """Return the earliest and the latest time at which each state may have been recorded.

    A clock that went back was either ahead before, or behind afterwards. The present counts as one more reading.
    """
    if not states:
        return []
    first = states[0].setback if states[0].skew is None else 0
    setbacks = [first, *map(_setback, states, states[1:], strict=False), states[-1].label - now - TOLERANCE_NS]
    gaps = [0, *(later.label - earlier.label for earlier, later in pairwise(states)), 0]
    may_be_behind = _affected(setbacks[:-1], gaps[:-1])
    may_be_ahead = reversed(_affected(setbacks[:0:-1], gaps[:0:-1]))
    periods = []
    for state, ahead, behind in zip(states, may_be_ahead, may_be_behind, strict=True):
        earliest, latest = sorted((state.label, state.label + (state.skew or 0)))
        if state.setback == UNDATED:
            ahead = behind = True
        periods.append((-math.inf if ahead else earliest, math.inf if behind else latest))
    return periods


def _setback(earlier: State, later: State) -> int:
    """Return how far the clock went back between two states, unless the target's clock accounts for that."""
    if later.setback == UNDATED:
        return SPACING_NS
    setback = max(later.setback, earlier.label - later.label)
    if earlier.skew is None or later.skew is None:
        return setback
    return 0 if later.skew - earlier.skew >= setback - 2 * TOLERANCE_NS else setback


def _affected(setbacks: Sequence[int], gaps: Sequence[int]) -> list[bool]:
    """Flag the states from each setback up to the next gap that is long enough to hide the opposite jump."""
    flags, error = [], 0
    for setback, gap in zip(setbacks, gaps, strict=True):
        error = max(setback, error if gap < error else 0)
        flags.append(error > 0)
    return flags
