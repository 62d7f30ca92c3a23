"""afr's implementation of the control protocols in `volgraph.graph.admin`. Nothing outside afr reaches past it."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

import anyio

from volgraph.graph import ROOT_LOC, Call, Gfid, Iatt, Loc, Translator, children_first, fan_out
from volgraph.graph._attrs import define, field
from volgraph.graph.admin import (
    Checkable,
    EagerLocking,
    Finding,
    Handover,
    HealListener,
    MemberInfo,
    Membership,
    Remaining,
    Replicating,
    SelfHealing,
    members_of,
)
from volgraph.graph.healing import Backlog, HealHistory, HealItem, HealProgress, HealReport, HealRequest
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.translator import implementation_of
from volgraph.graph.walk import fill_paths, visit_tree

from ..default.heal.conflict_copies import count_conflict_copies
from ..default.heal.conflicts import backlog_of, entry_conflicts, with_versions
from ..default.heal.context import lacking
from ..default.heal.lost_files import (
    LostEntry,
    copies_elsewhere,
    lost_behind_servers,
    prepare_discard,
    recover_lost_files,
)
from ..default.heal.pending import copies_with_counters, is_conflict
from ..default.outdated import last_change
from .assembly import Assembly
from .changelog import Field
from .heal.history import history_of, note_undecided, store_leaves, stored_leaves
from .heal.throttle import ScrubThrottle, Throttle
from .members import Reject
from .membership.reconfigure import Foreign, ForeignDisk, clear_disk_blame, files, were_never_filled
from .policy import Policy
from .superblock import ResyncMarker
from .trigger import HealTrigger

log = get_logger("afr")

CONCURRENT_LOOKUPS = 64
PATHS_SHOWN = 3


@define(eq=False)
class AfrAdmin(SelfHealing, Replicating, Membership, Handover, EagerLocking):
    """A stateless view of one afr, which `Afr.implementation` hands out."""

    afr: Assembly

    @property
    def _started(self) -> bool:
        return hasattr(self.afr, "crawler")

    # --- Healable ----------------------------------------------------------------------------------------------------

    async def pending(self) -> HealReport:
        with self.afr.walks.counting():
            return await self.afr.pending()

    async def heal(self, request: HealRequest) -> HealReport:
        if request.background:
            return await self.afr.crawler.heal(None, request.verify, pace=ScrubThrottle(request.rate))
        with self.afr.walks.counting():
            return await RequestedHeal(self.afr, request).run()

    async def backlog(self) -> Backlog:
        progress = self.progress()
        return await backlog_of(self.afr) if progress is None else Backlog(progress.total - progress.done)

    def progress(self) -> HealProgress | None:
        running = self.afr.crawler.heal_progress if self._started else None
        if running is None or not running.total:  # the healer is only looking for work
            return None
        fills = bool(self.afr.replicas.resyncing)
        left = None if fills else running.seconds_left
        return HealProgress(running.done, running.total, left, running.begun, running.pace.bytes, fills)

    def scanned(self) -> int:
        return self.afr.walks.scanned

    async def history(self) -> HealHistory:
        afr, history = self.afr, await history_of(self.afr)
        changed = None
        if afr.replicas.up and not afr.replicas.all_online:
            with ignoring(log):  # the time is then unknown, but the rest of the history holds
                changed = await last_change(afr)
        leaves = tuple((await stored_leaves(afr)).items())
        return HealHistory(history.healed_at or None, history.compared_at or None, changed, leaves)

    async def record_leaves(self, counts: Mapping[str, int]) -> None:
        await store_leaves(self.afr, counts)

    async def conflict_copies(self) -> int:
        """A pool's namespace has none, because its entries stand for files in other mirrors."""
        afr = self.afr
        is_namespace = any(
            implementation_of(parent, Checkable) and afr not in parent.children for parent in afr.parents
        )
        return 0 if is_namespace else await count_conflict_copies(afr)

    async def explain(self, report: HealReport, compare: Collection[Gfid] = ()) -> HealReport:
        return await with_versions(self.afr, report, compare)

    def partial_file_key(self) -> str:
        return Field.INCOMPLETE.key(self.afr.name)

    async def prepare(self, verify: bool) -> bool:
        return await recover_lost_files(self.afr, self._listed())

    # --- SelfHealing -------------------------------------------------------------------------------------------------

    @property
    def auto_heal(self) -> bool:
        return self.afr.self_heal_daemon

    def disable_auto_heal(self) -> None:
        self.afr.self_heal_daemon = False

    def subscribe(self, listener: HealListener) -> Callable[[], None]:
        self.afr.crawler.listeners.append(listener)
        return partial(self.afr.crawler.listeners.remove, listener)

    async def watch(self) -> None:
        await HealTrigger(self.afr).run()

    async def idle(self) -> None:
        await self.afr.crawler.rest()

    # --- Replicating -------------------------------------------------------------------------------------------------

    def missing_replicas(self) -> Sequence[str]:
        replicas = self.afr.replicas
        if replicas.quorum.overlaps:
            return ()
        return [replicas.name_of(child) for child in sorted(self._listed() - replicas.up)]

    def _listed(self) -> set[int]:
        """Return the replicas in the member list, including those that are missing from the spec."""
        afr = self.afr
        return {
            child for child in range(len(afr.children)) if not afr.monitor.is_unlisted(child)
        } | afr.replicas.left_out

    def replicas_for(self, name: bytes) -> Sequence[Translator]:
        return self.afr.children[: self.afr.wanted_copies.of(name)]

    def lock_domains(self) -> Sequence[str]:
        return self.afr.name, self.afr.healing_domain

    def blame_keys(self) -> Sequence[str]:
        return self.afr.replicas.keys.pending

    def owns_xattr(self, key: str) -> bool:
        return self.afr.replicas.keys.owned(key)

    async def other_replicas(self, child: Translator, gfid: Gfid, entry: Loc) -> Mapping[str, Iatt]:
        if self._listed() - self.afr.replicas.up:
            return {}
        found = await copies_elsewhere(self.afr, child, gfid, entry)
        return {self.afr.replicas.keys.pending[other]: iatt for other, iatt in found.items()}

    async def prepare_discard(self, child: Translator, gfid: Gfid, entry: Loc, path: bytes) -> None:
        await prepare_discard(self.afr, self._listed(), child, gfid, LostEntry(entry, path))

    async def lost_behind_servers(self, below: bytes, discard: bool) -> list[Finding]:
        return await lost_behind_servers(self.afr, self._listed(), below, discard)

    async def clear_blame(self, disk: Translator) -> None:
        await clear_disk_blame(self.afr.replicas, disk)

    # --- Membership --------------------------------------------------------------------------------------------------

    logs_outages = True

    def members(self) -> Sequence[MemberInfo]:
        if not self._started:
            return ()
        replicas = self.afr.replicas
        since = {each.index: each.departed_ns / 1e9 for each in replicas.members if each.departed_ns is not None}
        return [
            MemberInfo(name, child in replicas.up, child not in replicas.left_out, since.get(child))
            for child, name in enumerate(replicas.names)
        ]

    def log_missing(self) -> None:
        reasons = {child.name: child.down_reason or "no reply yet" for child in self.afr.children}
        self.afr.offline_log.log_missing(self.afr.kept_out, reasons.__getitem__)

    async def prepare_eject(self, name: str) -> None:
        child = self.afr.replicas.names.index(name)
        if child in self.afr.replicas.up:
            await _require_complete_replica(self.afr, child)
        await self.afr.rest()

    async def check_accept(self, name: str) -> None:
        await _require_no_older_replicas(self.afr, name)
        _require_own_place(self.afr, name)

    async def accept_member(self, name: str, join: bool) -> HealReport:
        report = HealReport()
        try:
            with self.afr.walks.counting():
                await self.afr.accept(name, join, report.healed.append)
        except ForeignDisk as error:
            raise _foreign_disk(self.afr, name, error.disk) from None
        return report

    async def known_members(self) -> Collection[str]:
        return self.afr.replicas.names

    async def remaining_without(self, name: str) -> Remaining:
        return await _remaining(self.afr, name)

    async def forget_member(self, name: str) -> None:
        await self.afr.take_out(name)

    # --- Handover and EagerLocking -----------------------------------------------------------------------------------

    def stale_replicas(self) -> Mapping[str, Sequence[str]]:
        return self.afr.stale_replicas

    def inherit_stale_replicas(self, stale: Mapping[str, Collection[str]]) -> None:
        self.afr.inherit_stale_replicas(stale)

    async def recover(self) -> None:
        if self.auto_heal:
            await self.afr.crawler.finish_interrupted()

    def release_locks(self) -> None:
        if self.afr.servers:
            self.afr.eager_locks.close_all_soon()


