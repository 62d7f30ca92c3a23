"""Data writes. The changes to one file share an open transaction (eager lock), so each costs one round trip."""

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
"""Xdata that asks the replicas whether a write went beyond the previous end of the file."""


@define(eq=False)
class Span:
    """The half-open byte range from `start` to `end` that a change touches."""

    start: int
    end: float

    def overlaps(self, other: Claim) -> bool:
        assert isinstance(other, Span)
        return self.start < other.end and other.start < self.end


WHOLE = Span(0, float("inf"))


@define(eq=False)
class ContentChange(Change[R]):
    """A change to a file's data.

    `end` is the previous size of the file if the change starts there, else None. `syncs` means that the change makes
    all earlier writes durable.
    """

    end: int | None = None
    syncs: bool = False
    _on_full_disks: Mapping[int, Iatt] | None = None
    """The file's attributes on the replicas that had no free space for this change."""

    def look_before_verdict(self, outcomes: Outcomes) -> Phases[None]:
        """Stat the file on full replicas, which may have applied part of the change or only a new mtime.

        Otherwise that state would look like an out-of-band edit, and the file would be resurrected after its removal.
        """
        transaction = self.transaction
        if full := _without_room(outcomes) - transaction.blamed:
            ask = partial(transaction.ask_for_attributes, target=transaction.marked[0])
            told = yield transaction.phase("look", full, ask)
            self._on_full_disks = {child: each.value.iatt for child, each in told.items() if each.value is not None}

    def conclude(self) -> None:
        """Record the file's new size, and whether an fsync is needed before the post-op."""
        if self.error is None:
            self.transaction.size = None if self.end is None else self.end + self.reply.count  # type: ignore[attr-defined]
            if self.syncs:
                self.transaction.unstable = False
            elif self.asks and not self._appended():
                self.transaction.unstable = True
        self.over = True

    def note_missed(self) -> None:
        """Journal the file's previous state for the replicas that missed the change.

        The pre-image is unknown if only unclean replicas applied the change, since they may have lost earlier data. A
        replica whose reply was lost may hold either the old or the new state.
        """
        before: Iatt | None = getattr(self.any_reply, "pre", None)
        only_suspects = self.done_on <= self.transaction.afr.suspects.children
        stood = UNKNOWN if before is None or only_suspects else Stood.of(before)
        after: Iatt | None = getattr(self.any_reply, "post", None)
        changed = stood if after is None or stood == UNKNOWN else stood.or_changed_to(after)
        told = dict.fromkeys(self._tags_of_unknown(), changed)
        for child, iatt in (self._on_full_disks or {}).items():
            # A size that this change cannot have produced indicates an out-of-band edit.
            if stood != UNKNOWN and after is not None and stood.size <= iatt.size <= after.size:
                told[copy_tag(self.transaction.afr.copies.keys.pending[child])] = Stood.of(iatt)
        self.note(self.transaction.gfids[0], b"", stood, told)

    def _appended(self) -> bool:
        """Return whether the write went beyond the previous end of the file.

        Appended data needs no fsync: a replica that loses it is shorter than the others, and so recognizably worse.
        """
        reply = self.reply
        if not isinstance(reply, Written) or not reply.xdata or APPEND_KEY not in reply.xdata:
            return False
        answer, told = reply.xdata[APPEND_KEY], reply.xdata
        if self.call.asked(APPEND_KEY) is None:
            reply.xdata = {key: told[key] for key in told if key != APPEND_KEY} if len(told) > 1 else {}
        return bool(answer)


def _without_room(outcomes: Outcomes) -> set[int]:
    """Return the replicas that lacked space for a change that another applied, including those that wrote short."""
    counts = {child: getattr(outcome.value, "count", 0) for child, outcome in outcomes.items() if outcome.ok}
    refusing = {child for child, outcome in outcomes.items() if outcome.errno in (errno.ENOSPC, errno.EDQUOT)}
    return refusing | {child for child, count in counts.items() if count < max(counts.values())} if counts else set()


class ContentChanges:
    """Applies changes to file data on all replicas of an afr."""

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
        """Change the data of the file given by `args[0]`.

        `stable` means that the replicas reply only once the change is durable. `closes` means that all earlier changes
        are then durable too, and the transaction ends with this one.
        """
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
        """Apply a change that may touch any byte of a file. Raise EIO if no copy is known to be good."""
        there = await object_at(self._afr, call, target)
        if isinstance(there, Fd):
            await self._files.usable(there, os.O_WRONLY)
        done: Change[R] = await self.change(WHOLE, fop, call, (there, *args))
        if done.blame and isinstance(there, Fd):
            self._locks.failed_on(there, done.blame)
        return done.reply

    async def append(self, call: Call, fd: Fd, data: Buffer, flags: int, stable: bool) -> Change[Written]:
        """Append to a file. A good replica supplies the end offset, and all replicas write at that offset."""
        transaction = self._transactions.entered(fd.gfid, WHOLE) or await self._enter(call, fd, WHOLE)
        try:
            end = await self._end_of_file(transaction, fd) if transaction.size is None else transaction.size
        except BaseException:
            self._transactions.leave(transaction, WHOLE)
            raise
        flags &= ~os.O_APPEND  # otherwise a stale replica would append at its own end
        change = self._new_change(transaction, call, Translator.writev, (fd, data, end, flags), stable, end)
        if not self._transactions.try_at_once(transaction, WHOLE, change):
            await self._transactions.finish(transaction, WHOLE, change)
        return change

    def begin_newborn(self, gfid: Gfid) -> None:
        """Send the lock and pre-op for the file `gfid` right behind the `create` that is making it.

        Its first write then costs one round trip, like later ones.
        """
        afr, there = self._afr, Loc(gfid)
        if afr.eager_lock and afr.post_op_delay and may_lock_and_mark(afr, ()):
            self._transactions.open_newborn(
                OpenTransaction(afr, Kind.DATA, [InodeLock.for_data(there)], [there], newborn=True)
            )

    async def _enter(self, call: Call, target: Loc | Fd, span: Span) -> OpenTransaction:
        """Join the file's transaction, or begin one.

        Without an fd a transaction serves only one change, because a file addressed by gfid alone may lose its last
        name at any time and then cannot be found on any replica.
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
            # This is the first change that a replica misses, so its pre-image must be fetched for the journal.
            call = attrs.evolve(call, attributes=True)
        asks = None if stable or transaction.unstable else ASKS_WHETHER_IT_APPENDS
        transaction.size = None
        return ContentChange(transaction, call, fop, args, False, asks, end, syncs)

    async def _end_of_file(self, transaction: OpenTransaction, fd: Fd) -> int:
        """Return the file's size from a good replica, trying the next if one fails."""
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
