"""The last milestone that the mirror had seen of a disk when that was forgotten or replaced: each root bears it.

Such a disk may turn up again. Its files count as earlier states of the volume's, and are overwritten (see
`older_disks`). But the copy that went on may itself have been restored from a backup. Then the disk has changes that
the volume has never had. It shows that by a later milestone than the one that stands here.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping
from contextlib import suppress

from volgraph.graph import ROOT_LOC

from ..replica_set import ReplicaSet
from .identities import NO_ID

KEPT_MAX = 8
"""So many disks are remembered, the latest ones."""
_ID_BYTES = 8
_FAREWELL = struct.Struct(f">{_ID_BYTES}sQ")
"""The beginning of a disk's id, and its number."""


Farewells = Mapping[bytes, int]
"""By the beginning of a disk's id, the latest last."""
BYTES_MAX = KEPT_MAX * _FAREWELL.size


def read(value: object) -> Farewells:
    """Empty if the value is missing, or of another form."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _FAREWELL.size:
        return {}
    return dict(_FAREWELL.iter_unpack(value))


def last_seen(farewells: Farewells, disk: bytes) -> int | None:
    """The number of the disk with this id; None: it has not left, as far as is known."""
    return farewells.get(disk[:_ID_BYTES])


def may_have_more(farewells: Farewells, disk: bytes, number: int, predecessors: Collection[bytes]) -> bool:
    """May a disk that turns up with this milestone have changes that the volume never had?

    Yes if its milestone is later than its farewell, or if the others do not know the disk at all. An older version
    wrote no farewells: on roots without any, the answer is no."""
    last = last_seen(farewells, disk)
    return number > last if last is not None else bool(farewells) and disk not in predecessors


async def on_roots(afr: ReplicaSet, children: Collection[int]) -> Farewells:
    found, key = dict[bytes, int](), afr.copies.keys.farewells
    for child in sorted(children):
        with suppress(OSError):
            found |= read((await afr.children[child].getxattr(afr.copies.own_call(), ROOT_LOC, key)).values.get(key))
    return found


def with_those_of(afr: ReplicaSet, farewells: Farewells, leaving: Mapping[bytes, int]) -> dict[str, bytes]:
    """The xattr for each root when disks go for good. `leaving`: their numbers, by their ids."""
    news = {disk[:_ID_BYTES]: number for disk, number in leaving.items() if disk != NO_ID}
    kept = [*farewells.items(), *(each for each in news.items() if each[0] not in farewells)][-KEPT_MAX:]
    return {afr.copies.keys.farewells: b"".join(_FAREWELL.pack(*each) for each in kept)} if kept else {}
