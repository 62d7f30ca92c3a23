"""Replica UUIDs and the admission decision, as pure functions. `MembershipMonitor` does the I/O.

Each child's root stores `trusted.afr.<afr>.volgraph-id`: its own 16-byte UUID, followed by the UUIDs of all replicas in
order.

At first use, one client assigns the UUIDs:

1. The first child gets the list of all UUIDs, but no UUID of its own yet.
2. Every other child gets its own UUID and the list.
3. The first child gets its own UUID.

Step 1 is an exclusive create, so two clients that start concurrently use the same list. A first child without its own
UUID shows that initialization was interrupted. No child is then mistaken for a replaced disk, and the next client
resumes.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from itertools import permutations
from types import MappingProxyType

from volgraph.graph import Translator, children_first
from volgraph.graph._attrs import field, frozen
from volgraph.translators.storage.changelog import ID_BYTES as ID_BYTES

from .state import Reject, Rejection

NO_ID = bytes(ID_BYTES)
"""The placeholder for a missing UUID."""
FORGOTTEN = "it was forgotten and may have newer files"
"""Rejection reason: a replica that the operator removed has returned."""
REPLACED = "another disk has taken its place since"
"""Rejection reason: a replica that was replaced has returned."""
SAME_COPY = "another disk that is here was this copy too: which one is newer?"
"""Rejection reason: one of two disks replaced the other, and nothing shows which."""
ANOTHER_MIRROR = "it belongs to another mirror than the one that this program has used"
"""Rejection reason: the child shares no UUID with the replicas that this client has used."""
SAME_DISK = "it is the same disk as "
"""Rejection reason prefix: two children reach one brick. The other child's name follows."""
TWIN = "it has the id of "
"""Rejection reason prefix: the child has the UUID of another child, whose name follows."""
UNKNOWN = "it is not known here: a new disk or an empty mount point?"
"""Rejection reason: the child has no UUID."""
CREATE = os.XATTR_CREATE
"""The setxattr flag for an exclusive create."""


@frozen
class Identity:
    """The UUIDs on one child's root. `own` is `NO_ID` on the first child during initialization."""

    own: bytes
    everyone: tuple[bytes, ...]

    @classmethod
    def read(cls, value: object) -> Identity | None:
        """Decode an identity. Return None if there is no value; a malformed one fits no position."""
        if not isinstance(value, (bytes, bytearray, memoryview)) or not value:
            return None
        ids = [bytes(value[at : at + ID_BYTES]) for at in range(0, len(value), ID_BYTES)]
        return cls(ids[0], tuple(ids[1:])) if len(ids[-1]) == ID_BYTES else cls(NO_ID, ())

    @property
    def packed(self) -> bytes:
        return self.own + b"".join(self.everyone)

    def at(self, child: int) -> bytes:
        """Return the UUID listed at this position, or `NO_ID`."""
        return self.everyone[child] if child < len(self.everyone) else NO_ID

    def fits(self, child: int) -> bool:
        """Return whether this identity lists its own UUID at this position."""
        return self.own != NO_ID and self.at(child) == self.own

    def lists_mutually(self, child: int, other: Identity, place: int) -> bool:
        """Return whether this identity fits `child`, `other` fits `place`, and each lists the other."""
        return self.fits(child) and other.fits(place) and self.at(place) == other.own and other.at(child) == self.own


MISPLACED = "it is the copy that belongs at the place of "
"""Rejection reason prefix: the child has the disk of another child, whose name follows."""
FOREIGN_REASONS = ("it does not belong together with ", "it belongs to other copies than these")
"""Rejection reason prefixes: the child has a disk of another mirror."""

Identities = Mapping[int, Identity | None]
"""The identity of each child that has replied, or None if it has none."""


@frozen
class Admission:
    """Which children are admitted, why the others are not, and at first use the next identity to write."""

    admitted: frozenset[int]
    reasons: Mapping[int, Rejection] = field(factory=dict)
    write: tuple[int, Identity, int] | None = None
    """The child, its identity, and the setxattr flags."""
    first_use: bool = False
    rolled_back: frozenset[int] = frozenset()
    """The rolled-back replicas."""
    unfilled: frozenset[int] = frozenset()
    """The replicas that would be admitted if a complete replica were present."""


