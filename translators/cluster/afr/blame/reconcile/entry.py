"""The judge of a directory entry on which the replicas differ. Lookups, listings and the healer all use it.

An object leaves a replica only if the change journal shows that the volume removed, moved or replaced that very object
while the replica was offline. Everything else that one replica has and another lacks is merged, because a file created
out of band looks just like one that should be gone.

There are three steps, each a list of rules in order:

1. `why_stale` decides whether the object on one replica has to leave the name. **Removals are decided here.**
2. `select_versions` finds the objects that have a claim to the name. A reader needs no more, unless the
   result `is_provisional`.
3. `plan_entry` picks the winner among them, and an action for every other object. That removes duplicates, the
   losers of an unacknowledged change, and what `--discard` gives up.

The rules do no I/O. They are generators that yield a `Query` for each fact they need, since some cost a tree walk.
`queries.Prober` answers from the replicas.
"""

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from enum import Enum, auto
from typing import Any

from attrs import define, field, frozen

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid, Iatt, Loc
from volgraph.graph.xdata import MOVED_BY_FSCK
from volgraph.translators.cluster.afr.mirror.changelog import NO_REPLICAS, Journal, Kind
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX, parked_name
from volgraph.translators.cluster.afr.mirror.policy import Undecided
from volgraph.translators.cluster.afr.mirror.quorum import Copy, Quorum, conflict
from volgraph.translators.common.cluster import has_link_mode
from volgraph.translators.common.missed_changes import LACKED, NOTHING, UNKNOWN, PreImage

from ..rules import vote_on_name

type Objects = Mapping[int, Iatt]
"""The object that each replica has at one name."""

# --- plans ------------------------------------------------------------------------------------------------------------


class Rule(Enum):
    """Why an object loses its name, or why nothing wins. docs/design/healing.md has a row for each."""

    PARKED = auto()
    """A killed heal has left it under a hidden name."""
    REMOVED = auto()
    """The volume has removed or replaced it, and it has not changed since."""
    MOVED = auto()
    """The volume has moved it, and a good replica has it at the new location."""
    MISPLACED = auto()
    """It is a directory that replicas have in different locations, and this location loses."""
    PRESUMED_REMOVED = auto()
    """The volume has probably removed or replaced it, but nothing proves that."""
    IN_DOUBT = auto()
    """A change has an unknown outcome, and the object has lost the vote."""
    CHANGED_SINCE = auto()
    """The volume has put another object at the name, but this one is not what it replaced."""
    IDENTICAL_FILES = auto()
    NEW_DIRECTORIES = auto()
    """Each replica has created a directory of this name."""
    SEPARATE_DIRECTORIES = auto()
    """Two directories, of which one was moved here or was replaced by the volume."""
    COMPETING = auto()
    """The volume has replaced it on one replica, and changed or replaced it on another."""
    DIFFERENT_OBJECTS = auto()
    """The objects differ, and the journal favours none."""


class Action(Enum):
    REMOVE = auto()
    """Delete it, except for whatever another replica has elsewhere. That is moved."""
    RELOCATE = auto()
    """Move it to its proper location. It is never deleted."""
    SAVE = auto()
    """Rename it to a conflict copy."""
    MERGE = auto()
    """Move its entries into the winning directory."""


@frozen
class Loser:
    action: Action
    rule: Rule


@define
class Keep:
    """The name belongs to the object `iatt`, which the `holders` have there."""

    iatt: Iatt
    holders: frozenset[int]
    losers: Mapping[int, Loser] = frozendict()
    by_policy: bool = False
    """True if the policy has resolved a split-brain."""


@define
class Absent:
    """The name should not exist."""

    losers: Mapping[int, Loser] = frozendict()


@define
class Split:
    """Split-brain: the operator has to choose one of the `versions`."""

    versions: Objects
    rule: Rule
    undecided: str
    """A message that says why the policy could not choose, if there is one."""


type EntryPlan = Keep | Absent | Split


# --- what is known in advance -----------------------------------------------------------------------------------------


def no_policy(name: bytes, versions: Objects) -> Iatt:
    raise Undecided


@define(eq=False)
class HealState:
    """What a running heal adds to the facts on disk. A reader has none of it."""

    out_of_band: set[tuple[bytes, int]] = field(factory=set)
    """The (name, replica) pairs whose object had no gfid before this heal, and so was created out of band."""
    leaders: Mapping[Gfid, int] = field(factory=dict)
    """By object, the replica that decides its location (see `choose_leaders`)."""
    misplaced: Mapping[tuple[int, Gfid], Loc] = field(factory=dict)
    """By replica and object, a location that the heal has already found to be wrong."""
    choose: Callable[[bytes, Objects], Iatt] = no_policy
    """Applies the split-brain policy to the versions at a name. Raises Undecided."""
    preferred: int | None = None
    """The replica that the policy names."""
    discard: bool = False
    """True if versions that lose by the policy are not saved."""


