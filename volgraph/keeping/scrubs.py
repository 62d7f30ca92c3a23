"""Compares all files of all copies, byte by byte, again and again: a disk may forget or flip bits without an error.

A comparison may take days. Its place stands on the bricks, and so does the time of its end, so a process that is
started again goes on with the same plan.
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
"""The date is looked at again after this time: a person may set the clock."""
RETRY_SECONDS = 60.0
"""The pause after an error."""


@define(eq=False)
class Scrubs:
    """The plan for one mirror."""

    afr: Afr
    every: float
    rate: float = math.inf
    """Bytes a second."""
    _ended_at: float = field(init=False, default=0.0)
    """For bricks that do not keep it."""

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
        """Compare everything, as long as no copy goes away. What is left then comes first the next time."""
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
        """Return as soon as all copies take part, or as soon as one does not."""
        while (len(self.afr.copies.up) == len(self.afr.children)) is not up:
            await self.afr.graph.next_change()
