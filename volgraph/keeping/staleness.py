"""Triggers heals that nothing else would start.

A healer wakes by itself when a child comes back, and when a child misses one of this client's changes. But other
clients may use the same bricks. If a replica misses one of their changes and they exit before healing it, the file
would stay under-replicated.
"""

from __future__ import annotations

import errno
import math
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from volgraph.graph import ROOT_LOC, Call, Gfid, Graph, Loc, State, Translator, children_first
from volgraph.graph.lazy_attrs import define, field

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport

FULL = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))
LOOK_SECONDS = 5.0
"""How often the bricks are polled for objects with pending counters."""
SECONDS_A_MARK = 0.001
"""Added to the polling interval per pending object: one second per thousand.

The interval must not depend on how long a poll took, or a busy machine or network would delay heals by minutes.
"""
AGAIN_SECONDS = 60.0
"""The minimum time between heals triggered for one file.

A file that is written continuously is dirty at every poll, and each heal would stall the writer.
"""
ROOM_SECONDS = 30.0
"""The delay before retrying a heal that hit a full disk."""
RETRY_SECONDS = 600.0
"""How often the healer retries what it could not heal."""


def look_for_stale_copies(graph: Graph) -> None:
    """Start polling every mirror, for as long as the graph is open."""
    from volgraph.translators.cluster.afr import Afr

    for afr in graph.find(Afr):
        graph.tasks.start_daemon(Staleness(afr).run())


@define(eq=False)
class Staleness:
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
            if stale or waited >= RETRY_SECONDS or (waited >= ROOM_SECONDS and await self._has_more_room()):
                self._woken |= dict.fromkeys(stale, now)
                tried_at = now
                self.afr.crawler.wake()
            await self._look_for_more_conflicts()
            pause = LOOK_SECONDS + SECONDS_A_MARK * len(marked)

    async def _look_for_more_conflicts(self) -> None:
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

    async def _has_more_room(self) -> bool:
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
