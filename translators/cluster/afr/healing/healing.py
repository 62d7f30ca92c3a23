"""What every heal of one object needs: inspect the copies, blame, take blame back, and lock.

A heal waits for a child that is away, because that child may know better. There is one exception: every change was seen
by a majority, and a majority is up. Then the copies that are up are healed, and it is put on record what the others
have missed.

A healer may be killed at any fop. So a copy is blamed *before* it is changed. Blame is taken back by subtracting the
counters that were read at the start, so a failure during the heal stays on record.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from enum import Enum
from typing import Any, ParamSpec, TypeVar

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Fop,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    NewAttributes,
    Outcome,
    Translator,
    XattropKind,
    fail,
    fan_out,
)
from volgraph.graph.errors import DAMAGED
from volgraph.graph.keys import GATHERED_SYNC_KEY
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import MISSED_KEY, Missed, Stood, copy_tag, ours, pack
from volgraph.graph.stamps import stamped
from volgraph.translators.cluster.synced_root import NEVER_SYNCED

from ..changelog import NONE, ZEROS, Kind, Record, about, added, one_change, one_miss, packed, settling, taken_back
from ..locks.child_locks import EntryLock, InodeLock, Lock
from ..locks.held import held
from ..on_record import LONG, OnRecord, forget, forget_list, missed_by_copies, told_again
from ..reads.inspecting import ABSENT, copies_of, look
from ..replica_set import ReplicaSet
from ..verdict import Copy, Direction, conflict, direction, naming_full_copy, stand_ins, witnessed
from .at_work import AtWork
from .counted_edits import CountedEdits
from .pace import Pace
from .report import DAMAGED_ON, Conflict, NameChange, NamedPath
from .resolving import Policy, Undecided
from .whereabouts import Whereabouts

R = TypeVar("R")
P = ParamSpec("P")


class Result(Enum):
    NOTHING = "nothing to heal"
    HEALED = "healed"
    PENDING = "waits"
    SPLIT = "split-brain"
    FAILED = "failed"
    GONE = "exists nowhere"


class NotNow(Exception):
    """The object is not healed in this pass. The message says what has to happen first."""


class AfterOthers(NotNow):
    """Another directory has to be healed first: an object has its place there, or must leave it."""


class OthersAtWork(NotNow):
    """Another program is healing the object."""


class CameOrWent(NotNow):
    """Other children are up than when the object was locked. The next pass begins with those."""


class Damaged(OSError):
    """The disk of these copies finds the object damaged, and no heal can mend that (see `damage`)."""

    def __init__(self, reason: str, copies: frozenset[int]) -> None:
        super().__init__(errno.EUCLEAN, reason)
        self.reason, self.copies = reason, copies


class SplitBrain(Exception):
    """No copy is known to be right. The heal changes nothing, and a person decides."""

    def __init__(self, *conflicts: Conflict) -> None:
        super().__init__("; ".join(_line(conflict) for conflict in conflicts[:CONFLICTS_IN_MESSAGE]))
        self.conflicts = conflicts


CONFLICTS_IN_MESSAGE = NAMES_IN_MESSAGE = 5


def _line(conflict: Conflict) -> str:
    return f"{conflict.name.decode(errors='replace')}: {conflict.reason}" if conflict.name else conflict.reason


def never() -> bool:
    """A person waits for this heal, so the program stays until its end."""
    return False


def nothing(*_: object) -> None:
    """For a heal that need not say when it rests, or what it heals along."""


@define(eq=False)
class Run:
    """What the heals of several objects share."""

    strays: dict[tuple[int, Gfid], Loc] = field(factory=dict)
    """By child and object: a place where the object stands, but should not. It is moved from there to its right
    place."""
    whereabouts: Whereabouts = field(factory=Whereabouts)
    suspicious: set[Gfid] = field(factory=set)
    """Objects whose copies are compared although no mark says that they differ."""
    thorough: bool = False
    """The copies of every object are compared."""
    policy: Policy = field(factory=Policy)
    """The rule that decides conflicts; an empty one decides none."""
    resolving: bool = False
    """A person has just given this rule. Then attributes are compared, too, as no mark tells of a conflict in them."""
    about: Gfid | None = None
    """The one object that the person has decided about; None: all."""
    name: bytes = b""
    """The one name in that directory that the rule decides; empty: all names."""
    usual_policy: Policy = field(factory=Policy)
    """The rule of the spec, for all else that is healed on the way."""
    names: dict[Gfid, tuple[Gfid, bytes]] = field(factory=dict)
    """Where the objects of the healed directories stand: the directory, and the name in it."""
    with_two_places: set[Gfid] = field(factory=set)
    """Directories that have different places on two copies. The present pass could not tell which one counts."""
    crossed: set[Gfid] = field(factory=set)
    """Directories that would have to be moved into themselves."""
    leaders: dict[Gfid, int] = field(factory=dict)
    """By object, the child that decides where it stands, whatever is on record (see `deadlocks`)."""
    ranks: Sequence[int] = ()
    """The children in the order in which they become the leaders of directories."""
    is_asked_for: bool = False
    """A person reads the report. Only then does a heal look for what a copy with other users lacks: they may have
    removed it."""
    remarks: dict[Gfid, list[str]] = field(factory=dict)
    """For people, by directory: what the heal has joined, and the moves that it has undone."""
    searches_places: bool = False
    """The trees are searched for such directories. That takes long, so it is done only if nothing else helps."""
    made: dict[Gfid, set[int]] = field(factory=dict)
    """The empty files that this heal has made, and on which children. It is on record that the volume itself writes
    them."""
    renamed: set[Gfid] = field(factory=set)
    """Files that have waited for their directory, as a copy had them at another name (see `renamed_files`)."""
    used_alone: dict[int, bool] = field(factory=dict)
    """By child that was asked: does it blame another copy for anything?"""
    makes_none_whole: bool = False
    """A brick has said that it cannot make a file together with its contents and marks."""
    out_of_reach: dict[Gfid, set[int]] = field(factory=dict)
    """By object, the children that may lack it because something damaged stands at its name, or above it."""
    unreadable: dict[Gfid, set[int]] = field(factory=dict)
    """By directory, the children whose disk cannot list it."""

    may_soon_end: Callable[[], bool] = never
    """May the program end at any moment? See `unbroken`."""
    pace: Pace = field(factory=Pace)
    at_work: AtWork | None = None
    edits: CountedEdits = field(factory=CountedEdits)
    """The files that were edited on a disk itself."""
    bricks_remember: bool = True
    """False: a brick has said that it does not know how its files looked when all copies were equal."""

    def path_of(self, gfid: Gfid) -> NamedPath | None:
        """The path of an object, if all directories above it were healed, too. Else it takes a search to find it."""
        path, passed = b"", set[Gfid]()
        while gfid != ROOT_GFID:
            if gfid not in self.names or gfid in passed:  # the copies may differ in which directory holds which
                return None
            passed.add(gfid)
            gfid, name = self.names[gfid]
            path = b"/" + name + path
        return NamedPath(path or b"/")


@define
class HealedFile:
    """A file of a batch that is equal on all copies now."""

    gfid: Gfid
    sinks: frozenset[int]
    sources: frozenset[int]


@define(eq=False)
class Healing:
    """One object while it is healed."""

    afr: ReplicaSet
    gfid: Gfid
    call: Call
    run: Run = field(factory=Run)
    rests: Callable[[], None] = nothing
    """Called before the heal waits for disks. Afterwards it changes no names."""
    heals_along: Callable[[Collection[Gfid]], None] = nothing
    """Called with the files that are healed together with this directory."""
    some_copies: bool = False
    """Go on without children that are away or lack the object. Allowed only for steps that take nothing from a copy."""
    members: list[int] = field(init=False, factory=list)
    """The children that take part. Each is healed, or heals others."""
    found: dict[int, Copy] = field(init=False, factory=dict)
    """All copies of the object."""
    copies: dict[int, Copy] = field(init=False, factory=dict)
    """The copies that have what is healed now: all, but for the bytes of a file that some are not to hold."""
    kind: Kind | None = field(init=False, default=None)
    """The kind of change that is healed now."""
    xattrs: dict[int, dict[str, Any]] = field(init=False, factory=dict)
    damaged: frozenset[int] = field(init=False, default=frozenset())
    """The children whose disk finds the object damaged. They take no part."""
    damaged_names: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name in this directory, the children on which something damaged stands there. Names of which the heal of the
    object itself tells are left out."""
    blamed: set[int] = field(init=False, factory=set)
    """The children that a copy has blamed for anything, at any inspection so far."""
    right: frozenset[int] = field(init=False, default=frozenset())
    """The copies that a person has chosen in a conflict."""
    without_version: frozenset[int] = field(init=False, default=frozenset())
    """The copies that a conflict is not about, as nothing was written to them yet."""
    because: str = field(init=False, default="")
    """For people: how the copies came to differ, as far as that is known."""
    followed: bool = field(init=False, default=False)
    """The other copies get an edit that was made on a disk itself."""
    removed: list[NameChange] = field(init=False, factory=list)
    """The names that were removed in this directory and below, but for those that another object takes."""
    came_back: dict[bytes, int] = field(init=False, factory=dict)
    """Names in this directory that may have been removed, each with the child that still had it (see
    `Names._comes_back`). Each counts once, however many copies get it."""
    made_whole: Sequence[HealedFile] = field(init=False, default=())
    """The files in this directory that copies lacked, and that are equal on all copies now."""
    _on_record: OnRecord | None = field(init=False, default=None)
    seconds_left: float = field(init=False, default=math.inf)
    """While an old version of a file is overwritten: how long that will take."""
    progress: bool = field(init=False, default=False)
    """Something was mended, perhaps not everything. Another pass may then mend more."""
    _against_changes: tuple[Lock, AsyncExitStack] = field(init=False)
    """The lock that keeps clients off, and what gives it back."""
    _locked_on: frozenset[int] | None = field(init=False, default=None)
    """The children on which the object is locked; None: it is not locked."""

    @property
    def loc(self) -> Loc:
        return Loc(self.gfid)

    @property
    def resolving(self) -> bool:
        """Has a person just decided about what is healed now? A decision about a file also heals its directory, and
        must not decide the other conflicts there."""
        run = self.run
        return run.resolving and run.about in (None, self.gfid) and (not run.name or self.kind is Kind.ENTRY)

    @property
    def policy(self) -> Policy:
        return self.run.usual_policy if self.run.resolving and not self.resolving else self.run.policy

    @property
    def strays(self) -> dict[tuple[int, Gfid], Loc]:
        return self.run.strays

    async def place_on(self, child: int) -> Loc:
        """A name of the object on one child. ENOENT: it has none there."""
        return await self.run.whereabouts.find(self.child(child), self.call, self.gfid)

    def chosen(self, versions: Mapping[int, Iatt], groups: Sequence[frozenset[int]]) -> frozenset[int]:
        """The copies that the policy chooses. Undecided: there is no policy, or it cannot tell.

        If no version is on a quorum of the copies that are here, a child that is away has taken part in a change. Then
        only a person may choose: the option would choose an old version for all who read.
        """
        if self.away and not self.resolving and not any(map(self.afr.copies.quorum.met, groups)):
            raise Undecided(f"the right one may be on {self.names(self.away)}, which cannot be asked now")
        names = [child.name for child in self.afr.children]
        return self.policy.choose(versions, groups, names, self.afr.seams.clock.time_ns())

    def conflict(self, reason: str) -> SplitBrain:
        """The error for an object of which no copy is known to be right. It lists all versions."""
        copies = {child: copy for child, copy in self.copies.items() if child not in self.without_version}
        versions = {self.name(child): copy.iatt for child, copy in sorted(copies.items())}
        return SplitBrain(Conflict.between(reason, versions))

    def roles(self) -> tuple[frozenset[int], frozenset[int]]:
        """For the report: the copies that were blamed, and the others that hold the bytes."""
        blamed = frozenset(self.blamed or lacking(self.found))
        return blamed, frozenset(self.found) - blamed - self.stand_ins

    def name_changes(self) -> tuple[tuple[NameChange, ...], tuple[NameChange, ...]]:
        """Those `removed`, and those that `came_back`."""
        return tuple(self.removed), tuple(NameChange(self.name(child), name) for name, child in self.came_back.items())

    def remark(self, name: bytes, text: str) -> None:
        """Tell people what has become of a name in this directory."""
        told, remarks = f"{name.decode(errors='replace')}: {text}", self.run.remarks.setdefault(self.gfid, [])
        if told not in remarks:  # from an earlier pass
            remarks.append(told)

    def look_into(self, gfid: Gfid) -> None:
        """Have the copies of this object compared when its turn comes, marked or not."""
        self.run.suspicious.add(gfid)

    @property
    def compares(self) -> bool:
        """Are the copies compared even if no mark says that they differ?"""
        return self.run.thorough or self.gfid in self.run.suspicious

    def child(self, number: int) -> Translator:
        """ENOTCONN: the child is fenced, so nothing may be sent to it."""
        if number in self.afr.laggards.fenced:
            raise fail(errno.ENOTCONN, self.name(number))
        return self.afr.children[number]

    def name(self, number: int) -> str:
        return name_in_report(self.afr, number)

    @property
    def away(self) -> list[int]:
        """The children that take no part."""
        return [number for number in range(len(self.afr.children)) if number not in self.members]

    async def inspect(self, *settled: Kind) -> None:
        """Ask all children that are up for their copies. NotNow: a child is away, or has failed, that may know
        better.

        While the object is locked, the same children take part from first to last. One that comes meanwhile is not
        locked, and one that goes is still in what was decided before. CameOrWent: there is such a child.

        Damaged: only a damaged copy may know better.

        Afrs below first heal the `settled` kinds of change if their outcome is unknown there.
        """
        self.members = sorted(self.afr.copies.up)
        if not self.some_copies:
            if self._locked_on is not None and self._locked_on != self.afr.copies.up - self.damaged:
                changed = self._locked_on ^ (self.afr.copies.up - self.damaged)
                raise CameOrWent(f"{self.names(sorted(changed))} came or went meanwhile")
            if self.away and not self.afr.may_heal:
                kept_out = any(self.afr.copies.name_of(child) in self.afr.kept_out for child in self.away)
                raise NotNow(f"{self.names(self.away)} must {'take part' if kept_out else 'be up'} first")
            self._require_all_copies_below()
        outcomes = await look(
            self.afr, self.call, self.loc, {"list-xattr": 1, **(settling(*settled) if settled else {})}
        )
        if not self.some_copies:
            self._leave_out_damaged(outcomes)
        for number, outcome in outcomes.items():
            if outcome.error is not None and outcome.errno not in ABSENT and not self.some_copies:
                unsettled = settled and outcome.errno == errno.EBUSY
                why = "its replicas must be healed first" if unsettled else outcome.error.strerror
                raise NotNow(f"{self.name(number)}: {why}")
        if self.some_copies and self._locked_on is not None:
            outcomes = {number: outcome for number, outcome in outcomes.items() if number in self._locked_on}
        self.know(outcomes)
        if self.some_copies:
            self.members = sorted(self.found)

    def _leave_out_damaged(self, outcomes: dict[int, Outcome[LookedUp]]) -> None:
        """Go on without damaged copies, if each change was seen by a majority, and a majority is left. They count as
        children that are away."""
        unreadable, out_of_reach = self.run.unreadable.get(self.gfid, ()), self.run.out_of_reach.get(self.gfid, ())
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
        self.know(outcomes)
        quorum = self.afr.copies.quorum
        if self.found and not (quorum.overlaps and quorum.met(self.members)):
            raise self.damage()

    def damage(self) -> Damaged:
        """The error for an object that is damaged on some copies, or has damaged names."""
        if self.damaged:
            return Damaged(f"{DAMAGED_ON} {self.names(sorted(self.damaged))}", self.damaged)
        copies = frozenset[int]().union(*self.damaged_names.values())
        names = ", ".join(name.decode(errors="replace") for name in sorted(self.damaged_names)[:NAMES_IN_MESSAGE])
        return Damaged(f"{DAMAGED_ON} {self.names(sorted(copies))}: {names}", copies)

    def know(self, outcomes: dict[int, Outcome[LookedUp]]) -> None:
        """Take over what the children say of their copies."""
        self.found = copies_of(self.afr.copies.keys, outcomes)
        self.xattrs = {child: dict(outcomes[child].reply.xdata or {}) for child in self.found}
        self.blamed |= lacking(self.found)
        self.turn_to(self.kind)

    def turn_to(self, kind: Kind | None) -> None:
        """Heal this kind of change from now on. Stand-ins take no part where it is about bytes. What they say of other
        copies counts all the same."""
        self.kind, self.copies = kind, self.found
        if kind is Kind.DATA and self.stand_ins:
            self.copies = {child: copy for child, copy in self.found.items() if child not in self.stand_ins}

    @property
    def stand_ins(self) -> frozenset[int]:
        """The copies of a file that are to hold no bytes."""
        return stand_ins(self.found)

    def witnesses(self, holders: Collection[int], sources: frozenset[int]) -> frozenset[int]:
        """The `holders` have an object at one name. These copies tell whether it stands elsewhere: the other good ones.
        If there is none, as in a directory that the others had removed, all others do."""
        return sources.difference(holders) or frozenset(self.members).difference(holders)

    def names(self, children: Iterable[int]) -> str:
        return ", ".join(map(self.name, children))

    def _require_all_copies_below(self) -> None:
        """NotNow: a copy is away in an afr below of which less than a majority may go on alone. That copy may have
        changes that no other copy has, even if its sibling blames it."""
        for node in self.afr.afrs_below:
            if not node.copies.quorum.overlaps and len(node.copies.up) < len(node.children):
                raise NotNow(f"every copy of {node.name} must be up first")

    def require_all(self) -> None:
        """NotNow: a child lacks the object, so the directory has to be healed first. SplitBrain: the copies are
        different objects."""
        absent = [number for number in self.members if number not in self.found]
        if absent:
            raise AfterOthers(f"missing on {self.names(absent)}: its directory must be healed first")
        why = conflict([copy.iatt for copy in self.found.values()])
        if why:
            raise self.conflict(why)

    def marked(self, kind: Kind) -> bool:
        """Does a copy bear a mark about this kind of change, for one of the children that take part? While a suspect is
        refilled the answer is always yes, as it is not known what the suspect has lost."""
        if self.afr.suspects.being_refilled or any(copy.record.lacks((kind,)) for copy in self.found.values()):
            return True
        return any(
            any(about(counters, kind))
            for copy in self.found.values()
            for counters in (copy.record.dirty, *(copy.record.pending[child] for child in self.members))
        )

    def directed(self, kind: Kind) -> Direction:
        """Which copies are healed, and from which. Suspects count as blamed."""
        judged = direction(self.afr.suspects.as_if_blamed(self.found, kind), kind, self.afr.copies.quorum.majority)
        if kind is Kind.DATA and self.stand_ins:
            return Direction(judged.sources, judged.sinks - self.stand_ins, judged.split)
        return judged

    def in_doubt(self, kind: Kind, children: Collection[int]) -> bool:
        """Has one of these children seen a change whose outcome on the others is unknown?"""
        seen = witnessed(self.copies, kind)
        return any(seen[child] for child in children)

    async def has(self, number: int, gfid: Gfid) -> bool:
        """Does a child have an object of this gfid, at any name?"""
        return await self.found_on(number, gfid) is not None

    async def any_has(self, children: Iterable[int], gfid: Gfid) -> bool:
        """Does one of these children have it?"""
        for number in sorted(children):
            if await self.has(number, gfid):
                return True
        return False

    async def found_on(self, number: int, gfid: Gfid) -> Iatt | None:
        """The attributes of an object on one child; None: the child does not have it."""
        try:
            return (await self.child(number).lookup(self.call, Loc(gfid))).iatt
        except OSError as error:
            if error.errno in ABSENT:
                return None
            raise

    @property
    def may_be_directory(self) -> bool:
        return all(copy.iatt.is_dir for copy in self.found.values())

    @property
    def size(self) -> int:
        """The size of the longest copy; 0 if there is none any more."""
        return max((copy.iatt.size for copy in self.copies.values()), default=0)

    def has_version(self, child: int) -> bool:
        """Does this copy of a file hold a whole version, be it an old one?"""
        return bool(self.copies[child].iatt.size) and not any(self.copies[child].record.incomplete)

    # --- marks -------------------------------------------------------------------------------------------------------

    async def blame(
        self, kind: Kind, witnesses: Collection[int], sinks: Iterable[int], missed: Collection[Missed] = ()
    ) -> None:
        """Let the good copies blame the sinks before these are changed. If the healer is killed half-way, the sinks are
        then known to be bad. This is left out for a sink that is blamed already, and for a suspect that is refilled, as
        a suspect counts as blamed. `missed` is put on record along with the blame."""
        for sink in sinks:
            self.afr.copies.missed(self.gfid, [sink])
            if sink in self.afr.suspects.being_refilled or any(
                self.copies[witness].record.pending[sink][kind] for witness in witnesses
            ):
                continue
            for witness in sorted(witnesses):
                await self.add(witness, self.loc, self.afr.copies.keys.owed([sink], [kind]), missed)
                pending = self.copies[witness].record.pending
                pending[sink] = added(pending[sink], one_miss(kind))

    async def begin_to_write(self, sink: int, sources: Collection[int]) -> None:
        """Before the first byte of a file is changed on this copy: have it say itself that it is not complete. From now
        on it becomes a copy of the sources, so it blames them no more for bytes."""
        copy, keys = self.copies[sink], self.afr.copies.keys
        pending, values = copy.record.pending, dict[str, bytes]()
        for source in sources:
            if any(about(pending[source], Kind.DATA)):
                values[keys.pending[source]] = taken_back(about(pending[source], Kind.DATA))
                pending[source] = (0, *pending[source][1:])
        if not any(copy.record.incomplete):
            values[keys.incomplete] = packed(Kind.DATA, 1)
            copy.record.incomplete = one_change(Kind.DATA)
        if values:
            await self.add(sink, self.loc, values)

    async def absolve(self, kind: Kind, good: Collection[int]) -> None:
        """Take back the marks on the `good` copies, which are equal now: blame of each other, and marks of unknown
        outcome. Only what was read at the last inspection is subtracted.

        1. Sync the copies that were healed. For bytes that is done already.
        2. Subtract the marks. With the same xattrop, each good copy puts on record what the copies that are still
           behind have missed. A copy that was just healed does not have that on record yet.
        3. Sync the subtraction. Otherwise a loss of power could bring blame back. The old blame would stand against
           newer blame, and that is split-brain. A mark that says of a whole copy that it is not complete does no such
           harm: the next heal removes it.
        """
        good = frozenset(good) | (self.found.keys() - self.copies.keys())  # what stand-ins say is settled, too
        records = {witness: self.found[witness].record for witness in sorted(good)}
        filled = self.afr.suspects.being_refilled
        behind = (self.found.keys() - good - filled) | self._behind_elsewhere(kind, records.values())
        missed = told_again(self.afr, await self._held_by(behind - self.found.keys(), kind), behind) if behind else []
        healed = {other for other in good for record in records.values() if record.pending[other][kind]}
        healed |= filled & set(good)
        if kind is not Kind.DATA:
            await self._sync(healed)
        if kind is Kind.ENTRY and len(await self.on_record()) > LONG:
            await forget(self.afr, self.call, self.gfid, healed, records)
        for witness, record in records.items():
            keys = self.afr.copies.keys
            marks = {keys.pending[other]: about(record.pending[other], kind) for other in good}
            marks |= {key: about(counters, kind) for key, counters in record.dirty_marks(keys).items()}
            marks[keys.incomplete] = record.incomplete if kind is Kind.DATA else NONE
            values = {key: taken_back(counters) for key, counters in marks.items() if any(counters)}
            values |= keys.owed([other for other in sorted(behind) if not record.pending[other][kind]], [kind])
            if values:
                await self.add(witness, self.loc, values, missed)
        if kind is Kind.DATA:
            await self._absolve_on_unhealed(good)
        if kind is Kind.ENTRY and not behind and await self.on_record():
            for witness in records:
                await forget_list(self.afr.children[witness], self.call, self.gfid)
        await self._sync(
            {witness for witness in good if any(records[witness].pending[other][kind] for other in healed)}
        )
        self.afr.copies.ask_again(self.gfid)

    async def _absolve_on_unhealed(self, good: frozenset[int]) -> None:
        """A copy that could not be healed, such as a full one, may blame one that was. Take that blame back if it
        does not blame all good copies, as these are equal. Otherwise the healed copy could not be read alone."""
        holders, keys = good & self.copies.keys(), self.afr.copies.keys.pending
        for witness in sorted(self.copies.keys() - good):
            blame = {other: about(self.found[witness].record.pending[other], Kind.DATA) for other in sorted(holders)}
            values = {keys[other]: taken_back(each) for other, each in blame.items() if any(each)}
            if 0 < len(values) < len(holders):
                with suppress(OSError):
                    await self.add(witness, self.loc, values)

    async def outcome_is_known(self, kind: Kind) -> None:
        """All is equal but for what a person has to decide, and that is on record. Take back the marks of unknown
        outcome: while they stand, each name counts as one that is being changed, and a conflict is not seen."""
        keys = self.afr.copies.keys
        marks = {
            child: {key: about(counters, kind) for key, counters in copy.record.dirty_marks(keys).items()}
            for child, copy in sorted(self.copies.items())
        }
        if self.away or self.afr.copies.left_out or not any(any(map(any, each.values())) for each in marks.values()):
            return
        await self._sync(self.copies.keys())
        for child, dirty in marks.items():
            if values := {key: taken_back(counters) for key, counters in dirty.items() if any(counters)}:
                await self.add(child, self.loc, values)
        self.afr.copies.ask_again(self.gfid)

    def _behind_elsewhere(self, kind: Kind, records: Collection[Record]) -> set[int]:
        """The copies that take no part in the heal and are behind. Mostly these are the blamed ones. All of them are
        behind if a person has decided, or if the outcome of a change was unknown: the copies here have just agreed on a
        result that the others do not know."""
        just_decided = bool(self.right) or any(any(about(record.dirty, kind)) for record in records)
        return {
            child
            for child in (*self.away, *self.afr.copies.left_out)
            if just_decided or any(record.pending[child][kind] for record in records)
        }

    async def on_record(self) -> OnRecord:
        """What the copies have on record of this object, name by name. It is read once."""
        if self._on_record is None:
            self._on_record = await missed_by_copies(self.afr, self.call, self.gfid)
        return self._on_record

    async def _held_by(self, away: Collection[int], kind: Kind) -> OnRecord:
        """As `on_record`. A copy of a file that is `away` may also hold what a good copy holds that does not blame it:
        the witness that blames it may have been away while it was healed."""
        missed = await self.on_record()
        if b"" not in missed or kind is Kind.ENTRY:
            return missed
        contents, sources = dict(missed[b""]), self.directed(kind).sources
        for child in contents.keys() & away:
            for source in sorted(sources):
                if not any(self.found[source].record.pending[child]) and self.found[source].iatt.is_file:
                    contents[child] = Stood.of(self.found[source].iatt).joined(contents[child])
                    break
        return {**missed, b"": contents}

    async def was_held_by_the_others(self, stood: Stood) -> None:
        """Assume that the copies that take no part hold this of the file. They have missed what was just decided, and
        `absolve` puts that on record."""
        missed = await self.on_record()
        for child in (*self.away, *self.afr.copies.left_out):
            missed.setdefault(b"", {}).setdefault(child, stood)

    async def _sync(self, children: Collection[int]) -> None:
        """Make what these copies hold of the object, and their marks, survive a loss of power."""
        if not self.afr.ensure_durability or not children:
            return
        self.rests()
        iatt = self.found[min(children)].iatt
        outcomes: Mapping[int, Outcome[Any]]
        if iatt.is_file:
            outcomes = await self.on_each(children, Translator.fsync, self.call, Fd(self.gfid, os.O_RDWR), 0)
        elif iatt.is_dir:
            fd = Fd(self.gfid, is_dir=True)
            await self.on_each(children, Translator.opendir, self.call, self.loc, fd)
            gathered = self.call.with_xdata({GATHERED_SYNC_KEY: 1})  # the directory, and all that was made in it
            outcomes = await self.on_each(children, Translator.fsyncdir, gathered, fd)
            for number in children:
                self.afr.children[number].release(fd)
        else:
            return
        for outcome in outcomes.values():
            if outcome.error is not None and outcome.errno not in NEVER_SYNCED:
                raise outcome.error

    async def add(self, number: int, loc: Loc, values: Mapping[str, bytes], missed: Collection[Missed] = ()) -> None:
        """Add to the counters of an object on one child. `missed` is what the child puts on record along with them."""
        call = self.call.with_xdata({MISSED_KEY: pack(missed)}) if missed else self.call
        with naming_full_copy(self.name(number)):
            await self.child(number).xattrop(call, loc, XattropKind.ADD_ARRAY, values)

    async def say_it_is_ours(self, gfid: Gfid, witnesses: Iterable[int], sinks: Collection[int]) -> None:
        """Put on record that the volume itself writes these sinks. It has to be said before a heal makes or overwrites
        their contents. Otherwise what a killed heal leaves would look like an edit by a person."""
        keys = [self.afr.copies.keys.pending[sink] for sink in sorted(sinks)]
        for witness in sorted(witnesses) if keys else ():
            entries = [Missed(b"", copy_tag(key), ours(gfid)) for key in keys]
            await self.add(witness, Loc(gfid), dict.fromkeys(keys, ZEROS), entries)

    # --- fops on several copies --------------------------------------------------------------------------------------

    async def on_each(
        self, children: Iterable[int], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> dict[int, Outcome[R]]:
        """Call a fop on these children. Outcomes by child index."""
        outcomes = await fan_out([self.child(number) for number in sorted(children)], fop, *args, **kwargs)
        return {self.afr.copies.index[outcome.child]: outcome for outcome in outcomes}

    async def done_on(self, children: Iterable[int], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> set[int]:
        """Call a fop on these children. Returns those on which it succeeded."""
        outcomes = await self.on_each(children, fop, *args, **kwargs)
        return {number for number, outcome in outcomes.items() if outcome.ok}

    async def restore_times(self, source: int, sinks: Iterable[int]) -> set[int]:
        """Give the sinks the times of the source, as a heal changes nothing for people. Returns the children on which
        that succeeded."""
        iatt = self.copies[source].iatt
        times = NewAttributes(atime_ns=iatt.atime_ns, mtime_ns=iatt.mtime_ns)
        return await self.done_on(sinks, Translator.setattr, self.dated(iatt), self.loc, times)

    def dated(self, iatt: Iatt) -> Call:
        """The call that gives a copy the times of the source. Bricks of GlusterFS take its ctime from the stamp."""
        return stamped(self.call, iatt.ctime_ns, 0)

    # --- locks -------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def holding(self, kind: Kind, waits: bool = False) -> AsyncIterator[None]:
        """Keep off other healers of the object, and clients that make this kind of change. NotNow: another healer is at
        work, and `waits` is not set."""
        lock: Lock = EntryLock(self.loc, None)
        if kind is Kind.DATA:
            lock = InodeLock.for_data(self.loc)
        elif kind is Kind.METADATA:
            lock = InodeLock.for_metadata(self.loc)
        self.turn_to(kind)
        async with AsyncExitStack() as locks:
            if kind is not Kind.METADATA:
                locks.enter_context(self.afr.transactions.released((self.gfid,)))
            await self._take(lock, self.afr.healing_domain, waits, locks)
            self._against_changes = lock, await locks.enter_async_context(AsyncExitStack())
            await self._take(lock, self.afr.name, True, self._against_changes[1])
            self._locked_on = frozenset(self.members)
            try:
                yield
            finally:
                self._locked_on = None

    @asynccontextmanager
    async def letting_changes_in(self) -> AsyncIterator[None]:
        """In the midst of `holding`: let clients make their changes. Other healers are still kept off."""
        lock, held = self._against_changes
        await held.aclose()
        yield
        await self._take(lock, self.afr.name, True, held)

    async def _take(self, lock: Lock, domain: str, waits: bool, until: AsyncExitStack) -> None:
        try:
            await until.enter_async_context(held(self.afr, self.members, self.call, lock, domain, waits))
        except OSError as error:
            if error.errno == errno.EAGAIN:
                raise OthersAtWork("another healer is at work: try again") from error
            raise NotNow(str(error)) from error


def name_in_report(afr: ReplicaSet, number: int) -> str:
    copies = afr.copies
    is_left_out = number >= len(copies.children) and number in copies.left_out
    return copies.name_of(number) + (" (not in this spec)" if is_left_out else "")


def lacking(copies: Mapping[int, Copy]) -> set[int]:
    """The children that lack something: a copy blames them for it, or they have only a part of the file."""
    blamed = {child for copy in copies.values() for child, counters in enumerate(copy.record.pending) if any(counters)}
    return blamed | {child for child, copy in copies.items() if any(copy.record.incomplete)}
