"""afr's implementation of the control protocols in `volgraph.graph.admin`. Nothing outside afr reaches past it."""

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from attrs import define, evolve

from volgraph.graph import Gfid, Iatt, Loc, Translator, children_first, host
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
    find_all,
    members_of,
)
from volgraph.graph.healing import Backlog, HealHistory, HealProgress, HealReport, HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.diagnosis import diagnose
from volgraph.graph.status.text import prose_list
from volgraph.graph.transparency import outermost

from .assembly import Assembly
from .heal.conflict_copies import count_conflict_copies
from .heal.history import history_of, store_leaves, stored_leaves
from .heal.throttle import ScrubThrottle
from .members import Reject
from .membership.histories import forget_history, other_histories, require_healed_histories
from .membership.last_use import last_change
from .membership.markers import require_matching_mode
from .membership.reconfigure import Foreign, ForeignDisk, files, resync_sources, unformatted
from .trigger import HealTrigger

log = get_logger("afr")
PATHS_SHOWN = 3


@define(eq=False)
class AfrAdmin(SelfHealing, Replicating, Membership, Handover, EagerLocking):
    """A stateless view of one afr, which `Afr.implementation` hands out."""

    afr: Assembly

    # --- Healable ----------------------------------------------------------------------------------------------------

    async def pending(self) -> HealReport:
        with self.afr.walks.counting():
            return await self.afr.pending()

    async def heal(self, request: HealRequest) -> HealReport:
        resolves_path = request.resolve is not None and request.scope is not None  # part of healing this history
        is_scrub = request.verify and not resolves_path and self.afr.is_started
        if not is_scrub:
            return await self._heal(request)
        if self.afr.monitor.has_other_histories:
            await require_healed_histories(self.afr)
        await self.afr.quiet()  # a replica that has just connected is admitted first
        replicas = self.afr.replicas
        before = {child: replicas.members[child].online_changes for child in replicas.up}
        report = await self._heal(request)
        stayed = {child for child, changes in before.items() if replicas.members[child].online_changes == changes}
        uncompared = self.afr.listed - replicas.outsiders - stayed
        return evolve(report, uncompared=[replicas.name_of(child) for child in sorted(uncompared)])

    async def _heal(self, request: HealRequest) -> HealReport:
        if request.background:
            return await self.afr.healer.heal(None, request.verify, pace=ScrubThrottle(request.rate))
        return await self.afr.protocol.heal(request)

    async def backlog(self) -> Backlog:
        await self.afr.fencing.until_decided()
        return await self.afr.protocol.backlog()

    def progress(self) -> HealProgress | None:
        return self.afr.healer.progress() if self.afr.is_started else None

    def scanned(self) -> int:
        return self.afr.walks.scanned

    async def history(self) -> HealHistory:
        afr, history = self.afr, await history_of(self.afr)
        changed = None
        if afr.replicas.up and not afr.replicas.all_online:
            with best_effort(log):  # the time is then unknown, but the rest of the history holds
                changed = await last_change(afr)
        leaves = tuple((await stored_leaves(afr)).items())
        return HealHistory(history.healed_at or None, history.compared_at or None, changed, leaves)

    async def record_leaves(self, counts: Mapping[str, int]) -> None:
        await store_leaves(self.afr, counts)

    async def conflict_copies(self) -> int:
        """A pool's namespace has none, because its entries stand for files in other mirrors."""
        member = outermost(self.afr)
        is_namespace = any(member not in pool.children for pool in find_all(member.parents, Checkable))
        return 0 if is_namespace else await count_conflict_copies(self.afr)

    async def explain(self, report: HealReport, compare: Collection[Gfid] = ()) -> HealReport:
        return await self.afr.protocol.explain(report, compare)

    def partial_file_key(self) -> str:
        return self.afr.protocol.partial_file_key

    def is_partial_file(self, value: bytes) -> bool:
        return self.afr.protocol.is_partial_file(value)

    async def prepare(self, verify: bool) -> bool:
        return await self.afr.protocol.recover_lost_files()

    # --- SelfHealing -------------------------------------------------------------------------------------------------

    @property
    def auto_heal(self) -> bool:
        return self.afr.self_heal_daemon

    def disable_auto_heal(self) -> None:
        self.afr.self_heal_daemon = False

    def subscribe(self, listener: HealListener) -> Callable[[], None]:
        self.afr.heal_listeners.append(listener)
        return partial(self.afr.heal_listeners.remove, listener)

    async def watch(self) -> None:
        await HealTrigger(self.afr).run()

    async def idle(self) -> None:
        await self.afr.healer.rest()

    # --- Replicating -------------------------------------------------------------------------------------------------

    def missing_replicas(self) -> Sequence[str]:
        replicas = self.afr.replicas
        if replicas.quorum.overlaps:
            return ()
        return [replicas.name_of(child) for child in sorted(self.afr.listed - replicas.up)]

    def replicas_for(self, name: bytes) -> Sequence[Translator]:
        afr = self.afr
        order = afr.replicas.order if afr.is_started else range(len(afr.children))
        return tuple(afr.children[child] for child in order[: afr.wanted_copies.of(name)])

    def lock_domains(self) -> Sequence[str]:
        return self.afr.stored_name, self.afr.healing_domain

    def blame_keys(self) -> Sequence[str]:
        return self.afr.replicas.keys.pending

    def owns_xattr(self, key: str) -> bool:
        return self.afr.replicas.keys.owned(key)

    async def other_replicas(self, child: Translator, gfid: Gfid, entry: Loc) -> Mapping[str, Iatt]:
        return await self.afr.protocol.other_replicas(child, gfid, entry)

    async def prepare_discard(self, child: Translator, gfid: Gfid, entry: Loc, path: bytes) -> None:
        await self.afr.protocol.prepare_discard(child, gfid, entry, path)

    async def lost_behind_servers(self, below: bytes, discard: bool) -> list[Finding]:
        return await self.afr.protocol.lost_behind_servers(below, discard)

    async def clear_blame(self, disk: Translator) -> None:
        await self.afr.protocol.clear_blame(disk)

    # --- Membership --------------------------------------------------------------------------------------------------

    logs_outages = True

    def members(self) -> Sequence[MemberInfo]:
        if not self.afr.is_started:
            return ()
        replicas = self.afr.replicas
        since = {each.index: each.departed_ns / 1e9 for each in replicas.members if each.departed_ns is not None}
        return [
            MemberInfo(name, child in replicas.up, child not in replicas.left_out, since.get(child))
            for child, name in enumerate(replicas.names)
        ]

    def can_spare(self, names: Collection[str]) -> bool:
        replicas = self.afr.replicas
        others = {child for child in replicas.up if replicas.name_of(child) not in names}
        lacks_data = any(others.isdisjoint(replicas.order[:number]) for number in self.afr.wanted_copies.numbers)
        may_fail_over = self.afr.tiebreaker.may_fail_over_to(others) and bool(self._ticket_holder())
        return (replicas.quorum.met(others) or may_fail_over) and not lacks_data

    def _ticket_holder(self) -> str:
        return self.afr.tiebreaker.holder

    def log_missing(self) -> None:
        reasons = {child.name: child.down_reason or "no reply yet" for child in self.afr.children}
        if (wait := self.afr.tiebreaker.explain_wait()) is not None:
            reasons[wait.node] = wait.message
        self.afr.offline_log.log_missing(self.afr.kept_out, reasons.__getitem__)

    async def prepare_eject(self, name: str) -> None:
        await self.afr.protocol.prepare_eject(self.afr.replicas.names.index(name))

    async def check_blank(self, name: str) -> None:
        afr, child = self.afr, self.afr.replicas.names.index(name)
        await afr.quiet()
        if not afr.monitor.checking:
            raise refusal(
                errno.EINVAL,
                f"{name} is not accepted: {afr.name} does not identify its disks (option known-children)",
                Remedy.run(f"only if {name} has a new disk", "init", "--new-disk", name),
                Remedy.run("then, to fill it", "scrub"),
            )
        _require_known_name(afr, name)
        require_matching_mode(afr)
        await afr.protocol.check_blank(child, resync_sources(afr, child, afr.protocol.can_forget))

    async def check_accept(self, name: str) -> None:
        await _require_no_older_replicas(self.afr, name)
        for problem in diagnose(self.afr):
            if (problem.node, problem.code) == (name, Reject.UNKNOWN_NAME):
                raise refusal(errno.ENODATA, f"{name} is not accepted: {problem.message}", *problem.remedies)
        if (wait := self.afr.tiebreaker.explain_wait()) is not None and wait.node == name:
            raise refusal(errno.ENODATA, f"{name} is not accepted: {wait.message}", *wait.remedies)
        _require_own_place(self.afr, name)
        self.afr.protocol.check_accept(name)

    async def accept_member(self, name: str, join: bool) -> HealReport:
        report = HealReport()
        try:
            with self.afr.walks.counting():
                await self.afr.accept(name, join, report.healed.append)
        except ForeignDisk as error:
            raise _foreign_disk(self.afr, name, error.disk) from None
        return report

    async def known_members(self) -> Collection[str]:
        """These include the other histories of the bricks, which the operator forgets like a replica."""
        names = self.afr.replicas.names
        with best_effort(log):  # a failing root must not keep a replica from being forgotten
            names += await other_histories(self.afr)
        return names

    async def remaining_without(self, name: str) -> Remaining:
        return await self.afr.protocol.remaining_without(name) if name in self.afr.replicas.names else Remaining()

    async def forget_member(self, name: str) -> None:
        if name not in self.afr.replicas.names and (history := (await other_histories(self.afr)).get(name)):
            await forget_history(self.afr, history, partial(self.afr.protocol.heal, HealRequest(verify=True)))
            for child in range(len(self.afr.children)):
                self.afr.monitor.probe(child)
            await self.afr.monitor.quiet()
        else:
            await self.afr.take_out(name)

    # --- Handover and EagerLocking -----------------------------------------------------------------------------------

    def stale_replicas(self) -> Mapping[str, Sequence[str]]:
        return self.afr.stale_replicas if self.afr.is_started else {}

    def inherit_stale_replicas(self, stale: Mapping[str, Collection[str]]) -> None:
        self.afr.inherit_stale_replicas(stale)

    async def recover(self) -> None:
        if self.auto_heal:
            await self.afr.healer.finish_interrupted()

    async def _check_reload(self, replicas: Sequence[str]) -> None:
        await self.afr.protocol.check_reload(replicas)

    def release_locks(self) -> None:
        if self.afr.servers:
            self.afr.eager_locks.close_all_soon()

    @property
    def _has_locks(self) -> bool:
        return bool(self.afr.servers and (self.afr.eager_locks.any_held or self.afr.finishing))