def admit(
    names: Sequence[str],
    identities: Identities,
    serving: Collection[int],
    new_ids: Sequence[bytes],
    rolled_back: Collection[int] = (),
    unfilled: frozenset[int] = frozenset(),
    replaced: Mapping[int, Reject] = MappingProxyType({}),
    whole_together: frozenset[int] = frozenset(),
) -> Admission:
    """Decide which children are admitted.

    - `names`: the names of all children.
    - `serving`: the children that are already online.
    - `new_ids`: the UUIDs to assign if this is the first use.
    - `rolled_back`: the rolled-back replicas.
    - `unfilled`: the incomplete replicas.
    - `replaced`: the disks that were, or may have been, replaced by another, with the reason.
    - `whole_together`: replicas that lack only each other's changes.
    """
    ids = _ids_of_first_use(identities, len(names), new_ids)
    if ids is not None:
        return _first_use(identities, ids, serving)
    older = frozenset(identities) & frozenset(rolled_back)
    out = older | (replaced.keys() & identities.keys()).difference(serving)
    admitted = agreeing({child: identities[child] for child in identities if child not in out}, serving)
    reasons = {child: _why_not(names, child, identities, admitted) for child in identities if child not in admitted}
    reasons |= {child: Rejection(replaced[child]) for child in out - older}
    reasons |= dict.fromkeys(older, Rejection(Reject.ROLLED_BACK))
    if admitted <= unfilled and not (whole_together and whole_together <= admitted):
        reasons |= dict.fromkeys(admitted, Rejection(Reject.INCOMPLETE))
        return Admission(frozenset(), reasons, rolled_back=older, unfilled=admitted)
    return Admission(admitted, reasons, rolled_back=older)


def agreeing(identities: Identities, serving: Collection[int] = ()) -> frozenset[int]:
    """Return the children that fit their positions and list each other.

    Children that do not list each other cannot both be admitted. The order of preference is:

    1. children that are already serving;
    2. children that have removed the other one: it still lists them, but they no longer list it;
    3. children that more others agree with.

    On a tie, as between two disks of different mirrors, none is admitted and the operator must decide.
    """
    placed = {
        child: identity for child, identity in identities.items() if identity is not None and identity.fits(child)
    }
    forgotten = {child for child in placed if any(_forgot(other, placed[child]) for other in placed.values())}
    placed = {child: identity for child, identity in placed.items() if child in serving or child not in forgotten}

    def know(one: int, other: int) -> bool:
        return placed[one].lists_mutually(one, placed[other], other)

    friends = {child: sum(know(child, other) for other in placed) for child in placed}
    admitted: list[int] = []
    for child in sorted(placed, key=lambda child: (child not in serving, -friends[child], child)):
        if all(know(child, other) for other in admitted):
            admitted.append(child)
        elif admitted[0] not in serving and friends[child] == friends[admitted[0]]:
            return frozenset()
    return frozenset(admitted)


def _forgot(one: Identity, other: Identity) -> bool:
    """Return whether `other` lists `one` but is no longer listed by it."""
    return one.own in other.everyone and other.own not in one.everyone


def was_forgotten(child: int, identities: Identities) -> bool:
    """Return whether another child shows that this replica was removed and its position not filled again."""
    identity = identities.get(child)
    return identity is not None and any(
        other is not None and other.at(child) == NO_ID and _forgot(other, identity) for other in identities.values()
    )


def is_on_no_list(child: int, identities: Identities) -> bool:
    """Return whether the given identities show that an offline child has been removed."""
    lists = [each for each in identities.values() if each is not None]
    return any(each.everyone for each in lists) and all(each.at(child) == NO_ID for each in lists)


def was_replaced(child: int, identities: Identities) -> bool:
    """Return whether another child once knew this disk and now lists a different one at its position."""
    identity = identities.get(child)
    return (
        identity is not None
        and identity.fits(child)
        and any(
            other is not None and other.at(child) != NO_ID and _forgot(other, identity) for other in identities.values()
        )
    )


