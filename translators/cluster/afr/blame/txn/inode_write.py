"""Changes to an inode: data writes, metadata changes and xattrops.

- The data writes to one file share an open transaction (eager lock), so each costs one round trip.
- Each metadata change, including one of an xattr, runs in a transaction of its own.
- An xattrop that changes only the dirty flags of a mirror above normally needs no transaction.
"""

import errno
import os
import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import attrs
from attrs import define

from volgraph.graph import (
    Buffer,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    Outcome,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    fail,
    fan_out,
)
from volgraph.graph.attempt import forbid_repeat
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.xdata import APPEND_KEY, MISSED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, ZEROS, Kind, is_dirty_key, settling, unpacked
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.afr.mirror.protocol import TargetFop
from volgraph.translators.common.missed_changes import UNKNOWN, PreImage, empty
from volgraph.translators.storage.changelog import AFR_PREFIX

from ..inspection import missed_unlink, readable_for
from ..read.inode_read import settle_inode
from ..read.lookup import object_at
from ..rules import symmetric_error
from ..state import BlameMirror
from .change import Change, run_single_change
from .eager_lock import Claim, OpenTransaction, OpenTransactions
from .runner import Outcomes, Phases
from .transaction import InDoubt, Transaction

log = get_logger("afr")


async def _settling[R](afr: BlameMirror, gfid: Gfid, attempt: Callable[[bool], Awaitable[R]]) -> R:
    """Run `attempt`, which begins a transaction with the given `settled`. If it is `InDoubt`, heal and retry."""
    with suppress(InDoubt):
        return await attempt(False)
    await settle_inode(afr, gfid)
    return await attempt(True)


# --- data writes ------------------------------------------------------------------------------------------------------

APPEND_QUERY = {APPEND_KEY: 1}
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
class DataChange[R](Change[R]):
    """A change to a file's data.

    `end` is the previous size of the file if the change starts there, else None. `syncs` means that the change makes
    all earlier writes durable.
    """

    end: int | None = None
    syncs: bool = False
    stable: bool = False
    era: int = 0
    """The value of `UnsyncedWrites.era` before the change was sent."""
    _on_full_disks: Mapping[int, Iatt] | None = None
    """The file's attributes on the replicas that had no free space for this change."""

    def probe_before_verdict(self, outcomes: Outcomes) -> Phases[None]:
        """Stat the file on full replicas, which may have applied part of the change or only a new mtime.

        Otherwise that state would look like an out-of-band edit, and the file would be resurrected after its removal.
        """
        transaction = self.transaction
        if full := _full_replicas(outcomes) - transaction.participants.blamed:
            ask = partial(transaction.ask_for_attributes, target=transaction.marked[0])
            stats = yield transaction.phase("look", full, ask)
            self._on_full_disks = {child: each.value.iatt for child, each in stats.items() if each.value is not None}

    def conclude(self) -> None:
        """Record the file's new size, whether an fsync is needed before the post-op, and what is unsynced."""
        if self.error is None:
            self.transaction.size = None if self.end is None else self.end + self.reply.count  # type: ignore[attr-defined]
            if self.syncs:
                self.transaction.unstable = self.adds_blame  # that is stored after the sync, and must be durable too
            elif self.asks and not self._appended():
                self.transaction.unstable = True
            afr, gfid = self.transaction.afr, self.transaction.gfids[0]
            holders = self.done_on - afr.suspects.children if afr.suspects.children else self.done_on
            if self.syncs:
                afr.replicas.unsynced.synced(gfid, self.era, holders)
            elif not self.stable and not afr.is_inner:
                afr.replicas.unsynced.written(gfid, self.call.client, self.era, holders)
        self.over = True

    def journal_missed(self) -> None:
        """Journal the file's previous state for the replicas that missed the change.

        The pre-image is unknown if only suspect replicas applied the change, since they may have lost earlier data. A
        replica whose reply was lost may hold either the old or the new state.
        """
        before: Iatt | None = getattr(self.any_reply, "pre", None)
        only_suspects = self.done_on <= self.transaction.afr.suspects.children
        pre_image = UNKNOWN if before is None or only_suspects else PreImage.of(before)
        after: Iatt | None = getattr(self.any_reply, "post", None)
        changed = pre_image if after is None or pre_image == UNKNOWN else pre_image.or_changed_to(after)
        exceptions = dict.fromkeys(self._outcome_unknown_on(), changed)
        for child, iatt in (self._on_full_disks or {}).items():
            # A size that this change cannot have produced indicates an out-of-band edit.
            if pre_image != UNKNOWN and after is not None and pre_image.size <= iatt.size <= after.size:
                exceptions[child] = PreImage.of(iatt)
        self.queue_pre_image(self.transaction.gfids[0], CONTENTS, pre_image, exceptions)

    def _appended(self) -> bool:
        """Return whether the write went beyond the previous end of the file.

        Appended data needs no fsync: a replica that loses it is shorter than the others, and so recognizably worse.
        """
        reply = self.reply
        if not isinstance(reply, Written) or not reply.xdata or APPEND_KEY not in reply.xdata:
            return False
        answer, xdata = reply.xdata[APPEND_KEY], reply.xdata
        if self.call.asked(APPEND_KEY) is None:
            reply.xdata = {key: xdata[key] for key in xdata if key != APPEND_KEY} if len(xdata) > 1 else {}
        return bool(answer)


