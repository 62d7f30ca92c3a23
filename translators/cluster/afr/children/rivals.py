"""Duplicate slots: two disks that were successively the same replica and are now both present.

A disk replaced years ago may be reinserted, at its own position or at that of a dead replica. Its UUIDs are valid and
match the replicas of its time. If it were admitted alongside or instead of its successor, its old files would overwrite
the new ones.

The successor is identified by the replicas that list only one of the two. Failing that, it is the disk that recorded
higher generations for the replicas that both knew. If that is inconclusive too, neither is admitted.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import permutations

from .identities import NO_ID, REPLACED, SAME_COPY, Identities, Identity

Notes = Mapping[int, tuple[int, ...]]
"""By child, the generation it has recorded for each replica."""


def replaced(identities: Identities, notes: Notes) -> dict[int, str]:
    """Return the children whose successor is, or may be, also present, each with the reason."""
    known = {child: identity for child, identity in identities.items() if identity is not None}
    found = dict[int, str]()
    for child, rival in permutations(known, 2):
        if not _were_one_copy(known[child], known[rival]):
            continue
        if _is_later(rival, child, known, notes):
            found[child] = REPLACED
        elif not _is_later(child, rival, known, notes):
            found.setdefault(child, SAME_COPY)
    return found


def _were_one_copy(one: Identity, other: Identity) -> bool:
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