@define(eq=False)
class Directory:
    """The state of the parent directory on the replicas."""

    gfid: Gfid
    members: frozenset[int]
    """The replicas that are judged."""
    sources: frozenset[int]
    """The members that are not blamed for entries. If all are blamed, each lacks something, and all are sources."""
    quorum: Quorum
    journaled: frozenset[int] = NO_REPLICAS
    """The replicas about which the journal has entries. For a source, it is enough that it may have some."""
    in_doubt: bool = False
    """True if a change has an unknown outcome, so that even the sources may differ."""
    must_not_merge: bool = False
    """True if all members are blamed while another replica is offline, and a guess is forbidden.

    Blame has no order, and only the offline replica knows which member it has healed since. `strict-reads` forbids the
    guess, and so does `has_suspect_blame`.
    """
    has_suspect_blame: bool = False
    """True if a suspect and a trusted member blame each other, and any two quorums overlap.

    The power loss may have restored blame that a heal had cleared, with its journal, which then proves nothing.
    """
    dirty: frozenset[int] = NO_REPLICAS
    """The replicas that carry the pre-op of an entry operation."""
    lacking: frozenset[int] = NO_REPLICAS
    """The members that lack the directory itself. A heal creates it there before it judges the entries."""
    resyncing: frozenset[int] = NO_REPLICAS
    suspects: frozenset[int] = NO_REPLICAS
    """The replicas, other than sources, that have lost power."""
    silent: frozenset[int] = NO_REPLICAS
    """The suspect replicas whose entries here prove nothing (see `SuspectReplicas.silent`)."""
    has_servers: bool = False
    below_unify: bool = False
    heal: HealState = field(factory=HealState)

    @property
    def interrupted(self) -> frozenset[int]:
        """The blamed servers that went offline during an entry operation.

        If the client died then, the operation is in no journal. The server may have executed a rename that the others
        did not, or vice versa. On local disks an out-of-band rename is the more likely cause of such a name.
        """
        return self.dirty - self.sources if self.has_servers else NO_REPLICAS

    def is_fully_journaled(self, child: int) -> bool:
        """Return whether the journal lists every change that the replica has missed here.

        GlusterFS and early releases store only the counters. A resyncing replica may have been rolled back, and
        a suspect one may have lost any change.
        """
        return child in self.journaled and child not in self.resyncing and child not in self.suspects


@define(eq=False)
class DirEntry:
    """One name in a directory."""

    directory: Directory
    name: bytes
    objects: Objects
    missed: Mapping[int, PreImage]
    """The journal entries of this name: what each replica had here when it first missed a change."""

    def holders(self, iatt: Iatt) -> frozenset[int]:
        return holders_of(iatt, self.objects)

    def has_missed(self, child: int) -> bool:
        """Return whether the journal shows that the volume changed this name while the replica was offline."""
        return self.missed.get(child, LACKED) != LACKED

    def is_outdated(self, child: int) -> bool:
        """Like `has_missed`, but if it is not known which names a blamed replica has missed, all of them count."""
        if self.directory.is_fully_journaled(child):
            return self.has_missed(child)
        return child not in self.directory.sources

    def may_be_outdated(self, child: int) -> bool:
        """Like `is_outdated`, but also true if the replica may have missed a change of unknown outcome."""
        return self.directory.in_doubt or child in self.directory.interrupted or self.is_outdated(child)

    def is_out_of_band(self, child: int) -> bool:
        return (self.name, child) in self.directory.heal.out_of_band

    def is_safe(self, child: int) -> bool:
        """Return whether no rule can make a non-directory on this replica stale. That needs no query."""
        is_good = child in self.directory.sources and child not in self.missed
        return is_good and not self.directory.in_doubt and not self.name.startswith(PARKED_PREFIX)

    @property
    def is_undecidable(self) -> bool:
        """Whether the members differ here, none is known to have the name's last change, and they `must_not_merge`."""
        directory = self.directory
        if not directory.must_not_merge:
            return False
        unmissed = [child for child in directory.members if not self.has_missed(child)]
        current = directory.members if directory.has_suspect_blame or not unmissed else unmissed
        return len({self.objects[child].gfid if child in self.objects else None for child in current}) > 1

    @property
    def is_undisputed(self) -> bool:
        """Whether there is only one object, and it is on all replicas or is a file that `is_safe` on one."""
        if conflict(self.objects.values()):
            return False
        if len(self.objects) == len(self.directory.members):
            return True
        return any(iatt.is_file and self.is_safe(child) for child, iatt in self.objects.items())


def holders_of(iatt: Iatt, objects: Objects) -> frozenset[int]:
    """Return the replicas that have this object."""
    return frozenset([child for child, each in objects.items() if each.gfid == iatt.gfid])


def is_same_object(one: Iatt, other: Iatt) -> bool:
    return one is other or (one.gfid == other.gfid and one.kind == other.kind)


class JournalIndex:
    """The whole journal of a directory."""

    def __init__(self, by_name: Journal) -> None:
        self.by_name = by_name
        self.replicas = frozenset(child for missed in by_name.values() for child in missed)
        self.outdated = frozenset(child for missed in by_name.values() for child in missed if missed[child] != LACKED)
        """The replicas that have missed a change by the volume."""
        self.pre_images = dict[tuple[int, Gfid], PreImage]()
        """By replica and object, its pre-images under all names."""
        self.names = dict[tuple[int, Gfid], list[bytes]]()
        """By replica and object, the names from which the volume has removed or moved it."""
        for name, missed in by_name.items():
            for child, pre_image in missed.items():
                for each in pre_image.each:
                    key = child, each.gfid
                    self.pre_images[key] = self.pre_images.get(key, each).joined(each)
                    self.names.setdefault(key, []).append(name)


# --- queries ----------------------------------------------------------------------------------------------------------
# Queries that compare equal share one cached answer.


class Query[T]:
    """A fact about the replicas. A rule gets the answer with `answer = yield from query`."""

    __slots__ = ()

    def __iter__(self) -> Judging[T]:
        answer: T = yield self
        return answer