def _full_replicas(outcomes: Outcomes) -> set[int]:
    """Return the replicas that lacked space for a change that another applied, including those that wrote short."""
    counts = {child: getattr(outcome.value, "count", 0) for child, outcome in outcomes.items() if outcome.ok}
    refusing = {child for child, outcome in outcomes.items() if outcome.errno in (errno.ENOSPC, errno.EDQUOT)}
    return refusing | {child for child, count in counts.items() if count < max(counts.values())} if counts else set()


class DataWriter:
    """Applies changes to file data on all replicas of an afr."""

    def __init__(self, afr: BlameMirror, transactions: OpenTransactions) -> None:
        self._afr, self._transactions = afr, transactions

    async def change(
        self, span: Span, fop: Any, call: Call, args: Sequence[Any], stable: bool = False, closes: bool = False
    ) -> Change[Any]:
        """Change the data of the file given by `args[0]`.

        `stable` means that the replicas reply only once the change is durable. `closes` means that all earlier changes
        are then durable too, and the transaction ends with this one.
        """
        target: Loc | Fd = args[0]
        transaction = self._transactions.entered(target.gfid, span) or await self._enter(call, target, span)
        try:
            self._afr.application_locks.require_held(target)
        except OSError:
            self._transactions.leave(transaction, span)
            raise
        change = self._new_change(transaction, call, fop, args, stable, None, closes)
        if not self._transactions.try_complete(transaction, span, change, closes):
            await self._transactions.finish(transaction, span, change, closes)
        return change

    async def change_whole[T: (Loc, Fd), **P, R](
        self,
        fop: TargetFop[T, P, R],
        call: Call,
        target: T,
        *args: P.args,
        **_: P.kwargs,
    ) -> R:
        """Apply a change that may touch any byte of a file. Raise EIO if no copy is known to be good."""
        there = await object_at(self._afr, call, target)
        if isinstance(there, Fd):
            await self._afr.files.usable(there, os.O_WRONLY)
        done: Change[R] = await self.change(WHOLE, fop, call, (there, *args))
        if done.blame and isinstance(there, Fd):
            self._afr.application_locks.failed_on(there, done.blame)
        return done.reply

    async def append(self, call: Call, fd: Fd, data: Buffer, flags: int, stable: bool) -> Change[Written]:
        """Append to a file. A good replica supplies the end offset, and all replicas write at that offset."""
        transaction = self._transactions.entered(fd.gfid, WHOLE) or await self._enter(call, fd, WHOLE)
        try:
            end = await self._end_of_file(transaction, fd) if transaction.size is None else transaction.size
            self._afr.application_locks.require_held(fd)
        except BaseException:
            self._transactions.leave(transaction, WHOLE)
            raise
        flags &= ~os.O_APPEND  # otherwise a stale replica would append at its own end
        change = self._new_change(transaction, call, Translator.writev, (fd, data, end, flags), stable, end)
        if not self._transactions.try_complete(transaction, WHOLE, change):
            await self._transactions.finish(transaction, WHOLE, change)
        return change

    async def _enter(self, call: Call, target: Loc | Fd, span: Span) -> OpenTransaction:
        """Join the file's transaction, or begin one.

        Without an fd a transaction serves only one change, because a file addressed by gfid alone may lose its last
        name at any time and then cannot be found on any replica.
        """
        if target.gfid in self._afr.protocol.awaiting_split:
            raise ReplicasDiffer(
                f"{self._afr.name}: this file was renamed out of band on one replica; run volgraph heal first"
            )
        if target.gfid in self._afr.replicas.unverified:
            await self._afr.protocol.repairs.compare(target.gfid)
        return await _settling(self._afr, target.gfid, partial(self._join_or_begin, call, target, span))

    async def _join_or_begin(self, call: Call, target: Loc | Fd, span: Span, settled: bool) -> OpenTransaction:
        afr = self._afr
        excluded = await missed_unlink(self._afr, target)

        def begin() -> OpenTransaction:
            single = not self._afr.eager_lock or isinstance(target, Loc)
            locks = [InodeLock.for_data(target)]
            transaction = OpenTransaction(afr, Kind.DATA, locks, [target], single=single, settled=settled)
            transaction.participants.live -= excluded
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
    ) -> DataChange[Any]:
        if (
            not call.attributes
            and not transaction.participants.blamed
            and len(transaction.participants.live) < len(self._afr.replicas.keys.pending)
        ):
            # This is the first change that a replica misses, so its pre-image must be fetched for the journal.
            call = attrs.evolve(call, attributes=True)
        if syncs and len(transaction.participants.live_good) < len(self._afr.replicas.keys.pending):
            args = args[0], 0  # fdatasync need not store the blame for earlier writes
        asks = None if stable or transaction.unstable else APPEND_QUERY
        transaction.size = None
        return DataChange(
            transaction, call, fop, args, False, asks, end, syncs, stable, self._afr.replicas.unsynced.era
        )

    async def _end_of_file(self, transaction: OpenTransaction, fd: Fd) -> int:
        """Return the file's size from a good replica, trying the next if one fails.

        After an interrupted change, a replica that is a mirror must first settle which size it has.
        """
        call = transaction.call.with_xdata(settling(Kind.DATA)) if transaction.was_dirty else transaction.call
        good = transaction.participants.live_good
        last = fail(errno.EIO, fd.gfid)
        while good:
            chosen = self._afr.choice.of(good, fd.gfid)
            good -= {chosen}
            try:
                reply = await self._afr.fencing.ask_one(chosen, lambda child: child.fstat(call, fd), good)
            except OSError as error:
                last = error
            else:
                return reply.iatt.size
        raise last


