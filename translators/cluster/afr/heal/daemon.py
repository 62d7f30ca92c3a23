"""The self-heal daemon: it finds the objects that need healing, queues them and heals them.

Candidates come from the heal indices of the bricks, or from a walk of the whole tree. One heal may enable another, so
the daemon makes several passes. An unexpected exception fails only the heal in which it occurs.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import islice, product
from typing import TypeVar

import anyio
import anyio.lowlevel
import attrs

from volgraph.graph import (
    ROOT_GFID,
    Gfid,
    Loc,
    State,
    Translator,
    fail,
)
from volgraph.graph._attrs import define, field
from volgraph.graph.errors import DAMAGED, ReplicasDiffer
from volgraph.graph.healing import Conflict, HealCode, HealItem, HealReport, NameChange, NamedPath
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.concurrency import CONCURRENCY, run_concurrently

from ..changelog import Kind
from ..listing import PARKED_PREFIX
from ..read.inspection import ABSENT
from ..read.lookup import lookup
from ..reconcile.inode import detect_restored_counters, examine_contents, mark_verified
from ..reconcile.policy import Policy
from ..replicas import QUICK_BYTES_MAX
from ..report import replica_errors
from ..scan import MISSED, UNDER_CHANGE, GfidLocator, drop_from_indices, path_of_directory, walk
from .batch import BATCH_SECONDS, heal_batch
from .conflict_copies import prune_conflict_copies
from .context import (
    NAMES_IN_MESSAGE,
    Damaged,
    HealBlocked,
    HealBusy,
    HealContext,
    HealDeferred,
    HealedFile,
    MembershipChanged,
    Result,
    Run,
    SplitBrain,
    name_in_report,
    never,
    nothing,
)
from .data import keep_edits, run_shielded
from .entry import heal_one_entry, settle_in_doubt
from .history import ScrubCursor, heal_ended
from .inode import forget_moved_out_files, heal_object
from .pending import copies_with_counters, is_conflict
from .renames import (
    all_ancestors,
    ancestors_on,
    choose_leaders,
    clear_move_counters,
    forget_relocated,
    has_move_counters,
    is_below,
    unplaced_objects,
)
from .replica_count import NumberOfCopies, give_up_unfinished, remove_surplus, want_copies
from .resync import after_full_heal, before_full_heal
from .scheduler import HealPipeline, HealQueue
from .scrub import GROUP_MAX, bytes_to_read, can_overlap_comparisons, compare_group
from .service import HealService, OnHealed, ignore
from .throttle import HealProgress, Throttle

log = get_logger("afr")

R = TypeVar("R")


PASSES_MAX = 64
"""Maximum number of passes. One heal may enable another, so what a pass leaves is retried."""
BUSY_RETRY_SECONDS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
"""Retry delays of a requested heal while another process is healing all that remains."""
LOGGED_PAUSE_SECONDS = 8.0
"""The delay before which the reason for waiting is logged."""
WAITS_FOR_ANOTHER_HEALER = (
    "waiting up to a minute for another process that is healing the remaining objects\n"
    "hint: if a process that uses the volume is suspended (Ctrl-Z, a debugger), resume it (fg, kill -CONT) or stop it"
)
FENCE_SECONDS = 2.0
"""How long a requested heal waits for fenced replicas. The caller's last fop may have fenced a distant one."""
PLACING_ROUNDS = 3
"""How many times a waiting caller heals the ancestors of an object whose location differs between replicas."""


@define(eq=False)
class HealSweep(Run):
    """The state and results of one heal of many objects."""

    outcome: dict[Gfid, tuple[Result, HealItem]] = field(factory=dict)
    """The result of each object's last heal. Objects that needed none are omitted."""
    moved: set[Gfid] = field(factory=set)
    """Objects whose counters say that a replica missed a move."""
    unhealed: set[Gfid] = field(factory=set)
    """Objects that the current pass has left unhealed."""
    waiting: set[Gfid] = field(factory=set)
    """Objects that are unhealed only because other directories must be healed first."""
    stuck: set[Gfid] = field(factory=set)
    """Directories that are unhealed for any other reason."""
    unconfirmed: set[Gfid] = field(factory=set)
    """Objects that the concurrent comparison of a scrub has left to be healed alone."""
    compared_without: dict[int, set[Gfid]] = field(factory=dict)
    """By replica, the objects that a scrub compared while it was offline. They are compared again if it returns."""
    progressed: bool = False
    """True if the current pass has made progress, even on a part of an object."""
    met_other_healer: bool = False
    """True if the current pass has skipped an object that another process is healing."""
    pauses: Iterator[float] = field(factory=lambda: iter(()))
    """The successive delays to wait while other processes are healing all that remains."""
    on_healed: OnHealed = ignore
    """Called with each object as soon as it is healed."""
    listed: float = math.inf
    """Once `outcome` has this many items, further healed objects are only counted."""
    unlisted: int = 0
    fault: str = ""
    """A message about the healer's last internal error."""

    @property
    def clean(self) -> bool:
        return all(result is Result.HEALED for result, _ in self.outcome.values())

    def note(self, result: Result, item: HealItem) -> None:
        """Record the result of healing one object."""
        gfid = item.gfid
        if gfid in self.outcome:  # an earlier pass did part of the work
            before = self.outcome[gfid][1]
            item.removed, item.came_back = before.removed + item.removed, before.came_back + item.came_back
        self.pace.account_bytes()
        if self.heal_progress is not None:
            self.heal_progress.is_done(gfid, succeeded=result in (Result.HEALED, Result.NOTHING, Result.GONE))
        if result is Result.HEALED:
            self.progressed = True
            self.made.pop(gfid, None)
            self.unhealed.discard(gfid)
            self.on_healed(item)
        if result in (Result.PENDING, Result.FAILED, Result.SPLIT):
            self.unhealed.add(gfid)
        if result is Result.HEALED and len(self.outcome) >= self.listed:
            self.outcome.pop(gfid, None)
            self.unlisted += 1
        elif result not in (Result.NOTHING, Result.GONE):
            self.outcome[gfid] = (result, item)
        elif gfid in self.outcome and self.outcome[gfid][0] is not Result.HEALED:
            del self.outcome[gfid]