type Judging[T] = Generator[Query[Any], Any, T]


@frozen
class Find(Query[Iatt | None]):
    """The object on a replica, under any name."""

    child: int
    gfid: Gfid


@frozen
class FindAt(Query[Gfid | None]):
    """The object that a replica has at a name."""

    child: int
    parent: Gfid
    name: bytes


@frozen
class Probe(Query[Copy | None]):
    """Like `Find`, with the changelog of that copy."""

    child: int
    gfid: Gfid


@frozen
class MoveCounters(Query[Mapping[int, Copy]]):
    """The copies that have a say in an object's location, with their counters for missed moves."""

    gfid: Gfid


@frozen
class ListEntries(Query[Sequence[tuple[bytes, Iatt | None]]]):
    """The entries of a directory on a replica. One that has no gfid yet, or is damaged, has no attributes."""

    child: int
    gfid: Gfid


@frozen
class PathOf(Query[bytes]):
    """The path that a replica reports for a directory. It is empty if unknown, and may be outdated."""

    child: int
    gfid: Gfid


@frozen
class Locate(Query[Loc | None]):
    """The location of a directory on a replica, or None if it is unknown."""

    child: int
    gfid: Gfid


@frozen
class MovedAt(Query[int]):
    """When a directory was moved out of band on a replica, `MOVED_BY_FSCK`, or 0 if unknown."""

    child: int
    gfid: Gfid


@frozen
class HealIndex(Query[Collection[Gfid]]):
    """The objects for which a replica blames another."""

    child: int


@frozen
class KeepsJournal(Query[bool]):
    """Whether a replica stores pre-images. A GlusterFS brick stores only names."""

    child: int


@frozen
class ReadJournal(Query[JournalIndex]):
    """The whole journal of a directory. It may be long, so a common case must not need that of the parent."""

    gfid: Gfid


@frozen
class JournalAt(Query[Mapping[int, PreImage]]):
    """The journal entries of one name in any directory."""

    parent: Gfid
    name: bytes


@define(eq=False)
class Matches(Query[bool]):
    """Whether a replica's object is still the pre-image, without an out-of-band edit. Entries are not compared."""

    child: int
    iatt: Iatt
    pre_image: PreImage


@define(eq=False)
class WasRemoved(Query[bool]):
    """Whether a file's own journal shows that the volume removed it in the state that the replica has."""

    child: int
    iatt: Iatt


@define(eq=False)
class IsPrefix(Query[bool]):
    """Whether the file on replica `part` equals that on replica `whole`, or is a prefix of it and not newer."""

    part: int
    whole: int
    files: Objects


@define(eq=False)
class IsMoreOpen(Query[bool]):
    """Whether the owner, mode and ACL of a replica's file grant a right that the file on `other` denies."""

    child: int
    other: int
    files: Objects


@define(eq=False)
class WrittenLater(Query[bool]):
    """Whether a replica's file was written long after the in-doubt change of this directory."""

    child: int
    iatt: Iatt


def _any_has(children: Collection[int], gfid: Gfid) -> Judging[bool]:
    for child in sorted(children):
        if (yield from Find(child, gfid)) is not None:
            return True
    return False


def _pre_image_by_gfid(directory: Directory, child: int, gfid: Gfid) -> Judging[PreImage | None]:
    """Return what the journal has about a replica's object under any name in this directory."""
    if child not in directory.journaled:
        return None
    return (yield from ReadJournal(directory.gfid)).pre_images.get((child, gfid))


# --- step 1: stale objects --------------------------------------------------------------------------------------------


def why_stale(entry: DirEntry, child: int) -> Judging[Rule | None]:
    """Return the rule by which the object on a replica has to leave this name, or None if it may stay."""
    directory, iatt = entry.directory, entry.objects[child]
    if entry.name.startswith(PARKED_PREFIX):
        return Rule.PARKED
    if entry.is_out_of_band(child):
        return None

    # To break a rename cycle, one replica decides the location regardless of the journal.
    leader = directory.heal.leaders.get(iatt.gfid)
    if leader == child:
        return None
    if leader is not None and iatt.is_dir and (yield from Find(leader, iatt.gfid)):
        return Rule.MISPLACED

    # After a power loss or an interrupted operation, the object may be at a name that was never journaled.
    pre_image = entry.missed.get(child)
    if child in directory.silent or child in directory.interrupted:
        if (yield from _any_has(directory.sources, iatt.gfid)):
            return Rule.MOVED
        by_gfid = yield from _pre_image_by_gfid(directory, child, iatt.gfid)
        if child in directory.silent:  # it may have lost any removal, so only later out-of-band changes stay
            unchanged = yield from _is_unchanged(directory, child, iatt, by_gfid or UNKNOWN, frozenset((child,)))
            return Rule.REMOVED if unchanged else None
        pre_image = by_gfid or pre_image

    if pre_image is None:
        return (yield from _why_stale_unjournaled(entry, child))
    return (yield from _why_stale_journaled(entry, child, pre_image))


