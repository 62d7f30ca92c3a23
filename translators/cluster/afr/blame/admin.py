"""What the operator's commands need from the blame rules: a requested heal, and the checks before a removal."""

import errno
from collections.abc import Collection, Sequence
from itertools import batched

import anyio
from attrs import define, field

from volgraph.graph import ROOT_LOC, Call, Gfid, Iatt, Loc, Translator
from volgraph.graph.admin import Remaining
from volgraph.graph.healing import HealItem, HealReport, HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.text import prose_list
from volgraph.graph.walk import fill_paths, visit_tree

from ..mirror.heal.attributes import (
    CopyAttributes,
    have_same_access,
)
from ..mirror.heal.history import note_undecided
from ..mirror.heal.throttle import Throttle
from ..mirror.members import Reject
from ..mirror.membership.reconfigure import were_never_filled
from ..mirror.policy import Policy
from ..mirror.query import UNAVAILABLE, query, read_counters, unchecked_error
from ..mirror.quorum import lacking
from ..mirror.superblock import ResyncMarker
from .heal.conflicts import entry_conflicts
from .heal.lost_files import reports_loss
from .heal.pending import is_conflict
from .state import BlameMirror

log = get_logger("afr")


CONCURRENT_LOOKUPS = 64


# --- one heal request -------------------------------------------------------------------------------------------------


@define(eq=False)
class RequestedHeal:
    """Carries out a `HealRequest`, as a sequence of heals that share one throttle and one report."""

    afr: BlameMirror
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
        since_accept, afr.healer.after_accept = afr.healer.after_accept or (), None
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
            with best_effort(log):  # a replica went offline; the report still lists them
                await note_undecided(self.afr, set(gfids).difference(await self.afr.healer.marked() or ()))


async def _possibly_unequal(afr: BlameMirror, gfids: Sequence[Gfid]) -> list[Gfid]:
    """Drop the files whose size, mtime, mode and owner agree on all replicas: a comparison would read them in full."""
    children, equal = sorted(afr.replicas.up), set[Gfid]()
    if len(children) < 2:
        return []

    async def check(gfid: Gfid) -> None:
        replies = (await query(afr, Call(pid=-1), Loc(gfid), children)).partition().found
        found = [CopyAttributes.from_stat(afr, child, each.iatt) for child, each in replies.items()]
        versions = [(each.iatt.size, each.iatt.mtime_ns) for each in found if not each.iatt.is_dir]
        if len(versions) == len(children) and len(set(versions)) == 1 and have_same_access(*found):
            equal.add(gfid)

    for batch in batched(gfids, CONCURRENT_LOOKUPS):
        async with anyio.create_task_group() as tasks:
            for gfid in batch:
                tasks.start_soon(check, gfid)
    return [gfid for gfid in gfids if gfid not in equal]


# --- checks before a membership change --------------------------------------------------------------------------------


async def require_complete_replica(afr: BlameMirror, leaving: int) -> None:
    """Raise EBUSY if, without this replica, the mirror would be down or would lack data."""
    replicas, name = afr.replicas, afr.replicas.name_of(leaving)
    others = replicas.up - {leaving}
    if not others or not replicas.quorum.met(others):
        status = Remedy("to see why", ("volgraph", "status", SPEC))
        raise refusal(errno.EBUSY, f"{afr.name} needs {name}: too few other replicas are online", status)
    complete = others - replicas.resyncing - afr.suspects.children - replicas.keys.arbiters
    marked, has_conflict = sorted(await afr.healer.candidates(False)), False
    dispensable = (
        {leaving} if replicas.quorum.is_decisive(complete) else set()
    )  # the others know all that it could report
    async for _, found, unknown in read_counters(afr, marked):
        if unknown.keys() - dispensable:
            raise unchecked_error(afr, unknown)
        complete -= lacking(found)
        has_conflict = has_conflict or (not unknown and is_conflict(afr, found))
    if any(others.isdisjoint(replicas.order[:number]) for number in afr.wanted_copies.numbers):
        more = Remedy.run("raise the replica count of these files with option replicate", "heal")
        raise refusal(errno.EBUSY, f"only {name} has the contents of some files", more)
    if any(complete.isdisjoint(replicas.order[:number]) for number in afr.wanted_copies.numbers):
        if has_conflict or await entry_conflicts(afr, marked):
            resolve = Remedy.run("to see how to resolve it", "heal", "--info")
            raise refusal(errno.EBUSY, f"{name} has a version of a file that is in conflict", resolve)
        names = prose_list(map(replicas.name_of, sorted(others)))
        raise refusal(errno.EBUSY, f"{name} is the only complete replica", Remedy.run(f"to complete {names}", "heal"))


async def remaining_without(afr: BlameMirror, name: str) -> Remaining:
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
        for replica, path in await _without_source(afr, left):
            incomplete.setdefault(replica, []).append(path)
    return Remaining(incomplete={replica: sorted(paths) for replica, paths in incomplete.items()})


async def _without_source(afr: BlameMirror, replicas: Collection[int]) -> list[tuple[str, bytes]]:
    """Return the paths that may have no current copy on these replicas, each with a replica that may lack it."""
    report = await afr.pending(on=replicas)
    for item in report.pending:  # a pool that confirms the loss of a file has answered
        nodes = [(each, afr.children[afr.replicas.names.index(each[0])]) for each in item.errors]
        item.errors = tuple([each for each, node in nodes if not await reports_loss(afr, node, Loc(item.gfid))])
    report.pending = [item for item in report.pending if item.errors or (item.blamed and not item.sources)]
    return [
        (replica, bytes(item.path))
        for item in (await fill_paths(afr, report, UNAVAILABLE)).pending
        if item.path is not None
        for replica in item.blamed or [name for name, _ in item.errors]
    ]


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
