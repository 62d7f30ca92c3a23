"""Mapping between a spec's children and the stored member list, which a spec may reorder, extend or shorten.

A replica missing from the spec misses every change, like an offline one, so the replicas in use must blame it. For
example, someone takes one disk of a mirror on a trip and both disks are used separately. If neither blamed the other,
both would look good afterwards although they differ.

Each root therefore stores the pending keys of all members, in the order of their UUIDs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeVar

from volgraph.graph.lazy_attrs import frozen

from .identities import Identity

T = TypeVar("T")

SEPARATOR = b"\0"


def packed(keys: Sequence[str]) -> bytes:
    """Encode the list of pending keys for a root."""
    return SEPARATOR.join(key.encode("utf-8", "surrogateescape") for key in keys)


def unpacked(stored: object) -> list[str]:
    """Decode the list of pending keys. A missing or malformed value decodes as empty."""
    if not isinstance(stored, (bytes, bytearray, memoryview)) or not stored:
        return []
    return [key.decode("utf-8", "surrogateescape") for key in bytes(stored).split(SEPARATOR)]


def known_keys(children: Sequence[str], stored: Iterable[object]) -> tuple[str, ...]:
    """Return the pending keys to use for a spec's children.

    A child that the spec renames keeps its old key, because its blame is stored there and would otherwise be lost.
    `stored` holds the lists of all roots read so far. If they name the children differently, one is from another
    mirror's disk, and the spec's names are used.
    """
    found = {_named_as_in(everyone, children) for each in stored if (everyone := unpacked(each))}
    return found.pop() if len(found) == 1 else tuple(children)


def _named_as_in(everyone: Sequence[str], children: Sequence[str]) -> tuple[str, ...]:
    renamed = {place for place, key in enumerate(everyone) if key not in children}
    return tuple(
        everyone[number] if number in renamed and key not in everyone else key for number, key in enumerate(children)
    )


@frozen
class Places:
    """The positions of a spec's replicas in the stored member list. Empty if the two match exactly.

    `order` gives the position of each child of the spec, followed by those of the replicas missing from the spec.
    `others` holds the pending keys of the missing replicas.
    """

    order: tuple[int, ...] = ()
    others: tuple[str, ...] = ()

    @classmethod
    def of(cls, children: Sequence[str], stored: object) -> Places:
        """Match the keys of a spec's children against the list `stored` on a root.

        A child whose key is in the list has that position. Any other child is either:

        - a renamed replica, if the member at the same position is not in the spec; or
        - a new replica, which is placed after the end of the list.
        """
        everyone = unpacked(stored)
        if not everyone:
            return cls()
        left_out = [place for place, key in enumerate(everyone) if key not in children]
        order, new = list[int](), len(everyone)
        for number, key in enumerate(children):
            if key in everyone:
                order.append(everyone.index(key))
            elif number in left_out:
                order.append(number)
                left_out.remove(number)
            else:
                order.append(new)
                new += 1
        if order == list(range(len(everyone))):
            return cls()
        return cls((*order, *left_out), tuple(everyone[place] for place in left_out))

    def seen(self, identity: Identity | None) -> Identity | None:
        """Convert an identity from stored order to spec order."""
        if identity is None or not self.order:
            return identity
        return Identity(identity.own, tuple(identity.at(place) for place in self.order))

    def stored(self, identity: Identity) -> Identity:
        """Convert an identity from spec order to stored order."""
        return Identity(identity.own, tuple(self.sorted(identity.everyone)))

    def sorted(self, each: Sequence[T]) -> Sequence[T]:
        """Reorder per-replica values from spec order to stored order."""
        if not self.order:
            return each
        return [each[number] for number in sorted(range(len(each)), key=lambda number: self.order[number])]
