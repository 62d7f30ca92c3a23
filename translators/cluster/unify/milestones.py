"""Milestones: a number that grows as the volume changes. A disk or a namespace with too low a number is an older state
of itself: it was restored from a backup, or it has turned up after another one took its place. Nothing else shows that.

While a program changes something, the volume passes a milestone now and then, and one more when the program ends:

1. The number on the root of the namespace goes up by one, and is synced.
2. Each disk that is up gets this number on its root, and is synced.
3. The namespace notes which disks have it.

So a disk with a higher number than the namespace has seen a later namespace. A disk with a lower number than is noted
of it has gone back in time. If the program is killed between two steps, neither is said wrongly.

Only members of this machine that are no mirrors pass milestones. A mirror finds out itself if a copy has gone back; and
two copies that were each used alone would differ in these numbers, which a person would have to decide. A namespace
that is built anew gives its first number to all disks.
"""

from __future__ import annotations

import logging
import math
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress

import attrs

from volgraph.graph import ROOT_LOC, Translator, Xdata, children_first
from volgraph.graph.lazy_attrs import field, frozen

from ..synced_root import synced
from .locking import list_locked
from .members import Members

log = logging.getLogger("volgraph")

FIRST_SECONDS = 2.0
"""The least time from a change to the next milestone. A shorter program passes only one, at its end."""
PAUSE_SECONDS = 600.0
"""The least time between two milestones."""
NEW_NAMESPACE = 1 << 20
"""A namespace that is built anew begins so far ahead. The old one may have a higher number than all disks."""

_NUMBER = struct.Struct(">Q")
_NOTE = struct.Struct(">8sQ")
"""The beginning of a disk's id, and its number. All xattrs of a root have 4 KiB on ext4."""
_NUMBER_MAX = 1 << 62


@frozen
class Notes:
    """What stands on the root of the namespace."""

    own: int = 0
    of_disks: Mapping[bytes, int] = field(factory=dict)

    @classmethod
    def read(cls, members: Members, xdata: Xdata | None) -> Notes:
        raw = _raw(xdata, members.keys.noted_milestones)
        if len(raw) % _NOTE.size != _NUMBER.size:
            return cls()
        return cls(_number(raw[: _NUMBER.size]), dict(_NOTE.iter_unpack(raw[_NUMBER.size :])))

    def encode(self) -> bytes:
        return _NUMBER.pack(self.own) + b"".join(_NOTE.pack(*each) for each in self.of_disks.items())

    def of(self, disk: str) -> int:
        """The number that the disk with this id has at least."""
        return self.of_disks.get(_short(disk), 0)


def number_on_disk(members: Members, xdata: Xdata | None) -> int:
    """From a lookup of a child's root."""
    return _number(_raw(xdata, members.keys.milestone))


def _raw(xdata: Xdata | None, key: str) -> bytes:
    value = (xdata or {}).get(key)
    return bytes(value) if isinstance(value, (bytes, bytearray, memoryview)) else b""


def _number(raw: bytes) -> int:
    """0 for what is no such number."""
    number = int.from_bytes(raw, "big")
    return number if len(raw) == _NUMBER.size and number < _NUMBER_MAX else 0


def _short(disk: str) -> bytes:
    return bytes.fromhex(disk)[:8].ljust(8, b"\0")


async def pass_milestones(members: Members) -> None:
    """For as long as the volume is open."""
    not_before = -math.inf
    while True:
        await members.change
        await members.clock.sleep(max(FIRST_SECONDS, not_before - members.clock.monotonic()))
        with suppress(OSError):  # ENOTCONN: a program on asyncio has cancelled all its tasks
            await members.tasks.start(pass_milestone(members))
        not_before = members.clock.monotonic() + PAUSE_SECONDS


async def pass_milestone(members: Members) -> None:
    """If something was changed since the last one. What cannot be written is left to the next one."""
    if not members.take_change() or not members.knows_its_disks or not _passes(members.namespace):
        return
    with suppress(OSError):
        async with list_locked(members):
            asking = members.own_call({members.keys.noted_milestones: 0})
            before = Notes.read(members, (await members.namespace.lookup(asking, ROOT_LOC)).xdata)
            notes = attrs.evolve(before, own=before.own + 1)
            await _write(members, notes)
            await synced(members.namespace)
            if not members.knows_its_disks:  # another disk may have been put in meanwhile
                return
            disks = [child for child in members.children_up if members.disk_of(child) and _passes(child)]
            noted = {_short(id): notes.of(id) for id in members.disks.values() if id}
            noted |= {_short(members.disk_of(child)): notes.own for child in await tell(members, disks, notes.own)}
            await _write(members, Notes(notes.own, noted))


def _passes(member: Translator) -> bool:
    return not any(node.remote or len(node.below) > 1 for node in children_first(member))


def find_older(members: Members, numbers: Mapping[Translator, int]) -> None:
    """Before the namespace is built anew. Only the lost one knew whether a disk with a lower number was merely away. If
    the numbers tell nothing, mirrors count for more than single disks: they are away less often."""
    single = [child for child in numbers if _passes(child)]
    older = [child for child in single if 0 < numbers[child] < max(numbers.values())]
    for child in older:
        log.warning(
            "%s: %s has an older state than other disks (was it away, or restored from a backup?): its files may be "
            "old versions, or ones that were deleted since",
            *(members.name, child.name),
        )
    members.older = [child.name for child in older]
    members.doubtful = [child.name for child in older or (single if len(single) < len(numbers) else ())]


async def begin_ahead(members: Members, highest: int, disks: Sequence[Translator]) -> Notes:
    """The namespace is built anew: from now on each earlier one is too old for these disks."""
    notes = Notes(highest + NEW_NAMESPACE)
    await _write(members, notes)
    await synced(members.namespace)
    await tell(members, disks, notes.own)
    return notes


async def tell(members: Members, disks: Sequence[Translator], number: int) -> list[Translator]:
    """Give these children the number. Returns those that have it on their disks."""

    async def told(child: Translator) -> bool:
        try:
            await child.setxattr(members.own_call(), ROOT_LOC, {members.keys.milestone: _NUMBER.pack(number)})
            await synced(child)
        except OSError:
            return False
        return True

    answers = {child: members.tasks.start(told(child)) for child in disks}
    return [child for child, answer in answers.items() if await answer]


async def _write(members: Members, notes: Notes) -> None:
    await members.namespace.setxattr(members.own_call(), ROOT_LOC, {members.keys.noted_milestones: notes.encode()})
