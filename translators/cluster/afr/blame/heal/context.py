"""The state of a heal, and its primitives: inspecting copies, locking, blaming and clearing counters.

`HealContext` is the heal of one object. The heals of several objects share a `Run`.

A heal waits for an offline child, because that child may have newer changes. The exception is when every change was
seen by a majority and a majority is online. The online replicas are then healed, and what the others have missed is
journaled.

A healer may be killed at any fop, so a copy is blamed *before* it is changed. Blame is cleared by subtracting the
counters that were read at the start, so a change that is missed during the heal stays pending.
"""

import errno
import math
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from attrs import define, field

from volgraph.graph import (
    Call,
    Fd,
    Fop,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    Outcome,
    State,
    Translator,
    children_first,
    fail,
    fan_out,
    host,
)
from volgraph.graph.errors import ABSENT, DAMAGED
from volgraph.graph.fops import stamped
from volgraph.graph.healing import Conflict, NameChange
from volgraph.graph.helpers import report_repair
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.xdata import BATCH_FSYNC_KEY, Rewrite
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.afr.mirror.changelog import (
    CONTENTS,
    NONE,
    Changelog,
    Counters,
    Journal,
    Keys,
    Kind,
    Update,
    about,
    added,
    clear,
    flag,
    one_change,
    one_miss,
    settling,
)
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    ALL_ATTRIBUTES,
    SKIP_HOST_OWNED,
    CopyAttributes,
    host_owned,
)
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.heal.service import NotHealed
from volgraph.translators.cluster.afr.mirror.journal import delete_entry_index
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock, InodeLock, Lock
from volgraph.translators.cluster.afr.mirror.locks.held import held
from volgraph.translators.cluster.afr.mirror.policy import Policy, Undecided
from volgraph.translators.cluster.afr.mirror.query import Lookups, copies_of
from volgraph.translators.cluster.afr.mirror.quorum import (
    Copy,
    conflict,
    failed_syncs,
    file_arbiters,
    lacking,
    naming_full_replica,
)
from volgraph.translators.cluster.afr.mirror.report import DAMAGED_ON, on_replicas
from volgraph.translators.cluster.afr.mirror.scan import find_on
from volgraph.translators.cluster.afr.mirror.unsynced import SUPERSEDED_KEY
from volgraph.translators.common.cluster import NEVER_SYNCED
from volgraph.translators.common.missed_changes import PreImage

from ..inspection import look
from ..journal import LONG, forget, merged_journal
from ..rules import Direction, direction, witnessed
from ..state import BlameMirror
from .run import Run

log = get_logger("afr")


class HealDeferred(NotHealed):
    """The object cannot be healed in this pass. The message says what has to happen first."""


class HealBlocked(HealDeferred):
    """Another directory must be healed first, because an object has to move into or out of it."""


class HealBusy(HealDeferred):
    """Another process is healing the object."""


class MembershipChanged(HealDeferred):
    """The set of online children has changed since the object was locked. The next pass uses the new set."""


class Damaged(OSError):
    """The file systems of these replicas report the object as damaged, which no heal can repair."""

    def __init__(self, reason: str, copies: frozenset[int]) -> None:
        super().__init__(host.EUCLEAN, reason)
        self.reason, self.copies = reason, copies


class SplitBrain(NotHealed):
    """No copy is known to be good. The heal changes nothing, and the operator decides."""

    def __init__(self, *conflicts: Conflict) -> None:
        super().__init__("; ".join(_line(conflict) for conflict in conflicts[:CONFLICTS_IN_MESSAGE]))
        self.conflicts = conflicts


CONFLICTS_IN_MESSAGE = NAMES_IN_MESSAGE = 5


def _line(conflict: Conflict) -> str:
    return f"{conflict.name.decode(errors='replace')}: {conflict.reason}" if conflict.name else conflict.reason


def nothing(*_: object) -> None:
    """Default for the callbacks `HealContext.before_sync` and `HealContext.on_healed_along`."""


@define
class HealedFile:
    """A file of a batch that is now in sync on all replicas."""

    gfid: Gfid
    sinks: frozenset[int]
    sources: frozenset[int]


