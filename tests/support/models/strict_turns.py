"""A model of one turn (rule 73). Its client decides by calling the product's `strict.series`.

Time passes in ticks. Another client has just asked for the lock, and the holder starts and ends changes at any tick.
A brick grants locks in arrival order, so a bound on one turn bounds every wait. The model of one object already lets a
hold end at any time, so only progress is checked here.
"""

import math
from typing import NamedTuple

import attrs

from tests.support.models.strict_object_search import exhaust
from volgraph.translators.cluster.afr.strict.series import PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN, TURN_PAUSES, Series

TICK = PAUSE_SECONDS_MIN
PAUSE_TICKS = round(PAUSE_SECONDS_MAX / TICK)
CHANGE_TICKS_MAX = 6
"""A longer change gives the same pause."""

STARVED = "a client waits for longer than a turn and a change"
IDLE = "a wanted hold stays for longer than a pause without a change"
BYPASSED = "the queue stands still until rule 27 bypasses it"
CLAUSES = {"turn-limit": STARVED, "turn-pause": IDLE, "turn-timeout": BYPASSED}


class State(NamedTuple):
    """All times are in ticks since the turn began."""

    turn_seconds: float
    last_change: tuple[int, int]
    now: int = 0
    busy_since: int | None = None
    wakes_at: int = 0
    is_closing: bool = False
    """The release is queued, so no further change starts."""


def series_after(began, ended):
    series = Series()
    series.end_change(began * TICK, ended * TICK)
    return series


@attrs.frozen
class TurnModel:
    laggard_timeout: float = 0
    without: str = ""

    def births(self):
        timeout = 0 if self.without == "turn-timeout" else self.laggard_timeout
        for ticks in (0, CHANGE_TICKS_MAX):
            seconds = math.inf if self.without == "turn-limit" else series_after(-ticks, 0).turn_seconds(timeout)
            yield f"a change has taken {ticks} ticks", State(seconds, (-ticks, 0))

    def canonical(self, state):
        return state

    renamed = canonical

    def violation(self, state):
        if state.now > TURN_PAUSES * PAUSE_TICKS + CHANGE_TICKS_MAX + 1:
            return STARVED
        if self.laggard_timeout and state.now * TICK >= 0.75 * self.laggard_timeout:
            return BYPASSED
        is_idle = state.busy_since is None and state.now - state.last_change[1] > PAUSE_TICKS + 1
        return IDLE if is_idle else ""

    def steps(self, state, any_order=False):
        is_busy = state.busy_since is not None
        if state.is_closing and not is_busy:  # the lock is released
            return
        if not state.is_closing and state.now == state.wakes_at:
            yield "the turn is checked", self.checked(state, is_busy)
        elif not is_busy or state.now - state.busy_since < CHANGE_TICKS_MAX:
            yield "a tick passes", state._replace(now=state.now + 1)
        if is_busy:
            yield "the change ends", state._replace(busy_since=None, last_change=(state.busy_since, state.now))
        else:
            yield "a change starts", state._replace(busy_since=state.now, last_change=(0, 0))

    def checked(self, state, is_busy):
        series = series_after(*state.last_change) if not is_busy else series_after(-CHANGE_TICKS_MAX, 0)
        stay = series.keeps_turn_for(state.now * TICK, state.turn_seconds, is_busy or self.without == "turn-pause")
        if not stay:
            return state._replace(is_closing=True)
        return state._replace(wakes_at=state.now + max(round(stay / TICK), 1))


if __name__ == "__main__":
    for model in TurnModel(), TurnModel(0.1):
        print(model, exhaust(model))
