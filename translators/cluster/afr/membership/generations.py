"""Generation numbers, which detect replicas that have been rolled back.

A disk that was restored from a backup, reverted to a snapshot or replaced by an old clone has valid UUIDs and a
consistent changelog. Only its generation number, a counter on its root, shows that it is old.

Each replica advances its generation periodically while there are changes, once more when the client exits, and when an
offline replica returns (see `came_up`):

1. The number on the replica's own root is incremented and the time of use is stored with it. Both are synced.
2. The other replicas record the new number on their roots.

The key is `trusted.afr.<afr>.<position>.volgraph-milestone`, where the position is the replica's index in the stored
member list. When a replica is removed, later ones move up one position and keep their numbers.

A replica that reports 41 where another has recorded 57 has been rolled back. A replica's number does not advance while
all others are offline, because nobody could record it and a restored disk would catch up. One that catches up alongside
a third replica is detected by its solo runs (see `superblock`).

The generation advances after the changes it covers. Otherwise a backup taken in between would have the new number
without the changes, and would go undetected.

No clock or lock is needed, because every recorded number was true and numbers only grow. Some clients write without
advancing the generation: older releases, GlusterFS clients and killed processes. The next client that writes advances
it for them. GlusterFS bricks have no generation numbers.
"""

from __future__ import annotations

import errno
import math
import struct
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from volgraph.graph import ROOT_LOC, Call, XattropKind, Xdata, fail
from volgraph.graph._attrs import frozen
from volgraph.translators.common.cluster import INTERNAL_PID, synced

from .. import superblock
from ..journal import keeps_journal
from ..replica_set import ReplicaSet
from .identity import NO_ID, Identity
from .outdated import time_of_use

NUMBER = struct.Struct(">Q")
ONE_MORE = NUMBER.pack(1)
FIRST_SECONDS = 2.0
"""The minimum delay from a change to the next generation. A shorter-lived client advances only once, at exit."""
BACK_SECONDS = 1.0
"""The delay from a replica's return to the next generation, since others may be returning too."""
PAUSE_SECONDS = 600.0
"""The minimum interval between two generations triggered by changes."""


def _number(value: object) -> int:
    """Decode a generation number. A missing or malformed value decodes as 0."""
    readable = isinstance(value, (bytes, bytearray, memoryview)) and len(value) == NUMBER.size
    return int.from_bytes(value, "big") if readable else 0  # type: ignore[arg-type]


@frozen
class Word:
    """The root state that one child last reported."""

    identity: Identity
    generation_numbers: tuple[int, ...]
    """By replica: the child's own generation, and those it has recorded for the others."""
    moment: int
    """When it replied, as a value of `Generations.moment`."""
    predecessors: tuple[bytes, ...]
    tombstones: superblock.Tombstones
    solo_runs: superblock.Runs

    def has_lost(self, child: int, witness: Word) -> bool:
        """Return whether the witness recorded a generation that this child has not reached, or reached without it."""
        noted = witness.generation_numbers[child]
        is_too_high = noted > self.generation_numbers[child]
        return is_too_high or superblock.in_solo_run(self.solo_runs, witness.identity.own, noted)

    def has_retired(self, disk: bytes) -> bool:
        """Return whether this child knows that the disk with this UUID was replaced or removed."""
        return disk in self.predecessors or superblock.last_seen(self.tombstones, disk) is not None


class Known(Protocol):
    """The interface of `MembershipMonitor` that `Generations` uses."""

    @property
    def checking(self) -> bool: ...
    def ask(self, child: int) -> None: ...
    def members(self, child: int) -> list[int]: ...
    def generation_keys_on(self, child: int) -> Sequence[str]: ...
    async def read_member_lists(self) -> None: ...
    async def write_member_lists(self) -> None: ...