# --- one heal request -------------------------------------------------------------------------------------------------


@define(eq=False)
class RequestedHeal:
    """Carries out a `HealRequest`, as a sequence of heals that share one throttle and one report."""

    afr: Assembly
    request: HealRequest
    report: HealReport = field(init=False, factory=HealReport)
    _throttle: Throttle = field(init=False)
    _in_conflict: set[Gfid] = field(init=False, factory=set)
    _unhealed: set[Gfid] = field(init=False, factory=set)
    """The objects that a step has left pending, failed or in conflict. No later step repeats them."""

    async def run(self) -> HealReport:
        afr, request, scope = self.afr, self.request, self.request.scope
        self._throttle = Throttle(request.rate)
        chosen = request.resolve
        policy = None if chosen is None else Policy(chosen.rule, chosen.source, chosen.discard)
        since_accept, afr.crawler.after_accept = afr.crawler.after_accept or (), None
        self.report.healed += [item for each in since_accept for item in each.healed if self._in_scope(item.gfid)]
        for gfid in request.conflicts:
            await self._step(gfid, True, policy, self._entry_of(gfid))
        goals: Sequence[tuple[Gfid | None, bytes]] = [(None, b"")] if scope is None else list(scope.items())
        for goal, entry in goals:
            await self._step(goal, request.verify or bool(entry), policy if request.verify else None, entry)
        await self._compare(request.unfinished)
        if scope is not None or not request.verify:  # otherwise everything has just been compared
            await self._compare(await _possibly_unequal(afr, request.changed_below))
        await self._record_conflicts([gfid for gfid in self._in_conflict if policy is None or self._in_scope(gfid)])
        return self.report

    def _in_scope(self, gfid: Gfid) -> bool:
        return self.request.scope is None or gfid in self.request.scope

    def _entry_of(self, gfid: Gfid) -> bytes:
        return (self.request.scope or {}).get(gfid, b"")

    async def _compare(self, gfids: Sequence[Gfid]) -> None:
        for gfid in gfids:
            if gfid not in self._unhealed:
                await self._step(gfid, True, None, b"")

    async def _step(self, gfid: Gfid | None, compare: bool, policy: Policy | None, entry: bytes) -> None:
        """Run one heal. Each conflict is reported by the first step that finds it, which applies the policy."""
        progress = self.request.progress
        step = await self.afr.heal(
            gfid, compare, policy, entry, lambda item: progress(HealReport([item])), self._throttle
        )
        step.split_brain = [
            item for item in step.split_brain if item.gfid not in self._in_conflict and self._narrow(item)
        ]
        self._in_conflict.update(item.gfid for item in step.split_brain)
        self._unhealed.update(item.gfid for item in (*step.pending, *step.split_brain, *step.failed))
        self.report.add(step)
        if not step.clean:
            progress(HealReport([], step.pending, step.split_brain, step.failed))

    def _narrow(self, item: HealItem) -> bool:
        """Narrow an item to the entry in scope. Return False if it only concerns other entries."""
        entry = self._entry_of(item.gfid)
        if entry:
            item.conflicts = tuple(conflict for conflict in item.conflicts if conflict.name == entry)
        return bool(item.conflicts or not entry)

    async def _record_conflicts(self, gfids: Collection[Gfid]) -> None:
        """Record the conflicts without pending counters, so that `status` shows them even after a one-path heal."""
        if gfids:
            with ignoring(log):  # a replica went offline; the report still lists them
                await note_undecided(self.afr, set(gfids).difference(await self.afr.crawler.marked() or ()))