# --- metadata changes -------------------------------------------------------------------------------------------------


@define(eq=False)
class TimeChange[R](Change[R]):
    """A change of the mtime, which journals the old attributes for the replicas that miss it.

    Size and mtime are used to detect out-of-band edits on an offline replica. Without the journal entry the replica
    would look edited, and a file removed later would be resurrected from it.
    """

    def journal_missed(self) -> None:
        gfid, replicas = self.transaction.gfids[0], self.transaction.afr.replicas
        reply: Any = self.reply
        before, after = reply.pre, reply.post
        if before is None or after is None or before.is_dir:
            return
        exceptions = dict.fromkeys(self._outcome_unknown_on(), PreImage.of(before).or_changed_to(after))
        exceptions |= dict.fromkeys(replicas.file_arbiters(gfid), empty(gfid))
        self.queue_pre_image(gfid, CONTENTS, PreImage.of(before), exceptions)


def change_attributes[T: (Loc, Fd), **P, R](
    afr: BlameMirror, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **_: P.kwargs
) -> Awaitable[R]:
    """Change the attributes of an object on all replicas. Raise EIO if no copy is known to be good."""
    return _in_metadata_transaction(afr, fop, call, target, args, only_reads=False)


async def _in_metadata_transaction[T: (Loc, Fd), R](
    afr: BlameMirror, fop: TargetFop[T, ..., R], call: Call, target: T, args: tuple[Any, ...], only_reads: bool
) -> R:
    there = await object_at(afr, call, target)
    if isinstance(there, Fd):
        await afr.files.reopen_or_fail(there)
    sets_time = isinstance(args[0], NewAttributes) and args[0].mtime_ns is not None
    if sets_time and not call.attributes:
        call = attrs.evolve(call, attributes=True)

    async def attempt(settled: bool) -> R:
        if not afr.replicas.all_good(there.gfid):  # otherwise the pre-op reveals any news
            await readable_for(afr, call, there)
        excluded = await missed_unlink(afr, there)
        transaction = Transaction(afr, Kind.METADATA, [InodeLock.for_metadata(there)], [there], settled=settled)
        transaction.participants.live -= excluded
        change: Change[R] = (TimeChange if sets_time else Change)(
            transaction, call, fop, (there, *args), only_reads=only_reads
        )
        return (await run_single_change(change)).reply

    return await _settling(afr, there.gfid, attempt)


# --- xattrops from a mirror above -------------------------------------------------------------------------------------
# That mirror's dirty flags are changed without a transaction; all other counters need one.
#
# A transaction here sends three xattrops of its own, so each level of a tree would triple the work at the bricks. A
# dirty flag needs no lock and no pre-op, because it need not be equal on all replicas. The invariant is:
#
#     On every good replica the flag is at least the number of changes that the mirror above has in progress.
#
# A surplus only costs a comparison. These rules keep the invariant:
#
# - The shortcut is taken only while all replicas are online, good, and bricks of volgraph, which never count below
#   zero.
# - A replica that misses the change is blamed, and a heal copies the flag to it like any attribute.
# - A lookup returns the highest flag of all good replicas, so the healer above finds and removes every surplus.
# - Replicas that differ only in such flags are not in conflict.
#
# Pending counters always take a transaction: a surplus of blame could be a split-brain.