@define(eq=False)
class HealContext:
    """The state of the heal of one object."""

    afr: BlameMirror
    gfid: Gfid
    call: Call
    run: Run = field(factory=Run)
    before_sync: Callable[[], None] = nothing
    """Called before the heal waits for the disks. It changes no directory entries after that."""
    on_healed_along: Callable[[Collection[Gfid]], None] = nothing
    """Called with the files that are healed together with this directory."""
    some_copies: bool = False
    """Proceed without children that are offline or lack the object. Allowed only for non-destructive steps."""
    members: list[int] = field(init=False, factory=list)
    """The participating children. Each is a source or a sink."""
    found: dict[int, Copy] = field(init=False, factory=dict)
    """All copies of the object."""
    copies: dict[int, Copy] = field(init=False, factory=dict)
    """The copies that the current step applies to: all of `found`, except for arbiters during a data heal."""
    kind: Kind | None = field(init=False, default=None)
    """The kind of change that is being healed."""
    xattrs: dict[int, dict[str, Any]] = field(init=False, factory=dict)
    damaged: frozenset[int] = field(init=False, default=frozenset())
    """The children whose file system reports the object as damaged. They do not participate."""
    damaged_names: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name in this directory, the children on which that entry is damaged.

    Entries that the heal of their own object reports are omitted.
    """
    blamed: set[int] = field(init=False, factory=set)
    """The children that were blamed for anything, in any inspection so far."""
    winners: frozenset[int] = field(init=False, default=frozenset())
    """The copies that the policy has chosen in a split-brain."""
    without_version: frozenset[int] = field(init=False, default=frozenset())
    """The copies that are not candidates in a split-brain, because they hold no version of their own."""
    cause: str = field(init=False, default="")
    """A message that explains how the copies came to differ, if that is known."""
    rules: dict[Kind | None, str] = field(init=False, factory=dict)
    """For the log: the rule by which a comparison or the policy has chosen the sources of each kind of change."""
    heal_targets: frozenset[int] = field(init=False, default=frozenset())
    """For the log: the sinks that a comparison or an earlier heal has blamed, rather than a write."""
    created_on: Collection[int] = field(init=False, default=())
    """For the log: the children on which this run has created the object, so that nothing is overwritten there."""
    propagates_edit: bool = field(init=False, default=False)
    """True if an out-of-band edit is being propagated to the other copies."""
    removed: list[NameChange] = field(init=False, factory=list)
    """The entries removed in and below this directory, except those that another object replaces."""
    came_back: dict[bytes, int] = field(init=False, factory=dict)
    """Restored entries of this directory that may have been removed on purpose (see `DirectoryHeal._may_resurrect`).

    Each maps to the child that still had it, and counts once however many replicas receive it.
    """
    created_files: Sequence[HealedFile] = field(init=False, default=())
    """The missing files of this directory that were created with their contents and are now in sync."""
    _journal: Journal | None = field(init=False, default=None)
    seconds_left: float = field(init=False, default=math.inf)
    """The estimated remaining time, while an old version of a file is being overwritten."""
    progress: bool = field(init=False, default=False)
    """True if something was repaired, even partly, so that another pass may repair more."""
    _client_lock: tuple[Lock, AsyncExitStack] = field(init=False)
    """The lock that excludes clients, and the exit stack that releases it."""
    _locked_on: frozenset[int] | None = field(init=False, default=None)
    """The children on which the object is locked, or None if it is not locked."""
    _departures: list[int] | None = field(init=False, default=None)
    """While it is locked: `Replicas.departures` from before the first lock request."""

    @property
    def loc(self) -> Loc:
        return Loc(self.gfid)

    @property
    def keys(self) -> Keys:
        return self.afr.replicas.keys

    @property
    def resolving(self) -> bool:
        """Whether the operator's decision applies to what is being healed.

        A decision about a file also heals its directory, and must not resolve the other split-brains there.
        """
        request = self.run.request
        return request.resolving and request.gfid in (None, self.gfid) and (not request.name or self.kind is Kind.ENTRY)

    @property
    def policy(self) -> Policy:
        request = self.run.request
        return request.policy if self.resolving else request.default_policy

    @property
    def misplaced(self) -> dict[tuple[int, Gfid], Loc]:
        return self.run.renames.misplaced

    async def place_on(self, child: int) -> Loc:
        """Return a location of the object on one child. Raises ENOENT if it has no name there."""
        return await self.run.renames.locator.find(self.child(child), self.call, self.gfid)

    def chosen(self, versions: Mapping[int, Iatt], groups: Sequence[frozenset[int]]) -> frozenset[int]:
        """Return the copies that the policy chooses. Raises Undecided if there is no policy or it cannot decide.

        If no version is on a quorum of replicas, an offline child was involved in a change. Then only the operator may
        choose, since the configured policy would pick an old version for all readers.
        """
        if self.nonmembers and not self.resolving and not any(map(self.afr.replicas.quorum.met, groups)):
            raise Undecided(f"the current version may be on {self.names(self.nonmembers)}, which is offline")
        names = [child.name for child in self.afr.children]
        return self.policy.choose(versions, groups, names, self.afr.seams.clock.time_ns())

    def conflict(self, reason: str) -> SplitBrain:
        """Return the SplitBrain error for this object, listing all versions."""
        copies = {child: copy for child, copy in self.copies.items() if child not in self.without_version}
        versions = {self.name(child): copy.iatt for child, copy in sorted(copies.items())}
        return SplitBrain(Conflict.between(reason, versions, metadata=self.kind is Kind.METADATA))

    def roles(self) -> tuple[frozenset[int], frozenset[int]]:
        """Return the replicas that were blamed, and the remaining ones that hold the data, for the report."""
        blamed = frozenset(self.blamed or lacking(self.found))
        return blamed, frozenset(self.found) - blamed - self.file_arbiters

    def reappeared(self) -> tuple[NameChange, ...]:
        """Return `came_back` in the form of the report."""
        return tuple(NameChange(self.name(child), name) for name, child in self.came_back.items())

    def remark(self, name: bytes, text: str) -> None:
        """Add a message for the operator about what happened to an entry of this directory."""
        line, remarks = f"{name.decode(errors='replace')}: {text}", self.run.results.remarks.setdefault(self.gfid, [])
        if line not in remarks:  # an earlier pass may have added it
            remarks.append(line)

    def request_comparison(self, gfid: Gfid) -> None:
        """Have the copies of an object compared when it is healed, even without changelog counters."""
        self.run.findings.to_compare.add(gfid)

    @property
    def compares(self) -> bool:
        """Whether the copies are compared even without changelog counters."""
        return self.run.request.is_scrub or self.gfid in self.run.findings.to_compare

    def child(self, number: int) -> Translator:
        """Return a child. Raises ENOTCONN if it is fenced, or has returned without the lock of this heal."""
        node, member = self.afr.children[number], self.afr.replicas.members[number]
        has_lost_lock = self._departures is not None and self._departures[number] != member.departures
        if number in self.afr.fencing.fenced or (has_lost_lock and node.state is State.UP):
            raise fail(errno.ENOTCONN, self.name(number))
        return node

    def name(self, number: int) -> str:
        return name_in_report(self.afr, number)

    @property
    def nonmembers(self) -> list[int]:
        """The children that do not participate."""
        return [number for number in range(len(self.afr.children)) if number not in self.members]

    async def inspect(self, *settled: Kind) -> None:
        """Look the object up on all online children.

        Raises HealDeferred if a child that may have newer changes is offline or has failed, and Damaged if only a
        damaged copy may have them.

        While the object is locked, the participating children must not change: one that joins is not locked, and one
        that leaves is still part of the earlier decisions. Raises MembershipChanged in either case.

        Inner afrs first heal any in-doubt change of the `settled` kinds.
        """
        self.members = sorted(self.afr.replicas.up)
        if not self.some_copies:
            self._require_members()
        outcomes = await look(
            self.afr, self.call, self.loc, {**ALL_ATTRIBUTES, **(settling(*settled) if settled else {})}
        )
        if not self.some_copies:
            self._exclude_damaged(outcomes)
        elif self._locked_on is not None:
            outcomes = outcomes.of(sorted(self._locked_on))
        found, _, unknown = outcomes.partition()
        if unknown and not self.some_copies:
            number, error = min(unknown.items())
            why = "its replicas must be healed first" if settled and error.errno == errno.EBUSY else error.strerror
            raise on_replicas(HealDeferred(f"{self.name(number)}: {why}"), [(self.name(number), error.errno)])
        self.update_copies(found)
        if self.some_copies:
            self.members = sorted(self.found)

    def _require_members(self) -> None:
        """Raise HealDeferred unless the online children suffice for a heal, and are those that are locked."""
        if self._locked_on is not None and self._locked_on != self.afr.replicas.up - self.damaged:
            changed = self._locked_on ^ (self.afr.replicas.up - self.damaged)
            raise MembershipChanged(f"{self.names(sorted(changed))} went online or offline during the heal")
        if self.nonmembers and not self.afr.healer.may_heal:
            is_quarantined = any(self.afr.replicas.name_of(child) in self.afr.kept_out for child in self.nonmembers)
            raise HealDeferred(
                f"{self.names(self.nonmembers)} must {'be admitted' if is_quarantined else 'be online'} first"
            )
        self._require_all_copies_below()

    async def refresh(self, *settled: Kind) -> None:
        """Inspect the copies again, and check that all members still have the object. A client may have removed it."""
        await self.inspect(*settled)
        self.require_all()

    async def reload(self, *settled: Kind) -> None:
        """Like `refresh`, but also read the journal again, after it has changed."""
        self._journal = None
        await self.refresh(*settled)

    def _exclude_damaged(self, outcomes: Lookups) -> None:
        """Treat damaged copies as offline, provided that every change was seen by a majority and a majority remains."""
        unreadable, out_of_reach = (
            self.run.findings.unreadable.get(self.gfid, ()),
            self.run.findings.out_of_reach.get(self.gfid, ()),
        )
        self.damaged = frozenset(
            child
            for child, outcome in outcomes.items()
            if child in unreadable or outcome.errno in DAMAGED or (child in out_of_reach and outcome.errno in ABSENT)
        )
        if not self.damaged:
            return
        for child in self.damaged:
            del outcomes[child]
        self.members = sorted(set(self.members) - self.damaged)
        self.update_copies(outcomes.partition().found)  # `inspect` deals with the unknown answers
        quorum = self.afr.replicas.quorum
        if self.found and not quorum.is_decisive(self.members):
            raise self.damage()

    def damage(self) -> Damaged:
        """Return the error for an object that is damaged on some replicas, or that has damaged entries."""
        if self.damaged:
            return Damaged(f"{DAMAGED_ON} {self.names(sorted(self.damaged))}", self.damaged)
        copies = frozenset[int]().union(*self.damaged_names.values())
        names = ", ".join(name.decode(errors="replace") for name in sorted(self.damaged_names)[:NAMES_IN_MESSAGE])
        return Damaged(f"{DAMAGED_ON} {self.names(sorted(copies))}: {names}", copies)

    def update_copies(self, found: Mapping[int, LookedUp]) -> None:
        """Update the known copies from the children's lookup replies."""
        self.found = copies_of(self.afr.replicas.keys, found)
        self.xattrs = {child: dict(reply.xdata or {}) for child, reply in found.items()}
        self.blamed |= lacking(self.found)
        self.select_kind(self.kind)

    def attributes(self, child: int) -> CopyAttributes:
        return CopyAttributes(self.found[child].iatt, self.xattrs[child])

    def comparable(self, access: Mapping[int, Access], child: int, other: int) -> Access:
        """Return the permissions of one copy, for a comparison with another. On one host, all owners are comparable."""
        is_remote = any(node.remote for each in (child, other) for node in children_first(self.afr.children[each]))
        return access[child].comparable_to(access[other]) if is_remote else access[child]

    def is_more_open(self, access: Mapping[int, Access], child: int, other: int) -> bool:
        return self.comparable(access, child, other).is_wider_than(access[other])

    def best_source(self, sources: Iterable[int]) -> int:
        """Return the first of these good copies, preferring one that knows its owner and mode."""
        return min(sources, key=lambda child: (host_owned(self.xattrs[child]), child))

    def select_kind(self, kind: Kind | None) -> None:
        """Select the kind of change to heal. A data heal excludes arbiters, but their blame still counts."""
        self.kind, self.copies = kind, self.found
        if kind is Kind.DATA and self.file_arbiters:
            self.copies = {child: copy for child, copy in self.found.items() if child not in self.file_arbiters}

    @property
    def file_arbiters(self) -> frozenset[int]:
        """The arbiters of this file: the replicas that are meant to hold none of its data."""
        return file_arbiters(self.found)

    def witnesses(self, holders: Collection[int], sources: frozenset[int]) -> frozenset[int]:
        """Return the replicas that can show whether an object that the `holders` have at one name exists elsewhere.

        These are the other sources. If there are none, as in a directory that the others had removed, all other members
        are used.
        """
        return sources.difference(holders) or frozenset(self.members).difference(holders)

    def names(self, children: Iterable[int]) -> str:
        return ", ".join(map(self.name, children))

    def _require_all_copies_below(self) -> None:
        """Raise HealDeferred if a replica is offline in an inner afr that may have been used without a majority.

        That replica may have changes that no other has, even if its sibling blames it.
        """
        for node in self.afr.afrs_below:
            quorum = node.replicas.quorum
            takes_no_part = quorum.overlaps and not quorum.met(node.replicas.up)
            if not (quorum.rules_out_divergence or node.replicas.all_online or takes_no_part):
                raise HealDeferred(f"all replicas of {node.name} must be online first")

    def require_all(self) -> None:
        """Check that all members have the same object.

        Raises HealBlocked if a child lacks it, since its directory must be healed first, and SplitBrain if the copies
        are different objects.
        """
        absent = [number for number in self.members if number not in self.found]
        if absent:
            raise HealBlocked(f"missing on {self.names(absent)}: its directory must be healed first")
        why = conflict([copy.iatt for copy in self.found.values()])
        if why:
            raise self.conflict(why)

    def marked(self, kind: Kind) -> bool:
        """Return whether any copy is dirty, partial or blames a member, for this kind of change.

        Always true while a suspect replica is being rebuilt, since it is not known what that replica has lost.
        """
        if self.afr.suspects.rebuilding or any(copy.record.lacks((kind,)) for copy in self.found.values()):
            return True
        return any(
            any(about(counters, kind))
            for copy in self.found.values()
            for counters in (copy.record.dirty, *(copy.record.pending[child] for child in self.members))
        )

    def direction(self, kind: Kind) -> Direction:
        """Return the sources and sinks for this kind of change. Suspect replicas count as blamed."""
        judged = direction(self.afr.suspects.as_if_blamed(self.found, kind), kind, self.afr.replicas.quorum.majority)
        if kind is Kind.DATA and self.file_arbiters:
            return Direction(judged.sources, judged.sinks - self.file_arbiters, judged.split)
        return judged

    def in_doubt(self, kind: Kind, children: Collection[int]) -> bool:
        """Return whether one of these children saw a change whose outcome on the others is unknown."""
        seen = witnessed(self.copies, kind)
        return any(seen[child] for child in children)

    async def has(self, number: int, gfid: Gfid) -> bool:
        """Return whether a child has an object with this gfid, under any name."""
        return await self.found_on(number, gfid) is not None

    async def any_has(self, children: Iterable[int], gfid: Gfid) -> bool:
        """Return whether any of these children has an object with this gfid."""
        for number in sorted(children):
            if await self.has(number, gfid):
                return True
        return False

    async def found_on(self, number: int, gfid: Gfid) -> Iatt | None:
        """Return the attributes of an object on one child, or None if the child does not have it."""
        found = await find_on(self.child(number), self.call, Loc(gfid))
        return None if found is None else found.iatt

    @property
    def may_be_directory(self) -> bool:
        return all(copy.iatt.is_dir for copy in self.found.values())

    @property
    def size(self) -> int:
        """The size of the longest copy, or 0 if none is left."""
        return max((copy.iatt.size for copy in self.copies.values()), default=0)

    def has_version(self, child: int) -> bool:
        """Return whether this copy is a complete, non-empty version of the file, even if an old one."""
        return bool(self.copies[child].iatt.size) and not any(self.copies[child].record.incomplete)

    # --- logging decisions -------------------------------------------------------------------------------------------

    def log(self, step: HealStep, sinks: Collection[int], sources: Collection[int], rule: str) -> None:
        """Log a step that changes this object."""
        if not sinks or not step.is_logged:
            return
        place = self.run.renames.locator.last_seen(self.afr.children[min(sources or sinks)], self.gfid)
        if self.gfid in self.run.findings.names:
            parent, name = self.run.findings.names[self.gfid]
            place = Loc(parent=parent, name=name)
        self.afr.heal_log.record(step, place or self.loc, sinks, sources, rule)

    def log_copy(self, step: HealStep, kind: Kind, sinks: Collection[int], source: int) -> None:
        """Log that one kind of change is copied to the sinks. Call this before the heal itself blames them."""
        if sinks and step.is_logged:
            rules = dict.fromkeys(self._why_stale(kind, sink) for sink in sorted(sinks))
            self.log(step, sinks, [source], self.rules.get(kind) or "; ".join(rules))

    def _why_stale(self, kind: Kind, sink: int) -> str:
        name = self.name(sink)
        accusers = self.names(child for child, copy in sorted(self.found.items()) if copy.record.pending[sink][kind])
        if sink in self.created_on:
            return f"{name} lacked it"
        if sink in self.afr.replicas.resyncing:
            return f"{name} is being resynced"
        if kind is Kind.DATA and self.found[sink].record.sync_failed:
            return f"a sync failed on {name}, so its disk may lack the data"
        if accusers and kind is Kind.DATA and sink in self.heal_targets:
            return f"a comparison or an unfinished heal found {name} stale (blamed by {accusers})"
        if accusers:
            return f"{name} missed {'writes' if kind is Kind.DATA else 'attribute changes'} (blamed by {accusers})"
        if sink in self.afr.suspects.children:
            return f"{name} was shut down uncleanly, and may have lost changes"
        if kind is Kind.DATA and any(self.found[sink].record.incomplete):
            return f"an unfinished heal left a partial copy on {name}"
        return "an interrupted change may have reached only some replicas"

    @property
    def policy_rule(self) -> str:
        """The wording of a decision by the policy."""
        policy, actor = self.policy, "the operator" if self.resolving else "favorite-child-policy"
        choice = f"source={policy.source}" if policy.source else policy.rule
        return f"{actor} resolved a conflict ({choice}{', discard' if policy.discard else ''})"

    # --- changelog counters ------------------------------------------------------------------------------------------

    async def blame(
        self,
        kind: Kind,
        witnesses: Collection[int],
        sinks: Iterable[int],
        held: Mapping[bytes, PreImage] = frozendict(),
    ) -> None:
        """Make the good copies blame the sinks, before the sinks are changed.

        If the healer is killed midway, the sinks are then known to be stale. A sink is skipped if it is already blamed,
        or if it is a suspect replica being rebuilt, which counts as blamed. For `held`, see `Keys.blame`.
        """
        for sink in sinks:
            self.afr.replicas.missed(self.gfid, [sink])
            if sink in self.afr.suspects.rebuilding or any(
                self.copies[witness].record.pending[sink][kind] for witness in witnesses
            ):
                continue
            for witness in sorted(witnesses):
                await self.store(self.keys.blame([sink], [kind], held), [witness])
                pending = self.copies[witness].record.pending
                pending[sink] = added(pending[sink], one_miss(kind))

    async def begin_to_write(self, sink: int, sources: Collection[int]) -> None:
        """Flag a sink as partial before its first byte changes.

        It is about to become a copy of the sources, so it also stops blaming them for data.
        """
        record = self.copies[sink].record
        update = clear({self.keys.pending[source]: about(record.pending[source], Kind.DATA) for source in sources})
        for source in sources:
            record.pending[source] = (0, *record.pending[source][1:])
        if not any(record.incomplete):
            update |= flag(self.keys.incomplete)
            record.incomplete = one_change(Kind.DATA)
        await self.store(update, [sink])

    async def clear_pending(self, kind: Kind, good: Collection[int]) -> None:
        """Clear the mutual blame and the dirty flags of the `good` copies, which are now in sync.

        Only the values read in the last inspection are subtracted.

        1. Sync the healed copies. For data, this has already been done.
        2. Subtract the counters. In the same xattrop, each good copy journals what the remaining stale replicas have
           missed, which a newly healed copy does not know yet.
        3. Sync the subtraction. Otherwise a power loss could bring back old blame, which would contradict newer blame
           and cause a split-brain. A leftover partial flag on a complete copy does no such harm: the next heal removes
           it.
        """
        good = frozenset(good) | (self.found.keys() - self.copies.keys())  # clear the counters on arbiters too
        records = {witness: self.found[witness].record for witness in sorted(good)}
        rebuilding = self.afr.suspects.rebuilding
        stale = (self.found.keys() - good - rebuilding) | self._stale_nonmembers(kind, records.values())
        keys, missed = self.keys, await self._journal_entries_for(stale, kind)
        healed = {other for other in good for record in records.values() if record.pending[other][kind]}
        healed |= rebuilding & set(good)
        if kind is not Kind.DATA:
            await self._sync(healed)
        if kind is Kind.ENTRY and len(await self.journal()) > LONG:
            await forget(self.afr, self.call, self.gfid, healed, records)
        for witness, record in records.items():
            counters = self._counters_to_clear(record, kind, good)
            unblamed = [other for other in sorted(stale) if not record.pending[other][kind]]
            await self.store(clear(counters) | keys.blame(unblamed, [kind]) | missed, [witness])
        if kind is Kind.DATA:
            await self._clear_pending_on_unhealed(good)
        if kind is Kind.ENTRY and not stale and await self.journal():
            for witness in records:
                await delete_entry_index(self.afr.children[witness], self.call, self.gfid)
        await self._sync(
            {witness for witness in good if any(records[witness].pending[other][kind] for other in healed)}
        )
        self.afr.replicas.invalidate(self.gfid)
        report_repair(self.afr, self.gfid)

    def _counters_to_clear(self, record: Changelog, kind: Kind, good: Collection[int]) -> dict[str, Counters]:
        """Return one copy's blame of the `good` copies, its dirty flags and, for data, its partial flag."""
        keys = self.keys
        found = {keys.pending[other]: about(record.pending[other], kind) for other in good}
        found |= {key: about(counters, kind) for key, counters in record.dirty_counters(keys).items()}
        found[keys.incomplete] = record.incomplete if kind is Kind.DATA else NONE
        return found

    async def _clear_pending_on_unhealed(self, good: frozenset[int]) -> None:
        """Clear the blame against healed copies on any copy that could not be healed, such as on a full disk.

        This is done only if it does not blame all good copies, which are equal. Left in place, the blame would keep a
        healed copy from being read alone.
        """
        holders = sorted(good & self.copies.keys())
        for witness in sorted(self.copies.keys() - good):
            pending = self.found[witness].record.pending
            update = clear({self.keys.pending[other]: about(pending[other], Kind.DATA) for other in holders})
            if len(update.values) < len(holders):
                with best_effort(log):
                    await self.store(update, [witness])

    async def clear_dirty_flags(self, kind: Kind) -> None:
        """Clear the dirty flags once only journaled split-brains remain.

        While the flags are set, every entry counts as being changed, and a split-brain goes unnoticed.
        """
        updates = {
            child: clear({key: about(dirty, kind) for key, dirty in copy.record.dirty_counters(self.keys).items()})
            for child, copy in sorted(self.copies.items())
        }
        if self.nonmembers or self.afr.replicas.left_out or not any(updates.values()):
            return
        await self._sync(self.copies.keys())
        for child, update in updates.items():
            await self.store(update, [child])
        self.afr.replicas.invalidate(self.gfid)

    def _stale_nonmembers(self, kind: Kind, records: Collection[Changelog]) -> set[int]:
        """Return the stale replicas among those that do not participate in this heal.

        Normally these are the blamed ones. All are stale if a split-brain was resolved or a change was in doubt,
        because the participants have just agreed on a result that the others do not know.
        """
        just_decided = bool(self.winners) or any(any(about(record.dirty, kind)) for record in records)
        return {
            child
            for child in (*self.nonmembers, *self.afr.replicas.left_out)
            if just_decided or any(record.pending[child][kind] for record in records)
        }

    async def journal(self) -> Journal:
        """Return the change journal of this object, merged from all replicas. It is read only once."""
        if self._journal is None:
            self._journal = await merged_journal(self.afr, self.call, self.gfid)
        return self._journal

    async def _journal_entries_for(self, stale: set[int], kind: Kind) -> Update:
        """Return the update that journals what the `stale` replicas have missed."""
        journal = await self._journal_with_sources(stale - self.found.keys(), kind) if stale else {}
        return self.keys.journal_entries(journal, stale)

    async def _journal_with_sources(self, offline: Collection[int], kind: Kind) -> Journal:
        """Return `journal`, with further possible pre-images for the replicas in `offline`.

        Such a replica may also hold the same contents as a source that does not blame it: its accuser may have been
        offline while it was healed.
        """
        missed = await self.journal()
        if CONTENTS not in missed or kind is Kind.ENTRY:
            return missed
        contents, sources = dict(missed[CONTENTS]), self.direction(kind).sources
        for child in contents.keys() & offline:
            for source in sorted(sources):
                if not any(self.found[source].record.pending[child]) and self.found[source].iatt.is_file:
                    contents[child] = PreImage.of(self.found[source].iatt).joined(contents[child])
                    break
        return {**missed, CONTENTS: contents}

    async def record_pre_image(self, pre_image: PreImage) -> None:
        """Use `pre_image` as the pre-image of the file for non-participating replicas that have none.

        They have missed the decision just made, and `clear_pending` journals that.
        """
        missed = await self.journal()
        for child in (*self.nonmembers, *self.afr.replicas.left_out):
            missed.setdefault(CONTENTS, {}).setdefault(child, pre_image)

    async def _sync(self, children: Collection[int]) -> None:
        """Make the object and its counters durable on these replicas."""
        if not self.afr.ensure_durability or not children:
            return
        self.before_sync()
        iatt = self.found[min(children)].iatt
        outcomes: Mapping[int, Outcome[Any]]
        if iatt.is_file:
            call = self.call.with_xdata(Rewrite.CONTINUE.xdata) if failed_syncs(self.found) else self.call
            outcomes = await self.on_each(children, Translator.fsync, call, Fd(self.gfid, os.O_RDWR), 0)
        elif iatt.is_dir:
            fd = Fd(self.gfid, is_dir=True)
            await self.on_each(children, Translator.opendir, self.call, self.loc, fd)
            gathered = self.call.with_xdata({BATCH_FSYNC_KEY: 1})  # also covers what was created in it
            outcomes = await self.on_each(children, Translator.fsyncdir, gathered, fd)
            for number in children:
                self.afr.children[number].release(fd)
        else:
            return
        for outcome in outcomes.values():
            if outcome.error is not None and outcome.errno not in NEVER_SYNCED:
                raise outcome.error

    async def mark_superseded(self, sources: Iterable[int], sinks: Iterable[int]) -> None:
        """Set `SUPERSEDED_KEY` if a suspect source is about to overwrite a trusted copy."""
        suspects = self.afr.suspects.children
        verifiers = self.afr.replicas.unsynced.verifiers(suspects.intersection(sources))
        if verifiers and not suspects.issuperset(sinks):
            for child in sorted(self.copies):
                await self.child(child).setxattr(self.call, self.loc, {SUPERSEDED_KEY: verifiers})

    async def store(self, update: Update, on: Iterable[int], gfid: Gfid | None = None) -> None:
        """Apply a changelog update to this object, or to `gfid`, on one child after another, unless it is empty."""
        if not update:
            return
        for child in sorted(on):
            with naming_full_replica(self.name(child)):
                await update.store(self.child(child), self.call, Loc(gfid or self.gfid))

    async def journal_heal_targets(self, gfid: Gfid, witnesses: Iterable[int], sinks: Collection[int]) -> None:
        """Journal the `sinks` as heal targets, before their contents are created or overwritten."""
        await self.store(self.keys.heal_targets(gfid, sorted(sinks)), witnesses, gfid)

    # --- fops on several copies --------------------------------------------------------------------------------------

    async def on_each[**P, R](
        self, children: Iterable[int], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> dict[int, Outcome[R]]:
        """Call a fop on these children, and return the outcomes by child index."""
        outcomes = await fan_out([self.child(number) for number in sorted(children)], fop, *args, **kwargs)
        return {self.afr.replicas.index[outcome.child]: outcome for outcome in outcomes}

    async def done_on[**P, R](
        self, children: Iterable[int], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> set[int]:
        """Call a fop on these children, and return those on which it succeeded."""
        outcomes = await self.on_each(children, fop, *args, **kwargs)
        return {number for number, outcome in outcomes.items() if outcome.ok}

    def source_of_times(self, equal: Sequence[int]) -> int:
        """Return the first of these copies with equal contents, preferring one that has missed no `setattr`.

        The times of another would undo an acknowledged `utime` on every replica.
        """
        stale = self.direction(Kind.METADATA).sinks
        return min(equal, key=lambda child: child in stale)

    async def restore_times(self, source: int, sinks: Iterable[int]) -> set[int]:
        """Give the sinks the times of the source, since a heal must not look like a modification.

        Return the children on which that succeeded.
        """
        iatt = self.copies[source].iatt
        times = NewAttributes(atime_ns=iatt.atime_ns, mtime_ns=iatt.mtime_ns)
        return await self.done_on(sinks, Translator.setattr, self.call_with_ctime(iatt), self.loc, times)

    def call_with_ctime(self, iatt: Iatt) -> Call:
        """Return the call for setting a copy's attributes, stamped with the ctime of `iatt` for GlusterFS bricks."""
        return stamped(self.call.with_xdata({**(self.call.xdata or {}), **SKIP_HOST_OWNED}), iatt.ctime_ns, 0)

    # --- locks -------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def locked(self, kind: Kind, waits: bool = False, settle: bool = False) -> AsyncIterator[None]:
        """Lock the object as `holding` does, inspect it under the lock, and check that all members have it.

        An object that has not been inspected yet is inspected first, to find the members. With `settle`, inner afrs
        first heal any in-doubt change of this kind.
        """
        if not self.members:
            await self.inspect()
        async with self.holding(kind, waits):
            await (self.inspect(kind) if settle else self.inspect())
            self.require_all()
            yield

    @asynccontextmanager
    async def holding(self, kind: Kind, waits: bool = False) -> AsyncIterator[None]:
        """Lock the object against other healers, and against clients that make this kind of change.

        Raises HealDeferred if another healer holds the lock and `waits` is not set.
        """
        lock: Lock = EntryLock(self.loc, None)
        if kind is Kind.DATA:
            lock = InodeLock.for_data(self.loc)
        elif kind is Kind.METADATA:
            lock = InodeLock.for_metadata(self.loc)
        self.select_kind(kind)
        departures = self.afr.replicas.departures
        async with AsyncExitStack() as locks:
            if kind is not Kind.METADATA:
                locks.enter_context(self.afr.protocol.transactions.released((self.gfid,)))
            await self._take(lock, self.afr.healing_domain, waits or self.run.request.is_awaited, locks)
            release = await locks.enter_async_context(AsyncExitStack())
            self._client_lock = lock, release
            await self._take(lock, self.afr.stored_name, True, release)
            self._locked_on, self._departures = frozenset(self.members), departures
            try:
                yield
            finally:
                self._locked_on = self._departures = None

    @asynccontextmanager
    async def allowing_changes(self) -> AsyncIterator[None]:
        """Inside `holding`, temporarily let clients change the object. Other healers stay locked out."""
        lock, held = self._client_lock
        await held.aclose()
        yield
        await self._take(lock, self.afr.stored_name, True, held)

    async def _take(self, lock: Lock, domain: str, waits: bool, until: AsyncExitStack) -> None:
        try:
            await until.enter_async_context(held(self.afr, self.members, self.call, lock, domain, waits))
        except OSError as error:
            if error.errno == errno.EAGAIN:
                raise HealBusy("another healer holds the lock; try again") from error
            raise HealDeferred(str(error)) from error


def name_in_report(afr: BlameMirror, number: int) -> str:
    replicas = afr.replicas
    is_left_out = number >= len(replicas.children) and number in replicas.left_out
    return replicas.name_of(number) + (" (not in this spec)" if is_left_out else "")
