"""The ids of an afr's children, and the decision which children take part. `known_children` carries it out.

Each child's root stores `trusted.afr.<name of the afr>.volgraph-id`: the child's own id of 16 bytes, then the ids of
all children in their order.

At first use, one client gives out the ids in these steps:

1. The first child gets the list of all ids, and no own id yet.
2. Each other child gets its own id and the list.
3. The first child gets its own id.

Only one client can do step 1, as the xattr must not exist. So two clients that start at once use the same list. A first
child without an own id shows that a first use was broken off: no child is taken for a replaced disk then, and the next
client goes on.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType

from volgraph.graph.lazy_attrs import field, frozen
from volgraph.translators.storage.heal_index import ID_BYTES as ID_BYTES

NO_ID = bytes(ID_BYTES)
"""Stands in place of an id that is missing."""
FORGOTTEN = "it was forgotten and may have newer files"
"""Why a copy takes no part that a person has taken out, and that is back."""
REPLACED = "another disk has taken its place since"
"""Why a copy takes no part that was replaced, and that is back."""
SAME_COPY = "another disk that is here was this copy too: which one is newer?"
"""Why two copies take no part of which one has replaced the other, and nothing tells which."""
ANOTHER_MIRROR = "it belongs to another mirror than the one that this program has used"
"""Why a running program does not go on with a child."""
SAME_DISK = "it is the same disk as "
"""How the reason begins for two children that reach one brick. The name of the other one follows."""
TWIN = "it has the id of "
"""How the reason begins for a child with the id of another one. The name of that one follows."""
UNKNOWN = "it is not known here: a new disk or an empty mount point?"
"""Why a child takes no part that has no id."""
CREATE = os.XATTR_CREATE
"""The flag with which setxattr fails if the xattr exists."""


@frozen
class Identity:
    """The value on one child's root. `own` is `NO_ID` on the first child while the first use is under way."""

    own: bytes
    everyone: tuple[bytes, ...]

    @classmethod
    def read(cls, value: object) -> Identity | None:
        """None if the root has no value. A value that makes no sense becomes an identity that fits nowhere."""
        if not isinstance(value, (bytes, bytearray, memoryview)) or not value:
            return None
        ids = [bytes(value[at : at + ID_BYTES]) for at in range(0, len(value), ID_BYTES)]
        return cls(ids[0], tuple(ids[1:])) if len(ids[-1]) == ID_BYTES else cls(NO_ID, ())

    @property
    def packed(self) -> bytes:
        return self.own + b"".join(self.everyone)

    def at(self, child: int) -> bytes:
        """The id of the child at that place, according to this identity."""
        return self.everyone[child] if child < len(self.everyone) else NO_ID

    def fits(self, child: int) -> bool:
        """True if the identity belongs to a copy at this place."""
        return self.own != NO_ID and self.at(child) == self.own

    def is_friend(self, child: int, other: Identity, place: int) -> bool:
        """True if both identities fit, this one at `child` and the other one at `place`, and each lists the other."""
        return self.fits(child) and other.fits(place) and self.at(place) == other.own and other.at(child) == self.own


MISPLACED = "it is the copy that belongs at the place of "
"""How the reason begins for a child that has the disk of another one. The name of that one follows."""
STRANGERS = ("it does not belong together with ", "it belongs to other copies than these")
"""How the reason begins for a child that has the disk of another mirror."""

Identities = Mapping[int, Identity | None]
"""By child, the identity of each child that has answered; None: it has none."""


@frozen
class Admission:
    """Which children take part, why the others do not, and at first use which identity is to be written next."""

    admitted: frozenset[int]
    reasons: Mapping[int, str] = field(factory=dict)
    write: tuple[int, Identity, int] | None = None
    """The child, its identity, and the flags of setxattr."""
    first_use: bool = False
    gone_back: frozenset[int] = frozenset()
    """The children that are older states of themselves."""
    unfilled: frozenset[int] = frozenset()
    """The children that would take part, if a complete copy were there."""


def admit(
    names: Sequence[str],
    identities: Identities,
    serving: Collection[int],
    new_ids: Sequence[bytes],
    gone_back: Collection[int] = (),
    unfilled: Mapping[int, str] = MappingProxyType({}),
    replaced: Mapping[int, str] = MappingProxyType({}),
    whole_together: frozenset[int] = frozenset(),
) -> Admission:
    """Decide which children take part. `names` are the names of all children; `serving` take part already; `new_ids`
    are given out if this is the first use; `gone_back` are older states of themselves; `unfilled` are not complete, and
    why (see `filling`); `replaced` were replaced by a disk that is here, too, or may have been (see `rivals`);
    `whole_together` miss nothing but each other's changes."""
    ids = _ids_of_first_use(identities, len(names), new_ids)
    if ids is not None:
        return _first_use(identities, ids, serving)
    older = frozenset(identities) & frozenset(gone_back)
    out = older | (replaced.keys() & identities.keys()).difference(serving)
    admitted = agreeing({child: identities[child] for child in identities if child not in out}, serving)
    reasons = {child: _why_not(names, child, identities, admitted) for child in identities if child not in admitted}
    reasons |= {child: replaced[child] for child in out - older}
    reasons |= dict.fromkeys(older, "it is an older state of itself: restored from a backup?")
    if admitted <= unfilled.keys() and not (whole_together and whole_together <= admitted):
        reasons |= {child: unfilled[child] for child in admitted}
        return Admission(frozenset(), reasons, gone_back=older, unfilled=admitted)
    return Admission(admitted, reasons, gone_back=older)


