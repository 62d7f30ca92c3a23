"""Throttling for background scrubs."""

from __future__ import annotations

from volgraph.graph.lazy_attrs import define
from volgraph.translators.cluster.afr.healing.pace import PAUSE_SECONDS, Pace
from volgraph.translators.cluster.afr.replica_set import ReplicaSet

SHARE = 5
"""A scrub works 1/SHARE of the time, so that clients barely notice it."""


@define(eq=False)
class Unhurried(Pace):
    """Sleeps four times as long as it has worked, or longer if the rate limit requires."""

    async def rest(self, afr: ReplicaSet) -> None:
        clock = afr.seams.clock
        if self._since is not None:
            worked = clock.monotonic() - self._since
            pause = max((SHARE - 1) * worked, self._ahead - worked)
            if pause <= PAUSE_SECONDS:
                return
            await clock.sleep(pause)
        self._ahead, self._since = 0.0, clock.monotonic()
