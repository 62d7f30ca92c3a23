"""Heal throttling, which keeps a heal from starving the clients of the same disks."""

from __future__ import annotations

import math

import anyio.lowlevel

from volgraph.graph.lazy_attrs import define, field

from ..replica_set import ReplicaSet

OBJECT_BYTES = 4096
"""The minimum cost of an object, in bytes. A million empty files also keep a disk busy."""
PAUSE_SECONDS = 0.01
"""Shorter pauses are deferred and accumulate."""
CREDIT_SECONDS = 1.0
"""A heal that has fallen behind its rate may catch up, but only within this time."""
CALLERS_SHARE = 1.5
"""The time that active callers get, as a multiple of the heal's working time.

With equal shares they kept less than half of their speed (`make bench`, table sharing).
"""
GIVES_WAY_SECONDS = 0.5
"""The longest pause for active callers."""


@define(eq=False)
class Pace:
    """The throttle of one heal, which counts the bytes copied and compared.

    The heal calls `rest` at points where it does not lock clients out of the object.
    """

    rate: float = math.inf
    """In bytes per second."""
    bytes: int = field(init=False, default=0)
    """The total copied and compared so far."""
    _ahead: float = field(init=False, default=0.0)
    """The number of seconds that the work since the last `rest` should have taken."""
    _since: float | None = field(init=False, default=None)
    """When the last `rest` ended."""
    _paused: float | None = field(init=False, default=None)
    """When the last `rest`, or a later pause for callers, ended."""

    def went_through(self, size: int = OBJECT_BYTES) -> None:
        self.bytes += size
        self._ahead += size / self.rate

    def is_due(self, now: float) -> bool:
        """Return whether the heal is far enough ahead of its rate to pause."""
        return self._since is not None and self._ahead - (now - self._since) > PAUSE_SECONDS

    async def rest(self, afr: ReplicaSet) -> None:
        """Pause to keep to the rate.

        While callers are reading or changing files, pause for longer than the heal has worked, up to
        `GIVES_WAY_SECONDS`, so that they get at least half of the time.
        """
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
        """Let callers run between the steps of healing a large, locked directory.

        Local bricks may never suspend, so callers run only if the heal yields. With servers there is no pause, since
        other clients may be waiting for the lock.
        """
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
        """Return the callers' share of time for the work since the last pause, in seconds; 0 if they are idle."""
        if self._paused is None or not (afr.transactions.any_open or any(afr.choice.under_way)):
            return 0.0
        return min((now - self._paused) * CALLERS_SHARE, GIVES_WAY_SECONDS)
