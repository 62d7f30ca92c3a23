"""Milestones: a number on each copy's root that grows as things change. A copy with too low a number is an older state
of itself: its disk was restored from a backup, rolled back to a snapshot, or replaced by an old clone. Nothing else
shows that, as the ids and marks of such a copy are in order.

While an afr changes something, each child passes a milestone now and then, and one more when the program ends. All pass
one when a copy takes part again that was away, see `came_up`:

1. The number on the child's own root goes up by one. Beside it stands the time (see `older_disks`). Both are synced.
2. The other children note the new number on their roots.

The key is `trusted.afr.<name of the afr>.<place of the child>.volgraph-milestone`. The place is that in the list of all
copies (see `left_out`). When a copy is forgotten, those behind it move up by one place, and so do their milestones.

So a child that says 41 where another child has noted 57 has gone back in time. The number of a child stays as it is
while all others are away: none could note it, and a restored disk would catch up. One that catches up beside a third
copy is found out all the same (see `passed_without`).

A milestone is passed after the changes that it stands for. If it came first, a backup made in between would have the
number without the changes, and would not be found out.

No clock and no lock is needed: each noted number was true, and numbers only grow. Some clients change things and pass
no milestone: older ones, those of GlusterFS, and programs that are killed. The next client to change something passes
one for them. Bricks of GlusterFS have no milestones.
"""

from __future__ import annotations

import errno
import math
import struct
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from volgraph.graph import ROOT_LOC, Call, XattropKind, Xdata, fail
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.cluster.synced_root import INTERNAL_PID, synced

from ..on_record import keeps_record
from ..replica_set import ReplicaSet
from . import farewells, passed_without, predecessors
from .identities import NO_ID, Identity
from .older_disks import time_of_use

NUMBER = struct.Struct(">Q")
ONE_MORE = NUMBER.pack(1)
FIRST_SECONDS = 2.0
"""The least time from a change to the next milestone. A shorter program passes only one, at its end."""
BACK_SECONDS = 1.0
"""The time from the return of a copy to a milestone. Others may return at the same time."""
PAUSE_SECONDS = 600.0
"""The least time between two milestones that changes ask for."""


def _number(value: object) -> int:
    """0 if there is no value, or one that is no number."""
    readable = isinstance(value, (bytes, bytearray, memoryview)) and len(value) == NUMBER.size
    return int.from_bytes(value, "big") if readable else 0  # type: ignore[arg-type]


@frozen
class Word:
    """The last answer of one child."""

    identity: Identity
    milestones: tuple[int, ...]
    """By place: its own number, and those that it has noted of the others."""
    moment: int
    """When it answered (`Milestones.moment`)."""
    predecessors: tuple[bytes, ...]
    farewells: farewells.Farewells
    passed_without: passed_without.Runs

    def has_lost(self, child: int, witness: Word) -> bool:
        """Has the witness noted a milestone of this child that the child has not passed, or not beside the witness?"""
        noted = witness.milestones[child]
        is_too_high = noted > self.milestones[child]
        return is_too_high or passed_without.was_away(self.passed_without, witness.identity.own, noted)

    def went_on_without(self, disk: bytes) -> bool:
        """Does this child know that the disk with this id was replaced or forgotten?"""
        return disk in self.predecessors or farewells.last_seen(self.farewells, disk) is not None


class Known(Protocol):
    """The part of `KnownChildren` that milestones use."""

    @property
    def checking(self) -> bool: ...
    def ask(self, child: int) -> None: ...
    def members(self, child: int) -> list[int]: ...
    def milestones_on(self, child: int) -> Sequence[str]: ...
    async def read_lists(self) -> None: ...
    async def tell_copies(self) -> None: ...