def _ids_of_first_use(identities: Identities, count: int, new_ids: Sequence[bytes]) -> tuple[bytes, ...] | None:
    """Return the UUIDs being assigned, or None if initialization is over.

    - If no child has an identity, initialization starts with `new_ids`. If those are empty, it was completed earlier.
    - If the first child has a list but no UUID of its own, and all other identities come from that list, initialization
      is in progress with that list.
    - Otherwise it is over.
    """
    if not any(identities.values()):
        return tuple(new_ids) or None
    first = identities.get(0)
    if first is None or first.own != NO_ID or len(first.everyone) != count:
        return None
    others = {child: identity for child, identity in identities.items() if child and identity is not None}
    from_list = all(identity == Identity(first.at(child), first.everyone) for child, identity in others.items())
    return first.everyone if from_list else None


def _first_use(identities: Identities, ids: tuple[bytes, ...], serving: Collection[int]) -> Admission:
    """Choose the next identity to write during initialization, which requires all children to be up.

    Children can already be serving only if the first child went offline during initialization, after the others had
    learned of each other. They keep serving.
    """
    written = {child for child in identities if identities[child] == Identity(ids[child], ids)}
    admitted = frozenset(written) & frozenset(serving)
    missing = [child for child in range(len(ids)) if child not in identities]
    if missing:
        return Admission(admitted, first_use=True)
    if identities[0] is None:
        return Admission(admitted, write=(0, Identity(NO_ID, ids), CREATE), first_use=True)
    others = [child for child in range(1, len(ids)) if child not in written]
    child, flags = (others[0], CREATE) if others else (0, 0)
    return Admission(admitted, write=(child, Identity(ids[child], ids), flags), first_use=True)


def _why_not(names: Sequence[str], child: int, identities: Identities, admitted: Collection[int]) -> Rejection:
    """Return why a child is rejected."""
    identity = identities[child]
    if identity is not None and identity.own == NO_ID and identity.everyone:
        # Initialization has started, and only the first child should have such an identity.
        for place, other in identities.items():
            if place != child and other == identity:
                return Rejection(Reject.SAME_BRICK, place)
    if identity is None or identity == Identity(NO_ID, identity.everyone):
        return Rejection(Reject.BLANK)
    if was_forgotten(child, identities):
        return Rejection(Reject.REMOVED)
    for place, other in identities.items():
        if place != child and other is not None and other.own == identity.own:
            return Rejection(Reject.CLONE, place)
    others = [set(other.everyone) - {NO_ID} for place, other in identities.items() if place != child and other]
    belongs_here = not others or any(ids & set(identity.everyone) for ids in others)  # else another mirror's
    for place in range(min(len(names), len(identity.everyone))):
        if belongs_here and place != child and identity.at(place) == identity.own:
            return Rejection(Reject.MISPLACED, place)
    if was_replaced(child, identities):
        return Rejection(Reject.SUPERSEDED)
    return Rejection(Reject.FOREIGN, min(admitted) if admitted and identity.fits(child) else None)


# --- duplicate slots --------------------------------------------------------------------------------------------------
# Two disks that were successively the same replica may both be present.
#
# A disk replaced years ago may be reinserted, at its own position or at that of a dead replica. Its UUIDs are valid and
# match the replicas of its time. If it were admitted alongside or instead of its successor, its old files would
# overwrite the new ones.
#
# The successor is identified by the replicas that list only one of the two. Failing that, it is the disk that recorded
# higher generations for the replicas that both knew. If that is inconclusive too, neither is admitted.

Notes = Mapping[int, tuple[int, ...]]
"""By child, the generation it has recorded for each replica."""


def replaced(identities: Identities, notes: Notes) -> dict[int, Reject]:
    """Return the children whose successor is, or may be, also present, each with the reason."""
    known = {child: identity for child, identity in identities.items() if identity is not None}
    found = dict[int, Reject]()
    for child, rival in permutations(known, 2):
        if not _same_slot(known[child], known[rival]):
            continue
        if _is_later(rival, child, known, notes):
            found[child] = Reject.SUPERSEDED
        elif not _is_later(child, rival, known, notes):
            found.setdefault(child, Reject.AMBIGUOUS)
    return found


def _same_slot(one: Identity, other: Identity) -> bool:
    """Return whether two different disks hold the same position in the lists of one mirror."""
    place = _place(one)
    return place >= 0 and place == _place(other) and one.own != other.own and any(_in_both(one, other))


def _place(identity: Identity) -> int:
    """Return a disk's position in its own list, or -1."""
    return identity.everyone.index(identity.own) if identity.own in identity.everyone else -1