def _why_stale_journaled(entry: DirEntry, child: int, journaled: PreImage) -> Judging[Rule | None]:
    """Like `why_stale`, for a replica that has a pre-image in the journal."""
    directory, iatt = entry.directory, entry.objects[child]
    pre_image = yield from _best_pre_image(entry, child, journaled)

    # The journal may describe a resyncing replica as it was before its disk was restored.
    if pre_image.gfid != iatt.gfid and child in directory.resyncing:
        if rule := (yield from _why_stale_unjournaled(entry, child)):
            return rule
        return Rule.REMOVED if iatt.is_file and (yield from WasRemoved(child, iatt)) else None

    if (yield from _was_moved_away(entry, child, pre_image)):
        return Rule.MOVED
    if (yield from _was_moved_here(entry, child, pre_image)):
        return None
    if (yield from _is_unchanged(directory, child, iatt, pre_image, entry.holders(iatt))):
        return Rule.REMOVED
    return None


def _best_pre_image(entry: DirEntry, child: int, at_name: PreImage) -> Judging[PreImage]:
    """Return the pre-image with which to compare a replica's object.

    The object may have been moved here just as the replica went offline. The journal then has it at the old name. That
    entry does not count in two cases:

    - Another replica may have missed the object's move to this name. If a quorum healed this replica meanwhile, the
      other still journals moves that have long been applied here.
    - A file that was moved here on this replica alone, and that no other has any more, is the last version.
    """
    directory, iatt = entry.directory, entry.objects[child]
    if all(each.gfid == iatt.gfid for each in at_name.each) and (yield from Matches(child, iatt, at_name)):
        return at_name
    if directory.quorum.rules_out_divergence and (yield from _was_moved_here(entry, child, at_name)):
        return at_name
    others = directory.members - {child}
    all_missed = all(directory.is_fully_journaled(other) and entry.has_missed(other) for other in others)
    if (
        iatt.is_file
        and all_missed
        and not directory.quorum.rules_out_divergence
        and not (yield from _any_has(others, iatt.gfid))
    ):
        return at_name
    return (yield from _pre_image_by_gfid(directory, child, iatt.gfid)) or at_name


def _was_moved_away(entry: DirEntry, child: int, pre_image: PreImage) -> Judging[bool]:
    """Return whether the volume has changed this name, and a good replica has the object under another.

    It need not be the journaled object: the replica may have returned, received a new file here, and then missed the
    move of that one too. In that case a replica that also missed a change of this name proves nothing, since the object
    may have been moved here while it was offline.
    """
    iatt = entry.objects[child]
    witnesses = entry.directory.sources - entry.holders(iatt)
    if pre_image.gfid != iatt.gfid:
        witnesses = frozenset(other for other in witnesses if not entry.is_outdated(other))
    return pre_image != LACKED and (yield from _any_has(witnesses, iatt.gfid))


def _was_moved_here(entry: DirEntry, child: int, pre_image: PreImage) -> Judging[bool]:
    """Return whether the object is not the journaled one, and a replica that missed its arrival still has it elsewhere.

    It has not been removed then, although the journal of a write that it missed reads like that of a removal.
    """
    iatt = entry.objects[child]
    if pre_image == UNKNOWN or any(each.gfid == iatt.gfid for each in pre_image.each):
        return False
    return (
        yield from _any_has(list(filter(entry.has_missed, entry.directory.sources - entry.holders(iatt))), iatt.gfid)
    )


def _is_unchanged(
    directory: Directory, child: int, iatt: Iatt, pre_image: PreImage, holders: frozenset[int]
) -> Judging[bool]:
    """Return whether an object is exactly what the volume removed, including everything in a directory.

    `holders` are the replicas that have it at this name. They prove nothing about each other.
    """
    if not (yield from Matches(child, iatt, pre_image)):
        return False
    witnesses = directory.sources - holders or directory.members - holders
    if witnesses and not directory.quorum.rules_out_divergence:  # it may have a change that all of them missed
        copy = yield from Probe(child, iatt.gfid)
        if copy is None or all(any(copy.record.pending[other]) for other in witnesses):
            return False
    if not iatt.is_dir:
        return True
    journal = yield from ReadJournal(iatt.gfid)
    unjournaled = UNKNOWN if pre_image == UNKNOWN or child in directory.silent else None
    for name, below in (yield from ListEntries(child, iatt.gfid)):
        if below is None:
            return False
        if (yield from _any_has(directory.sources - holders, below.gfid)):
            continue  # the volume has moved it out
        removed = journal.by_name.get(name, {}).get(child, unjournaled)
        if removed is None or not (yield from _is_unchanged(directory, child, below, removed, holders)):
            return False
    return True


def _why_stale_unjournaled(entry: DirEntry, child: int) -> Judging[Rule | None]:
    """Implement `why_stale` without a pre-image. The object can then be moved, but is never deleted."""
    directory, iatt = entry.directory, entry.objects[child]
    if entry.is_outdated(child):
        return Rule.MOVED if (yield from _any_has(directory.sources - {child}, iatt.gfid)) else None
    if iatt.is_dir and not directory.in_doubt:
        for other in sorted(directory.members - {child}):
            if (yield from _has_better_location(entry, other, child)):
                return Rule.MISPLACED
    return None


