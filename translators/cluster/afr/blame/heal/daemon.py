"""The self-heal daemon: it finds the objects that need healing, and runs one `Sweep` at a time.

Candidates come from the heal indices of the bricks, or from a walk of the whole tree.
"""

import errno
from collections.abc import Collection, Mapping
from contextlib import nullcontext
from functools import partial

import attrs
from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    Gfid,
    State,
    Translator,
)
from volgraph.graph.errors import DAMAGED
from volgraph.graph.healing import HealItem, HealReport, NamedPath
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.concurrency import CONCURRENCY, run_concurrently
from volgraph.translators.cluster.afr.mirror.heal.conflict_copies import prune_conflict_copies
from volgraph.translators.cluster.afr.mirror.heal.history import heal_ended
from volgraph.translators.cluster.afr.mirror.heal.service import HealService, OnHealed, TurnLost, WaitingCache
from volgraph.translators.cluster.afr.mirror.heal.throttle import HealProgress, Throttle
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.query import read_counters, unchecked_error
from volgraph.translators.cluster.afr.mirror.quorum import file_arbiters, lacking
from volgraph.translators.cluster.afr.mirror.scan import UNDER_CHANGE, walk

from ..state import BlameMirror
from .outdated import OutdatedMarkers
from .pending import CopiesCache, is_conflict
from .run import EditLimit, Run, RunRequest, configured_policy
from .runner import HealRunner
from .sweep import Sweep
lazy from .replica_count import apply_replica_counts, drop_unwanted_copies
lazy from .scrub import bytes_to_read

log = get_logger("afr")

FENCE_SECONDS = 2.0
"""How long a requested heal waits for fenced replicas. The caller's last fop may have fenced a distant one."""


