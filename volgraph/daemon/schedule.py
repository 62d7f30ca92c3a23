"""When the daemon heals: periodic scrubs, and triggers for stale replicas.

A scrub is a throttled byte-for-byte comparison of all replicas, since a disk can lose or corrupt data silently. It may
take days. Its position and completion time are stored on the bricks, so a restarted process keeps to the same schedule.
"""

from __future__ import annotations

import errno
import logging
import math
import os
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio

from volgraph.graph import ROOT_LOC, Call, Gfid, Graph, Loc, State, Translator, children_first
from volgraph.graph._attrs import define, field
from volgraph.translators.cluster.afr.heal.throttle import PAUSE_SECONDS, Throttle
from volgraph.translators.cluster.afr.replica_set import ReplicaSet

from .events import tell

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport

SLEEP_SECONDS = 3600.0
"""The longest sleep before the date is checked again, in case the clock was changed."""
SCRUB_RETRY_SECONDS = 60.0
"""The pause after an error."""


@define(eq=False)
class ScrubSchedule:
    """The scrub schedule of one mirror."""

    afr: Afr
    every: float
    rate: float = math.inf
    """Bytes per second."""
    _ended_at: float = field(init=False, default=0.0)
    """When the last scrub ended, for bricks that do not store it."""

    async def run(self) -> None:
        while True:
            await self._wait_all_active(True)
            await self.afr.crawler.rest()
            left = await self._seconds_left()
            if left > 0:
                await self.afr.seams.clock.sleep(min(left, SLEEP_SECONDS))
            else:
                await self._compare()

    async def _seconds_left(self) -> float:
        from volgraph.translators.cluster.afr.superblock import history_of

        last = max((await history_of(self.afr)).compared_at, self._ended_at)
        return last + self.every - self._now()

    async def _compare(self) -> None:
        """Scrub until done, or until a replica goes offline. The next scrub starts with what is left."""

        report: HealReport | None = None
        async with anyio.create_task_group() as tasks:

            async def compare() -> None:
                nonlocal report
                with suppress(OSError):
                    report = await self.afr.crawler.heal(None, True, pace=ScrubThrottle(self.rate))
                tasks.cancel_scope.cancel()

            tasks.start_soon(compare)
            await self._wait_all_active(False)
            tasks.cancel_scope.cancel()
        if report is None:
            await self.afr.seams.clock.sleep(SCRUB_RETRY_SECONDS)
            return
        self._ended_at = self._now()
        healed, conflicts = len(report.healed), len(report.split_brain)
        text = f"{self.afr.name} has compared all files: {healed:,} healed, {conflicts:,} in conflict"
        tell(logging.INFO, text, "verified", mirror=self.afr.name, healed=str(healed), conflicts=str(conflicts))

    def _now(self) -> float:
        return self.afr.seams.clock.time_ns() / 1e9

    async def _wait_all_active(self, up: bool) -> None:
        """Wait until all replicas are active or, if `up` is false, until one is not."""
        while (len(self.afr.copies.up) == len(self.afr.children)) is not up:
            await self.afr.graph.next_change()


# --- heal triggers ----------------------------------------------------------------------------------------------------
# A healer wakes by itself when a child comes back, and when a child misses one of this client's changes. But other
# clients may use the same bricks. If a replica misses one of their changes and they exit before healing it, the file
# would stay under-replicated.

FULL = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))
LOOK_SECONDS = 5.0
"""How often the bricks are polled for objects with pending counters."""
SECONDS_PER_PENDING = 0.001
"""Added to the polling interval per pending object: one second per thousand.

The interval must not depend on how long a poll took, or a busy machine or network would delay heals by minutes.
"""
AGAIN_SECONDS = 60.0
"""The minimum time between heals triggered for one file.

A file that is written continuously is dirty at every poll, and each heal would stall the writer.
"""
FULL_RETRY_SECONDS = 30.0
"""The delay before retrying a heal that hit a full disk."""
HEAL_RETRY_SECONDS = 600.0
"""How often the healer retries what it could not heal."""


def start_heal_triggers(graph: Graph) -> None:
    """Start polling every mirror, for as long as the graph is open."""
    from volgraph.translators.cluster.afr import Afr

    for afr in graph.find(Afr):
        graph.tasks.start_daemon(HealTrigger(afr).run())