class Milestones:
    """Lets the children of one afr pass milestones, and finds those that have gone back in time."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self.known: Known
        """Set by `KnownChildren`."""
        self.gone_back: set[int] = set()
        """The children that are older states of themselves, according to their last answers."""
        self.moment = 0
        """Counts the answers."""
        self._answers: dict[int, Word] = {}
        """The last answer of each child. It stays when the child goes down, as what the child had noted was true."""
        self._former: dict[int, Word] = {}
        """The last answer of the disk that a child had before its present one. What that had noted was true, too: a
        server may have started without its disk."""
        self.away: set[int] = set()
        """The children that have gone, and not taken part again."""
        self._due = False
        """Something was changed since the last milestone."""
        self._not_before = -math.inf
        """When the pause after the last milestone is over."""
        self._closing = False
        self.know_a_copy = False
        """A copy has told its own id, though it may be away now. So the first use of this mirror is over."""
        self._with_milestones: dict[int, bool] = {}
        """Whether each child can have milestones."""

    # --- who has gone back -------------------------------------------------------------------------------------------

    @property
    def asked(self) -> dict[str, int]:
        """The keys that the xdata of a lookup of the root must hold, to get the milestones."""
        keys = self._afr.copies.keys
        return dict.fromkeys(keys.milestones, NUMBER.size) | {keys.farewells: farewells.BYTES_MAX} | self._runs_asked

    @property
    def _runs_asked(self) -> dict[str, int]:
        keys = self._afr.copies.keys
        return {keys.passed_without: passed_without.BYTES_EACH * len(keys.milestones)}

    @property
    def notes(self) -> dict[int, tuple[int, ...]]:
        """By child, the milestones that it has passed and noted."""
        return {child: word.milestones for child, word in self._answers.items()}

    def learn(self, child: int, identity: Identity | None, xdata: Xdata, asked: int) -> set[int]:
        """Take over a child's answer to a question that was sent at the moment `asked`. Returns the children that must
        be asked again.

        If another child has noted a higher number, there are two cases:

        - The note was known when the question was sent: the child has gone back in time.
        - The note became known later: the child may have passed the milestone after it answered. It is asked again, and
          judged by the new answer.
        """
        self.moment += 1
        self._keep_former(child, identity)
        if identity is None:
            self._answers.pop(child, None)
            self.gone_back.discard(child)
            return set()
        self.know_a_copy = self.know_a_copy or identity.own != NO_ID
        milestones = tuple(_number(xdata.get(key)) for key in self.known.milestones_on(child))
        keys = self._afr.copies.keys
        gone = predecessors.read(xdata.get(keys.replaced)), farewells.read(xdata.get(keys.farewells))
        runs = passed_without.read(xdata.get(keys.passed_without))
        self._answers[child] = Word(identity, milestones, self.moment, *gone, runs)
        word = self._answers[child]
        again = {other for other in self._answers if self._knows_better(child, word, other)} - self.gone_back
        noted = [word.moment for _, word in self._better_words(child)]
        if not noted:
            self.gone_back.discard(child)
        elif min(noted) <= asked:
            self.gone_back.add(child)
        elif child not in self.gone_back:
            again.add(child)
        return again

    def _keep_former(self, child: int, identity: Identity | None) -> None:
        """Keep the last answer of a child's disk if another disk, or none, answers now. It counts until it is back."""
        own, last = None if identity is None else identity.own, self._answers.get(child)
        if child in self._former and self._former[child].identity.own == own:
            del self._former[child]
        elif last is not None and last.identity.own != own and self._is_listed(child, last):
            self._former[child] = last

    def _is_listed(self, child: int, word: Word) -> bool:
        """Does another copy list the disk that gave this answer? One of another mirror must not push it out."""
        others = [each for other, each in self._answers.items() if other != child]
        return any(each.identity.at(child) == word.identity.own for each in others)

    def give_up_former(self, child: int) -> Collection[int]:
        """A person says that the former disk of a child is lost. Returns the children that must be asked again."""
        return sorted(self.gone_back) if self._former.pop(child, None) else ()

    def _better_words(self, child: int) -> list[tuple[int, Word]]:
        """The answers that have noted a milestone which the child has lost, each with the copy that gave it."""
        words = (*self._answers.items(), *self._former.items()) if child in self._answers else ()
        return [(witness, word) for witness, word in words if self._knows_better(witness, word, child)]

    def _knows_better(self, witness: int, one: Word, child: int) -> bool:
        """True if the witness has noted a milestone that the child has lost. A copy of another volume is no witness,
        nor is one that the child has gone on without. But the child need not know the witness: its backup may be from
        the time of the witness's predecessor."""
        other = self._answers[child]
        if not other.has_lost(child, one) or one.identity.at(child) != other.identity.own:
            return False
        if not one.identity.fits(witness) or not other.identity.fits(child):
            return False
        listed = other.identity.at(witness)
        return listed == one.identity.own or (listed != NO_ID and not other.went_on_without(one.identity.own))

    def witnesses(self, child: int) -> list[int]:
        """The copies that have noted a milestone that this one has lost, also if they are away now."""
        return sorted({witness for witness, _ in self._better_words(child)})

    def is_given_up(self, child: int, others: Collection[int]) -> bool:
        """Has one of the others gone on without this disk, and not the other way round?"""
        word, words = self._answers.get(child), [self._answers[each] for each in others if each in self._answers]
        return word is not None and any(
            other.went_on_without(word.identity.own) and not word.went_on_without(other.identity.own) for other in words
        )

    def own_number(self, child: int) -> int:
        return self._answers[child].milestones[child] if child in self._answers else 0

    def noted(self, child: int) -> int:
        """The highest number that other copies have noted of this one."""
        return max((word.milestones[child] for each, word in self._answers.items() if each != child), default=0)

    def present(self, child: int, keeps_id: bool) -> dict[int, bytes]:
        """By copy, the values for the root of a child that is being accepted. Its own number must not be lower than any
        that was noted of it. The numbers of the others are those on their own roots: the child may hold higher
        notes about them, from before it was taken out.

        A child that `keeps_id` gets no higher notes than it has. The others have passed their last milestones without
        it, and with a note of these they would count as restored."""
        numbers = {other: word.milestones[other] for other, word in self._answers.items()}
        if keeps_id:
            notes = self.notes.get(child)
            numbers = {other: min(number, notes[other] if notes else 0) for other, number in numbers.items()}
        numbers[child] = max(word.milestones[child] for word in self._answers.values())
        return {other: NUMBER.pack(number) for other, number in numbers.items()}

    # --- passing one -------------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Something was changed: pass a milestone soon. The caller does not wait for it. After a quiet time there is
        no pause: until the milestone, a backup from any day of that time would pass for the disk of today."""
        if self._due or not self.known.checking:
            return
        now = self._afr.seams.clock.monotonic()
        seconds = max(FIRST_SECONDS, self._not_before - now)
        self._not_before = now + seconds + PAUSE_SECONDS
        self._pass_after(seconds)

    def close(self) -> None:
        """The graph is about to stop. It waits for the last milestone."""
        self._closing = True
        if self._due:
            self._afr.tasks.start(self._pass())

    def _pass_after(self, seconds: float) -> None:
        self._due = True
        if self._closing:
            self._afr.tasks.start(self._pass())
        else:
            self._afr.tasks.start_daemon(self._pass_later(seconds))

    async def _pass_later(self, seconds: float) -> None:
        await self._afr.seams.clock.sleep(seconds)
        with suppress(OSError):  # ENOTCONN: a program on asyncio has cancelled all its tasks
            await self._afr.tasks.start(self._pass())
        for child in sorted(self._afr.copies.up):  # an old disk may have been put in while the program runs
            self.known.ask(child)

    def came_up(self) -> None:
        """A copy takes part. If one was away until now, pass a milestone soon. Whoever upgrades a server makes a
        snapshot first, and may roll back minutes later: without a milestone in between, the snapshot would pass for the
        disk of today.

        Not before there is another copy to note it."""
        up = self._afr.copies.up
        if len(up) > 1 and self.away & up and self.known.checking:
            self.away -= up
            self._pass_after(BACK_SECONDS)

    async def _pass(self) -> None:
        """Pass one milestone. If the program is killed on the way, every note that was written is true."""
        self._due = False
        afr, passed = self._afr, dict[int, int]()
        await self.known.read_lists()
        await self.known.tell_copies()
        up = sorted(afr.copies.up)
        children = [child for child in up if await self._takes_milestones(child)]
        is_alone = len(afr.copies.up) == 1 and len(self.known.members(min(afr.copies.up))) > 1
        step = NUMBER.pack(0) if is_alone else ONE_MORE
        for child, number in [(child, afr.tasks.start(self._next(child, step, up))) for child in children]:
            with suppress(OSError):  # the number may not be on its disk: the others must not note it
                passed[child] = await number
        for noted in [afr.tasks.start(self._note(child, passed)) for child in children]:
            with suppress(OSError):
                await noted

    async def _takes_milestones(self, child: int) -> bool:
        """False for a brick of GlusterFS: it would list its root for ever as an object to be healed."""
        if child not in self._with_milestones:
            self._with_milestones[child] = await keeps_record(self._afr.children[child], Call(pid=INTERNAL_PID))
        return self._with_milestones[child]

    async def _next(self, child: int, step: bytes, up: Collection[int]) -> int:
        """Raise a child's own number. Returns the number once it is on the disk. No copy notes it but those that are
        `up`. ESTALE: its disk was restored below this program, and must not catch up."""
        node, key, call = self._afr.children[child], self.known.milestones_on(child)[child], Call(pid=INTERNAL_PID)
        keys, before, away = self._afr.copies.keys, self.own_number(child), self._ids_away(child, up)
        root = (await node.lookup(call.with_xdata({key: NUMBER.size, **self._runs_asked}), ROOT_LOC)).xdata or {}
        if _number(root.get(key)) < before:
            raise fail(errno.ESTALE)
        reply = await node.xattrop(call, ROOT_LOC, XattropKind.ADD_ARRAY64, {key: step})
        number = _number(reply.values.get(key))
        if child not in self._afr.copies.unfilled:
            await node.setxattr(call, ROOT_LOC, {keys.used: await time_of_use(self._afr, child)})
        await synced(node)
        if away and step == ONE_MORE:  # only now: a loss of power must not leave the run without its last number
            runs = passed_without.with_one_more(passed_without.read(root.get(keys.passed_without)), away, number)
            with suppress(OSError):
                await node.setxattr(call, ROOT_LOC, {keys.passed_without: runs})
        return number

    def _ids_away(self, child: int, up: Collection[int]) -> list[bytes]:
        """Those on the child's list that belong to no copy that is up."""
        word = self._answers.get(child)
        return [word.identity.at(copy) for copy in self.known.members(child) if copy not in up] if word else []

    async def _note(self, witness: int, passed: Mapping[int, int]) -> None:
        """Note on a child's root which milestones the others have passed. If a higher number stood there, another
        client was faster, and the higher one is put back."""
        node, keys = self._afr.children[witness], self.known.milestones_on(witness)
        news = {keys[child]: number for child, number in passed.items() if child != witness}
        while news:
            values = {key: NUMBER.pack(number) for key, number in news.items()}
            reply = await node.xattrop(Call(pid=INTERNAL_PID), ROOT_LOC, XattropKind.GET_AND_SET, values)
            before = {key: _number(reply.values.get(key)) for key in news}
            news = {key: before[key] for key in news if before[key] > news[key]}