def _has_better_location(entry: DirEntry, other: int, child: int) -> Judging[bool]:
    """Return whether the directory that `child` has here belongs at the location that it has on `other`.

    A directory has only one location, so one replica wins, by the first of these criteria that separates the two.
    Nothing is lost either way.

    1. The replica that the policy names.
    2. The replica that did not miss a move by the volume.
    3. The replica on which it was last moved out of band, not counting moves by fsck.
    4. The replica with the later ctime, then the first child.

    A replica on which a heal has already found the directory misplaced does not count, since its latest change may be
    that heal's rename.
    """
    directory, here = entry.directory, entry.objects[child]
    gfid, heal = here.gfid, directory.heal
    there = yield from Find(other, gfid)
    if there is None or heal.preferred == child or (other, gfid) in heal.misplaced:
        return False
    if heal.preferred == other:
        return True
    if (yield from FindAt(other, directory.gfid, entry.name)) == gfid:
        return False

    missed_move_here = entry.has_missed(other)
    missed_move_there = yield from _missed_move_to(directory, child, other, gfid)
    if missed_move_here and not missed_move_there:
        return False
    journal = yield from ReadJournal(directory.gfid)
    for old_name in journal.names.get((other, gfid), ()):
        if (yield from FindAt(other, directory.gfid, old_name)) == gfid:
            return False  # the volume has moved it from there
    if missed_move_there and not missed_move_here:
        return True

    moved_there, moved_here = (yield from MovedAt(other, gfid)), (yield from MovedAt(child, gfid))
    is_current = other in directory.sources or (directory.is_fully_journaled(other) and other not in journal.outdated)
    if not (missed_move_here or moved_there or moved_here == MOVED_BY_FSCK or is_current):
        return False  # it may have missed a move by a GlusterFS client, which journals none
    return (moved_there, there.ctime_ns, -other) > (moved_here, here.ctime_ns, -child)


def _missed_move_to(directory: Directory, child: int, other: int, gfid: Gfid) -> Judging[bool]:
    """Return whether `child` missed a change of the object's name here, or of the name that it has on `other`."""
    if (yield from _pre_image_by_gfid(directory, child, gfid)) is not None:
        return True
    if place := (yield from Locate(other, gfid)):
        return (yield from JournalAt(place.parent, place.name)).get(child, LACKED) != LACKED
    return False


# --- step 2: the versions that have a claim to the name ---------------------------------------------------------------


@define
class Selection:
    """The result of `select_versions`.

    With no `versions` the name does not exist, and with one object it is that object's. Several objects must be merged
    or chosen between before anybody may use the name.
    """

    versions: Objects
    stale: Mapping[int, Rule] = field(factory=dict)
    rule: Rule | None = None
    """`IN_DOUBT` or `PRESUMED_REMOVED`, if that rule has selected the versions."""
    good: frozenset[int] = NO_REPLICAS
    """The replicas among the `versions` that have missed no change of this name, if there are any."""
    competitors: frozenset[int] = NO_REPLICAS
    """The replicas that hold a competing version."""
    superseded: frozenset[int] = NO_REPLICAS
    """The replicas whose objects lose whether they are stale or not, so that this has not been checked."""


def select_versions(entry: DirEntry) -> Judging[Selection]:
    """Find the objects that have a claim to a name."""
    directory = entry.directory
    if entry.is_undisputed:
        good = {child: iatt for child, iatt in entry.objects.items() if child in directory.sources}
        return Selection(good or entry.objects)

    # Stale objects drop out. An outdated one need not be checked, which may take a tree walk, if a current one stays.
    competitors = yield from competing_versions(entry)
    superseded = _outdated_objects(entry, competitors)
    stale = yield from _stale_among(entry, entry.objects.keys() - superseded)
    rest = entry.objects.keys() - stale.keys() - superseded
    if not any(child in directory.sources and not entry.has_missed(child) for child in rest):
        stale |= yield from _stale_among(entry, superseded)
        rest, superseded = entry.objects.keys() - stale.keys(), NO_REPLICAS

    if rest and (yield from _are_presumed_removed(entry, rest)):
        return Selection({}, stale, Rule.PRESUMED_REMOVED)
    return (yield from _select_among_survivors(entry, stale, competitors, superseded))


def _select_among_survivors(
    entry: DirEntry, stale: Mapping[int, Rule], competitors: frozenset[int], superseded: frozenset[int]
) -> Judging[Selection]:
    """Let the replicas that have missed no change of this name decide between the objects that are not stale."""
    directory = entry.directory
    live = {child: iatt for child, iatt in _survivors(entry, stale).items() if child not in superseded}
    good: Objects = {
        child: iatt for child, iatt in live.items() if child in directory.sources or not entry.may_be_outdated(child)
    }
    differ = bool(conflict(good.values()))
    if directory.in_doubt and good and (differ or len(good) < len(directory.sources)):
        return Selection((yield from _vote(entry, good)), stale, Rule.IN_DOUBT, superseded=superseded)
    if not good or differ or superseded:
        good = _prefer_current(entry, good or live)
    versions = {child: iatt for child, iatt in live.items() if child in good or child in competitors}
    return Selection(versions, stale, None, frozenset(good), competitors, superseded)


def _prefer_current(entry: DirEntry, objects: Objects) -> Objects:
    """Return the objects that are not outdated, or all if each is."""
    return {child: iatt for child, iatt in objects.items() if not entry.is_outdated(child)} or objects


def _outdated_objects(entry: DirEntry, competitors: frozenset[int]) -> frozenset[int]:
    """Return the replicas whose objects would lose to that of any replica that has missed no change of this name."""
    directory = entry.directory
    claimed = {
        iatt.gfid
        for child, iatt in entry.objects.items()
        if not entry.is_outdated(child) or child in competitors or (directory.in_doubt and child in directory.sources)
    }
    return frozenset(child for child, iatt in entry.objects.items() if iatt.gfid not in claimed)


def _stale_among(entry: DirEntry, children: Collection[int]) -> Judging[dict[int, Rule]]:
    stale = {}
    for child in sorted(children):
        if rule := (yield from why_stale(entry, child)):
            stale[child] = rule
    return stale


