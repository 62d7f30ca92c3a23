"""When the last heal of everything ended, and the last comparison of all files, and what that left undecided. It stands
on the root of each copy, so that every program can tell."""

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
"""So many objects are named: an extended attribute has little room."""


@frozen
class History:
    """In seconds since 1970; 0: never."""

    healed_at: int = 0
    compared_at: int = 0
    undecided: tuple[Gfid, ...] = ()
    """Objects without marks of which a comparison has found different attributes or targets. They may be equal by
    now."""

    @classmethod
    def read(cls, value: object) -> History:
        """A value that is missing, or of another form, counts as "never"."""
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
    """What the copies that are up know. Each may have missed some."""
    found, key = [History()], afr.copies.keys.history
    for child in afr.copies.children_up():
        with suppress(OSError):  # it has no such attribute
            found.append(History.read((await child.getxattr(afr.copies.own_call(), ROOT_LOC, key)).values[key]))
    latest = max(found, key=lambda each: (each.compared_at, len(each.undecided)))
    return History(max(each.healed_at for each in found), latest.compared_at, latest.undecided)


async def heal_ended(afr: ReplicaSet, compared: bool, undecided: Collection[Gfid]) -> None:
    """Put on record that a heal of everything has just ended. `undecided` counts if all files were compared."""
    now, before = afr.seams.clock.time_ns() // 10**9, await history_of(afr)
    await _write(afr, History(now, now, tuple(undecided)) if compared else attrs.evolve(before, healed_at=now))


async def note_undecided(afr: ReplicaSet, found: Collection[Gfid]) -> None:
    """Add what a heal has left in conflict that has not compared everything."""
    before = await history_of(afr)
    if new := sorted(set(found).difference(before.undecided)):
        await _write(afr, attrs.evolve(before, undecided=(*new, *before.undecided)))


async def _write(afr: ReplicaSet, history: History) -> None:
    value = history.packed
    for child in afr.copies.children_up():
        with suppress(OSError):  # a disk that is full or read-only: then it is not known there
            await child.setxattr(afr.copies.own_call(), ROOT_LOC, {afr.copies.keys.history: value})