class Generations:
    """Advances the replicas' generation numbers and detects rolled-back replicas."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self.known: Known
        """Set by `MembershipMonitor`."""
        self.rolled_back: set[int] = set()
        """The rolled-back replicas, according to their last replies."""
        self.moment = 0
        """The sequence number of the last reply."""
        self._answers: dict[int, Word] = {}
        """Each child's last reply. It is kept when the child goes down, since what it recorded remains true."""
        self._former: dict[int, Word] = {}
        """The last reply of each child's previous disk. It still counts: a server may have started without its disk."""
        self.away: set[int] = set()
        """The children that went down and have not come back online."""
        self._due = False
        """Whether an advance is scheduled."""
        self._not_before = -math.inf
        """When the minimum interval after the last advance ends."""
        self._closing = False
        self.seen_uuid = False
        """Whether any replica has reported its own UUID, even if it is now offline. If so, the first use is over."""
        self._has_generations: dict[int, bool] = {}
        """Whether each child supports generation numbers."""

    # --- rollback detection ------------------------------------------------------------------------------------------

    @property
    def asked(self) -> dict[str, int]:
        """The xdata with which a root lookup requests generation numbers, tombstones and solo runs."""
        keys = self._afr.copies.keys
        return (
            dict.fromkeys(keys.generation_numbers, NUMBER.size)
            | {keys.tombstones: superblock.BYTES_MAX}
            | self._runs_asked
        )

    @property
    def _runs_asked(self) -> dict[str, int]:
        keys = self._afr.copies.keys
        return {keys.solo_runs: superblock.BYTES_EACH * len(keys.generation_numbers)}

    @property
    def notes(self) -> dict[int, tuple[int, ...]]:
        """By child, its own generation and those it has recorded for the others."""
        return {child: word.generation_numbers for child, word in self._answers.items()}

    def learn(self, child: int, identity: Identity | None, xdata: Xdata, asked: int) -> set[int]:
        """Record a child's reply to a probe sent at moment `asked`. Return the children to probe again.

        If another replica has recorded a higher generation for the child:

        - If that was known when the probe was sent, the child has been rolled back.
        - If it became known later, the child may have advanced after replying. It is probed again and judged by the new
          reply.
        """
        self.moment += 1
        self._keep_former(child, identity)
        if identity is None:
            self._answers.pop(child, None)
            self.rolled_back.discard(child)
            return set()
        self.seen_uuid = self.seen_uuid or identity.own != NO_ID
        generation_numbers = tuple(_number(xdata.get(key)) for key in self.known.generation_keys_on(child))
        keys = self._afr.copies.keys
        gone = (
            superblock.decode_predecessors(xdata.get(keys.replaced)),
            superblock.decode_tombstones(xdata.get(keys.tombstones)),
        )
        runs = superblock.decode_solo_runs(xdata.get(keys.solo_runs))
        self._answers[child] = Word(identity, generation_numbers, self.moment, *gone, runs)
        word = self._answers[child]
        again = {other for other in self._answers if self._knows_better(child, word, other)} - self.rolled_back
        noted = [word.moment for _, word in self._newer_records(child)]
        if not noted:
            self.rolled_back.discard(child)
        elif min(noted) <= asked:
            self.rolled_back.add(child)
        elif child not in self.rolled_back:
            again.add(child)
        return again

    def _keep_former(self, child: int, identity: Identity | None) -> None:
        """Keep a disk's last reply if its child now has another disk or none. It counts until the disk returns."""
        own, last = None if identity is None else identity.own, self._answers.get(child)
        if child in self._former and self._former[child].identity.own == own:
            del self._former[child]
        elif last is not None and last.identity.own != own and self._is_listed(child, last):
            self._former[child] = last

    def _is_listed(self, child: int, word: Word) -> bool:
        """Return whether another replica lists the disk that sent this reply. A foreign disk must not displace it."""
        others = [each for other, each in self._answers.items() if other != child]
        return any(each.identity.at(child) == word.identity.own for each in others)

    def discard_former(self, child: int) -> Collection[int]:
        """Discard a child's former disk, which the operator has declared lost. Return the children to probe again."""
        return sorted(self.rolled_back) if self._former.pop(child, None) else ()

    def _newer_records(self, child: int) -> list[tuple[int, Word]]:
        """Return the (replica, reply) pairs that record a generation which this child has lost."""
        words = (*self._answers.items(), *self._former.items()) if child in self._answers else ()
        return [(witness, word) for witness, word in words if self._knows_better(witness, word, child)]

    def _knows_better(self, witness: int, one: Word, child: int) -> bool:
        """Return whether the witness has recorded a generation that the child has lost.

        A replica of another volume is not a valid witness, nor is one that the child knows was replaced or removed. But
        the child need not know the witness, since its backup may date from the witness's predecessor.
        """
        other = self._answers[child]
        if not other.has_lost(child, one) or one.identity.at(child) != other.identity.own:
            return False
        if not one.identity.fits(witness) or not other.identity.fits(child):
            return False
        listed = other.identity.at(witness)
        return listed == one.identity.own or (listed != NO_ID and not other.has_retired(one.identity.own))

    def witnesses(self, child: int) -> list[int]:
        """Return the replicas, online or not, that recorded a generation which this one has lost."""
        return sorted({witness for witness, _ in self._newer_records(child)})

    def is_given_up(self, child: int, others: Collection[int]) -> bool:
        """Return whether one of `others` has replaced or removed this disk, and not also the reverse."""
        word, words = self._answers.get(child), [self._answers[each] for each in others if each in self._answers]
        return word is not None and any(
            other.has_retired(word.identity.own) and not word.has_retired(other.identity.own) for other in words
        )

    def own_number(self, child: int) -> int:
        return self._answers[child].generation_numbers[child] if child in self._answers else 0

    def noted(self, child: int) -> int:
        """Return the highest generation that other replicas have recorded for this one."""
        return max((word.generation_numbers[child] for each, word in self._answers.items() if each != child), default=0)

    def present(self, child: int, keeps_id: bool) -> dict[int, bytes]:
        """Return the generation numbers, by replica, to store on the root of a child that is being accepted.

        Its own number must not be lower than any recorded for it. The others' numbers come from their own roots,
        because the child may hold higher ones from before it was removed.

        With `keeps_id`, the numbers it has recorded for the others are not raised. They passed their latest generations
        without it, so they would appear rolled back if it recorded those.
        """
        numbers = {other: word.generation_numbers[other] for other, word in self._answers.items()}
        if keeps_id:
            notes = self.notes.get(child)
            numbers = {other: min(number, notes[other] if notes else 0) for other, number in numbers.items()}
        numbers[child] = max(word.generation_numbers[child] for word in self._answers.values())
        return {other: NUMBER.pack(number) for other, number in numbers.items()}

    # --- advancing ---------------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Schedule an advance after a change, without waiting for it.

        After an idle period the advance is prompt, because until it happens a backup from any time in that period would
        pass for the current disk.
        """
        if self._due or not self.known.checking:
            return
        now = self._afr.seams.clock.monotonic()
        seconds = max(FIRST_SECONDS, self._not_before - now)
        self._not_before = now + seconds + PAUSE_SECONDS
        self._schedule_advance(seconds)

    def close(self) -> None:
        """Start any pending advance now. The graph waits for it before it stops."""
        self._closing = True
        if self._due:
            self._afr.tasks.start(self._advance_once())

    def _schedule_advance(self, seconds: float) -> None:
        self._due = True
        if self._closing:
            self._afr.tasks.start(self._advance_once())
        else:
            self._afr.tasks.start_daemon(self._advance_later(seconds))

    async def _advance_later(self, seconds: float) -> None:
        await self._afr.seams.clock.sleep(seconds)
        with suppress(OSError):  # ENOTCONN: an asyncio application has cancelled all its tasks
            await self._afr.tasks.start(self._advance_once())
        for child in sorted(self._afr.copies.up):  # an old disk may have been swapped in while this client runs
            self.known.ask(child)

    def came_up(self) -> None:
        """Schedule an advance if an offline replica has returned and another one is online to record it.

        An operator who upgrades a server takes a snapshot first and may roll back minutes later. Without an advance in
        between, the snapshot would pass for the current disk.
        """
        up = self._afr.copies.up
        if len(up) > 1 and self.away & up and self.known.checking:
            self.away -= up
            self._schedule_advance(BACK_SECONDS)

    async def _advance_once(self) -> None:
        """Advance the generation once. Every recorded number remains true if the process is killed partway."""
        self._due = False
        afr, passed = self._afr, dict[int, int]()
        await self.known.read_member_lists()
        await self.known.write_member_lists()
        up = sorted(afr.copies.up)
        children = [child for child in up if await self._supports_generations(child)]
        is_alone = len(afr.copies.up) == 1 and len(self.known.members(min(afr.copies.up))) > 1
        step = NUMBER.pack(0) if is_alone else ONE_MORE
        for child, number in [(child, afr.tasks.start(self._next(child, step, up))) for child in children]:
            with suppress(OSError):  # the number may not be durable, so the others must not record it
                passed[child] = await number
        for noted in [afr.tasks.start(self._note(child, passed)) for child in children]:
            with suppress(OSError):
                await noted

    async def _supports_generations(self, child: int) -> bool:
        """Return False for a GlusterFS brick, which would list its root as needing a heal forever."""
        if child not in self._has_generations:
            self._has_generations[child] = await keeps_journal(self._afr.children[child], Call(pid=INTERNAL_PID))
        return self._has_generations[child]

    async def _next(self, child: int, step: bytes, up: Collection[int]) -> int:
        """Add `step` to a child's own generation, and return the number once it is durable.

        Only the replicas in `up` will record it. Raise ESTALE if the disk was restored underneath this client, since it
        must not catch up.
        """
        node, key, call = self._afr.children[child], self.known.generation_keys_on(child)[child], Call(pid=INTERNAL_PID)
        keys, before, away = self._afr.copies.keys, self.own_number(child), self._offline_ids(child, up)
        root = (await node.lookup(call.with_xdata({key: NUMBER.size, **self._runs_asked}), ROOT_LOC)).xdata or {}
        if _number(root.get(key)) < before:
            raise fail(errno.ESTALE)
        reply = await node.xattrop(call, ROOT_LOC, XattropKind.ADD_ARRAY64, {key: step})
        number = _number(reply.values.get(key))
        if child not in self._afr.copies.unfilled:
            await node.setxattr(call, ROOT_LOC, {keys.used: await time_of_use(self._afr, child)})
        await synced(node)
        if away and step == ONE_MORE:  # after the sync, so that a power loss cannot leave a run without its number
            runs = superblock.extend_solo_runs(superblock.decode_solo_runs(root.get(keys.solo_runs)), away, number)
            with suppress(OSError):
                await node.setxattr(call, ROOT_LOC, {keys.solo_runs: runs})
        return number

    def _offline_ids(self, child: int, up: Collection[int]) -> list[bytes]:
        """Return the UUIDs in the child's member list whose replicas are not in `up`."""
        word = self._answers.get(child)
        return [word.identity.at(copy) for copy in self.known.members(child) if copy not in up] if word else []

    async def _note(self, witness: int, passed: Mapping[int, int]) -> None:
        """Record the other replicas' new generations on a child's root.

        If a higher number was already stored, another client was faster and its number is written back.
        """
        node, keys = self._afr.children[witness], self.known.generation_keys_on(witness)
        news = {keys[child]: number for child, number in passed.items() if child != witness}
        while news:
            values = {key: NUMBER.pack(number) for key, number in news.items()}
            reply = await node.xattrop(Call(pid=INTERNAL_PID), ROOT_LOC, XattropKind.GET_AND_SET, values)
            before = {key: _number(reply.values.get(key)) for key in news}
            news = {key: before[key] for key in news if before[key] > news[key]}