@define(eq=False)
class HealTrigger:
    afr: Afr
    _left: set[Gfid] = field(init=False, factory=set)
    """The objects that the healer could not heal."""
    _undecided: dict[Gfid, tuple[int, ...]] = field(init=False, factory=dict)
    """The directories with entry conflicts, with their mtime on each replica."""
    _no_room: set[Gfid] = field(init=False, factory=set)
    """The members of `_left` that failed because a disk was full."""
    _free: dict[str, int] = field(init=False, factory=dict)
    """The free bytes of each brick after that failure."""
    _woken: dict[Gfid, float] = field(init=False, factory=dict)
    """When a heal was triggered for each pending object. Healed objects are dropped: any counters on them are new."""

    def __attrs_post_init__(self) -> None:
        self.afr.crawler.listeners.append(self._heard)

    def _heard(self, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
        looked_at = self._left if gfid is None else {gfid}
        full = {item.gfid for item in report.failed if any(text in item.reason for text in FULL)}
        self._no_room = self._no_room - looked_at | full
        self._left = self._left - looked_at | {
            item.gfid for item in (*report.pending, *report.split_brain, *report.failed)
        }
        split = {item.gfid for item in report.split_brain if any(each.name for each in item.conflicts)}
        for directory in looked_at - split if gfid is not None else self._undecided.keys() - split:
            self._undecided.pop(directory, None)
        self._undecided |= dict.fromkeys(split - self._undecided.keys(), ())
        self._free = {}
        for item in report.healed:
            self._woken.pop(item.gfid, None)

    async def run(self) -> None:
        clock, marked = self.afr.seams.clock, set[Gfid]()
        pause, tried_at = LOOK_SECONDS, clock.monotonic()
        while True:
            await clock.sleep(pause)
            now = clock.monotonic()
            if self.afr.state is not State.UP or not self.afr.may_heal:
                continue  # the healer wakes as soon as more children are up
            for child in sorted(self.afr.copies.up):  # a disk may have been restored in place
                self.afr.known.ask(child)
            before = marked
            with suppress(OSError):
                marked = await self.afr.crawler.marked() or set()
            recent = {gfid: at for gfid, at in self._woken.items() if gfid in marked and now - at < AGAIN_SECONDS}
            self._woken = recent
            # An object may be dirty because it is being changed right now. Count only those seen in two polls.
            stale = (marked & before) - self._left - recent.keys()
            waited = now - tried_at
            if stale or waited >= HEAL_RETRY_SECONDS or (waited >= FULL_RETRY_SECONDS and await self._gained_space()):
                self._woken |= dict.fromkeys(stale, now)
                tried_at = now
                self.afr.crawler.wake()
            await self._recheck_entry_conflicts()
            pause = LOOK_SECONDS + SECONDS_PER_PENDING * len(marked)

    async def _recheck_entry_conflicts(self) -> None:
        """Heal each directory with an entry conflict again if it has changed on any replica.

        Its pending counters stay until the operator decides, so they cannot signal a further conflict.
        """
        for directory, before in list(self._undecided.items()):
            with suppress(OSError):
                changed = await self._times_of(directory)
                if changed != before:
                    await self.afr.heal(directory)
                    if directory in self._undecided:
                        self._undecided[directory] = changed

    async def _times_of(self, directory: Gfid) -> tuple[int, ...]:
        copies = [await child.lookup(Call(), Loc(directory)) for child in self.afr.copies.children_up()]
        return tuple(copy.iatt.mtime_ns for copy in copies)

    async def _gained_space(self) -> bool:
        """Return whether any brick has gained free space since a heal hit a full disk."""
        if not self._no_room:
            return False
        before, self._free = self._free, {}
        for node in children_first(self.afr):
            if not node.below and node.state is State.UP:
                self._free[node.name] = await _free_bytes(node)
        return any(free > before.get(name, math.inf) for name, free in self._free.items())


async def _free_bytes(brick: Translator) -> int:
    with suppress(OSError):
        return (await brick.statfs(Call(), ROOT_LOC)).room
    return 0


# --- scrub throttling -------------------------------------------------------------------------------------------------

SHARE = 5
"""A scrub works 1/SHARE of the time, so that clients barely notice it."""


@define(eq=False)
class ScrubThrottle(Throttle):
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