@define(eq=False)
class HealDaemon(HealService):
    """The healer of an afr whose changelog decides between replicas."""

    _came_back_before: dict[Gfid, tuple[NameChange, ...]] = field(init=False, factory=dict)
    """By directory, entries of an old disk that a lookup has restored, kept for the daemon to report."""
    _groups: dict[tuple[str, ...], tuple[str, ...]] = field(init=False, factory=dict)
    """Interned tuples of replica names, for reports."""
    _too_many_edits: Collection[Gfid] = field(init=False, default=())
    """The files edited out of band, if the last volume-wide heal found too many."""
    _being_compared: set[Gfid] = field(init=False, factory=set)

    @property
    def may_heal(self) -> bool:
        return self.afr.may_heal

    async def _heal_in_background(self, listed: float) -> HealReport:
        return await self.heal(None, bool(self.afr.suspects.children), listed=listed, may_exit_soon=self._may_exit_soon)

    async def heal_on_request(
        self, gfid: Gfid | None, full: bool, policy: Policy | None, name: bytes, told: OnHealed, pace: Throttle | None
    ) -> HealReport:
        report = await self.heal(gfid, full, policy, name, told, pace, waits_for_others=True)
        if gfid is None and report.failed and await self.drop_unwanted_copies(report.failed, full):
            healed, report = report.healed, await self.heal(None, full, policy, name, told, pace)
            report.healed[:0] = healed
        if gfid is None and report.clean:
            await self.apply_replica_counts(report, full, told, pace)
        return report

    async def candidates(self, full: bool, on: Collection[int] | None = None) -> set[Gfid]:
        """Return the objects that may need healing.

        If `full` is set or a child keeps no index, that is every object on any child. `on` selects the children to ask;
        the default is those online.
        """
        found = None if full else await self.marked(on=on)
        if found is None:
            return await self._whole_tree(on)
        self.lacking = {}
        return found

    async def finish_interrupted(self) -> None:
        """Heal the objects that a killed process was changing.

        Otherwise a reader could see the old state now and the new one after a later heal. There are few such objects,
        and this does not wait for other heals.
        """
        for gfid in sorted(await self.marked([UNDER_CHANGE]) or ()):
            with self.faults.as_errors(gfid):
                await self._heal(gfid, HealSweep())

    async def _whole_tree(self, on: Collection[int] | None = None) -> set[Gfid]:
        """Return every object that any child has."""
        afr, found, lacking = self.afr, {ROOT_GFID}, dict[Gfid, frozenset[int]]()

        def skips(child: Translator, error: OSError) -> bool:
            """Skip errors that concern one directory. The heal of that directory reports them."""
            if error.errno == errno.ENOTCONN:  # one disk of a pool is offline, perhaps behind a server
                return child.state is State.UP and afr.replicas.index[child] in afr.replicas.up
            # A unify has lost a file, a mount hides the directory, or it is another user's.
            return error.errno in (*DAMAGED, errno.EIO, errno.EXDEV, errno.EACCES)

        children = afr.replicas.children_up if on is None else [afr.children[child] for child in sorted(on)]
        next_level, seen = {ROOT_GFID: 0}, {ROOT_GFID}

        async def list_directory(gfid: Gfid) -> None:
            directory = await anext(walk(children, afr.replicas.own_call(), gfid, skips))
            below = {
                iatt.gfid: bytes_to_read(iatt) for iatt in directory.objects if iatt.is_dir and iatt.gfid not in seen
            }
            next_level.update(below)
            seen.update(below)
            everything = {iatt.gfid for iatt in directory.objects}
            found.update(everything)
            for child, entries in directory.listings.items() if afr.choice.shared else ():
                if {entry.iatt.gfid for entry in entries if entry.iatt is not None} < everything:
                    lacking[directory.gfid] = lacking.get(directory.gfid, frozenset()) | {afr.replicas.index[child]}

        while next_level:
            level, next_level = next_level, {}
            await run_concurrently(list_directory, level, CONCURRENCY if afr.servers else 1, size=level.__getitem__)
        self.lacking = lacking
        return found

    async def heal(
        self,
        gfid: Gfid | None,
        full: bool,
        policy: Policy | None = None,
        name: bytes = b"",
        on_healed: OnHealed = ignore,
        pace: Throttle | None = None,
        listed: float = math.inf,
        may_exit_soon: Callable[[], bool] = never,
        waits_for_others: bool = False,
    ) -> HealReport:
        """Heal one object, or all if `gfid` is None, until a pass makes no more progress.

        Heals run one at a time, since concurrent ones would only contend for each other's locks. A scrub may take days,
        so it yields to waiting heals after each object, or group of small ones.

        - `policy` is the operator's decision about the entry `name` of directory `gfid`, or about all split-brains.
        - `on_healed` is called with each object as soon as it is healed. The report lists at most `listed` of them.
        - `may_exit_soon` returns whether the process may exit at any moment; see `require_time`.
        - `waits_for_others` means that the operator wants everything healed, including what another process is healing
          now.
        """

        pace = pace or Throttle()

        def new_run() -> HealSweep:
            usual = self._configured_policy()
            run = HealSweep(
                thorough=full, policy=policy or usual, resolving=policy is not None, name=name, on_healed=on_healed
            )
            run.about, run.default_policy = gfid, usual
            run.may_exit_soon, run.is_requested = may_exit_soon, waits_for_others
            run.pauses = iter(BUSY_RETRY_SECONDS if waits_for_others else ())
            run.pace, run.heal_progress, run.listed = pace, self.heal_progress if gfid is None else None, listed
            run.edits.counting, run.edits.too_many_before = gfid is None, self._too_many_edits
            return run

        async with self._my_turn():
            if waits_for_others:
                await self.afr.fencing.until_unfenced(FENCE_SECONDS)
            if gfid is not None:
                with self.faults.as_errors(gfid), self.afr.fencing.without_fencing():
                    return await self._heal(gfid, new_run())
            try:
                with self.faults.as_errors("the volume"), self.afr.fencing.without_fencing():
                    return await self._heal_everything(new_run, full, pace)
            except OSError as error:
                self._set_trouble(f"failed: {error.strerror}")
                raise

    def _configured_policy(self) -> Policy:
        return Policy.parse(self.afr.favorite_child_policy, [child.name for child in self.afr.children])

    async def _heal_everything(self, new_run: Callable[[], HealSweep], full: bool, pace: Throttle) -> HealReport:
        being_filled, behind = self.afr.resync_markers.under_way(), self.afr.outdated.being_healed()
        self.heal_progress = HealProgress(self.afr.seams.clock, pace)
        run = new_run()
        try:
            report = await (self._heal_fully(run) if full else self._heal(None, run))
        finally:
            self.heal_progress = None
        self.afr.outdated.healed(behind, report)
        await self.afr.resync_markers.end_if_resynced(being_filled, report, compared=full)
        self._set_trouble(f"failed: {run.fault}" if run.fault else "")
        if report.healed or full:
            marked = await self.marked() if report.split_brain else None
            undecided = [item.gfid for item in report.split_brain if item.gfid not in (marked or ())]
            await heal_ended(self.afr, full and self.afr.replicas.all_online, undecided)
            await prune_conflict_copies(self.afr)
        self.afr.replicas.awaiting_split.clear()
        return report

    async def _yield_to_waiters(self) -> None:
        """Let waiting heals run first.

        Not while a suspect replica is being rebuilt: another scrub must not start then, because its end would declare
        that replica complete.
        """
        if self._turn.statistics().tasks_waiting and not self.afr.suspects.rebuilding:
            async with self._turn_released():
                pass

    async def _rest(self, run: HealSweep, yields_turn: bool) -> None:
        """Throttle the heal, letting other heals run during the pause if `yields_turn`.

        A background scrub may pause for a minute after a large file. Changes that a replica is known to have missed
        must not wait for that.
        """
        if not yields_turn or self.afr.suspects.rebuilding:
            await run.pace.rest(self.afr)
            return
        async with self._turn_released():
            await run.pace.rest(self.afr)

    async def _heal_fully(self, run: HealSweep) -> HealReport:
        """Scrub and heal everything. If nothing remains to heal, suspect replicas are trusted again."""
        suspects = self.afr.suspects
        try:
            await before_full_heal(self.afr)
            if not suspects.rebuilding and not run.resolving:
                await self._heal_batches_first(run)
            report = await self._heal(None, run)
            if report.waits_for_repair:
                await after_full_heal(self.afr)
        finally:
            suspects.rebuilding.clear()
        return report

    async def _heal_batches_first(self, run: HealSweep) -> None:
        """Heal the indexed small files in batches, ahead of a scrub.

        The scrub heals one file at a time and waits for the disks each time. It also finds more than the changelog
        shows, so directories are left to it. The exception is a resyncing replica, which lacks most files and needs its
        directories first.
        """
        run.thorough, marked = False, sorted(await self.marked() or ())
        if self.afr.replicas.resyncing:
            await self._pass_once(run, marked, None)
        else:
            queue = HealQueue(self.afr, run, dict.fromkeys(marked))
            while queue.overlap and queue:
                if await queue.next() is None and queue.small:
                    await self._heal_batch(run, queue)
        run.thorough = True

    async def _heal(self, gfid: Gfid | None, run: HealSweep) -> HealReport:
        everything = run.thorough or run.resolving
        waiting = {gfid} if gfid is not None else await self.candidates(everything)
        if gfid is None and run.thorough:  # no entry leads to a file that was moved out of a brick
            waiting |= await self.marked() or set()
        run.suspicious.update(self.lacking if gfid is None and run.is_requested else ())
        await self._run_passes(run, waiting)
        if gfid is None and not everything and waiting and (later := await self._marked_by_glusterfs()):
            await self._run_passes(run, later - waiting - run.outcome.keys())
        if hidden := {place.parent for place in run.misplaced.values() if place.name.startswith(PARKED_PREFIX)}:
            homes = await self._parents_of_parked(run)
            run.suspicious |= homes
            await self._run_passes(run, homes | hidden)
        if gfid is None:
            await self._forget_moved_out_files(run)
            await self._break_rename_cycles(run)
        if run.moved and gfid is None and run.clean and self.afr.replicas.all_online:
            await self._clear_move_counters(run)
        if gfid is None:
            self._too_many_edits = run.edits.files if run.edits.are_too_many(0) else ()
        if run.outcome:
            self.afr.changed()
        report = _report(run.outcome.values())
        report.unlisted = run.unlisted
        self._publish(gfid, everything, report)
        return report

    async def _marked_by_glusterfs(self) -> set[Gfid] | None:
        """Read the index again if a GlusterFS healer may be running.

        That healer fills a directory with empty files, sets their counters, and may leave them until its next crawl,
        minutes later. This heal then finds the directory already healed.
        """
        if self.afr.has_only_our_bricks or not self.afr.replicas.all_online:
            return None
        return await self.marked([MISSED])

    async def _parents_of_parked(self, run: HealSweep) -> set[Gfid]:
        """Return the directories in which other replicas have the objects that are still parked, and their ancestors.

        No changelog counter leads there if the object was moved out of band, or if a heal was killed.
        """
        hidden = [key for key, place in run.misplaced.items() if place.name.startswith(PARKED_PREFIX)]
        shown = [(child, gfid) for hiding, gfid in hidden for child in sorted(self.afr.replicas.up - {hiding})]
        return await all_ancestors(self.afr, run, shown)

    async def _forget_moved_out_files(self, run: HealSweep) -> None:
        """Give up on waiting files that were moved out of their bricks.

        The search reads the whole tree. While a directory is `stuck`, files may merely be waiting for it, so only a
        scrub searches then: it reads the tree anyway.
        """
        if run.waiting and (run.thorough or not run.stuck):
            for gfid in await forget_moved_out_files(self.afr, run, run.waiting - unplaced_objects(run)):
                run.waiting.discard(gfid)
                run.outcome.pop(gfid, None)

    async def _break_rename_cycles(self, run: HealSweep) -> None:
        """Resolve directories that wait only for each other.

        First compare every directory that contains an object without a settled location. If that does not help, let one
        replica decide.
        """
        up = sorted(self.afr.replicas.up)
        while (run.waiting or run.stuck) and len(up) == len(self.afr.children):
            gfids = unplaced_objects(run)
            if run.stuck:
                gfids = await self._beside_conflicts(run, gfids)
                if not gfids:
                    return
            homes = await all_ancestors(self.afr, run, product(up, sorted(gfids)))
            # On a shared replica, there may be no counter on the parent of an object that another replica lacks.
            homes |= await all_ancestors(self.afr, run, product(sorted(self.afr.choice.shared), sorted(run.waiting)))
            if homes <= run.suspicious and not await choose_leaders(self.afr, run, gfids):
                return
            run.suspicious |= homes
            await self._run_passes(run, homes | run.waiting)
            up = sorted(self.afr.replicas.up)

    async def _beside_conflicts(self, run: HealSweep, gfids: set[Gfid]) -> set[Gfid]:
        """Return the `gfids` whose location is decided now, although split-brains are unresolved.

        Until then no path leads to them. They are those that are not at or below an entry in split-brain, and
        directories that were moved into each other.
        """
        if any(gfid not in run.outcome or run.outcome[gfid][0] is not Result.SPLIT for gfid in run.stuck):
            return set()
        names = {(gfid, each.name) for gfid in run.stuck for each in run.outcome[gfid][1].conflicts}
        crossed = run.crossed | await all_ancestors(
            self.afr, run, product(sorted(self.afr.replicas.up), sorted(run.crossed))
        )
        return {gfid for gfid in sorted(gfids) if gfid in crossed or not await is_below(self.afr, run, gfid, names)}

    async def _clear_move_counters(self, run: HealSweep) -> None:
        """Clear the counters for missed moves.

        They must stay until both directories are healed, so all other indexed objects are healed first.
        """
        moved = sorted(run.moved)

        async def heal_the_rest() -> bool:
            await self._run_passes(run, await self.candidates(False))
            return run.clean

        try:
            await clear_move_counters(self.afr, self.afr.replicas.own_call(), moved, heal_the_rest)
        except OSError as error:
            run.outcome |= {
                each: (Result.FAILED, HealItem(each, reason=_failure(error), errors=replica_errors(error)))
                for each in moved
            }

    async def _run_passes(self, run: HealSweep, waiting: set[Gfid]) -> None:
        """Heal these objects and any found along the way. Retry the rest while a pass makes progress."""
        comparison = ScrubCursor(self.afr, self.afr.replicas.own_call()) if run.thorough and len(waiting) > 1 else None
        order = sorted(waiting) if comparison is None else await comparison.in_turn(waiting)
        for _ in range(PASSES_MAX):
            await self._pass_once(run, order, comparison)
            again = run.unhealed.union(*(run.compared_without.pop(child, ()) for child in self.afr.replicas.up))
            order, counted = sorted(again), run.edits.counting and bool(run.edits.files)
            run.edits.counting = False
            if not order:
                break
            if run.met_other_healer and not run.progressed and (pause := next(run.pauses, None)) is not None:
                if pause == LOGGED_PAUSE_SECONDS:
                    log.warning("%s: %s", self.afr.name, WAITS_FOR_ANOTHER_HEALER)
                await self.afr.seams.clock.sleep(pause)
            elif not (run.progressed or counted):
                if run.searches_places or not run.with_two_places:
                    break
                run.searches_places = True
        if comparison is not None:
            await comparison.ended()

    async def _pass_once(self, run: HealSweep, order: Iterable[Gfid], comparison: ScrubCursor | None) -> None:
        run.unhealed, run.progressed, run.with_two_places, run.met_other_healer = set(), False, set(), False
        epoch = self.afr.replicas.epoch
        queue = HealQueue(self.afr, run, dict.fromkeys(order))
        if run.heal_progress is not None:
            run.heal_progress.begin_pass(queue)
        async with HealPipeline.heals() as heals:
            while await heals.has_next(queue):
                await anyio.lowlevel.checkpoint()  # yield, since local bricks may never suspend
                await self._rest(run, yields_turn=comparison is not None)
                each = await queue.next()
                if each is not None and queue.overlap:
                    await heals.start(each, partial(self._heal_one, each, run, queue), queue.size_of_last)
                elif each is not None:
                    if comparison is not None:
                        await self._yield_to_waiters()
                        await comparison.reached(each)
                        if await self._confirm_in_sync(each, run, queue):
                            continue
                    await self._heal_one(each, run, queue)
                elif queue.small:
                    await self._heal_batch(run, queue)
        if self.afr.replicas.epoch != epoch:  # membership changed, which is all that some objects wait for
            run.progressed = True

    async def _confirm_in_sync(self, first: Gfid, run: HealSweep, queue: HealQueue) -> bool:
        """Compare `first` and the next objects concurrently, and dequeue those in sync. Return whether `first` is.

        The others keep their places in the queue, so the scrub cursor never passes an unfinished object.
        """

        def is_untried(gfid: Gfid) -> bool:
            return gfid not in run.unconfirmed and gfid not in run.outcome and gfid not in run.suspicious

        if not is_untried(first) or not can_overlap_comparisons(self.afr, run):
            return False
        group = [first, *filter(is_untried, islice(queue.alone, GROUP_MAX - 1))]
        in_sync = await compare_group(self.afr, run, group)
        for gfid, is_confirmed in in_sync.items():
            if is_confirmed:
                queue.forget([gfid])
                run.note(Result.NOTHING, HealItem(gfid))
            else:
                run.unconfirmed.add(gfid)
        return in_sync.get(first, False)

    async def _heal_batch(self, run: HealSweep, queue: HealQueue) -> None:
        """Heal a batch of small files."""
        waiting = list(queue.small)
        try:
            healed, left = await run_shielded(self.afr, heal_batch(self.afr, run, queue.small), lambda: BATCH_SECONDS)
        except OSError:
            raise
        except Exception as fault:
            self.faults.report(fault, "a batch of small files")
            healed, left = [], [gfid for gfid in waiting if gfid not in queue.small]
        queue.alone.update(dict.fromkeys(left))
        self._note_files(healed, run)

    def _note_files(self, healed: Iterable[HealedFile], run: HealSweep) -> None:
        @cache
        def named(children: frozenset[int]) -> tuple[str, ...]:
            return self._named(tuple(name_in_report(self.afr, child) for child in sorted(children)))

        for file in healed:
            path = run.path_of(file.gfid)
            run.note(Result.HEALED, HealItem(file.gfid, named(file.sinks), named(file.sources), path=path))
            run.names.pop(file.gfid, None)  # the item has its path, and a file is never an ancestor

    async def _heal_one(
        self, gfid: Gfid, run: HealSweep, queue: HealQueue, before_sync: Callable[[], None] = nothing
    ) -> None:
        """Heal one object, and add to `queue` the objects that need healing as a result."""
        # The attributes in replies to changes are not used.
        call = attrs.evolve(self.afr.replicas.own_call(), attributes=False)
        healing = HealContext(self.afr, gfid, call, run, before_sync=before_sync, on_healed_along=queue.forget)
        reason, conflicts, damaged = "", tuple[Conflict, ...](), frozenset[int]()
        code, errors = HealCode.NONE, tuple[tuple[str, int], ...]()
        run.waiting.discard(gfid)
        run.stuck.discard(gfid)
        run.unfilled.pop(gfid, None)
        try:
            result = await run_shielded(self.afr, heal_object(healing, queue.add), lambda: healing.seconds_left)
        except HealDeferred as error:
            result, reason, errors = Result.PENDING, str(error), replica_errors(error)
            run.met_other_healer = run.met_other_healer or isinstance(error, HealBusy)
            if isinstance(error, HealBlocked):
                code = HealCode.BLOCKED
                run.waiting.add(gfid)
        except SplitBrain as error:
            result, reason, conflicts = Result.SPLIT, str(error), error.conflicts
        except Damaged as error:
            result, reason, damaged = Result.FAILED, error.reason, error.copies
            code = HealCode.DAMAGED
        except OSError as error:
            result, reason, errors = Result.FAILED, _failure(error), replica_errors(error)
        except Exception as fault:
            run.fault = self.faults.report(fault, run.path_of(gfid) or gfid)
            result, reason = Result.FAILED, run.fault
        except anyio.get_cancelled_exc_class():  # a short command is exiting; the next heal could not report this
            if came_back := healing.name_changes()[1]:
                self._log_reappeared(run.path_of(gfid), came_back)
            raise
        self._note_files(healing.created_files, run)
        item = self._item(healing)
        item.damaged = self._named(tuple(map(healing.name, sorted(damaged))))
        item.blamed = self._named(tuple(sorted({*item.blamed, *item.damaged})))
        item.came_back = (*self._came_back_before.pop(gfid, ()), *item.came_back)
        if result in (Result.HEALED, Result.SPLIT):
            remarks = run.remarks.pop(gfid, [])[:NAMES_IN_MESSAGE]
            if result is Result.HEALED:
                reason = "; ".join(filter(None, (healing.because, *remarks)))
            # Log the remarks unless they appear in a report that the operator reads.
            if remarks and not (result is Result.HEALED and run.is_requested):
                await self._log_remarks(gfid, remarks, item.path)
        if item.came_back and not run.is_requested:
            self._log_reappeared(item.path or await path_of_directory(self.afr, gfid), item.came_back)
        item.reason, item.conflicts, item.code, item.errors = reason, conflicts, code, errors
        run.note(result, item)
        if run.thorough and result in (Result.NOTHING, Result.HEALED):
            for child in healing.away:
                run.compared_without.setdefault(child, set()).add(gfid)
        if gfid in run.unhealed and gfid not in run.waiting and healing.may_be_directory:
            run.stuck.add(gfid)
        run.progressed = run.progressed or healing.progress
        if has_move_counters(healing):
            run.moved.add(gfid)
        elif result in (Result.GONE, Result.NOTHING) and not run.thorough:
            await drop_from_indices(self.afr, gfid, exists=result is Result.NOTHING)

    async def _log_remarks(self, gfid: Gfid, remarks: Sequence[str], path: bytes | None = None) -> None:
        """Log the remarks of a heal whose report nobody reads, such as a conflict copy that was saved."""
        path = path or await path_of_directory(self.afr, gfid) or b"a directory"
        log.warning("%s has healed %s (%s)", self.afr.name, os.fsdecode(path), "; ".join(remarks[:NAMES_IN_MESSAGE]))

    def _log_reappeared(self, directory: bytes | None, came_back: Sequence[NameChange]) -> None:
        """Log entries that reappeared, since nobody reads the report of a background heal."""
        path = os.fsdecode(directory or b"a directory")
        names = ", ".join(repr(os.fsdecode(each.path)) for each in came_back[:NAMES_IN_MESSAGE])
        more = len(came_back) - NAMES_IN_MESSAGE
        listed = f"{names} and {more:,} more" if more > 0 else names
        log.warning(
            "%s: in %s, the heal restored %s\nhint: remove again any entry that was removed on purpose",
            self.afr.name,
            path,
            listed,
        )

    def _item(self, healing: HealContext) -> HealItem:
        """Build the report item of an object. Its `sources` are the replicas that were not blamed."""
        blamed, sources = healing.roles()
        removed, came_back = healing.name_changes()
        return HealItem(
            healing.gfid,
            self._named(tuple(map(healing.name, sorted(blamed)))),
            self._named(tuple(map(healing.name, sorted(sources)))),
            path=healing.run.path_of(healing.gfid),
            removed=removed,
            came_back=came_back,
        )

    def _named(self, copies: tuple[str, ...]) -> tuple[str, ...]:
        """Intern a tuple of replica names. A report may have a million items."""
        return self._groups.setdefault(copies, copies)

    async def examine(self, gfid: Gfid) -> bool:
        """Return whether one copy of this file was edited out of band.

        An edit is journaled before a client reads one copy and writes to all. Also returns False if the check is not
        possible now.
        """
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        try:
            with self.faults.as_errors(gfid):
                await healing.inspect()
                async with healing.holding(Kind.DATA):
                    await healing.inspect()
                    await examine_contents(healing, quick=True)
                    await detect_restored_counters(healing, quick=True)
                    self.afr.replicas.uncompared.discard(gfid)
                    await healing.inspect()
        except (OSError, HealDeferred, SplitBrain):
            return False
        if healing.followed:
            await self._follow(healing)
        return healing.followed or healing.marked(Kind.DATA)

    async def compare(self, gfid: Gfid) -> None:
        """Compare the whole contents of a file while a caller waits, and blame the replicas that differ or are corrupt.

        Does nothing while a replica is offline. Raises EBUSY if the comparison has to wait.
        """
        await self._retry_with_online(partial(self._compare, gfid))

    async def _compare(self, gfid: Gfid) -> None:
        if not self.afr.replicas.all_online:
            return
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        await healing.inspect()
        if len(healing.found) == len(healing.members):  # otherwise it was removed, or awaits a heal
            async with healing.holding(Kind.DATA, waits=True):
                await healing.inspect()
                await examine_contents(healing)
                await mark_verified(healing)
        self.afr.replicas.unverified.pop(gfid, None)

    def compare_soon(self, gfid: Gfid) -> None:
        """Compare a file in the background, and heal it. A replica has reported corruption to a reader."""

        async def compare() -> None:
            with suppress(OSError):
                await self.compare(gfid)
                self.wake()
            self._being_compared.discard(gfid)

        if gfid not in self._being_compared:
            self._being_compared.add(gfid)
            self.afr.tasks.start(compare())

    async def _follow(self, edited: HealContext) -> None:
        """Propagate an out-of-band edit while a caller waits. A large file is left to the background heal."""
        if edited.size > QUICK_BYTES_MAX:
            self.wake()
            return
        healing = HealContext(self.afr, edited.gfid, edited.call, Run(suspicious={edited.gfid}))
        healing.followed = True
        # The other copies are already blamed, so the next heal continues after a failure.
        with suppress(OSError, HealDeferred, SplitBrain), self.faults.as_errors(edited.gfid):
            await heal_object(healing, ignore)

    async def keep_edits(self, gfid: Gfid) -> None:
        """Before a file is removed, save the out-of-band edits made on a replica that was offline as conflict copies.

        Raises EBUSY if this has to wait, and other errors if it cannot be done.
        """
        await self._retry_with_online(partial(self._keep_edits, gfid))

    async def _keep_edits(self, gfid: Gfid) -> None:
        healing, found = HealContext(self.afr, gfid, self.afr.replicas.own_call(), some_copies=True), list[Gfid]()
        await healing.inspect()
        if healing.marked(Kind.DATA):
            async with healing.holding(Kind.DATA, waits=True):
                await healing.inspect()
                await keep_edits(healing, found.append)
        if found:
            self.wake()

    async def want_copies(self, gfid: Gfid, number: int) -> None:
        """Raise the replica count of a file to `number` before it gets a name that requires that many.

        The missing copies are blamed. A small file is copied immediately, a large one in the background. Raises EBUSY
        if this has to wait.
        """
        if not await self._retry_with_online(partial(want_copies, self.afr, gfid, number)):
            return
        healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
        # The copies are already blamed, so the next heal continues after a failure.
        with suppress(OSError, HealDeferred, SplitBrain), self.faults.as_errors(gfid):
            await healing.inspect()
            if healing.size <= QUICK_BYTES_MAX:
                await heal_object(healing, ignore)
                return
        self.wake()

    async def _retry_with_online(self, work: Callable[[], Awaitable[R]]) -> R:
        """Run `work` for a waiting caller, and retry without any replica that goes offline or loses the object.

        The caller would not have noticed had the replica gone earlier. Raises EBUSY if the work has to wait.
        """
        may_go = len(self.afr.children)
        while True:
            may_go -= 1
            try:
                with self.faults.as_errors("an object that a client is waiting for"):
                    return await work()
            except (HealDeferred, SplitBrain, OSError) as error:
                why = error if isinstance(error, OSError) else error.__cause__
                if may_go and isinstance(why, OSError) and why.errno in (errno.ENOTCONN, *ABSENT):
                    continue
                if isinstance(error, OSError):
                    raise
                raise fail(errno.EBUSY, str(error)) from None

    async def apply_replica_counts(
        self, report: HealReport, compares: bool, on_healed: OnHealed, pace: Throttle | None
    ) -> None:
        """After a clean heal, give each file its configured replica count and add the results to `report`.

        Unless `compares` is set, this is done only if the configuration has changed.
        """
        with self.faults.as_errors("the replica counts"):
            await self._apply_replica_counts(report, compares, on_healed, pace)

    async def drop_unwanted_copies(self, failed: Sequence[HealItem], compares: bool) -> bool:
        """Drop the unfinished copies of `failed` files that a lowered replica count no longer requires.

        Called after a heal has failed for those files. Return whether any copy was dropped.
        """
        numbers, any_given_up = NumberOfCopies(self.afr), False
        with suppress(OSError):  # the report already shows the error
            if self.afr.wanted_copies.everywhere or (await numbers.is_settled() and not compares):
                return False
            wrong = await numbers.wrong()
            for item in failed:
                if (file := wrong.get(item.gfid)) is not None and file.has_surplus(len(self.afr.children)):
                    with suppress(HealDeferred):
                        any_given_up |= await give_up_unfinished(self.afr, item.gfid, file.wanted)
        return any_given_up

    async def _apply_replica_counts(
        self, report: HealReport, compares: bool, on_healed: OnHealed, pace: Throttle | None
    ) -> None:
        numbers = NumberOfCopies(self.afr)
        if await numbers.is_settled() and (self.afr.wanted_copies.everywhere or not compares):
            return
        wrong = await numbers.wrong()
        missing = [gfid for gfid, file in wrong.items() if any(child < file.wanted for child in file.file_arbiters)]
        if wrong:
            await numbers.unsettled()
        for gfid in missing:
            try:
                await want_copies(self.afr, gfid, wrong[gfid].wanted)
            except HealDeferred as error:
                report.pending.append(HealItem(gfid, reason=str(error)))
        if missing:
            report.add(await self.heal(None, False, on_healed=on_healed, pace=pace))
        if report.clean:
            surplus = {gfid: file.wanted for gfid, file in wrong.items() if file.has_surplus(len(self.afr.children))}
            await self._remove_surplus(report, surplus, on_healed)
        if report.clean:
            await numbers.settled()

    async def _remove_surplus(self, report: HealReport, surplus: Mapping[Gfid, int], on_healed: OnHealed) -> None:
        """Remove surplus copies. `surplus` maps each file to the number of copies to keep."""
        away = [child.name for number, child in enumerate(self.afr.children) if number not in self.afr.replicas.up]
        if surplus and away:
            why = f"surplus copies are kept until {' and '.join(away)} is online"
            report.pending.append(HealItem(ROOT_GFID, reason=why, path=NamedPath(b"/")))
            return
        for gfid, number in surplus.items():
            item = HealItem(gfid)
            try:
                removed = await remove_surplus(self.afr, gfid, number)
            except (HealDeferred, OSError) as error:
                item.reason, item.errors = _failure(error), replica_errors(error)
                (report.pending if isinstance(error, HealDeferred) else report.failed).append(item)
                continue
            if removed:  # otherwise the replicas merely disagreed about the arbiters
                item.reason = f"copy removed from {' and '.join(map(self.afr.replicas.name_of, sorted(removed)))}"
                report.healed.append(item)
                on_healed(item)

    async def settle(self, directory: Gfid, name: bytes, frees: bool = False) -> bool:
        """Heal one directory entry, or all if `name` is empty, while a caller waits.

        This is needed if replicas have different objects at the name, or if too few have it. Contents follow in the
        background. `frees` means that the caller is about to change the entry. Return False if nothing changed or the
        heal is not possible now.
        """
        return await self._settle(Run(), directory, name, frees)

    async def settle_ancestors(self, directory: Gfid) -> None:
        """Call `settle` for each component of the path to a directory that a replica lacks."""
        parent, call = ROOT_GFID, self.afr.replicas.own_call()
        with suppress(OSError):
            for name in filter(None, (await path_of_directory(self.afr, directory)).split(b"/")):
                await self.settle(parent, name)
                parent = (await lookup(self.afr, call, Loc(parent=parent, name=name), settled=True)).iatt.gfid

    async def settle_in_doubt(self, directories: Collection[Gfid], waits: bool = True) -> None:
        """Settle in-doubt entry operations while a caller waits. Contents follow in the background.

        Unless `waits` is set, directories that other clients have locked are skipped.
        """
        run = Run()
        with suppress(OSError), self.faults.as_errors("an object that a client is waiting for"):
            marked = {*directories, *(await self.marked([UNDER_CHANGE]) or ())}
            await settle_in_doubt(self.afr, run, marked, ignore, waits)
            for gfid, remarks in run.remarks.items():
                await self._log_remarks(gfid, remarks)
        self.wake()

    async def heal_now(self, gfid: Gfid, kinds: Collection[Kind] = tuple(Kind)) -> None:
        """Heal these kinds of change of one object while a caller waits, without waiting for unrelated heals.

        If the object is blocked by a missed creation or move, the directories involved are healed first. What cannot be
        done now stays pending, and the contents of a directory's entries follow in the background.
        """
        afr = self.afr
        run = HealSweep(kinds=kinds, is_awaited=True, policy=self._configured_policy())
        left_to_background = HealQueue(afr, run, {})
        for _ in range(PLACING_ROUNDS):
            epoch = afr.replicas.epoch
            await self._heal_one(gfid, run, left_to_background)
            if gfid in run.waiting:
                run.kinds = {*kinds, Kind.ENTRY}
                for directory in await self._ancestors_top_down(run, {gfid} | unplaced_objects(run)):
                    await self._heal_one(directory, run, left_to_background)
            elif epoch == afr.replicas.epoch:
                break
        if run.progressed:
            afr.changed()
        self.wake()

    async def _ancestors_top_down(self, run: Run, gfids: Collection[Gfid]) -> list[Gfid]:
        """Return the directories that contain these objects on any online replica, each after its parent."""
        places = product(sorted(self.afr.replicas.up), sorted(gfids))
        chains = [await ancestors_on(self.afr, run, child, gfid) for child, gfid in places]
        return list(dict.fromkeys(directory for chain in chains for directory in reversed(chain)))

    async def settle_location(self, parent: Gfid, directory: Gfid) -> bool:
        """Heal the location of a directory that replicas have in different places, while a caller waits.

        Until it has one location, whatever a caller removes at the old one would also disappear from the new one.
        Raises EIO if that takes a volume-wide heal.
        """
        run = Run()
        changed = await self._settle(run, parent)
        for _ in range(PLACING_ROUNDS):  # its new parent may have moved too
            if directory not in unplaced_objects(run):
                return changed
            unplaced, run.with_two_places, changed = sorted(unplaced_objects(run)), set(), True
            for above in await self._ancestors_top_down(run, unplaced):
                await self._settle(run, above)
            await self._settle(run, parent)
            await forget_relocated(self.afr, run)
        if directory in unplaced_objects(run):
            raise ReplicasDiffer(f"{self.afr.name}: this directory has different locations on the replicas")
        return True

    async def _settle(self, run: Run, directory: Gfid, name: bytes = b"", frees: bool = False) -> bool:
        healing, found = HealContext(self.afr, directory, self.afr.replicas.own_call(), run), list[Gfid]()
        try:
            with self.faults.as_errors(directory):
                async with healing.locked(Kind.ENTRY, waits=True):
                    settled = await heal_one_entry(healing, name, found.append, frees)
                if remarks := run.remarks.pop(directory, []):
                    await self._log_remarks(directory, remarks)
                return settled
        except MembershipChanged:
            run.locator, run.used_alone = GfidLocator(), {}  # cached for the former membership
            return await self._settle(run, directory, name, frees)
        except (OSError, HealDeferred, SplitBrain):
            return False
        finally:
            if came_back := healing.name_changes()[1]:
                self._came_back_before[directory] = (*self._came_back_before.get(directory, ()), *came_back)
            if found or healing.misplaced:
                self.wake()

    async def pending(self, on: Collection[int] | None = None) -> HealReport:
        """Report what needs healing according to the changelog counters, without changing anything.

        `on` selects the children whose counters are read; the default is those online.
        """
        report = HealReport()
        async for gfid, copies in copies_with_counters(self.afr, sorted(await self.candidates(False, on)), on):
            healing = HealContext(self.afr, gfid, self.afr.replicas.own_call())
            healing.found = dict(copies)
            item = self._item(healing)
            if is_conflict(self.afr, copies):
                item.reason = "every copy is blamed"
                report.split_brain.append(item)
            else:
                report.pending.append(item)
        for gfid in sorted(self.lacking.keys() - {item.gfid for item in report.items}):
            report.pending.append(HealItem(gfid, tuple(map(self.afr.replicas.name_of, sorted(self.lacking[gfid])))))
        return report


def _report(outcomes: Iterable[tuple[Result, HealItem]]) -> HealReport:
    report = HealReport()
    items = {
        Result.HEALED: report.healed,
        Result.PENDING: report.pending,
        Result.SPLIT: report.split_brain,
        Result.FAILED: report.failed,
    }
    for result, item in outcomes:
        items[result].append(item)
    return report


def _failure(error: Exception) -> str:
    """Word an error as the reason of a report item. The errno is in `HealItem.errors`."""
    return str(error).removeprefix(f"[Errno {getattr(error, 'errno', None)}] ")
