"""Heal triggers: how a long-running process notices what other clients have left unhealed.

A healer wakes by itself when a child comes back, and when a child misses one of this client's changes. But other
clients may use the same bricks. If a replica misses one of their changes and they exit before healing it, the file
would stay under-replicated.
"""

import errno
import math

from attrs import define, field

from volgraph.graph import ROOT_LOC, Call, Gfid, Loc, State, Translator, children_first
from volgraph.graph.healing import HealReport
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.common.gfid_set import GfidSet, in_steps, selected

from .assembly import Assembly

log = get_logger("afr")

FULL = (errno.ENOSPC, errno.EDQUOT)
POLL_SECONDS = 5.0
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


@define(eq=False)
class HealTrigger:
    """Polls the heal indices of one afr, and wakes its healer."""

    afr: Assembly
    _left: set[Gfid] = field(init=False, factory=set)
    """The objects that the healer could not heal."""
    _undecided: dict[Gfid, tuple[int, ...]] = field(init=False, factory=dict)
    """The directories with entry conflicts, with their mtime on each replica."""
    _no_space: set[Gfid] = field(init=False, factory=set)
    """The members of `_left` that failed because a disk was full."""
    _free: dict[str, int] = field(init=False, factory=dict)
    """The free bytes of each brick after that failure."""
    _woken: dict[float, GfidSet] = field(init=False, factory=dict)
    """The pending objects that have triggered a heal, by its time. Healed ones are dropped: their counters are new."""

    def __attrs_post_init__(self) -> None:
        self.afr.heal_listeners.append(self._on_heal)

    def _on_heal(self, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
        looked_at = self._left if gfid is None else {gfid}
        full = {item.gfid for item in report.failed if any(code in FULL for _, code in item.errors)}
        self._no_space = self._no_space - looked_at | full
        self._left = self._left - looked_at | {
            item.gfid for item in (*report.pending, *report.split_brain, *report.failed)
        }
        split = {item.gfid for item in report.split_brain if any(each.name for each in item.conflicts)}
        for directory in looked_at - split if gfid is not None else self._undecided.keys() - split:
            self._undecided.pop(directory, None)
        self._undecided |= dict.fromkeys(split - self._undecided.keys(), ())
        self._free = {}
        for woken in self._woken.values():
            woken.difference_update(item.gfid for item in report.healed)

    async def run(self) -> None:
        clock, marked = self.afr.seams.clock, GfidSet()
        pause, tried_at = POLL_SECONDS, clock.monotonic()
        while True:
            await clock.sleep(pause)
            now = clock.monotonic()
            if self.afr.state is not State.UP or not self.afr.healer.may_heal:
                continue  # the healer wakes as soon as more children are up
            for child in sorted(self.afr.replicas.up):  # a disk may have been restored in place
                self.afr.monitor.probe(child)
            if self.afr.healer.awaits_turn or self.afr.healer.is_running:
                continue  # that heal lists the indices itself, which may be huge
            marked, stale = await self._poll(marked, now)
            waited = now - tried_at
            if stale or waited >= HEAL_RETRY_SECONDS or (waited >= FULL_RETRY_SECONDS and await self._gained_space()):
                self._woken[now] = stale
                tried_at = now
                self.afr.healer.wake()
            await self._recheck_entry_conflicts()
            pause = POLL_SECONDS + SECONDS_PER_PENDING * len(marked)

    async def _poll(self, before: GfidSet, now: float) -> tuple[GfidSet, GfidSet]:
        """Return the objects that the bricks list, and those of them that should trigger a heal."""
        marked = before
        with best_effort(log):
            marked = await self.afr.healer.outstanding()
        # If one of these is listed again later, an online replica has missed it since.
        self._left = {gfid for gfid in self._left if gfid in marked or gfid in self._no_space}
        self._woken = {at: woken for at, woken in self._woken.items() if now - at < AGAIN_SECONDS}
        # An object may be dirty because it is being changed right now. Count only those seen in two polls.
        stale = await selected(marked, lambda gfid: gfid in before and gfid not in self._left)
        for woken in [*self._woken.values()]:
            await in_steps(woken.difference_update, await selected(woken, lambda gfid: gfid not in marked))
            await in_steps(stale.difference_update, woken)
        return marked, stale

    async def _recheck_entry_conflicts(self) -> None:
        """Heal each directory with an entry conflict again if it has changed on any replica.

        Its pending counters stay until the operator decides, so they cannot signal a further conflict.
        """
        for directory, before in list(self._undecided.items()):
            with best_effort(log):
                changed = await self._times_of(directory)
                if changed != before:
                    await self.afr.heal(directory)
                    if directory in self._undecided:
                        self._undecided[directory] = changed

    async def _times_of(self, directory: Gfid) -> tuple[int, ...]:
        copies = [await child.lookup(Call(), Loc(directory)) for child in self.afr.replicas.children_up()]
        return tuple(copy.iatt.mtime_ns for copy in copies)

    async def _gained_space(self) -> bool:
        """Return whether any brick has gained free space since a heal hit a full disk."""
        if not self._no_space:
            return False
        before, self._free = self._free, {}
        for node in children_first(self.afr):
            if not node.below and node.state is State.UP:
                self._free[node.name] = await _free_bytes(node)
        return any(free > before.get(name, math.inf) for name, free in self._free.items())


async def _free_bytes(brick: Translator) -> int:
    with best_effort(log):
        return (await brick.statfs(Call(), ROOT_LOC)).room
    return 0