@define(eq=False)
class HealDaemon(HealService):
    """The healer of an afr whose changelog decides between replicas."""

    afr: BlameMirror
    runner: HealRunner = field(init=False)
    markers: OutdatedMarkers = field(init=False)
    lacking: Mapping[Gfid, frozenset[int]] = field(init=False, factory=dict)
    """By directory, the replicas that lacked objects in it during the last search for `candidates`.

    Filled only if a replica is shared with other clients: a GlusterFS volume that loses a brick loses files without any
    changelog counter.
    """
    too_many_edits: Collection[Gfid] = field(init=False, default=())
    """The files edited out of band, if the last volume-wide heal found too many."""
    waiting: CopiesCache = field(init=False, factory=WaitingCache)

    def __attrs_post_init__(self) -> None:
        HealService.__attrs_post_init__(self)
        self.runner = HealRunner(self.afr, self.faults)
        self.markers = OutdatedMarkers(self.afr)

    @property
    def may_heal(self) -> bool:
        """Whether enough replicas are online to heal safely.

        - With all replicas online, yes.
        - With a quorum online, yes if any two quorums overlap and no replica is suspect. A quorum saw each change, so
          some online replica knows of it. But only all other replicas together know what a suspect one lost.
        - Otherwise no: an offline replica may have a change that no other has seen.
        """
        if self.afr.replicas.all_online:
            return True
        quorum = self.afr.replicas.quorum
        return quorum.is_decisive(self.afr.replicas.up) and not self.afr.suspects.children

    # --- starting sweeps ---------------------------------------------------------------------------------------------

    async def heal(self, gfid: Gfid | None, full: bool, *, pace: Throttle | None = None) -> HealReport:
        return await self._heal_in_turn(RunRequest(gfid, is_scrub=full, pace=pace or Throttle()))

    async def _heal_in_background(self, listed: float) -> HealReport:
        async with self._my_turn(), self._background_turn(self.afr.monitor):
            request = partial(RunRequest, listed=listed, may_exit_soon=self._may_exit_soon)
            if self.afr.suspects.children:  # it never yields, since an index heal would not continue it
                return await self._heal_volume(request(is_scrub=True))
            # No await separates the filter from the snapshots by which the report is judged.
            return await self._heal_volume(request(must_yield=self.turns.must_yield, index_filter=self.index_filter()))

    async def heal_on_request(
        self,
        gfid: Gfid | None,
        full: bool,
        policy: Policy | None,
        name: bytes,
        on_healed: OnHealed,
        pace: Throttle | None,
    ) -> HealReport:
        plain = RunRequest(gfid, on_healed=on_healed, pace=pace or Throttle())
        request = attrs.evolve(plain, name=name, is_scrub=full, resolution=policy)
        report = await self._heal_in_turn(attrs.evolve(request, is_requested=True))
        if gfid is None and report.failed and await drop_unwanted_copies(self.afr, report.failed, full):
            healed, report = report.healed, await self._heal_in_turn(request)
            report.healed[:0] = healed
        if gfid is None and report.clean:
            with self.faults.as_errors("the replica counts"):
                await apply_replica_counts(self.afr, report, full, on_healed, partial(self._heal_in_turn, plain))
        return report

    async def finish_interrupted(self) -> None:
        """Heal the objects that a killed process was changing.

        Otherwise a reader could see the old state now and the new one after a later heal. There are few such objects,
        and this does not wait for other heals.
        """
        for gfid in sorted(await self.marked([UNDER_CHANGE]) or ()):
            with self.faults.as_errors(gfid):
                await Sweep(self.afr, self, self.runner, Run(RunRequest(gfid))).heal()

    async def _heal_in_turn(self, request: RunRequest) -> HealReport:
        """Run a sweep as soon as no other is running, since concurrent ones would only contend for locks.

        A scrub may take days, so it yields to waiting heals after each object, or group of small ones.
        """
        async with self._my_turn():
            if request.is_requested:
                await self.afr.fencing.until_unfenced(FENCE_SECONDS)
            if request.gfid is not None:
                with self.faults.as_errors(request.gfid), self.afr.fencing.without_fencing():
                    return await self._new_sweep(request).heal()
            takes_over = not request.is_scrub or self.afr.replicas.resyncing
            async with self._requested_turn(request.pace) if takes_over else nullcontext():
                return await self._heal_volume(request)

    async def _heal_volume(self, request: RunRequest) -> HealReport:
        try:
            with self.faults.as_errors("the volume"), self.afr.fencing.without_fencing():
                return await self._heal_everything(request)
        except OSError as error:
            self._set_trouble(f"failed: {error.strerror}")
            raise

    def _new_sweep(self, request: RunRequest) -> Sweep:
        run = Run(attrs.evolve(request, default_policy=configured_policy(self.afr)))
        run.findings.edits = EditLimit(counting=request.gfid is None, too_many_before=self.too_many_edits)
        return Sweep(self.afr, self, self.runner, run)

    async def _heal_everything(self, request: RunRequest) -> HealReport:
        being_filled, behind = self.markers.under_way(), self.afr.outdated.being_healed()
        sweep, full = self._new_sweep(request), request.is_scrub
        results = sweep.run.results
        self.heal_progress = results.heal_progress = HealProgress(self.afr.seams.clock, request.pace)
        try:
            report = await (sweep.scrub() if full else sweep.heal())
        except TurnLost:
            self._publish_partial(results.report().healed, results.unlisted)
            raise
        finally:
            self.heal_progress = None
        self.afr.outdated.healed(behind, report)
        await self.markers.end_if_resynced(being_filled, report, compared=full)
        self._set_trouble(f"failed: {results.fault}" if results.fault else "")
        if report.healed or full:
            marked = await self.marked() if report.split_brain else None
            undecided = [item.gfid for item in report.split_brain if item.gfid not in (marked or ())]
            await heal_ended(self.afr, full and self.afr.replicas.all_online, undecided)
            await prune_conflict_copies(self.afr)
        self.afr.protocol.awaiting_split.clear()
        return report

    # --- taking turns ------------------------------------------------------------------------------------------------

    async def yield_to_waiters(self) -> None:
        """Let waiting heals run first.

        Not while a suspect replica is being rebuilt: another scrub must not start then, because its end would declare
        that replica complete.
        """
        if self._turn.statistics().tasks_waiting and not self.afr.suspects.rebuilding:
            async with self._turn_released():
                pass

    async def throttle(self, pace: Throttle, yields_turn: bool) -> None:
        """Throttle the heal, letting other heals run during the pause if `yields_turn`.

        A background scrub may pause for a minute after a large file. Changes that a replica is known to have missed
        must not wait for that.
        """
        if not yields_turn or self.afr.suspects.rebuilding:
            await pace.rest(self.afr)
            return
        async with self._turn_released():
            await pace.rest(self.afr)

    # --- finding work ------------------------------------------------------------------------------------------------

    async def candidates(self, full: bool, on: Collection[int] | None = None) -> set[Gfid]:
        """Return the objects that may need healing.

        If `full` is set or a child keeps no index, that is every object on any child. `on` selects the children to ask;
        the default is those online.
        """
        found = None if full else await self.marked(on=on)
        if found is None:
            return await self._whole_tree(on)
        self.lacking = {}
        return set(found)

    async def _whole_tree(self, on: Collection[int] | None = None) -> set[Gfid]:
        """Return every object that any child has."""
        afr, found, gaps = self.afr, {ROOT_GFID}, dict[Gfid, frozenset[int]]()

        def skips(child: Translator, error: OSError) -> bool:
            """Skip errors that concern one directory. The heal of that directory reports them."""
            log.debug("%s: cannot list a directory on %s: %s", afr.name, child.name, error)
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
            if not afr.choice.shared:
                return
            for child, entries in directory.listings.items():
                if {entry.iatt.gfid for entry in entries if entry.iatt is not None} < everything:
                    gaps[directory.gfid] = gaps.get(directory.gfid, frozenset()) | {afr.replicas.index[child]}

        while next_level:
            level, next_level = next_level, {}
            await run_concurrently(list_directory, level, CONCURRENCY if afr.servers else 1, size=level.__getitem__)
        self.lacking = gaps
        return found

    async def pending(self, on: Collection[int] | None = None) -> HealReport:
        """Report what needs healing according to the changelog counters, without changing anything.

        `on` selects the children whose counters are read; the default is those online. An object whose counters are
        unknown on one of them is pending, with that replica's error.
        """
        report = HealReport()
        async for gfid, copies, unknown in read_counters(self.afr, sorted(await self.candidates(False, on)), on):
            blamed = lacking(copies)
            sources = copies.keys() - blamed - file_arbiters(copies)
            path = NamedPath(b"/") if gfid == ROOT_GFID else None
            item = HealItem(gfid, self.runner.names_of(blamed), self.runner.names_of(sources), path=path)
            if unknown:
                item.reason = f"it cannot be checked: {unchecked_error(self.afr, unknown).strerror}"
                item.errors = tuple((self.afr.replicas.name_of(each), unknown[each].errno or 0) for each in unknown)
                report.pending.append(item)
            elif is_conflict(self.afr, copies):
                item.reason = "every copy is blamed"
                report.split_brain.append(item)
            else:
                report.pending.append(item)
        for gfid in sorted(self.lacking.keys() - {item.gfid for item in report.items}):
            report.pending.append(HealItem(gfid, tuple(map(self.afr.replicas.name_of, sorted(self.lacking[gfid])))))
        return report
