"""Heal history: when the last volume-wide heal and the last scrub ended, and which conflicts the scrub left.

It is stored on the root of each replica, so that any process can report it.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from contextlib import suppress

import attrs

from volgraph.graph import ROOT_LOC, Gfid
from volgraph.graph.lazy_attrs import frozen

from ..replica_set import ReplicaSet

TIMES = struct.Struct(">QQ")
GFID_BYTES = 16
UNDECIDED_MAX = 50
"""Maximum number of objects listed, since xattr space is limited."""


@frozen
class History:
    """The heal history. Times are in seconds since the epoch, and 0 means never."""

    healed_at: int = 0
    compared_at: int = 0
    undecided: tuple[Gfid, ...] = ()
    """Objects without counters whose attributes or symlink targets differed. They may be equal by now."""

    @classmethod
    def read(cls, value: object) -> History:
        """Decode a stored value. A missing or malformed one yields an empty history."""
        if not isinstance(value, (bytes, bytearray, memoryview)) or not value or len(value) % GFID_BYTES:
            return cls()
        raw = bytes(value)
        gfids = (Gfid(raw[at : at + GFID_BYTES]) for at in range(TIMES.size, len(raw), GFID_BYTES))
        healed_at, compared_at = TIMES.unpack(raw[: TIMES.size])
        return cls(healed_at, compared_at, tuple(gfids))

    @property
    def packed(self) -> bytes:
        return TIMES.pack(self.healed_at, self.compared_at) + b"".join(self.undecided[:UNDECIDED_MAX])


async def history_of(afr: ReplicaSet) -> History:
    """Return the merged history of the online replicas, each of which may have missed updates."""
    found, key = [History()], afr.copies.keys.history
    for child in afr.copies.children_up():
        with suppress(OSError):  # the xattr is not set
            found.append(History.read((await child.getxattr(afr.copies.own_call(), ROOT_LOC, key)).values[key]))
    latest = max(found, key=lambda each: (each.compared_at, len(each.undecided)))
    return History(max(each.healed_at for each in found), latest.compared_at, latest.undecided)


async def heal_ended(afr: ReplicaSet, compared: bool, undecided: Collection[Gfid]) -> None:
    """Record that a volume-wide heal has just ended. `undecided` is used only if all files were `compared`."""
    now, before = afr.seams.clock.time_ns() // 10**9, await history_of(afr)
    await _write(afr, History(now, now, tuple(undecided)) if compared else attrs.evolve(before, healed_at=now))


async def note_undecided(afr: ReplicaSet, found: Collection[Gfid]) -> None:
    """Add the conflicts left by a heal that did not compare everything."""
    before = await history_of(afr)
    if new := sorted(set(found).difference(before.undecided)):
        await _write(afr, attrs.evolve(before, undecided=(*new, *before.undecided)))


async def _write(afr: ReplicaSet, history: History) -> None:
    value = history.packed
    for child in afr.copies.children_up():
        with suppress(OSError):  # a full or read-only disk misses the update
            await child.setxattr(afr.copies.own_call(), ROOT_LOC, {afr.copies.keys.history: value})