def _survivors(entry: DirEntry, stale: Collection[int]) -> Objects:
    """Return the objects that at least one replica rightly has at the name."""
    if len(stale) == len(entry.directory.members) and UNKNOWN in entry.missed.values():
        return entry.objects  # each replica only journals a change of the name; none proves a removal
    gfids = {iatt.gfid for child, iatt in entry.objects.items() if child not in stale}
    return {child: iatt for child, iatt in entry.objects.items() if iatt.gfid in gfids}


def competing_versions(entry: DirEntry) -> Judging[frozenset[int]]:
    """Return the replicas that missed a change of this name, and whose own object the volume has changed meanwhile.

    A client replaced a file or directory on one replica, while on the other a client changed or also replaced it.
    Nothing shows which came last, so either may be the old version. This cannot happen if any two quorums overlap.
    Below a unify, the namespace has seen both changes and determines which object has the name.
    """
    directory, found = entry.directory, set[int]()
    if directory.quorum.rules_out_divergence or directory.below_unify:
        return NO_REPLICAS
    for child, iatt in sorted(entry.objects.items()):
        others = entry.objects.keys() - entry.holders(iatt)
        if not others or child in directory.resyncing or not entry.has_missed(child):
            continue
        was_replaced = iatt.is_file or any(each.gfid == iatt.gfid for each in entry.missed[child].each)
        if _are_successors(entry, child, others) or (was_replaced and (yield from _was_changed(child, iatt, others))):
            found.add(child)
    return frozenset(found)


def _are_successors(entry: DirEntry, child: int, others: Collection[int]) -> bool:
    """Return whether this replica and one of the `others` each missed the removal of the same directory."""
    gone = entry.missed.get(child, UNKNOWN)
    return gone.is_directory and any(entry.missed.get(other, UNKNOWN).gfid == gone.gfid for other in others)


def _was_changed(child: int, top: Iatt, others: Collection[int]) -> Judging[bool]:
    """Return whether the volume changed `top`, or anything below it, on this replica while all `others` were offline.

    Objects that the others have elsewhere do not count, since their changes follow them there. The heal index is empty
    on a replica that was merely offline, so no tree is read then.
    """
    marked = {top.gfid} if top.is_file else (yield from HealIndex(child))
    todo = [top] if marked else []
    while todo:
        iatt = todo.pop()
        copy = (yield from Probe(child, iatt.gfid)) if iatt.gfid in marked else None
        kind = Kind.ENTRY if iatt.is_dir else Kind.DATA
        is_changed = copy is not None and all(copy.record.pending[other][kind] for other in others)
        if (is_changed or iatt.is_dir) and not (yield from _any_has(others, iatt.gfid)):
            if is_changed:
                return True
            listing = yield from ListEntries(child, iatt.gfid)
            todo += [below for _, below in listing if below is not None]
    return False


def _are_presumed_removed(entry: DirEntry, children: Collection[int]) -> Judging[bool]:
    """Return whether none of these objects may come back as the current version, though nothing proves it obsolete."""
    if all(_seems_replaced(entry, child) for child in children):
        return True
    for child in sorted(children):
        if not (yield from _seems_removed(entry, child)):
            return False
    return True


def _seems_replaced(entry: DirEntry, child: int) -> bool:
    """Return whether the others had a different object here when an `interrupted` replica first missed a change."""
    if child not in entry.directory.interrupted or child not in entry.missed or entry.is_out_of_band(child):
        return False
    return all(each.gfid not in (NULL_GFID, entry.objects[child].gfid) for each in entry.missed[child].each)


def _seems_removed(entry: DirEntry, child: int) -> Judging[bool]:
    """Return whether the name is journaled only by a GlusterFS brick that has itself missed other names.

    The volume has then most likely removed the object, and with it the later blocks of a sharded file.
    """
    directory = entry.directory
    if not directory.has_servers or entry.missed.get(child) != NOTHING:
        return False
    for other in sorted(directory.members - entry.holders(entry.objects[child])):
        is_current = directory.is_fully_journaled(other) and not entry.has_missed(other)
        is_glusterfs = is_current and not (yield from KeepsJournal(other))
        if is_glusterfs and other in (yield from ReadJournal(directory.gfid)).replicas:
            return True
    return False


def _vote(entry: DirEntry, good: Objects) -> Judging[Objects]:
    """Return the copies that keep the name after an in-doubt change (see `vote_on_name`).

    Either result is allowed, since no caller was told that the change succeeded. But no object may be lost, and a moved
    one must end up in only one location. A copy that is known to be misplaced in another directory has no vote.
    """
    directory, copies = entry.directory, dict[Gfid, dict[int, Copy]]()
    for gfid in sorted({iatt.gfid for iatt in good.values()}):
        copies[gfid] = {}
        for child, copy in (yield from MoveCounters(gfid)).items():
            place = directory.heal.misplaced.get((child, gfid))
            if place is None or place.parent == directory.gfid:
                copies[gfid][child] = copy
    winner, holders = vote_on_name(good, copies, directory.sources, directory.quorum.majority, directory.dirty)
    return {} if winner is None else {child: good[child] for child in sorted(holders)}


# --- results that a reader cannot rely on -----------------------------------------------------------------------------