async def _possibly_unequal(afr: Assembly, gfids: Sequence[Gfid]) -> list[Gfid]:
    """Drop the files whose size, mtime, mode and owner agree on all replicas: a comparison would read them in full."""
    children, equal = afr.replicas.children_up(), set[Gfid]()
    if len(children) < 2:
        return []

    async def check(gfid: Gfid) -> None:
        outcomes = await fan_out(children, Translator.lookup, Call(pid=-1), Loc(gfid))
        found = [each.value.iatt for each in outcomes if each.value is not None and not each.value.iatt.is_dir]
        if len(found) == len(children) and len({(f.size, f.mtime_ns, f.mode, f.uid, f.gid) for f in found}) == 1:
            equal.add(gfid)

    for start in range(0, len(gfids), CONCURRENT_LOOKUPS):
        async with anyio.create_task_group() as tasks:
            for gfid in gfids[start : start + CONCURRENT_LOOKUPS]:
                tasks.start_soon(check, gfid)
    return [gfid for gfid in gfids if gfid not in equal]


# --- checks before a membership change --------------------------------------------------------------------------------


async def _require_complete_replica(afr: Assembly, leaving: int) -> None:
    """Raise EBUSY if, without this replica, the mirror would be down or would lack data."""
    replicas, name = afr.replicas, afr.replicas.name_of(leaving)
    others = replicas.up - {leaving}
    if not others or not replicas.quorum.met(others):
        status = Remedy("to see why", ("volgraph", "status", SPEC))
        raise refusal(errno.EBUSY, f"{afr.name} needs {name}: too few other replicas are online", status)
    complete = others - replicas.resyncing - afr.suspects.children - replicas.keys.arbiters
    marked, has_conflict = sorted(await afr.crawler.candidates(False)), False
    async for _, found in copies_with_counters(afr, marked):
        complete -= lacking(found)
        has_conflict = has_conflict or is_conflict(afr, found)
    if any(others.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        more = Remedy.run("raise the replica count of these files with option replicate", "heal")
        raise refusal(errno.EBUSY, f"only {name} has the contents of some files", more)
    if any(complete.isdisjoint(range(number)) for number in afr.wanted_copies.numbers):
        if has_conflict or await entry_conflicts(afr, marked):
            resolve = Remedy.run("to see how to resolve it", "heal", "--info")
            raise refusal(errno.EBUSY, f"{name} has a version of a file that is in conflict", resolve)
        names = " and ".join(map(replicas.name_of, sorted(others)))
        raise refusal(errno.EBUSY, f"{name} is the only complete replica", Remedy.run(f"to complete {names}", "heal"))


async def _remaining(afr: Assembly, name: str) -> Remaining:
    """Return what a mirror would lack without a replica. Nothing is reported while that replica is online.

    A mirror that is down is checked too: it is probably down because the others lack changes that this replica has.
    """
    if name in [child.name for child in afr.replicas.children_up()]:
        return Remaining()
    members = afr.replicas.members
    unfinished = members.rejected_as(Reject.INCOMPLETE)
    left = members.admitted - afr.fencing.fenced - {afr.replicas.names.index(name)}
    others = sorted(left or unfinished)
    if others and await were_never_filled(afr, others):
        return Remaining(empty=tuple(map(afr.replicas.name_of, others)))
    incomplete = dict[str, list[bytes]]()
    behind = unfinished - members.resyncing
    for child in sorted(unfinished - behind):
        began_ns = (members[child].resync or ResyncMarker()).began_ns
        incomplete[afr.replicas.name_of(child)] = await _changed_since(afr.children[child], began_ns)
    if not members.may_serve(left):
        behind |= left
    incomplete |= {afr.replicas.name_of(child): [] for child in sorted(behind)}
    left |= behind
    if left:
        report = await afr.pending(on=left)
        report.pending = [item for item in report.pending if item.blamed and not item.sources]
        for item in (await fill_paths(afr, report)).pending:
            if item.path is not None:
                for replica in item.blamed:
                    incomplete.setdefault(replica, []).append(bytes(item.path))
    return Remaining(incomplete={replica: sorted(paths) for replica, paths in incomplete.items()})


async def _changed_since(replica: Translator, time_ns: int) -> list[bytes]:
    """Return the paths of all objects on one replica with an mtime of `time_ns` or later."""
    found = list[bytes]()

    def visit(path: bytes, iatt: Iatt) -> bool:
        if iatt.mtime_ns >= time_ns:
            found.append(path)
        return True

    visit(b"/", (await replica.lookup(Call(), ROOT_LOC)).iatt)
    await visit_tree(replica, visit)
    return sorted(set(found))


async def _require_no_older_replicas(afr: Assembly, name: str) -> None:
    """Raise ENODATA if other replicas (with `replicate`, some files) lack changes that only the former disk has."""
    older = await afr.older_than(name)
    if not older and afr.replicas.up and name in afr.kept_out and not afr.wanted_copies.everywhere:
        left = (await _remaining(afr, name)).incomplete
        paths = sorted({os.fsdecode(path) for paths in left.values() for path in paths})
        older = paths if len(paths) <= PATHS_SHOWN else [*paths[:PATHS_SHOWN], f"{len(paths) - PATHS_SHOWN:,} more"]
    if older:
        raise refusal(
            errno.ENODATA,
            f"{name} is not accepted: {' and '.join(older)} would lack changes that only the former disk of {name} has",
            Remedy("bring that disk back"),
            Remedy.run("only if it is lost for good, or was restored", "accept", name, "--anyway"),
        )


def _require_own_place(afr: Assembly, name: str) -> None:
    """Raise ENODATA if the only local disk is unknown and would replace a replica with another name.

    This happens when a second machine mirrors its own disk to the same server. The two machines would keep evicting
    each other's disks.
    """
    names = [child.name for child in afr.children]
    local = [child.name for child in afr.children if not any(node.remote for node in children_first(child))]
    former = afr.replicas.keys.pending[names.index(name)].removeprefix("trusted.afr.")
    if (
        local == [name] != [former]
        and not afr.pending_names
        and names.index(name) in afr.replicas.members.rejected_as(Reject.BLANK)
    ):
        raise refusal(
            errno.ENODATA,
            f"{name} is not accepted: it would replace the replica that was called {former}",
            Remedy(f"if another machine has {former}, remove {name} from {SPEC}: two machines cannot mirror a server"),
            Remedy.run(f"if {name} is meant to replace it", "accept", name, "--anyway"),
        )


def _foreign_disk(afr: Assembly, name: str, disk: Foreign) -> OSError:
    """Return the refusal of a disk from another mirror, or from another place in this volume. No hint loses files."""
    fact = f"{name} is not accepted: {disk}"
    top: Translator = afr
    while top.parents:
        top = top.parents[0]
    for node in children_first(top):
        for member in members_of(node).values():
            if disk.pool_id and member.disk_id == disk.pool_id:
                move = f"it is the disk of {member.name}: put each disk back in its place, or correct {SPEC}"
                return refusal(errno.ENOTEMPTY, fact, Remedy(move))
    if disk.files > disk.source_files:
        return refusal(
            errno.ENOTEMPTY,
            f"{fact}; {disk.source}, which would fill it, has only {files(disk.source_files)}",
            Remedy(f"if the disk of {disk.source} is not mounted, mount it"),
            Remedy.run(f"to fill {disk.source} from {name} instead", "accept", disk.source, "--join"),
        )
    return refusal(
        errno.ENOTEMPTY,
        fact,
        Remedy("if it is the wrong disk, put the right one in"),
        Remedy.run(f"to merge its files into {afr.name}", "accept", name, "--join"),
        Remedy(f"to fill {name} without them, move them away or use a new directory: they may be the only copies"),
    )
