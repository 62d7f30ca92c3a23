"""Periodic scrubs: byte-for-byte comparison of all replicas, since a disk can lose or corrupt data silently.

A scrub may take days. Its position and completion time are stored on the bricks, so a restarted process keeps to the
same schedule.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio

from volgraph.graph.lazy_attrs import define, field

from .events import tell

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport

SLEEP_SECONDS = 3600.0
"""The longest sleep before the date is checked again, in case the clock was changed."""
RETRY_SECONDS = 60.0
"""The pause after an error."""


@define(eq=False)
class Scrubs:
    """The scrub schedule of one mirror."""

    afr: Afr
    every: float
    rate: float = math.inf
    """Bytes per second."""
    _ended_at: float = field(init=False, default=0.0)
    """When the last scrub ended, for bricks that do not store it."""

    async def run(self) -> None:
        while True:
            await self._all_copies_up(True)
            await self.afr.crawler.rest()
            left = await self._seconds_left()
            if left > 0:
                await self.afr.seams.clock.sleep(min(left, SLEEP_SECONDS))
            else:
                await self._compare()

    async def _seconds_left(self) -> float:
        from volgraph.translators.cluster.afr.healing.history import history_of

        last = max((await history_of(self.afr)).compared_at, self._ended_at)
        return last + self.every - self._now()

    async def _compare(self) -> None:
        """Scrub until done, or until a replica goes offline. The next scrub starts with what is left."""
        from .unhurried import Unhurried

        report: HealReport | None = None
        async with anyio.create_task_group() as tasks:

            async def compare() -> None:
                nonlocal report
                with suppress(OSError):
                    report = await self.afr.crawler.heal(None, True, pace=Unhurried(self.rate))
                tasks.cancel_scope.cancel()

            tasks.start_soon(compare)
            await self._all_copies_up(False)
            tasks.cancel_scope.cancel()
        if report is None:
            await self.afr.seams.clock.sleep(RETRY_SECONDS)
            return
        self._ended_at = self._now()
        healed, conflicts = len(report.healed), len(report.split_brain)
        text = f"{self.afr.name} has compared all files: {healed:,} healed, {conflicts:,} in conflict"
        tell(logging.INFO, text, "verified", mirror=self.afr.name, healed=str(healed), conflicts=str(conflicts))

    def _now(self) -> float:
        return self.afr.seams.clock.time_ns() / 1e9

    async def _all_copies_up(self, up: bool) -> None:
        """Wait until all replicas are active or, if `up` is false, until one is not."""
        while (len(self.afr.copies.up) == len(self.afr.children)) is not up:
            await self.afr.graph.next_change()