# --- checks before a disk is accepted ---------------------------------------------------------------------------------


def _require_known_name(afr: Assembly, name: str) -> None:
    """Raise ENODATA if the other roots do not show which stored mirror is to fill the blank replica `name`."""
    ambiguity = afr.monitor.ambiguity
    for problem in diagnose(afr):
        if ambiguity is not None and problem.code == Reject.UNKNOWN_NAME:
            afresh = Remedy.run("only to start a new mirror, before you repeat this", "init", "--new-disk", name)
            remedies = (*problem.remedies, afresh) if ambiguity.may_be_new else problem.remedies
            raise refusal(errno.ENODATA, f"{name} is not accepted: {problem.node}: {problem.message}", *remedies)


async def _require_no_older_replicas(afr: Assembly, name: str) -> None:
    """Raise ENODATA if other replicas (with `replicate`, some files) lack changes that only the former disk has."""
    older = await afr.older_than(name)
    is_replaced = name in afr.kept_out or name in map(afr.replicas.name_of, unformatted(afr))
    if not older and afr.replicas.up and is_replaced and not afr.wanted_copies.everywhere:
        left = (await afr.protocol.remaining_without(name)).incomplete
        paths = sorted({host.fsdecode(path) for paths in left.values() for path in paths})
        older = paths if len(paths) <= PATHS_SHOWN else [*paths[:PATHS_SHOWN], f"{len(paths) - PATHS_SHOWN:,} more"]
    if older:
        raise refusal(
            errno.ENODATA,
            f"{name} is not accepted: {prose_list(older)} would lack changes that only the former disk of {name} has",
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
        and names.index(name) in afr.replicas.members.rejected_as(Reject.BLANK) | unformatted(afr)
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