ADD = XattropKind.ADD_ARRAY
AMOUNTS = struct.Struct(">3i")
"""The signed numbers that an xattrop adds to the three counters of a key."""


async def change_counters[T: (Loc, Fd)](
    afr: BlameMirror, call: Call, target: T, kind: XattropKind, values: Mapping[str, bytes]
) -> Xattrs:
    """Carry out xattrop or fxattrop on all replicas."""
    target = await object_at(afr, call, target)
    flags = {key: each for key, each in values.items() if is_dirty_key(key) and len(each) == AMOUNTS.size and any(each)}
    if kind == ADD and flags and await _may_skip_transaction(afr, call, target):
        others = {**values, **dict.fromkeys(flags, ZEROS)}
        if not any(map(any, others.values())) and call.asked(MISSED_KEY) is None:
            return await _change_flags(afr, call, target, values)
        if all(max(AMOUNTS.unpack(each)) <= 0 for each in flags.values()):  # the flag covers the time in between
            await change_attributes(afr, _fop(target), call, target, ADD, others)
            return await change_counters(afr, call.with_xdata(None), target, ADD, {**_reading(values), **flags})
    only_reads = kind == ADD and _reads_counters(call, values)
    reply: Xattrs = await _in_metadata_transaction(afr, _fop(target), call, target, (kind, values), only_reads)
    return reply


def _reads_counters(call: Call, values: Mapping[str, bytes]) -> bool:
    """Return whether an xattrop only adds zeros to the counters of a mirror above, and journals nothing."""
    return call.asked(MISSED_KEY) is None and all(key.startswith(AFR_PREFIX) and not any(values[key]) for key in values)


async def _may_skip_transaction(afr: BlameMirror, call: Call, target: Loc | Fd) -> bool:
    replicas = afr.replicas
    is_complete = len(replicas.up) == len(replicas.keys.pending)
    if not is_complete or afr.mode.laggard_timeout or not afr.has_only_our_bricks:
        return False
    slot = target.slots.get(afr) if isinstance(target, Fd) else None
    if slot is not None and (slot.missing or slot.lost):
        return False
    if not replicas.last_readable(target.gfid):
        await readable_for(afr, call, target)
    return len(replicas.up) == len(replicas.keys.pending) and replicas.last_all_good(target.gfid)


async def _change_flags(afr: BlameMirror, call: Call, target: Loc | Fd, values: Mapping[str, bytes]) -> Xattrs:
    """Send the change to all replicas without a transaction.

    Unless all reply alike, a transaction then blames those that failed and reads the counters from a good one.
    """
    forbid_repeat()
    outcomes = await fan_out(afr.children, _fop(target), call, target, ADD, values)
    for child, outcome in enumerate(outcomes):
        if outcome.errno == errno.EOVERFLOW:
            with best_effort(log):
                outcomes[child] = Outcome(outcome.child, await _add_down_to_zero(outcome.child, call, target, values))
    if (error := symmetric_error(outcomes)) is not None:
        raise error
    if all(each.ok and each.reply.values == outcomes[0].reply.values for each in outcomes):
        reply: Xattrs = outcomes[0].reply
        return reply
    # It builds on no earlier change. It is not `only_reads`, since it stores the blame for the flag.
    transaction = Transaction(afr, Kind.METADATA, [InodeLock.for_metadata(target)], [target], settled=True)
    transaction.drop(dict(enumerate(outcomes)))
    change: Change[Xattrs] = Change(transaction, call, _fop(target), (target, ADD, _reading(values)))
    return (await run_single_change(change)).reply


async def _add_down_to_zero(child: Translator, call: Call, target: Loc | Fd, values: Mapping[str, bytes]) -> Xattrs:
    """Subtract no more than this replica has. The healer above subtracts the highest flag of all replicas."""
    xattrop = getattr(child, _fop(target).__name__)
    stored = (await xattrop(call, target, ADD, _reading(values))).values
    limited = {
        key: AMOUNTS.pack(
            *map(max, AMOUNTS.unpack(each), (-count for count in unpacked(stored.get(key))), strict=False)
        )
        for key, each in values.items()
        if any(each)
    }
    reply: Xattrs = await xattrop(call, target, ADD, {**values, **limited})
    return reply


def _reading(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the xattrop values that only read these keys."""
    return {key: bytes(len(each)) for key, each in values.items()}


def _fop(target: Loc | Fd) -> Any:
    return Translator.fxattrop if isinstance(target, Fd) else Translator.xattrop
