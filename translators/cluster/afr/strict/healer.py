"""The healer of `strict-writes`. It finds the objects that need recovery, and reports the results.

It decides nothing about copies: `Recovery` does, under the object's lock. So any number of heals may overlap, in this
client and in others, and a majority is enough for them.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial

from volgraph.graph import ROOT_GFID, Gfid, Loc, XattropKind, fail
from volgraph.graph._attrs import define, field
from volgraph.graph.errors import ABSENT, DAMAGED, UNUSABLE
from volgraph.graph.healing import HealCode, HealItem, HealReport, Resolution
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.walk import count_entries
from volgraph.translators.common.parking import Request

from ..mirror.assembly import Assembly
from ..mirror.changelog import Kind, packed
from ..mirror.heal.conflict_copies import prune_conflict_copies
from ..mirror.heal.history import ScrubCursor, heal_ended, history_of, note_undecided
from ..mirror.heal.service import HealService, OnHealed, ignore
from ..mirror.heal.throttle import OBJECT_BYTES, HealProgress, Throttle
from ..mirror.membership.resync import trust_rebuilt
from ..mirror.policy import Policy
from ..mirror.query import DEFINITE
from ..mirror.replica_set import ReplicaSet
from ..mirror.replicas import QUICK_BYTES_MAX
from ..mirror.report import replica_errors
from ..mirror.scan import GfidLocator, drop_from_indices, unverified, walk
from . import rules
from .conflicts import choose_source
from .copying import UnreadableFile
from .recovery import CopiesDiffer, Healed, OnlyPartialCopies, Recovery, levels
from .survey import Need, Survey, names, report_unknown, survey
from .sweep import Sweeper

log = get_logger("afr")

PASSES_MAX = 8
"""One recovery may enable another, so a heal repeats its search. Busy clients could keep it going forever."""
GROUP_MAX = 64
"""The number of objects between two pauses of the throttle."""
POLL_SECONDS = 2.0
"""How often a client checks whether another one has finished rebuilding a replica."""


@define(eq=False)
class StrictHealer(HealService):
    afr: Assembly
    recovery: Recovery = field(kw_only=True)
    sweeper: Sweeper = field(kw_only=True)
    _progresses: list[HealProgress] = field(init=False, factory=list)
    _is_polling: bool = field(init=False, default=False)

    @property
    def may_heal(self) -> bool:
        return rules.is_majority(len(self.afr.replicas.up), len(self.afr.children))

    def wake(self) -> None:
        super().wake()
        if self._rebuilding() and not self._is_polling:
            self._is_polling = True
            self.afr.tasks.start_daemon(self._poll_rebuilding())

    def _rebuilding(self) -> list[int]:
        members = self.afr.replicas.members
        return sorted(members.online & (members.resyncing | members.suspects))

    async def _poll_rebuilding(self) -> None:
        while self._rebuilding():
            await self.afr.seams.clock.sleep(POLL_SECONDS)
            for replica in self._rebuilding():
                self.afr.monitor.probe(replica)
        self._is_polling = False

    # --- finding work ------------------------------------------------------------------------------------------------

    async def candidates(self, full: bool, on: Collection[int] | None = None) -> set[Gfid]:
        while self.may_heal:
            epoch = self.afr.replicas.epoch
            try:
                return await self._search(full, on)
            except OSError:
                if epoch == self.afr.replicas.epoch:  # otherwise a replica may have gone offline
                    raise
        raise fail(errno.ENOTCONN, f"{self.afr.name}: quorum is not met")

    async def _search(self, full: bool, on: Collection[int] | None) -> set[Gfid]:
        afr, found = self.afr, await self.marked(on=on)
        if full or found is None:
            found = {ROOT_GFID, *(found or ())}
            async for directory in walk(
                afr.replicas.children_up,
                afr.replicas.own_call(),
                skips=lambda _, error: error.errno in (*DAMAGED, *UNUSABLE),
            ):
                found.update(iatt.gfid for iatt in directory.objects)
        for replica in sorted(afr.suspects.children & afr.replicas.up):
            found |= await unverified(afr, replica)
        return found

    async def _indexed(self, unknown: dict[int, OSError]) -> set[Gfid]:
        """Return the candidates of a heal. A minority that cannot list its indices is added to `unknown`."""
        try:
            return await self.candidates(False)
        except OSError:
            found, readable = set[Gfid](), set(self.afr.replicas.up)
            for replica in sorted(readable):
                try:
                    found |= await self.candidates(False, [replica])
                except OSError as error:
                    unknown[replica] = error
                    readable.remove(replica)
            if not rules.is_majority(len(readable), len(self.afr.children)):
                raise
            return found

    async def _undecided(self, unknown: dict[int, OSError]) -> Collection[Gfid]:
        """Return the conflicts that scrubs have recorded. A replica whose root cannot be read is added to `unknown`."""
        try:
            return (await history_of(self.afr)).undecided
        except OSError:
            found = set[Gfid]()
            for replica in sorted(self.afr.replicas.up):
                try:
                    found.update((await self.afr.replicas.root(replica).load("history")).history.undecided)
                except OSError as error:
                    unknown[replica] = error
            return found

    async def outstanding(self) -> set[Gfid]:
        return {*await super().outstanding(), *await self.sweeper.parked()}

    async def unhealed(self, gfids: Iterable[Gfid], undecided: Collection[Gfid] = ()) -> list[Survey]:
        """Survey objects, and return those that need a heal now or when a replica returns, or have an unknown copy."""
        found = list[Survey]()

        async def check(gfid: Gfid) -> None:
            count_entries(1)
            each = await survey(self.afr, gfid)
            if each.need is Need.RECOVERY:  # a creation or removal may have been in flight
                each = await survey(self.afr, gfid)
            if gfid in undecided:
                each = each.undecided()
            if each.stale or each.need in (Need.RECOVERY, Need.DECISION):
                found.append(each)

        await run_concurrently(check, sorted({*gfids, *undecided}))
        return sorted(found, key=lambda each: each.gfid)

    async def pending(self, on: Collection[int] | None = None) -> HealReport:
        unknown = dict[int, OSError]()
        found = await self.unhealed(await self.candidates(False, on), await self._undecided(unknown))
        return _report(self.afr, {each.gfid: each.as_item(self.afr) for each in found}, unknown)

    # --- healing -----------------------------------------------------------------------------------------------------

    async def finish_interrupted(self) -> None:
        """No caller has to wait, since the first access to a dirty object recovers it."""
        self.wake()

    async def heal(self, gfid: Gfid | None, full: bool, *, pace: Throttle | None = None) -> HealReport:
        return await self.heal_on_request(gfid, full, None, b"", ignore, pace)

    async def heal_on_request(
        self,
        gfid: Gfid | None,
        full: bool,
        policy: Policy | None,
        name: bytes,
        on_healed: OnHealed,
        pace: Throttle | None,
    ) -> HealReport:
        return await self.run(
            HealRun(self, full, policy, on_healed, pace or Throttle()), None if gfid is None else [gfid]
        )

    async def _heal_in_background(self, listed: float) -> HealReport:
        # A process that exits in the middle of a large file would leave a partial copy where there was an old one.
        size_max = QUICK_BYTES_MAX if self._may_exit_soon() else math.inf
        return await self.run(HealRun(self, is_requested=False, listed=listed, size_max=size_max))

    async def run(self, run: HealRun, scope: Collection[Gfid] | None = None) -> HealReport:
        """Heal the objects in `scope`, or the volume. Only index heals take turns, as they would do the same work."""
        async with self._my_turn() if scope is None and not run.verify else nullcontext():
            self._progresses.append(run.progress)
            self.heal_progress = run.progress
            try:
                with self.faults.as_errors("the volume"):
                    if not self.may_heal:
                        raise fail(errno.ENOTCONN, f"{self.afr.name}: quorum is not met")
                    if run.is_requested:
                        run.recorded = await self._undecided(run.unknown)
                        run.suspects = {*run.suspects, *run.recorded}
                    await (self._heal_volume(run) if scope is None else self._heal_scope(run, scope))
                    if run.is_requested:
                        await self._record_conflicts(run)
            except OSError as error:
                if scope is None and error.errno != errno.ENOTCONN:  # `status` shows an outage anyway
                    self._set_trouble(f"failed: {error.strerror}")
                raise
            finally:
                self._progresses.remove(run.progress)
                self.heal_progress = self._progresses[-1] if self._progresses else None
        report = _report(self.afr, run.left, run.unknown)
        report.healed, report.unlisted = list(run.healed.values()), run.unlisted
        if report.healed:
            self.afr.changed()
        self.publish(None if scope is None else next(iter(scope), ROOT_GFID), run.verify, report)
        return report

    async def _record_conflicts(self, run: HealRun) -> None:
        """Update the recorded conflicts. The heal fails if a new one is not recorded, as `status` would miss it."""
        found = run.undecided - run.compared
        with nullcontext() if found.difference(run.recorded) else best_effort(log):
            await note_undecided(self.afr, found, resolved=run.compared)

    async def _heal_scope(self, run: HealRun, scope: Collection[Gfid]) -> None:
        await run.heal_paths_to(scope)
        await run.heal_all(scope)

    async def _heal_volume(self, run: HealRun) -> None:
        afr, members = self.afr, self.afr.replicas.members
        departures = {replica: members[replica].departures for replica in sorted(members.online)}
        markers = {replica: members[replica].resync for replica in departures if members[replica].resync}

        def has_stayed(replica: int) -> bool:
            return members[replica].departures == departures.get(replica)

        await self._drain_indices(run)
        if run.verify:
            await run.scrub(await self.candidates(True))
            await self._drain_indices(run)
        if run.is_requested:
            await self._heal_scope(run, [gfid for gfid, item in run.left.items() if item.code is HealCode.BLOCKED])
        for replica in sorted(members.suspects & members.online):
            if not await self.unhealed(await unverified(afr, replica)):  # what remains has been removed
                await flag_unverified(afr, replica)
                afr.suspects.rebuilt.update(filter(has_stayed, [replica]))
        await trust_rebuilt(afr)
        if any(map(run.has_completed, markers)):
            await run.heal_all(await self.candidates(True) - run.compared)  # no index has to list an absent copy
            for replica, marker in markers.items():
                if run.has_completed(replica) and has_stayed(replica) and marker == members[replica].resync:
                    await afr.resync_markers.end([replica])
        self._set_trouble("")
        if run.healed or run.verify:
            is_scrubbed = run.verify and run.has_checked_all and all(map(has_stayed, range(len(members))))
            await heal_ended(afr, is_scrubbed, run.undecided - run.compared)
            await prune_conflict_copies(afr)

    async def _drain_indices(self, run: HealRun) -> None:
        """Heal what the indices list, and destroy what is parked."""
        afr = self.afr
        for _ in range(PASSES_MAX):
            before, destroyed = (run.repairs, afr.replicas.epoch), 0
            await run.heal_all({*await self._indexed(run.unknown), *run.left, *run.suspects}, are_indexed=True)
            try:
                destroyed = await self.sweeper.sweep()
            except OSError:
                if not (run.left or run.unknown) and before[1] == afr.replicas.epoch:  # otherwise the cause is known
                    raise
            if before == (run.repairs, afr.replicas.epoch) and not (destroyed and run.left):
                break


async def flag_unverified(afr: ReplicaSet, replica: int) -> None:
    """Make the remaining unverified copies dirty, so that they are still compared once the brick is trusted."""
    node, flag = afr.children[replica], {afr.replicas.keys.dirty: packed(Kind.DATA, 1)}
    call = afr.replicas.own_call().with_xdata(Request.SYNC_AFTER.xdata)
    for gfid in sorted(await unverified(afr, replica)):
        try:
            await node.xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, flag)
        except OSError as error:
            if error.errno not in ABSENT:
                raise


def _report(afr: ReplicaSet, unhealed: Mapping[Gfid, HealItem], unknown: Mapping[int, OSError]) -> HealReport:
    """Sort the items by outcome. The root stands for what the `unknown` replicas have failed to list."""
    report, items = HealReport(), dict(unhealed)
    if unknown and not (root := items.setdefault(ROOT_GFID, HealItem(ROOT_GFID))).errors and not root.conflicts:
        report_unknown(afr, root, unknown)
    for item in items.values():
        has_failed = any(code != errno.ENOTCONN for _, code in item.errors)
        (report.split_brain if item.conflicts else report.failed if has_failed else report.pending).append(item)
    return report


@define(eq=False)
class HealRun:
    """The settings and results of one heal."""

    healer: StrictHealer
    verify: bool = False
    resolution: Resolution | None = None
    on_healed: OnHealed = ignore
    pace: Throttle = field(factory=Throttle)
    is_requested: bool = True
    """Otherwise, an object that a live client is changing on all replicas is left to that client."""
    listed: float = math.inf
    """Further healed objects are only counted, in `unlisted`."""
    size_max: float = math.inf
    """Larger files are left to a later heal."""
    suspects: Collection[Gfid] = ()
    """Objects to compare even without `verify`."""
    healed: dict[Gfid, HealItem] = field(init=False, factory=dict)
    left: dict[Gfid, HealItem] = field(init=False, factory=dict)
    unlisted: int = field(init=False, default=0)
    repairs: int = field(init=False, default=0)
    compared: set[Gfid] = field(init=False, factory=set)
    undecided: set[Gfid] = field(init=False, factory=set)
    """The objects for which a comparison has left a `Need.DECISION`."""
    recorded: Collection[Gfid] = field(init=False, default=())
    """Those that earlier heals have left."""
    unknown: dict[int, OSError] = field(init=False, factory=dict)
    """The errors of the replicas whose indices or history could not be read."""
    progress: HealProgress = field(init=False)
    _queued: set[Gfid] = field(init=False, factory=set)
    _removed: set[Gfid] = field(init=False, factory=set)
    _afr: ReplicaSet = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._afr = self.healer.afr
        self.progress = HealProgress(self._afr.seams.clock, self.pace, waiting=self._queued)

    @property
    def has_checked_all(self) -> bool:
        """Whether no error may have hidden a difference between copies."""
        codes = {code for item in self.left.values() for _, code in item.errors}
        return not self.unknown and codes.issubset(DEFINITE) and codes.isdisjoint(UNUSABLE)

    def has_completed(self, replica: int) -> bool:
        name = self._afr.replicas.name_of(replica)
        return not any(name in item.blamed for item in self.left.values())

    async def heal_all(self, gfids: Collection[Gfid], are_indexed: bool = False) -> None:
        """Heal objects and the placeholders that this creates. Directories go first, as only they add copies."""
        files = set[Gfid]()
        while gfids:
            directories = dict[Gfid, frozenset[Gfid]]()
            await run_concurrently(partial(self._enqueue, directories, files, are_indexed), sorted(gfids))
            gfids = [created for level in levels(directories) for created in await self._recover_all(level)]
        await self._recover_all(files)
        self._removed.clear()

    async def scrub(self, gfids: set[Gfid]) -> None:
        """Compare objects, starting where an interrupted scrub has stopped."""
        cursor = ScrubCursor(self._afr, self._afr.replicas.own_call())
        order = await cursor.in_turn(gfids - self.compared)
        self._queued.update(order)
        for start in range(0, len(order), GROUP_MAX):
            await self.heal_all(group := order[start : start + GROUP_MAX])
            await cursor.reached(group[-1])
        await cursor.ended()

    async def heal_paths_to(self, gfids: Collection[Gfid]) -> None:
        """Compare the ancestors of the objects that a replica lacks. They may be out of scope, or in no index."""
        afr, locator, ancestors = self._afr, GfidLocator(), dict[Gfid, None]()
        for gfid in gfids:
            found, path = await survey(afr, gfid), [gfid]
            if found.need is Need.RECOVERY and found.copies and afr.replicas.up - found.copies.keys():
                source = afr.children[min(rules.newest(found.copies))]
                with suppress(FileNotFoundError):
                    while path[0] != ROOT_GFID and path[0] not in ancestors and path[0] not in path[1:]:
                        path.insert(0, (await locator.find(source, afr.replicas.own_call(), path[0])).parent)
                ancestors |= dict.fromkeys(path[:-1])
        for directory in ancestors:
            await self._recover(directory, verify=True)

    def _must_compare(self, gfid: Gfid) -> bool:
        return (self.verify or gfid in self.suspects) and gfid not in self.compared

    async def _enqueue(
        self, directories: dict[Gfid, frozenset[Gfid]], files: set[Gfid], is_indexed: bool, gfid: Gfid
    ) -> None:
        found = await survey(self._afr, gfid)
        is_due = found.need in (Need.RECOVERY, Need.SOURCE) or (found.need is Need.IN_USE and self.is_requested)
        is_due |= self._must_compare(gfid) and found.need is not Need.REMOVED
        if is_due and found.size <= self.size_max:
            if found.is_dir:
                directories[gfid] = found.parents
            else:
                files.add(gfid)
            self._queued.add(gfid)
            return
        self._queued.discard(gfid)
        self.left.pop(gfid, None)
        if is_due:
            self.healer.wake_later()
        if is_due or found.stale:
            self.left[gfid] = found.as_item(self._afr)
        elif is_indexed and (found.need is Need.NOTHING or not found.copies):
            await drop_from_indices(self._afr, gfid, exists=bool(found.copies))

    async def _recover_all(self, gfids: Collection[Gfid]) -> list[Gfid]:
        """Recover objects concurrently, and return the new placeholders. No lock is held while the throttle pauses."""
        order, created = sorted(gfids), list[Gfid]()
        step = GROUP_MAX if self.pace.rate == math.inf else 1

        async def recover(gfid: Gfid) -> None:
            created.extend(await self._recover(gfid, self._must_compare(gfid), self.resolution))
            self._queued.discard(gfid)
            self.progress.is_done(gfid, succeeded=gfid not in self.left)

        for start in range(0, len(order), step):
            await self.pace.rest(self._afr)
            await run_concurrently(recover, order[start : start + step])
        return created

    async def _recover(self, gfid: Gfid, verify: bool, resolution: Resolution | None = None) -> Sequence[Gfid]:
        """Recover one object and record the result. Return the new placeholders."""
        afr, before = self._afr, await survey(self._afr, gfid)
        self.left.pop(gfid, None)
        try:
            with self.healer.faults.as_errors(gfid):
                healed = await self._heal(gfid, verify, resolution)
        except CopiesDiffer:
            self.undecided.add(gfid)
            self.left[gfid] = before.undecided().as_item(afr)
            return ()
        except OSError as error:
            if isinstance(error, UnreadableFile) and before.need is not Need.RECOVERY:  # no index lists it
                self.undecided.add(gfid)
            if error.errno == errno.ESTALE:
                self._removed.add(gfid)
            else:
                self.left[gfid] = _failed((await survey(afr, gfid)).as_item(afr), error)
            return ()
        self.pace.account_bytes(max(before.size, OBJECT_BYTES))
        if verify and not healed.stale & afr.replicas.up:
            self.compared.add(gfid)
        if healed.stale & (afr.replicas.up | before.stale) or (healed.stale and healed.source is not None):
            self.left[gfid] = _incomplete(afr, gfid, healed)
        if healed.source is not None and not healed.stale & afr.replicas.up:
            self._note_healed(gfid, healed.source, healed.sinks | before.stale - healed.stale - {healed.source})
        return healed.created

    async def _heal(self, gfid: Gfid, verify: bool, resolution: Resolution | None) -> Healed:
        recovery = self.healer.recovery
        try:
            return await recovery.heal(gfid, verify, removed=self._removed)
        except (OnlyPartialCopies, CopiesDiffer) as error:
            found = await survey(self._afr, gfid)
            if isinstance(error, OnlyPartialCopies) and (error.gfid != gfid or found.need is not Need.SOURCE):
                raise
            if isinstance(error, CopiesDiffer):
                chosen = await choose_source(self._afr, found, error.groups, error.unknown, resolution)
            else:
                each_alone = [frozenset([each]) for each in found.copies]
                chosen = await choose_source(self._afr, found, each_alone, found.unknown, resolution)
            if chosen is None:
                raise
        return await recovery.heal(gfid, verify, chosen)

    def _note_healed(self, gfid: Gfid, source: int, sinks: Collection[int]) -> None:
        item = HealItem(gfid, names(self._afr, sinks), names(self._afr, [source]))
        self.repairs += 1
        if len(self.healed) >= self.listed:
            self.unlisted += 1
        elif self.healed.setdefault(gfid, item) is item:
            self.on_healed(item)


def _failed(item: HealItem, error: OSError) -> HealItem:
    if error.errno == errno.ENOTCONN:
        item.reason, item.conflicts = "too few complete replicas are online", ()
    elif not isinstance(error, OnlyPartialCopies):
        item.reason, item.errors, item.conflicts = str(error.strerror), replica_errors(error), ()
        if isinstance(error, UnreadableFile):
            item.reason += (
                "; if all replicas are online, save what is readable and back up the file on each disk,"
                " which may have further blocks, then overwrite or remove it"
            )
    elif error.gfid != item.gfid:
        item.reason, item.code, item.conflicts = "another directory must be healed first", HealCode.BLOCKED, ()
    return item


def _incomplete(afr: ReplicaSet, gfid: Gfid, healed: Healed) -> HealItem:
    """Describe why a recovery has not reached all replicas."""
    item = HealItem(gfid, names(afr, healed.stale), names(afr, afr.replicas.up - healed.stale))
    errors = {afr.replicas.name_of(replica): error for replica, error in sorted(healed.errors.items())}
    item.errors = tuple((name, error.errno or errno.EIO) for name, error in errors.items())
    item.damaged = tuple(name for name, code in item.errors if code in DAMAGED)
    if errors:
        item.reason = "; ".join(f"{name}: {error.strerror}" for name, error in errors.items())
        item.code = HealCode.DAMAGED if item.damaged else HealCode.NONE
    elif healed.stale & afr.replicas.up:
        item.reason, item.code = "its directory must be healed first", HealCode.BLOCKED
    else:
        item.reason = f"waiting for {' and '.join(item.blamed)}"
    return item