def _in_both(one: Identity, other: Identity) -> list[bool]:
    """Return, for each position, whether both lists have the same replica there."""
    return [mine == its != NO_ID for mine, its in zip(one.everyone, other.everyone, strict=False)]


def _is_later(child: int, rival: int, known: Mapping[int, Identity], notes: Notes) -> bool:
    one, other = known[child], known[rival]
    lists = [each.everyone for each in known.values() if each not in (one, other)]
    for_one = sum(one.own in each and other.own not in each for each in lists)
    for_other = sum(other.own in each and one.own not in each for each in lists)
    if for_one != for_other:
        return for_one > for_other
    noted = zip(notes.get(child, ()), notes.get(rival, ()), _in_both(one, other), strict=False)
    return sum(mine - its for mine, its, in_both in noted if in_both) > 0


# --- operator hints for rejected replicas -----------------------------------------------------------------------------
# No hint may lead to abandoning the replica that has the files.

BUG = "there is a bug: "
"""In a rejection reason, the prefix of the description of a translator bug."""


def sentence(names: Sequence[str], rejection: Rejection) -> str:
    """Return the text of a rejection in `Afr.kept_out`. It has no comma, since callers join reasons with commas."""
    peer = "" if rejection.peer is None else names[rejection.peer]
    return {
        Reject.BLANK: UNKNOWN,
        Reject.FOREIGN: f"{FOREIGN_REASONS[0]}{peer}" if peer else FOREIGN_REASONS[1],
        Reject.OTHER_MIRROR: ANOTHER_MIRROR,
        Reject.MISPLACED: f"{MISPLACED}{peer}",
        Reject.CLONE: f"{TWIN}{peer}: is it the same disk or a clone of it?",
        Reject.SAME_BRICK: f"{SAME_DISK}{peer}",
        Reject.REMOVED: FORGOTTEN,
        Reject.SUPERSEDED: REPLACED,
        Reject.AMBIGUOUS: SAME_COPY,
        Reject.ROLLED_BACK: "it is an older state of itself: restored from a backup?",
        Reject.INCOMPLETE: "it is not complete",
        Reject.UNREADABLE: f"its root cannot be looked up: {rejection.error}",
        Reject.UNWRITABLE: f"its id cannot be written: {rejection.error}",
        Reject.BUG: f"its root cannot be looked up: {BUG}{rejection.error.replace(',', '')}",
    }[rejection.reason]


def swap(child: Translator, why: str) -> str:
    """Return a hint to swap two disks if the child has another child's disk, else "".

    A remote brick's directory is set in its server's spec.
    """
    if not why.startswith(MISPLACED):
        return ""
    both = f"{child.name} and {why.removeprefix(MISPLACED)}"
    if any(node.remote for node in children_first(child)):
        return f"swap the directories of {both} at their servers or their remote-host and remote-port in the spec"
    return f"put each disk in the place of the other or swap the directories of {both} in the spec"


def next_step(child: Translator, why: str, can_be_filled: bool = True) -> str:
    """Return the next step for the rejection reason `why`, as given by `admit`.

    Like the reason, the result contains no comma. `can_be_filled` means that another replica is online.
    """
    name = child.name
    if BUG in why:
        return "correct that code and start the program again; the disk needs nothing"
    if why.startswith(FOREIGN_REASONS):
        return "is the right disk mounted for each copy? status tells how many files each has"
    if why == ANOTHER_MIRROR:
        return "mount the right disk; if this one is meant: start the program again"
    if why == FORGOTTEN:
        return f"heal --accept {name} joins them and lists what differs"
    if why == REPLACED and not can_be_filled:
        return "put that disk here"
    if why == REPLACED:
        return f"put that disk back or bring this one up to date: heal --accept {name}"
    if why == SAME_COPY:
        return "status tells how many files each has; take the older disk away"
    if why.startswith(SAME_DISK):
        return "correct the host or port or directory of one of them in the spec"
    if why.startswith(TWIN):
        return f"if both lead to one disk: correct the spec; if it is a clone: heal --accept {name}"
    if why == UNKNOWN and not can_be_filled:
        return "mount its disk or bring another copy back"
    if why == UNKNOWN:  # usually the disk is just not mounted
        return f"mount its disk; only if it was replaced: heal --accept {name}"
    return swap(child, why) or f"if it is to be filled: heal --accept {name}"
