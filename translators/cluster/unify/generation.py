"""Generation numbers, which detect a rolled-back disk or namespace.

The number grows as the volume changes. A member whose number is too low was restored from a backup, or has reappeared
after it was replaced. There is no other way to detect that.

A process that makes changes advances the number periodically, and once more when it exits:

1. The number on the root of the namespace is incremented and synced.
2. The new number is written to the root of each disk that is up, and synced.
3. The namespace records which disks have it.

So a disk with a higher number than the namespace has seen a later namespace, and a disk with a lower number than is
recorded for it was rolled back. A crash between two steps causes neither condition.

Only local members that are not mirrors are advanced. A mirror detects a rolled-back replica itself. Also, two replicas
that were each used alone would have different numbers, a conflict that the operator would have to resolve. A rebuilt
namespace writes its first number to all disks.
"""

import math
import struct
from collections.abc import Mapping, Sequence

import attrs
from attrs import field, frozen

from volgraph.graph import ROOT_LOC, Translator, Xdata, children_first
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.translators.common.cluster import synced

from .intents import membership_locked
from .members import Members

log = get_logger("unify")


FIRST_SECONDS = 2.0
"""Minimum delay from a change to the next advance. A process that exits sooner advances only once, on exit."""
PAUSE_SECONDS = 600.0
"""Minimum interval between two advances."""
NEW_NAMESPACE = 1 << 20
"""A rebuilt namespace starts this far ahead, as the old one may have a higher number than all disks."""

_NUMBER = struct.Struct(">Q")
_PER_DISK = struct.Struct(">8sQ")
"""A prefix of a disk id, and the disk's number. Kept short: on ext4, all xattrs of a root share 4 KiB."""
_NUMBER_MAX = 1 << 62


@frozen
class Generations:
    """The generation numbers stored on the root of the namespace: its own, and one per disk."""

    own: int = 0
    of_disks: Mapping[bytes, int] = field(factory=dict)

    @classmethod
    def read(cls, members: Members, xdata: Xdata | None) -> Generations:
        raw = _raw(xdata, members.keys.generation_record)
        if len(raw) % _PER_DISK.size != _NUMBER.size:
            return cls()
        return cls(_number(raw[: _NUMBER.size]), dict(_PER_DISK.iter_unpack(raw[_NUMBER.size :])))

    def encode(self) -> bytes:
        return _NUMBER.pack(self.own) + b"".join(_PER_DISK.pack(*each) for each in self.of_disks.items())

    def of(self, disk: str) -> int:
        """Return the lowest number that the disk with this id may have."""
        return self.of_disks.get(_short(disk), 0)


def number_on_disk(members: Members, xdata: Xdata | None) -> int:
    """Return the generation number from the xdata of a lookup of a child's root."""
    return _number(_raw(xdata, members.keys.generation))


def _raw(xdata: Xdata | None, key: str) -> bytes:
    value = (xdata or {}).get(key)
    return bytes(value) if isinstance(value, (bytes, bytearray, memoryview)) else b""


def _number(raw: bytes) -> int:
    """Decode a generation number, or return 0 if it is invalid."""
    number = int.from_bytes(raw, "big")
    return number if len(raw) == _NUMBER.size and number < _NUMBER_MAX else 0


def _short(disk: str) -> bytes:
    return bytes.fromhex(disk)[:8].ljust(8, b"\0")


async def advance_periodically(members: Members) -> None:
    """Advance the generation number after changes, for as long as the volume is open."""
    not_before = -math.inf
    while True:
        await members.change
        await members.clock.sleep(max(FIRST_SECONDS, not_before - members.clock.monotonic()))
        with best_effort(log):  # ENOTCONN: an asyncio application has cancelled all its tasks
            await members.tasks.start(advance_generation(members))
        not_before = members.clock.monotonic() + PAUSE_SECONDS


async def advance_generation(members: Members) -> None:
    """Advance the generation number if anything has changed. A failed write is left to the next advance."""
    if not members.take_change() or not members.is_verified or not _is_local_disk(members.namespace):
        return
    with best_effort(log):
        async with membership_locked(members):
            asking = members.own_call({members.keys.generation_record: 0})
            before = Generations.read(members, (await members.namespace.lookup(asking, ROOT_LOC)).xdata)
            generations = attrs.evolve(before, own=before.own + 1)
            await _write(members, generations)
            await synced(members.namespace)
            if not members.is_verified:  # a disk may have been swapped meanwhile
                return
            disks = [child for child in members.children_up if members.disk_of(child) and _is_local_disk(child)]
            noted = {_short(id): generations.of(id) for id in members.disks.values() if id}
            noted |= {
                _short(members.disk_of(child)): generations.own
                for child in await write_generation(members, disks, generations.own)
            }
            await _write(members, Generations(generations.own, noted))


def _is_local_disk(member: Translator) -> bool:
    return not any(node.remote or len(node.below) > 1 for node in children_first(member))


def find_older(members: Members, numbers: Mapping[Translator, int]) -> None:
    """Set `members.older` and `members.maybe_outdated` before the namespace is rebuilt.

    Only the lost namespace knew whether a disk with a lower number was merely offline. If the numbers are inconclusive,
    mirrors are trusted over single disks, as they are offline less often.
    """
    single = [child for child in numbers if _is_local_disk(child)]
    older = [child for child in single if 0 < numbers[child] < max(numbers.values())]
    for child in older:
        log.warning(
            "%s: %s is older than the other disks: it was offline or restored, and may have stale or deleted files",
            *(members.name, child.name),
        )
    members.older = [child.name for child in older]
    members.maybe_outdated = [child.name for child in older or (single if len(single) < len(numbers) else ())]


async def start_generation_ahead(members: Members, highest: int, disks: Sequence[Translator]) -> Generations:
    """Start a rebuilt namespace far enough ahead that these disks reject every earlier namespace."""
    generations = Generations(highest + NEW_NAMESPACE)
    await _write(members, generations)
    await synced(members.namespace)
    await write_generation(members, disks, generations.own)
    return generations


async def write_generation(members: Members, disks: Sequence[Translator], number: int) -> list[Translator]:
    """Write the generation number to these children, and return those on which it is durable."""

    async def reported(child: Translator) -> bool:
        try:
            await child.setxattr(members.own_call(), ROOT_LOC, {members.keys.generation: _NUMBER.pack(number)})
            await synced(child)
        except OSError as error:
            log_ignored(log, error)
            return False
        return True

    answers = {child: members.tasks.start(reported(child)) for child in disks}
    return [child for child, answer in answers.items() if await answer]


async def _write(members: Members, generations: Generations) -> None:
    await members.namespace.setxattr(
        members.own_call(), ROOT_LOC, {members.keys.generation_record: generations.encode()}
    )
