"""How the contents of files are changed on all copies. The changes of one file share an open transaction, and each
costs one round."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs

from volgraph.graph import Buffer, Call, Fd, Gfid, Iatt, Loc, Translator, Written, fail
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.keys import APPEND_KEY
from volgraph.graph.lazy_attrs import define
from volgraph.graph.missed import UNKNOWN, Stood, copy_tag

from ..changelog import Kind
from ..locks.application_locks import ApplicationLocks
from ..locks.child_locks import InodeLock
from ..locks.open_files import OpenFiles
from ..reads.lookup import object_at
from ..reads.removed_files import left_with_a_name
from ..replica_set import ReplicaSet
from .change import Change
from .one_message import may_lock_and_mark
from .open_transaction import Claim, OpenTransaction
from .open_transactions import OpenTransactions
from .phases import Outcomes, Phases
from .unlocked import may_put_off_lock

R = TypeVar("R")
P = ParamSpec("P")
T = TypeVar("T", Loc, Fd)

ASKS_WHETHER_IT_APPENDS = {APPEND_KEY: 1}
"""Asks the children whether the written bytes went behind the old end of the file."""


@define(eq=False)
class Span:
    """The bytes that a change touches, from `start` up to `end`, which is not included."""

    start: int
    end: float

    def overlaps(self, other: Claim) -> bool:
        assert isinstance(other, Span)
        return self.start < other.end and other.start < self.end


WHOLE = Span(0, float("inf"))


@define(eq=False)
class ContentChange(Change[R]):
    """`end` is the size of the file before the change, if the change begins there; else None. `syncs`: after the
    change, all that was written before is on the disks."""

    end: int | None = None
    syncs: bool = False
    _on_full_disks: Mapping[int, Iatt] | None = None
    """The file on the copies that had no room for this change."""

    def look_before_verdict(self, outcomes: Outcomes) -> Phases[None]:
        """A full disk may have taken a part of the change, or only a new time. So it is asked what it holds now.
        Otherwise that would look like the work of a person, and come back after the file was removed."""
        transaction = self.transaction
        if full := _without_room(outcomes) - transaction.blamed:
            ask = partial(transaction.ask_for_attributes, target=transaction.marked[0])
            told = yield transaction.phase("look", full, ask)
            self._on_full_disks = {child: each.value.iatt for child, each in told.items() if each.value is not None}

    def conclude(self) -> None:
        """Remember the new size of the file, and whether bytes are to be fsynced before the post-op."""
        if self.error is None:
            self.transaction.size = None if self.end is None else self.end + self.reply.count  # type: ignore[attr-defined]
            if self.syncs:
                self.transaction.unstable = False
            elif self.asks and not self._appended():
                self.transaction.unstable = True
        self.over = True

    def note_missed(self) -> None:
        """The copies that missed the change still hold the file as it was before. If only suspects have the change,
        that is unknown: they may have lost something earlier. A copy whose answer was lost may have the change, too."""
        before: Iatt | None = getattr(self.any_reply, "pre", None)
        only_suspects = self.done_on <= self.transaction.afr.suspects.children
        stood = UNKNOWN if before is None or only_suspects else Stood.of(before)
        after: Iatt | None = getattr(self.any_reply, "post", None)
        changed = stood if after is None or stood == UNKNOWN else stood.or_changed_to(after)
        told = dict.fromkeys(self._tags_of_unknown(), changed)
        for child, iatt in (self._on_full_disks or {}).items():
            # A size that the change cannot have led to is the work of a person.
            if stood != UNKNOWN and after is not None and stood.size <= iatt.size <= after.size:
                told[copy_tag(self.transaction.afr.copies.keys.pending[child])] = Stood.of(iatt)
        self.note(self.transaction.gfids[0], b"", stood, told)

    def _appended(self) -> bool:
        """Did the bytes go behind the old end of the file? Such bytes need no fsync: a copy that loses them is shorter
        than the others, and so known to be worse."""
        reply = self.reply
        if not isinstance(reply, Written) or not reply.xdata or APPEND_KEY not in reply.xdata:
            return False
        answer, told = reply.xdata[APPEND_KEY], reply.xdata
        if self.call.asked(APPEND_KEY) is None:
            reply.xdata = {key: told[key] for key in told if key != APPEND_KEY} if len(told) > 1 else {}
        return bool(answer)


def _without_room(outcomes: Outcomes) -> set[int]:
    """The children that had no room for a change which another one has made. A disk writes short when it is full."""
    counts = {child: getattr(outcome.value, "count", 0) for child, outcome in outcomes.items() if outcome.ok}
    refusing = {child for child, outcome in outcomes.items() if outcome.errno in (errno.ENOSPC, errno.EDQUOT)}
    return refusing | {child for child, count in counts.items() if count < max(counts.values())} if counts else set()


class ContentChanges:
    """Changes the contents of files of one afr, on all copies."""

    def __init__(
        self, afr: ReplicaSet, transactions: OpenTransactions, files: OpenFiles, locks: ApplicationLocks
    ) -> None:
        self._afr = afr
        self._transactions = transactions
        self._files = files
        self._locks = locks

    async def change(
        self, span: Span, fop: Any, call: Call, args: Sequence[Any], stable: bool = False, closes: bool = False
    ) -> Change[Any]:
        """Change the contents of the file that is the first of the `args`. `stable`: the children answer only when the
        change is on their disks. `closes`: then all earlier changes are there, too, and the transaction ends with this
        one."""
        target: Loc | Fd = args[0]
        transaction = self._transactions.entered(target.gfid, span) or await self._enter(call, target, span)
        change = self._new_change(transaction, call, fop, args, stable, None, closes)
        if not self._transactions.try_at_once(transaction, span, change, closes):
            await self._transactions.finish(transaction, span, change, closes)
        if closes:
            self._transactions.raise_unsaved(target.gfid)
        return change

    async def change_whole(
        self,
        fop: Callable[Concatenate[Any, Call, T, P], Awaitable[R]],
        call: Call,
        target: T,
        *args: P.args,
        **_: P.kwargs,
    ) -> R:
        """Make a change that may touch all bytes of a file. EIO if no copy is known to be good."""
        there = await object_at(self._afr, call, target)
        if isinstance(there, Fd):
            await self._files.usable(there, os.O_WRONLY)
        done: Change[R] = await self.change(WHOLE, fop, call, (there, *args))
        if done.blame and isinstance(there, Fd):
            self._locks.failed_on(there, done.blame)
        return done.reply

    async def append(self, call: Call, fd: Fd, data: Buffer, flags: int, stable: bool) -> Change[Written]:
        """Write behind the last byte. A good copy tells where that is, and the bytes go to this place on all copies."""
        transaction = self._transactions.entered(fd.gfid, WHOLE) or await self._enter(call, fd, WHOLE)
        try:
            end = await self._end_of_file(transaction, fd) if transaction.size is None else transaction.size
        except BaseException:
            self._transactions.leave(transaction, WHOLE)
            raise
        flags &= ~os.O_APPEND  # else a copy that is behind would put them at its own end
        change = self._new_change(transaction, call, Translator.writev, (fd, data, end, flags), stable, end)
        if not self._transactions.try_at_once(transaction, WHOLE, change):
            await self._transactions.finish(transaction, WHOLE, change)
        return change

    def begin_newborn(self, gfid: Gfid) -> None:
        """A `create` was just sent that makes the file `gfid`. Lock and mark the file right behind it: then its first
        write costs one round, as those that follow."""
        afr, there = self._afr, Loc(gfid)
        if afr.eager_lock and afr.post_op_delay and may_lock_and_mark(afr, ()):
            self._transactions.open_newborn(
                OpenTransaction(afr, Kind.DATA, [InodeLock.for_data(there)], [there], newborn=True)
            )

    async def _enter(self, call: Call, target: Loc | Fd, span: Span) -> OpenTransaction:
        """Join the file's transaction, or begin one.

        A file that is given by its gfid alone may lose its last name at any time. Then no child finds it any more. So
        without an fd a transaction serves only one change.
        """
        if target.gfid in self._afr.copies.parted:
            raise CopiesDiffer(f"{self._afr.name}: a person has renamed this file on one copy: run volgraph heal first")
        afr, transactions = self._afr, self._transactions
        if target.gfid in afr.copies.unverified:
            await afr.healer.compare(target.gfid)
        stays_open = afr.eager_lock and afr.post_op_delay and transactions.may_open(target.gfid)
        if stays_open and isinstance(target, Fd) and may_put_off_lock(afr, target):
            return await transactions.open_unlocked(OpenTransaction(afr, Kind.DATA, (), [target]), span)
        left_out = await left_with_a_name(self._afr, target)

        def begin() -> OpenTransaction:
            single = not self._afr.eager_lock or isinstance(target, Loc)
            transaction = OpenTransaction(self._afr, Kind.DATA, [InodeLock.for_data(target)], [target], single=single)
            transaction.live -= left_out
            return transaction

        return await self._transactions.enter(call, target, span, begin)

    def _new_change(
        self,
        transaction: OpenTransaction,
        call: Call,
        fop: Any,
        args: Sequence[Any],
        stable: bool,
        end: int | None = None,
        syncs: bool = False,
    ) -> ContentChange[Any]:
        if (
            not call.attributes
            and not transaction.blamed
            and len(transaction.live) < len(self._afr.copies.keys.pending)
        ):
            # The first change that a copy misses: the file's attributes before it go on record for that copy.
            call = attrs.evolve(call, attributes=True)
        asks = None if stable or transaction.unstable else ASKS_WHETHER_IT_APPENDS
        transaction.size = None
        return ContentChange(transaction, call, fop, args, False, asks, end, syncs)

    async def _end_of_file(self, transaction: OpenTransaction, fd: Fd) -> int:
        """The size of the file. If one good copy cannot tell it, the next one is asked."""
        good = transaction.live & transaction.good
        last = fail(errno.EIO, fd.gfid)
        while good:
            chosen = self._afr.choice.of(good, fd.gfid)
            good -= {chosen}
            try:
                reply = await self._afr.laggards.ask_one(chosen, lambda child: child.fstat(transaction.call, fd), good)
            except OSError as error:
                last = error
            else:
                return reply.iatt.size
        raise last
