"""The records that afr stores in xattrs of each brick root.

The records are the tombstones, the UUIDs of replaced disks, the solo runs, the member list, the heal history and the
scrub cursor. A missing or malformed value decodes as empty. `Keys` names the xattrs. The replica UUIDs, generation
numbers and resync marker, which are also on the root, belong to `membership`.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

import attrs

from volgraph.graph import ROOT_LOC, Call, Gfid, Translator
from volgraph.graph._attrs import define, field, frozen

from .membership.identity import ID_BYTES, NO_ID, Identities, Identity
from .membership.state import Reject
from .replica_set import ReplicaSet

# --- tombstones of removed and replaced replicas ----------------------------------------------------------------------
# A tombstone maps a replica UUID to the last generation seen from it. If such a disk returns, its files are normally
# treated as earlier states of the volume and overwritten. But the surviving replica may itself have been restored from
# a backup, in which case the disk has writes that the volume never saw. A generation higher than the tombstone's
# reveals this.

TOMBSTONES_MAX = 8
"""The maximum number of tombstones. The oldest are dropped first."""
_ID_BYTES = 8
_TOMBSTONE = struct.Struct(f">{_ID_BYTES}sQ")
"""The prefix of a replica UUID, and its generation."""


Tombstones = Mapping[bytes, int]
"""Generations by UUID prefix, newest last."""
BYTES_MAX = TOMBSTONES_MAX * _TOMBSTONE.size


def decode_tombstones(value: object) -> Tombstones:
    """Decode the tombstones. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _TOMBSTONE.size:
        return {}
    return dict(_TOMBSTONE.iter_unpack(value))


def last_seen(tombstones: Tombstones, disk: bytes) -> int | None:
    """Return the generation in the tombstone for this UUID, or None if there is no tombstone."""
    return tombstones.get(disk[:_ID_BYTES])


def may_have_unseen_writes(tombstones: Tombstones, disk: bytes, number: int, predecessors: Collection[bytes]) -> bool:
    """Return whether a disk that returns with generation `number` may have writes that the volume never saw.

    That is so if its generation is higher than its tombstone's, or if the other replicas do not know the disk at all.
    Older releases wrote no tombstones, so the result is false if the roots have none.
    """
    last = last_seen(tombstones, disk)
    return number > last if last is not None else bool(tombstones) and disk not in predecessors


async def on_roots(afr: ReplicaSet, children: Collection[int]) -> Tombstones:
    found, key = dict[bytes, int](), afr.copies.keys.tombstones
    for child in sorted(children):
        with suppress(OSError):
            found |= decode_tombstones(
                (await afr.children[child].getxattr(afr.copies.own_call(), ROOT_LOC, key)).values.get(key)
            )
    return found


def with_tombstones(afr: ReplicaSet, tombstones: Tombstones, leaving: Mapping[bytes, int]) -> dict[str, bytes]:
    """Return the root xattr with tombstones added for `leaving`, a map from UUID to generation."""
    news = {disk[:_ID_BYTES]: number for disk, number in leaving.items() if disk != NO_ID}
    kept = [*tombstones.items(), *(each for each in news.items() if each[0] not in tombstones)][-TOMBSTONES_MAX:]
    return {afr.copies.keys.tombstones: b"".join(_TOMBSTONE.pack(*each) for each in kept)} if kept else {}


# --- UUIDs of replaced disks ------------------------------------------------------------------------------------------
# Two disks are known to belong together by the member lists of their time. Once every replica of a mirror has been
# replaced, the original disks share no UUID with the current ones. Without this list, an original disk that reappears
# would look like that of another mirror, and its old files might be taken for the right ones.

PREDECESSORS_MAX = 32
"""The maximum number of UUIDs, limited by xattr space. The oldest are dropped first."""

Predecessors = Mapping[int, tuple[bytes, ...]]
"""By child, the UUIDs of replaced disks, newest last."""


