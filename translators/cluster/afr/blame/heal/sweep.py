"""One sweep: the passes that heal one object and its dependents, or the whole volume.

One heal may enable another, so a sweep retries what is left until a pass makes no progress.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from functools import partial
from itertools import islice, product
from typing import Protocol

import anyio
import anyio.lowlevel
import attrs
from attrs import define, field

from volgraph.graph import (
    Gfid,
)
from volgraph.graph.healing import HealItem, HealReport
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.cluster.afr.mirror.heal.history import ScrubCursor
from volgraph.translators.cluster.afr.mirror.heal.service import TurnLost
from volgraph.translators.cluster.afr.mirror.heal.throttle import Throttle
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX
from volgraph.translators.cluster.afr.mirror.report import replica_errors
from volgraph.translators.cluster.afr.mirror.scan import MISSED

from ..state import BlameMirror
from .run import ObjectResult, Result, Run, reason_for
from .runner import HealRunner
lazy from .inode import forget_moved_out_files
lazy from .renames import all_ancestors, choose_leaders, clear_move_counters, is_below
lazy from .resync import after_full_heal, before_full_heal
lazy from .scheduler import HealPipeline, HealQueue
lazy from .scrub import GROUP_MAX, can_overlap_comparisons, compare_group

log = get_logger("afr")

PASSES_MAX = 64
"""Maximum number of passes. One heal may enable another, so what a pass leaves is retried."""
BUSY_RETRY_SECONDS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
"""Retry delays of a requested heal while another process is healing all that remains."""
LOGGED_PAUSE_SECONDS = 8.0
"""The delay before which the reason for waiting is logged."""
WAITS_FOR_ANOTHER_HEALER = "%s: waiting up to a minute for another process that is healing the remaining objects"


class SweepHost(Protocol):
    """What a sweep needs from `HealDaemon`."""

    lacking: Mapping[Gfid, frozenset[int]]
    too_many_edits: Collection[Gfid]

    async def candidates(self, full: bool) -> set[Gfid]: ...
    async def healable(self, index_filter: bytes | None) -> Set[Gfid]: ...
    async def marked(self, indices: Sequence[str] = ...) -> Set[Gfid] | None: ...
    async def throttle(self, pace: Throttle, yields_turn: bool) -> None: ...
    async def yield_to_waiters(self) -> None: ...
    def publish(self, gfid: Gfid | None, compared: bool, report: HealReport) -> None: ...


@define(eq=False)
class Sweep:
    """Carries out one `Run`."""

    afr: BlameMirror
    daemon: SweepHost
    runner: HealRunner
    run: Run
    _unconfirmed: set[Gfid] = field(init=False, factory=set)
    """Objects that the concurrent comparison of a scrub has left to be healed alone."""
    _pauses: Iterator[float] = field(init=False)
    """The successive delays to wait while other processes are healing all that remains."""

    def __attrs_post_init__(self) -> None:
        self._pauses = iter(BUSY_RETRY_SECONDS if self.run.request.is_requested else ())

    async def scrub(self) -> HealReport:
        """Scrub and heal everything. If nothing remains to heal, suspect replicas are trusted again."""
        suspects = self.afr.suspects
        try:
            await before_full_heal(self.afr)
            if not suspects.rebuilding and not self.run.request.resolving:
                await attrs.evolve(self, run=self.run.with_request(is_scrub=False))._heal_batches_first()
            report = await self.heal()
            if report.waits_for_repair:
                await after_full_heal(self.afr)
        finally:
            suspects.rebuilding.clear()
        return report

    async def _heal_batches_first(self) -> None:
        """Heal the indexed small files in batches, ahead of a scrub.

        The scrub heals one file at a time and waits for the disks each time. It also finds more than the changelog
        shows, so directories are left to it. The exception is a resyncing replica, which lacks most files and needs its
        directories first.
        """
        marked = sorted(await self.daemon.marked() or ())
        if self.afr.replicas.resyncing:
            await self._pass_once(marked, None)
        else:
            queue = HealQueue(self.afr, self.run, dict.fromkeys(marked))
            while queue.overlap and queue:
                if await queue.next() is None and queue.small:
                    await self.runner.heal_batch(self.run, queue)

    async def heal(self) -> HealReport:
        """Heal the requested object or the volume, and publish the report."""
        request, results = self.run.request, self.run.results
        everything = request.is_scrub or request.resolving
        if request.gfid is None:
            await self._heal_volume(everything)
        else:
            await self._run_passes({request.gfid})
            await self._place_parked()
        if results.by_object:
            self.afr.changed()
        report = results.report()
        self.daemon.publish(request.gfid, everything, report)
        return report

    async def _heal_volume(self, everything: bool) -> None:
        run, online, index_filter = self.run, frozenset(self.afr.replicas.up), self.run.request.index_filter
        waiting = set(await (self.daemon.candidates(True) if everything else self.daemon.healable(index_filter)))
        if run.request.is_scrub:  # no entry leads to a file that was moved out of a brick
            waiting.update(await self.daemon.marked() or ())
        if run.request.is_requested:
            run.findings.to_compare.update(self.daemon.lacking)
        await self._run_passes(waiting)
        if index_filter is not None and self.afr.replicas.up - online:  # the steps below need what was hidden
            await self._run_passes(await self.daemon.candidates(False))
        if not everything and waiting and (later := await self._marked_by_glusterfs()):
            await self._run_passes(later - waiting - run.results.by_object.keys())
        await self._place_parked()
        await self._forget_moved_out_files()
        await self._break_rename_cycles()
        if run.results.moved and run.results.clean and self.afr.replicas.all_online:
            await self._clear_move_counters()
        edits = run.findings.edits
        self.daemon.too_many_edits = edits.files if edits.are_too_many(0) else ()

    async def _marked_by_glusterfs(self) -> Set[Gfid] | None:
        """Read the index again if a GlusterFS healer may be running.

        That healer fills a directory with empty files, sets their counters, and may leave them until its next crawl,
        minutes later. This heal then finds the directory already healed.
        """
        if self.afr.has_only_our_bricks or not self.afr.replicas.all_online:
            return None
        return await self.daemon.marked([MISSED])

    async def _place_parked(self) -> None:
        """Heal the directories in which other replicas have the objects that are still parked, and their ancestors.

        No changelog counter leads there if the object was moved out of band, or if a heal was killed.
        """
        run = self.run
        parked = {key: place for key, place in run.renames.misplaced.items() if place.name.startswith(PARKED_PREFIX)}
        if not parked:
            return
        elsewhere = [(other, gfid) for child, gfid in parked for other in sorted(self.afr.replicas.up - {child})]
        ancestors = await all_ancestors(self.afr, run, elsewhere)
        run.findings.to_compare |= ancestors
        await self._run_passes(ancestors | {place.parent for place in parked.values()})

    async def _forget_moved_out_files(self) -> None:
        """Give up on waiting files that were moved out of their bricks.

        The search reads the whole tree. While a directory is `stuck`, files may merely be waiting for it, so only a
        scrub searches then: it reads the tree anyway.
        """
        run = self.run
        if run.results.waiting and (run.request.is_scrub or not run.results.stuck):
            for gfid in await forget_moved_out_files(self.afr, run, run.results.waiting - run.renames.unplaced):
                run.results.waiting.discard(gfid)
                run.results.by_object.pop(gfid, None)

    async def _break_rename_cycles(self) -> None:
        """Resolve directories that wait only for each other.

        First compare every directory that contains an object without a settled location. If that does not help, let one
        replica decide.
        """
        run = self.run
        while (run.results.waiting or run.results.stuck) and self.afr.replicas.all_online:
            up, gfids = sorted(self.afr.replicas.up), run.renames.unplaced
            if run.results.stuck:
                gfids = await self._unaffected_by_conflicts(gfids)
                if not gfids:
                    return
            ancestors = await all_ancestors(self.afr, run, product(up, sorted(gfids)))
            # On a shared replica, there may be no counter on the parent of an object that another replica lacks.
            ancestors |= await all_ancestors(
                self.afr, run, product(sorted(self.afr.choice.shared), sorted(run.results.waiting))
            )
            if ancestors <= run.findings.to_compare and not await self._choose_leaders(gfids):
                return
            run.findings.to_compare |= ancestors
            await self._run_passes(ancestors | run.results.waiting)

    async def _choose_leaders(self, gfids: set[Gfid]) -> bool:
        with best_effort(log):  # the objects stay pending
            return await choose_leaders(self.afr, self.run, gfids)
        return False

    async def _unaffected_by_conflicts(self, gfids: set[Gfid]) -> set[Gfid]:
        """Return the `gfids` whose location is decided now, although split-brains are unresolved.

        Until then no path leads to them. They are those that are not at or below an entry in split-brain, and
        directories that were moved into each other.
        """
        run = self.run
        if any(run.results.result_of(gfid) is not Result.SPLIT for gfid in run.results.stuck):
            return set()
        names = {(gfid, each.name) for gfid in run.results.stuck for each in run.results.by_object[gfid].item.conflicts}
        crossed = run.renames.crossed | await all_ancestors(
            self.afr, run, product(sorted(self.afr.replicas.up), sorted(run.renames.crossed))
        )
        return {gfid for gfid in sorted(gfids) if gfid in crossed or not await is_below(self.afr, run, gfid, names)}

    async def _clear_move_counters(self) -> None:
        """Clear the counters for missed moves.

        They must stay until both directories are healed, so all other indexed objects are healed first.
        """
        run = self.run
        moved = sorted(run.results.moved)

        async def heal_the_rest() -> bool:
            await self._run_passes(await self.daemon.candidates(False))
            return run.results.clean

        try:
            await clear_move_counters(self.afr, self.afr.replicas.own_call(), moved, heal_the_rest)
        except OSError as error:
            run.results.by_object |= {
                each: ObjectResult(
                    Result.FAILED, HealItem(each, reason=reason_for(error), errors=replica_errors(error))
                )
                for each in moved
            }

    async def _run_passes(self, waiting: set[Gfid]) -> None:
        """Heal these objects and any found along the way. Retry the rest while a pass makes progress."""
        results, renames, edits = self.run.results, self.run.renames, self.run.findings.edits
        is_resumable = self.run.request.is_scrub and len(waiting) > 1
        cursor = ScrubCursor(self.afr, self.afr.replicas.own_call()) if is_resumable else None
        order = sorted(waiting) if cursor is None else [*await cursor.in_turn(waiting)]
        for _ in range(PASSES_MAX):
            await self._pass_once(order, cursor)
            to_compare_again = [results.compared_without.pop(child, ()) for child in self.afr.replicas.up]
            order = sorted(results.unhealed.union(*to_compare_again))
            has_counted_edits, edits.counting = edits.counting and bool(edits.files), False
            if not order:
                break
            is_locked_out = results.met_other_healer and not results.progressed
            if is_locked_out and (pause := next(self._pauses, None)) is not None:
                if pause == LOGGED_PAUSE_SECONDS:
                    log.warning(WAITS_FOR_ANOTHER_HEALER, self.afr.name)
                await self.afr.seams.clock.sleep(pause)
            elif not (results.progressed or has_counted_edits):
                if renames.searches_disputed or not renames.disputed:
                    break
                renames.searches_disputed = True
        if cursor is not None:
            await cursor.ended()

    async def _pass_once(self, order: Iterable[Gfid], cursor: ScrubCursor | None) -> None:
        run = self.run
        run.results.unhealed, run.results.progressed, run.results.met_other_healer = set(), False, False
        run.renames.disputed = set()
        epoch, yields = self.afr.replicas.epoch, False
        queue = HealQueue(self.afr, run, dict.fromkeys(order))
        if run.results.heal_progress is not None:
            run.results.heal_progress.begin_pass(queue)
        async with HealPipeline.heals() as heals:
            while await heals.has_next(queue) and not (yields := run.request.must_yield()):
                await anyio.lowlevel.checkpoint()  # yield, since local bricks may never suspend
                await self.daemon.throttle(run.pace, yields_turn=cursor is not None)
                each = await queue.next()
                if each is not None and queue.overlap:
                    await heals.start(each, partial(self.runner.heal_one, each, run, queue), queue.size_of_last)
                elif each is not None:
                    if cursor is not None:
                        await self.daemon.yield_to_waiters()
                        await cursor.reached(each)
                        if await self._confirm_in_sync(each, queue):
                            continue
                    await self.runner.heal_one(each, run, queue)
                elif queue.small:
                    await self.runner.heal_batch(run, queue)
        if yields:
            raise TurnLost
        if self.afr.replicas.epoch != epoch:  # membership changed, which is all that some objects wait for
            run.results.progressed = True

    async def _confirm_in_sync(self, first: Gfid, queue: HealQueue) -> bool:
        """Compare `first` and the next objects concurrently, and dequeue those in sync. Return whether `first` is.

        The others keep their places in the queue, so the scrub cursor never passes an unfinished object.
        """
        run = self.run

        def is_untried(gfid: Gfid) -> bool:
            return (
                gfid not in self._unconfirmed
                and gfid not in run.results.by_object
                and gfid not in run.findings.to_compare
            )

        if not is_untried(first) or not can_overlap_comparisons(self.afr, run):
            return False
        group = [first, *filter(is_untried, islice(queue.alone, GROUP_MAX - 1))]
        in_sync = await compare_group(self.afr, run, group)
        for gfid, is_confirmed in in_sync.items():
            if is_confirmed:
                queue.forget([gfid])
                run.record(Result.NOTHING, HealItem(gfid))
            else:
                self._unconfirmed.add(gfid)
        return in_sync.get(first, False)