def agreeing(identities: Identities, serving: Collection[int] = ()) -> frozenset[int]:
    """The children that fit their places and list each other.

    Children that do not list each other cannot both take part. Then these are preferred, in this order:

    1. children that take part already;
    2. those that still list a child that was forgotten since: that one lists them, and they do not list it any more;
    3. those that more children agree with.

    If that decides nothing, as between two disks of different mirrors, none takes part: which one is right, only a
    person knows.
    """
    placed = {
        child: identity for child, identity in identities.items() if identity is not None and identity.fits(child)
    }
    forgotten = {child for child in placed if any(_forgot(other, placed[child]) for other in placed.values())}
    placed = {child: identity for child, identity in placed.items() if child in serving or child not in forgotten}

    def know(one: int, other: int) -> bool:
        return placed[one].is_friend(one, placed[other], other)

    friends = {child: sum(know(child, other) for other in placed) for child in placed}
    admitted: list[int] = []
    for child in sorted(placed, key=lambda child: (child not in serving, -friends[child], child)):
        if all(know(child, other) for other in admitted):
            admitted.append(child)
        elif admitted[0] not in serving and friends[child] == friends[admitted[0]]:
            return frozenset()
    return frozenset(admitted)


def _forgot(one: Identity, other: Identity) -> bool:
    """True if `one` belongs to a set that the other copy was taken out of."""
    return one.own in other.everyone and other.own not in one.everyone


def was_forgotten(child: int, identities: Identities) -> bool:
    """True if a copy here belongs to the set that this one was taken out of, and no other disk has its place since."""
    identity = identities.get(child)
    return identity is not None and any(
        other is not None and other.at(child) == NO_ID and _forgot(other, identity) for other in identities.values()
    )


def is_on_no_list(child: int, identities: Identities) -> bool:
    """For a child that is away: has a person taken it out, as far as those that are here tell?"""
    lists = [each for each in identities.values() if each is not None]
    return any(each.everyone for each in lists) and all(each.at(child) == NO_ID for each in lists)


def was_replaced(child: int, identities: Identities) -> bool:
    """True if a copy here once knew this disk, and has another one at its place."""
    identity = identities.get(child)
    return (
        identity is not None
        and identity.fits(child)
        and any(
            other is not None and other.at(child) != NO_ID and _forgot(other, identity) for other in identities.values()
        )
    )


def _ids_of_first_use(identities: Identities, count: int, new_ids: Sequence[bytes]) -> tuple[bytes, ...] | None:
    """The ids that are being given out; None if the first use is over.

    - No child has an identity: the first use begins, with `new_ids`. Without any it was over before.
    - The first child has a list and no own id, and all others that have an identity have it from that list: the first
      use is under way, with the ids of that list.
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
    """Choose the child that gets its identity next. It needs all children to be up.

    Children can take part already only if the first child went away during the first use: then the others knew each
    other. They go on.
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


def _why_not(names: Sequence[str], child: int, identities: Identities, admitted: Collection[int]) -> str:
    """The reason, for people. It must contain no comma: callers join reasons by commas."""
    identity = identities[child]
    if identity is not None and identity.own == NO_ID and identity.everyone:
        # The first use has begun, and only the first child has such an identity.
        for place, other in identities.items():
            if place != child and other == identity:
                return f"{SAME_DISK}{names[place]}"
    if identity is None or identity == Identity(NO_ID, identity.everyone):
        return UNKNOWN
    if was_forgotten(child, identities):
        return FORGOTTEN
    for place, other in identities.items():
        if place != child and other is not None and other.own == identity.own:
            return f"{TWIN}{names[place]}: is it the same disk or a clone of it?"
    others = [set(other.everyone) - {NO_ID} for place, other in identities.items() if place != child and other]
    belongs_here = not others or any(ids & set(identity.everyone) for ids in others)  # else it is of another mirror
    for place in range(min(len(names), len(identity.everyone))):
        if belongs_here and place != child and identity.at(place) == identity.own:
            return f"{MISPLACED}{names[place]}"
    if was_replaced(child, identities):
        return REPLACED
    if admitted and identity.fits(child):
        return f"{STRANGERS[0]}{names[min(admitted)]}"
    return STRANGERS[1]