def is_provisional(entry: DirEntry, selection: Selection) -> Judging[bool]:
    """Return whether a later heal may overturn a selection. A reader must not act on it then.

    That takes replicas that have each missed a change of the same name or object.
    """
    directory = entry.directory
    if entry.is_undecidable:
        return True
    if not selection.versions and directory.lacking and directory.members <= directory.lacking | entry.objects.keys():
        return True  # the volume removed this directory, but it stays whole if it was renamed meanwhile
    if directory.quorum.rules_out_divergence or conflict(selection.versions.values()):
        return False
    if selection.versions:
        return (yield from _depends_on_other_name(entry, selection.versions))
    for child, rule in sorted(selection.stale.items()):
        iatt = entry.objects[child]
        if rule is Rule.MOVED and iatt.is_dir and (yield from _is_in_rename_cycle(directory, iatt.gfid)):
            return True
        if rule is Rule.REMOVED and (yield from _is_archived(directory, child)):
            return True
    return False


def _depends_on_other_name(entry: DirEntry, versions: Objects) -> Judging[bool]:
    """Return whether the fate of a file at this name depends on that of another of its names.

    - It stays only because it was changed since its removal, and has another link. If that one is healed first, this
      name counts as moved.
    - It was moved here, and its latest data is on a replica that has it in an unknown place. The data follows the file
      if the volume has moved it from there, but not if it was renamed on each replica: those become two files.
    """
    iatt, holders = versions[min(versions)], entry.objects.keys()
    if not iatt.is_file:
        return False
    if iatt.nlink > 1 and all(map(entry.has_missed, versions)):
        return True
    for other in sorted(filter(entry.has_missed, entry.directory.members - holders)):
        copy = yield from Probe(other, iatt.gfid)
        is_newer = copy is not None and all(copy.record.pending[child][Kind.DATA] for child in versions)
        if is_newer and not (yield from _pre_image_by_gfid(entry.directory, other, iatt.gfid)):
            return True
    return False


def _is_in_rename_cycle(directory: Directory, gfid: Gfid) -> Judging[bool]:
    """Return whether a moved directory would end up inside itself if every move on every replica were applied."""
    passed = set[Gfid]()
    while gfid != ROOT_GFID and gfid not in passed:
        passed.add(gfid)
        for child in sorted(directory.members):
            place = yield from Locate(child, gfid)
            if place and (yield from JournalAt(place.parent, place.name)).get(child, LACKED).gfid != gfid:
                gfid = place.parent
                break
        else:
            return False
    return gfid != ROOT_GFID


def _is_archived(directory: Directory, child: int) -> Judging[bool]:
    """Return whether the replica has moved this directory or an ancestor, and put something else at the old name.

    What the others have removed here was meant for that name, and stays (see `protect_if_archived`).
    """
    if directory.gfid == ROOT_GFID:
        return False
    for other in sorted(directory.members - directory.lacking - {child}):
        path, parent = (yield from PathOf(other, directory.gfid)), ROOT_GFID
        if path == (yield from PathOf(child, directory.gfid)):
            continue
        for name in path.split(b"/")[1:]:
            theirs, own = (yield from FindAt(other, parent, name)), (yield from FindAt(child, parent, name))
            if theirs is None or own is None:
                break
            if theirs != own:
                return (yield from JournalAt(parent, name)).get(other, LACKED).gfid == theirs
            parent = own
    return False


# --- step 3: the winner, and what happens to the others ---------------------------------------------------------------


def plan_entry(entry: DirEntry) -> Judging[EntryPlan]:
    """Decide which object belongs at a name, and what happens to each other object there."""
    selection = yield from select_versions(entry)
    versions = selection.versions
    if versions and not selection.rule and not conflict(entry.objects.values()):
        return Keep(versions[min(versions)], frozenset(entry.objects))

    stale = {**selection.stale, **(yield from _stale_among(entry, selection.superseded))}
    live = _survivors(entry, stale)
    losers = {child: Loser(_removal(rule), rule) for child, rule in stale.items()}

    def lose(child: int, action: Action, rule: Rule) -> None:
        if action is not Action.REMOVE or child not in stale:
            losers[child] = Loser(action, rule)

    if selection.rule is Rule.PRESUMED_REMOVED:
        for child in entry.objects.keys() - stale.keys():
            lose(child, Action.SAVE, Rule.PRESUMED_REMOVED)
        return Absent(losers)
    if not versions:
        for child in live:
            lose(child, Action.REMOVE, Rule.IN_DOUBT)
        return Absent(losers)

    plan: Keep | Split
    if selection.rule is Rule.IN_DOUBT:
        plan = yield from _plan_by_vote(entry, live, versions)
    else:
        plan = yield from _plan_by_comparison(entry, live, selection)
    if isinstance(plan, Split):
        return plan
    for child, loser in plan.losers.items():
        lose(child, loser.action, loser.rule)
    losers = {child: loser for child, loser in losers.items() if not is_same_object(entry.objects[child], plan.iatt)}
    return Keep(plan.iatt, plan.holders, losers, plan.by_policy)


def _plan_by_vote(entry: DirEntry, live: Objects, elected: Objects) -> Judging[Keep]:
    """Keep the object that won the vote after an interrupted operation. The losers still include its holders."""
    winner, losers = elected[min(elected)], {}
    for child, iatt in live.items():
        saved = iatt.gfid != winner.gfid and (yield from _must_be_saved(entry, live, child, winner))
        losers[child] = Loser(Action.SAVE if saved else Action.REMOVE, Rule.IN_DOUBT)
    return Keep(winner, frozenset(elected), losers)


