"""Tombstones for removed and replaced replicas, stored on every brick root.

A tombstone maps a replica UUID to the last generation seen from it. If such a disk returns, its files are normally
treated as earlier states of the volume and overwritten. But the surviving replica may itself have been restored from a
backup, in which case the disk has writes that the volume never saw. A generation higher than the tombstone's reveals
this.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping
from contextlib import suppress

from volgraph.graph import ROOT_LOC

from ..replica_set import ReplicaSet
from .identities import NO_ID

KEPT_MAX = 8
"""The maximum number of tombstones. The oldest are dropped first."""
_ID_BYTES = 8
_FAREWELL = struct.Struct(f">{_ID_BYTES}sQ")
"""The prefix of a replica UUID, and its generation."""


Farewells = Mapping[bytes, int]
"""Generations by UUID prefix, newest last."""
BYTES_MAX = KEPT_MAX * _FAREWELL.size


def read(value: object) -> Farewells:
    """Decode the tombstones. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _FAREWELL.size:
        return {}
    return dict(_FAREWELL.iter_unpack(value))


def last_seen(farewells: Farewells, disk: bytes) -> int | None:
    """Return the generation in the tombstone for this UUID, or None if there is no tombstone."""
    return farewells.get(disk[:_ID_BYTES])


def may_have_more(farewells: Farewells, disk: bytes, number: int, predecessors: Collection[bytes]) -> bool:
    """Return whether a disk that returns with generation `number` may have writes that the volume never saw.

    That is so if its generation is higher than its tombstone's, or if the other replicas do not know the disk at all.
    Older releases wrote no tombstones, so the result is false if the roots have none.
    """
    last = last_seen(farewells, disk)
    return number > last if last is not None else bool(farewells) and disk not in predecessors


async def on_roots(afr: ReplicaSet, children: Collection[int]) -> Farewells:
    found, key = dict[bytes, int](), afr.copies.keys.farewells
    for child in sorted(children):
        with suppress(OSError):
            found |= read((await afr.children[child].getxattr(afr.copies.own_call(), ROOT_LOC, key)).values.get(key))
    return found


def with_those_of(afr: ReplicaSet, farewells: Farewells, leaving: Mapping[bytes, int]) -> dict[str, bytes]:
    """Return the root xattr with tombstones added for `leaving`, a map from UUID to generation."""
    news = {disk[:_ID_BYTES]: number for disk, number in leaving.items() if disk != NO_ID}
    kept = [*farewells.items(), *(each for each in news.items() if each[0] not in farewells)][-KEPT_MAX:]
    return {afr.copies.keys.farewells: b"".join(_FAREWELL.pack(*each) for each in kept)} if kept else {}
