"""Throttling and progress reporting of heals.

The throttle (`Throttle`) keeps a heal from starving the clients of the same disks.
"""

import math
from collections.abc import Sized

from attrs import define, field

from volgraph.graph import Gfid
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.runtime.tasks import checkpoint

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
YIELD_SECONDS_MAX = 0.5
"""The longest pause for active callers."""


@define(eq=False)
class Throttle:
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

    @property
    def is_limited(self) -> bool:
        """Whether the heal pauses even while no caller is active, and so is slower than a background heal."""
        return self.rate < math.inf

    def account_bytes(self, size: int = OBJECT_BYTES) -> None:
        self.bytes += size
        self._ahead += size / self.rate

    def allows_concurrency(self, afr: ReplicaSet) -> bool:
        """Return whether transfers may overlap. That only hides round trips, and would exceed a rate in bursts."""
        return bool(afr.servers) and self.rate == math.inf

    def is_due(self, now: float) -> bool:
        """Return whether the heal is far enough ahead of its rate to pause."""
        return self._since is not None and self._ahead - (now - self._since) > PAUSE_SECONDS

    async def rest(self, afr: ReplicaSet) -> None:
        """Pause to keep to the rate.

        While callers are reading or changing files, pause for longer than the heal has worked, up to
        `YIELD_SECONDS_MAX`, so that they get at least half of the time.
        """
        clock = afr.seams.clock
        now = clock.monotonic()
        worked = 0.0 if self._since is None else now - self._since
        pause = max(self._ahead - worked, self._callers_share(afr, now))
        if pause > PAUSE_SECONDS:
            await clock.sleep(pause)
        elif self._since is not None and worked < CREDIT_SECONDS:
            return
        self._ahead = 0.0
        self._since = self._paused = clock.monotonic()

    async def yield_to_callers(self, afr: ReplicaSet) -> None:
        """Let callers run between the steps of healing a large, locked directory.

        Local bricks may never suspend, so callers run only if the heal yields. With servers there is no pause, since
        other clients may be waiting for the lock.
        """
        clock = afr.seams.clock
        now = clock.monotonic()
        if self._paused is None:
            self._paused = now
        pause = 0.0 if afr.servers else self._callers_share(afr, now)
        if pause > PAUSE_SECONDS:
            await clock.sleep(pause)
            self._paused = clock.monotonic()
        else:
            await checkpoint()

    def _callers_share(self, afr: ReplicaSet, now: float) -> float:
        """Return the callers' share of time for the work since the last pause, in seconds; 0 if they are idle."""
        if self._paused is None or not (afr.eager_locks.any_open or any(afr.choice.in_flight)):
            return 0.0
        return min((now - self._paused) * CALLERS_SHARE, YIELD_SECONDS_MAX)


SCRUB_SHARE = 5
"""A scrub works 1/SCRUB_SHARE of the time, so that clients barely notice it."""


@define(eq=False)
class ScrubThrottle(Throttle):
    """Sleeps four times as long as it has worked, or longer if the rate limit requires."""

    @property
    def is_limited(self) -> bool:
        return True

    async def rest(self, afr: ReplicaSet) -> None:
        clock = afr.seams.clock
        if self._since is not None:
            worked = clock.monotonic() - self._since
            pause = max((SCRUB_SHARE - 1) * worked, self._ahead - worked)
            if pause <= PAUSE_SECONDS:
                return
            await clock.sleep(pause)
        self._ahead, self._since = 0.0, clock.monotonic()


# --- progress reporting -----------------------------------------------------------------------------------------------

SECONDS_MIN = 2.0
"""Minimum running time before the remaining time is estimated."""


@define(eq=False)
class HealProgress:
    """Progress of a heal, counted in objects. The total may grow as more are found."""

    _clock: Clock
    pace: Throttle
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