def decode_predecessors(value: object) -> tuple[bytes, ...]:
    """Decode the list. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % ID_BYTES:
        return ()
    ids = [bytes(value[at : at + ID_BYTES]) for at in range(0, len(value), ID_BYTES)]
    return tuple(each for each in ids if each != NO_ID)


def encode_predecessors(known: Iterable[tuple[bytes, ...]], replaced: bytes, here: Collection[bytes]) -> bytes:
    """Encode the list for each root after adding `replaced`, which may be `NO_ID`.

    `known` are the lists of the remaining replicas. `here` are the current UUIDs, which are left out.
    """
    ids = dict.fromkeys(each for ids in (*known, (replaced,)) for each in ids if each != NO_ID and each not in here)
    return b"".join(tuple(ids)[-PREDECESSORS_MAX:]) or NO_ID


def replaced_before(
    identities: Identities, predecessors: Predecessors, earlier: Mapping[bytes, tuple[bytes, ...]] | None = None
) -> dict[int, Reject]:
    """Return the children that another replica lists as replaced, each with the reason.

    `earlier` holds, by UUID, the lists of replicas that may now be offline. Two disks that list each other are not
    returned: the mirror continued on each separately, and only the operator can decide.
    """
    own = {child: identity.own for child, identity in identities.items() if identity is not None}
    told = {**(earlier or {}), **{own[child]: predecessors.get(child, ()) for child in own}}
    return {
        child: Reject.SUPERSEDED
        for child in own
        for witness, its in told.items()
        if own[child] in its and witness not in predecessors.get(child, ())
    }


# --- solo runs --------------------------------------------------------------------------------------------------------
# A solo run is the latest range of generations that a replica passed while another was offline.
#
# With three replicas, a restored one may run alongside a peer that cannot detect the rollback, until its generation is
# as high as before. When the third replica returns, it has recorded a generation that the restored one passed without
# it. That is only possible if the number was issued twice, so the restored replica lacks the changes from the first
# time.
#
# Every run ever written remains true, so clients need no lock: at worst one shortens another's run.

_RUN = struct.Struct(f">{_ID_BYTES}sQQ")
"""The other disk's UUID prefix, and the first and last generation passed without it."""
BYTES_EACH = _RUN.size
NONE = bytes(_RUN.size)
"""The value that clears all runs."""

Runs = Mapping[bytes, tuple[int, int]]
"""The first and last generation of each run, by UUID prefix."""


def decode_solo_runs(value: object) -> Runs:
    """Decode the runs. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _RUN.size:
        return {}
    return {disk: (first, last) for disk, first, last in _RUN.iter_unpack(value) if first}


def in_solo_run(runs: Runs, disk: bytes, milestone: int) -> bool:
    """Return whether this generation was passed without the disk that has this UUID."""
    first, last = runs.get(disk[:_ID_BYTES], (1, 0))
    return first <= milestone <= last


def extend_solo_runs(runs: Runs, away: Collection[bytes], milestone: int) -> bytes:
    """Return the encoded runs after a generation that the disks with the UUIDs `away` missed."""
    value = b""
    for disk in away:
        first = runs[disk[:_ID_BYTES]][0] if in_solo_run(runs, disk, milestone - 1) else milestone
        value += _RUN.pack(disk, first, milestone)
    return value


# --- member list ------------------------------------------------------------------------------------------------------
# Mapping between a spec's children and the stored member list, which a spec may reorder, extend or shorten.
#
# A replica missing from the spec misses every change, like an offline one, so the replicas in use must blame it. For
# example, someone takes one disk of a mirror on a trip and both disks are used separately. If neither blamed the other,
# both would look good afterwards although they differ.
#
# Each root therefore stores the pending keys of all members, in the order of their UUIDs.

T = TypeVar("T")

SEPARATOR = b"\0"


def encode_members(keys: Sequence[str]) -> bytes:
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


# --- heal history -----------------------------------------------------------------------------------------------------
# When the last volume-wide heal and the last scrub ended, and which conflicts the scrub left. Each replica stores this,
# so that any process can report it.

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


# --- scrub cursor -----------------------------------------------------------------------------------------------------
# A scrub may take days and be interrupted. The next one resumes at the cursor and then wraps around, so every file is
# eventually compared even if no scrub ever finishes.

NOTED_SECONDS = 10.0
"""The minimum interval between two writes of the cursor."""


@define(eq=False)
class Progress:
    """The scrub cursor, stored in an xattr of the root on the first online child."""

    _afr: ReplicaSet
    _call: Call
    _noted_at: float = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._noted_at = self._afr.seams.clock.monotonic()

    async def in_turn(self, gfids: Iterable[Gfid]) -> list[Gfid]:
        """Sort the objects, starting with those that the last scrub did not reach."""
        order, last = sorted(gfids), b""
        with suppress(OSError):  # no scrub was interrupted
            last = (await self._node.getxattr(self._call, ROOT_LOC, self._key)).values[self._key]
        rest = [gfid for gfid in order if gfid > last]
        return rest + order[: len(order) - len(rest)]

    async def reached(self, gfid: Gfid) -> None:
        """Move the cursor to this object, unless it was written recently."""
        now = self._afr.seams.clock.monotonic()
        if now - self._noted_at >= NOTED_SECONDS:
            self._noted_at = now
            with suppress(OSError):
                await self._node.setxattr(self._call, ROOT_LOC, {self._key: gfid})

    async def ended(self) -> None:
        """Remove the cursor at the end of a scrub."""
        with suppress(OSError):
            await self._node.removexattr(self._call, ROOT_LOC, self._key)

    @property
    def _node(self) -> Translator:
        return self._afr.copies.first_up()

    @property
    def _key(self) -> str:
        return self._afr.copies.keys.compared