def _plan_by_comparison(entry: DirEntry, live: Objects, selection: Selection) -> Judging[Keep | Split]:
    """Keep the object of a good replica, or let the policy choose if another version conflicts with it."""
    heal, versions = entry.directory.heal, selection.versions
    model = yield from _original(entry, sorted(selection.good))
    others = yield from _compare(entry, live, model, selection)
    rivals = [child for child in versions if child in others and others[child].rule in _CONFLICTS]
    if rivals:
        try:
            chosen = heal.choose(entry.name, versions)
        except Undecided as undecided:
            return Split(versions, others[rivals[0]].rule, str(undecided))
        model = next(child for child, iatt in versions.items() if iatt is chosen)
        others = yield from _compare(entry, live, model, selection)
    losers = {}
    for child, loser in others.items():
        is_discarded = rivals and heal.discard and loser.rule in (*_CONFLICTS, Rule.CHANGED_SINCE)
        losers[child] = Loser(Action.REMOVE, loser.rule) if is_discarded else loser
    holders = holders_of(live[model], live)
    # The policy may also have won by sending the other directory back to where it was moved from.
    by_policy = bool(rivals) or heal.preferred in holders & selection.competitors
    return Keep(live[model], holders, losers, by_policy)


_CONFLICTS = (Rule.COMPETING, Rule.DIFFERENT_OBJECTS)


def _removal(rule: Rule) -> Action:
    return Action.RELOCATE if rule is Rule.MISPLACED else Action.REMOVE


def _must_be_saved(entry: DirEntry, live: Objects, child: int, winner: Iatt) -> Judging[bool]:
    """Return whether an object that has lost the vote must become a conflict copy."""
    iatt = live[child]
    if entry.is_out_of_band(child):
        return True
    if (yield from _any_has(entry.directory.sources - holders_of(iatt, live), iatt.gfid)):
        return False  # it has another name there, and will get it here too
    if iatt.is_dir:
        return bool((yield from ListEntries(child, iatt.gfid)))  # a rename replaces only an empty directory
    if (yield from WrittenLater(child, iatt)):
        return True
    # If this replica has the winner under another name, a rename has replaced the file.
    return iatt.is_file and iatt.size > 0 and not (yield from Find(child, winner.gfid))


def _original(entry: DirEntry, good: Sequence[int]) -> Judging[int]:
    """Return the first of the `good` replicas, unless its file is an out-of-band duplicate of another one's.

    The original wins in two cases:

    - It was moved away out of band. If it lost the name, it would wait to be moved to a location outside the brick.
    - The volume has appended to it since.
    """
    first, *others = good
    duplicate = entry.objects[first]
    if not duplicate.is_file:
        return first
    for child in others:
        iatt = entry.objects[child]
        if not iatt.is_file or iatt.nlink > 1 or iatt.gfid == duplicate.gfid:
            continue
        has_grown = entry.is_out_of_band(first) and iatt.size > duplicate.size
        if (has_grown or (yield from Find(first, iatt.gfid))) and (yield from IsPrefix(first, child, entry.objects)):
            return child
    return first


def _compare(entry: DirEntry, live: Objects, model: int, selection: Selection) -> Judging[dict[int, Loser]]:
    """Decide what happens to each other object if that of the replica `model` wins."""
    winner, losers = live[model], dict[int, Loser]()
    for child, iatt in live.items():
        if is_same_object(iatt, winner):
            continue
        competes = not selection.competitors.isdisjoint((model, child))
        if iatt.is_dir and winner.is_dir and not competes:
            if (yield from _has_separate_history(entry, child, winner)):
                losers[child] = Loser(Action.SAVE, Rule.SEPARATE_DIRECTORIES)
            else:
                losers[child] = Loser(Action.MERGE, Rule.NEW_DIRECTORIES)
        elif iatt.is_file and winner.is_file and (yield from _is_duplicate(live, child, model)):
            losers[child] = Loser(Action.REMOVE, Rule.IDENTICAL_FILES)
        elif child in selection.versions:
            losers[child] = Loser(Action.SAVE, Rule.COMPETING if competes else Rule.DIFFERENT_OBJECTS)
        else:
            losers[child] = Loser(Action.SAVE, Rule.CHANGED_SINCE)
    return losers


def _is_duplicate(files: Objects, child: int, model: int) -> Judging[bool]:
    """Return whether the file of `model` can replace that of `child` without losing a version or widening access."""
    if has_link_mode(files[child]) and not files[child].size:  # the distribute above saves the file that it points to
        return True
    return (yield from IsPrefix(child, model, files)) and not (yield from IsMoreOpen(model, child, files))


def _has_separate_history(entry: DirEntry, child: int, winner: Iatt) -> Judging[bool]:
    """Return whether a replica's directory must not be merged with the `winner`.

    That is so if a replica has either of the two at another location, if the volume has removed it, or if both have
    replaced the same older directory. Merged, they would show two versions together.
    """
    directory, own = entry.directory, entry.objects[child]
    if (yield from FindAt(child, directory.gfid, parked_name(entry.name, winner.gfid))) == winner.gfid:
        return False  # a killed heal has already begun to merge them
    return (
        (yield from Find(child, winner.gfid)) is not None
        or (yield from _any_has(directory.members - entry.holders(own), own.gfid))
        or (yield from _pre_image_by_gfid(directory, child, own.gfid)) is not None
        or (yield from _seems_removed(entry, child))
        or _are_successors(entry, child, entry.holders(winner))
    )
