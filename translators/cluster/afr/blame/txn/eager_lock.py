"""Eager locking: transactions that stay open for subsequent changes.

The first change to a file's data or a directory's entries takes the lock and does the pre-op. Later changes reuse both
and cost one round trip. After the last change the transaction stays open for between one and two times
`post-op-delay-secs`. It ends earlier:

- when the object is flushed or fsynced,
- when another client wants the lock,
- when a child comes or goes,
- after `RENEWALS_MAX` delays, even if it is in use.

Changes that overlap run one after another, so that all replicas apply them in the same order.
"""

import errno
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Protocol

from attrs import define, field

from volgraph.graph import Call, Fd, Gfid, Loc, ReplyFuture, fail
from volgraph.graph.attempt import forbid_repeat
from volgraph.translators.cluster.afr.mirror.changelog import Counters, one_change
from volgraph.translators.cluster.afr.mirror.replica_set import OPEN_MAX, RENEWALS_MAX

from ..inspection import readable_for
from ..state import BlameMirror
from .change import Change
from .runner import Phases
from .transaction import Transaction

# --- the open transaction of one object -------------------------------------------------------------------------------


class Claim(Protocol):
    """The byte range or directory entries that a change touches. Changes with overlapping claims are serialized."""

    def overlaps(self, other: Claim, /) -> bool: ...


@define(eq=False, repr=False)
class OpenTransaction(Transaction):
    """A transaction shared by several changes. Overlapping ones run in turn, so all replicas see the same order."""

    single: bool = field(kw_only=True, default=False)
    """Whether it serves only one change, whose caller waits for the transaction to end."""
    closing: bool = field(init=False, default=False)
    """Whether further changes are barred from joining."""
    opened_at: int = field(init=False, default=0)
    """The value of `Replicas.moment` after the pre-op; 0 before it."""
    opened: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when changes may join, or when the transaction has failed to begin."""
    over: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    """Settled when the last phase is done."""
    users: int = field(init=False, default=0)
    """The number of changes that have joined and not yet left."""
    used: bool = field(init=False, default=False)
    """Whether a change has joined since the last sweep."""
    renewals: int = field(init=False, default=0)
    """How many sweeps found the transaction in use and kept it open."""
    _busy: list[Claim] = field(init=False, factory=list)
    """The claims of the running changes."""
    _waiting: deque[tuple[Claim, ReplyFuture[None]]] = field(init=False, factory=deque)
    """The claims of the waiting changes in arrival order, each with the future that starts it."""

    @property
    def gfid(self) -> Gfid:
        return self.gfids[0]

    @property
    def ends_cleanly(self) -> bool:
        """Whether ending needs only the post-op and unlock: all replicas agreed and no fsync is due.

        Always false with `laggard-timeout`, because the caller must learn of a late reply.
        """
        participants = self.participants
        everywhere = len(participants.live) == len(self.afr.replicas.keys.pending)
        return everywhere and not (
            self.outcome_unknown or participants.blamed or self.unstable or self.afr.mode.laggard_timeout
        )

    def holds_good_copies(self) -> bool:
        """Return whether the transaction is open and every replica is participating and good."""
        if self.closing or not self.opened_at:
            return False
        return len(self.participants.live) == len(self.participants.fully_good) == len(self.afr.replicas.keys.pending)

    def try_enter(self, claim: Claim) -> bool:
        """Acquire a claim without waiting. Return False, doing nothing, if it overlaps an earlier one."""
        if (self._busy or self._waiting) and self._is_blocked(claim):
            return False
        self._busy.append(claim)
        return True

    async def enter(self, claim: Claim) -> None:
        """Acquire a claim, waiting for earlier overlapping ones."""
        if self.try_enter(claim):
            return
        turn = ReplyFuture[None]()
        place = (claim, turn)
        self._waiting.append(place)
        try:
            await turn
        except BaseException:  # cancelled, or the graph closed: let the changes queued behind this one proceed
            if place in self._waiting:
                self._waiting.remove(place)
                self._start_waiters()
            else:
                self.leave(claim)
            raise

    def leave(self, claim: Claim) -> None:
        """Release a claim, and start the changes that it was blocking."""
        self._busy.remove(claim)
        if self._waiting:
            self._start_waiters()

    def _is_blocked(self, claim: Claim) -> bool:
        return any(map(claim.overlaps, self._busy)) or any(claim.overlaps(other) for other, _ in self._waiting)

    def _start_waiters(self) -> None:
        """Start each waiting change that overlaps no earlier one."""
        waiting, self._waiting = self._waiting, deque()
        for claim, turn in waiting:
            if self._is_blocked(claim):
                self._waiting.append((claim, turn))
            else:
                self._busy.append(claim)
                turn.resolve(None)

    def fail_waiters(self, name: str) -> None:
        """Fail with ENOTCONN all callers waiting for a claim or for the transaction, because the graph has closed."""
        for waits in (self.opened, self.over, *(turn for _, turn in self._waiting)):
            waits.reject(fail(errno.ENOTCONN, f"{name}: the graph was closed"))


# --- the table of open transactions -----------------------------------------------------------------------------------

CONTENDED_SECONDS = 5.0
"""How long after contention for a directory its entry operations lock only individual names."""


class OpenTransactions:
    """The open transactions of one afr, by object."""

    def __init__(self, afr: BlameMirror) -> None:
        self._afr = afr
        self._by_gfid: dict[Gfid, OpenTransaction] = {}
        self._idle: dict[Gfid, float] = {}
        """When each transaction was opened or last renewed by the sweep, oldest first."""
        self._contended_at: dict[Gfid, float] = {}
        """When contention was last seen, for each directory that other clients also change."""
        self._lock_wanted: Counter[Gfid] = Counter()
        """Objects that other tasks of this client want to lock, with the number of such tasks."""
        self._sync_errors: dict[Gfid, OSError] = {}
        """By file, the not yet reported error of an fsync that failed after the writes were acknowledged.

        Entries are never evicted, because the next flush or fsync of that file would then report success.
        """
        self._sweeping = False
        self._eager_locks_disabled = False

    @property
    def domain(self) -> str:
        return self._afr.stored_name

    @cached_property
    def _now(self) -> Callable[[], float]:
        return self._afr.seams.clock.monotonic

    # --- one change: join the transaction, acquire the claim, run, leave ---------------------------------------------

    def entered(self, gfid: Gfid, claim: Claim) -> OpenTransaction | None:
        """Join the object's transaction and acquire `claim` without waiting.

        Return None if there is no usable transaction or an earlier change overlaps.
        """
        transaction = self._by_gfid.get(gfid)
        if transaction is None or transaction.closing or not transaction.opened_at or transaction.lacks_current_quorum:
            return None
        if not transaction.try_enter(claim):
            return None
        transaction.users += 1
        transaction.used = True
        return transaction

    async def enter(
        self, call: Call, target: Loc | Fd, claim: Claim, begin: Callable[[], OpenTransaction]
    ) -> OpenTransaction:
        """Join the object's transaction, created with `begin` if there is none, and wait to acquire `claim`.

        A caller that is cancelled while waiting stops counting as a user. If the change that it waited for has an
        unknown outcome, it begins another transaction, which settles that change first. So it does if too few current
        copies remain, as when the mirror has become guarded since the transaction began (rule M6).
        """
        while True:
            transaction = await self._join(call, target, begin)
            try:
                await transaction.enter(claim)
            except BaseException:
                self.remove_user(transaction)
                raise
            if not transaction.outcome_unknown and not transaction.lacks_current_quorum:
                return transaction
            self.leave(transaction, claim, closes=True)

    def try_complete(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool = False
    ) -> bool:
        """Try to complete a change that holds its claim, without waiting.

        Return True if it is done; otherwise call `finish`. With `closes`, the transaction ends with this change.

        Raise ENOTCONN if the transaction has lost its quorum. Any other error is stored in the change's `error`.
        """
        if not self._afr.replicas.quorum.met(transaction.participants.live):
            self.leave(transaction, claim, closes)
            raise fail(errno.ENOTCONN, f"{self._afr.name}: quorum was lost")
        try:
            if not change.try_sync():
                return False
            change.conclude()
        except Exception:
            self._abort_change(transaction, claim, change, closes)
            raise
        self.leave(transaction, claim, closes)
        return not (closes or transaction.single)

    async def finish(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool = False
    ) -> None:
        """Complete a change for which `try_complete` returned False.

        The change remains a user of the transaction until its last phase is done, even if its caller is cancelled.
        """
        if not change.over:
            try:
                await transaction.new_runner().run(self._finish_change(transaction, claim, change, closes))
            except Exception:
                self._abort_change(transaction, claim, change, closes)
                raise
        if closes or transaction.single:
            await transaction.over

    def _abort_change(self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool) -> None:
        """Clean up after an exception other than `OSError`. The outcome of an unfinished change is unknown."""
        if not change.over:
            transaction.set_outcome_unknown()
            self.leave(transaction, claim, closes)

    def _finish_change(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool
    ) -> Phases[None]:
        """Evaluate the replies and record the blame. The change fails if fewer than a quorum store the blame."""
        yield from change.judged()
        yield from transaction.record_blame(change.missed_by)
        change.conclude()
        if change.error is None and not change.missed_by <= transaction.participants.blame_stored:
            change.error = transaction.error
        is_no_directory = change.error is not None and change.error.errno == errno.ENOTDIR
        self.leave(transaction, claim, closes or is_no_directory)  # a file may be removed along with its counters

    def leave(self, transaction: OpenTransaction, claim: Claim, closes: bool = False) -> None:
        """Release a change's claim and remove it as a user."""
        transaction.leave(claim)
        self.remove_user(transaction, closes)

    async def _join(self, call: Call, target: Loc | Fd, begin: Callable[[], OpenTransaction]) -> OpenTransaction:
        """Join the object's transaction as a user, waiting until it accepts changes."""
        while True:
            transaction = self._by_gfid.get(target.gfid)
            if transaction is None:
                if not self._afr.replicas.all_good(target.gfid):  # otherwise the pre-op reveals any news
                    await readable_for(self._afr, call, target)
                if target.gfid not in self._by_gfid:
                    return await self._open(begin())
            elif transaction.closing:
                await transaction.over
            elif not transaction.opened_at:
                await transaction.opened
            else:
                transaction.users += 1
                transaction.used = True
                return transaction

    async def _open(self, transaction: OpenTransaction) -> OpenTransaction:
        """Begin a new transaction with the caller as its first user."""
        self._by_gfid[transaction.gfid] = transaction
        transaction.users = 1
        transaction.closing = transaction.single or self._eager_locks_disabled or transaction.gfid in self._lock_wanted
        try:
            await transaction.run(self._run_begin(transaction))
            if transaction.error is not None:
                raise transaction.error
        except BaseException:
            transaction.closing = True
            if transaction.opened_at:  # it began, and then a child raised an exception other than OSError
                self.remove_user(transaction)
            else:
                transaction.steps.when_over(lambda: self._over(transaction))
            raise
        if not transaction.closing and self._afr.post_op_delay:
            self._keep_open(transaction)
        return transaction

    def _run_begin(self, transaction: OpenTransaction) -> Phases[None]:
        if (yield from transaction.begin()):
            self._afr.replicas.moment += 1
            transaction.opened_at = self._afr.replicas.moment
            transaction.opened.resolve(None)

    def remove_user(self, transaction: OpenTransaction, closes: bool = False) -> None:
        """Remove one user. After the last, end the transaction unless it may stay open for more changes."""
        transaction.users -= 1
        if closes or transaction.outcome_unknown or not self._afr.replicas.quorum.met(transaction.participants.live):
            transaction.closing = True
        if not transaction.users and (transaction.closing or not self._afr.post_op_delay):
            transaction.closing = True
            self._end(transaction)

    def _keep_open(self, transaction: OpenTransaction) -> None:
        """Keep the transaction open while it is in use, and for `post-op-delay-secs` afterwards."""
        self._idle[transaction.gfid] = self._now()
        if len(self._idle) > OPEN_MAX:
            self.close_soon(next(iter(self._idle)))
        if not self._sweeping:
            self._sweeping = True
            self._afr.tasks.start_daemon(self._sweep())

    # --- ending ------------------------------------------------------------------------------------------------------

    def close_soon(self, gfid: Gfid) -> None:
        """End an object's transaction as soon as its current changes are done."""
        transaction = self._by_gfid.get(gfid)
        if transaction is not None and not transaction.closing:
            transaction.closing = True
            if not transaction.users:
                self._end(transaction)

    async def close(self, gfid: Gfid) -> None:
        """End an object's transaction and wait until its post-op and unlock are done."""
        transaction = self._by_gfid.get(gfid)
        if transaction is not None:
            self.close_soon(gfid)
            await transaction.over

    async def close_granted(self, gfid: Gfid) -> None:
        transaction = self._by_gfid.get(gfid)
        if transaction is not None and transaction.opened_at:
            await self.close(gfid)

    async def close_before_flush(self, gfid: Gfid) -> None:
        """End an object's transaction before the flush is sent to the children.

        A plain, idle transaction need not have finished by then. One that needs an fsync must, because a cluster below
        reports a sync error only once, to either the fsync or the flush.
        """
        transaction = self._by_gfid.get(gfid)
        if transaction is not None and not transaction.users and transaction.ends_cleanly:
            self.close_soon(gfid)
        else:
            await self.close(gfid)

    @contextmanager
    def released(self, gfids: Collection[Gfid]) -> Iterator[None]:
        """Prevent eager locks on these objects within the block, so that other work of this client can lock them.

        Open transactions end as soon as their current changes are done. Otherwise that work would wait for a contention
        notification, which not every child sends.
        """
        self._lock_wanted.update(gfids)
        for gfid in gfids:
            self.close_soon(gfid)
        try:
            yield
        finally:
            for gfid in gfids:
                self._lock_wanted[gfid] -= 1
                if not self._lock_wanted[gfid]:
                    del self._lock_wanted[gfid]

    def close_all_soon(self) -> None:
        """End all transactions as soon as their current changes are done."""
        for gfid in list(self._by_gfid):
            self.close_soon(gfid)

    def disable_eager_locks(self) -> None:
        """End all transactions and keep none open from now on.

        An afr above may still make changes here while it ends its own transactions.
        """
        self._eager_locks_disabled = True
        self.close_all_soon()

    def stop(self) -> None:
        """Fail waiting callers with ENOTCONN, because the graph has closed."""
        for transaction in list(self._by_gfid.values()):
            transaction.fail_waiters(self._afr.name)

    async def close_all(self) -> None:
        """End all open transactions and wait until they are done."""
        for gfid in list(self._by_gfid):
            await self.close(gfid)
        await self.arrived()

    async def arrived(self) -> None:
        """Wait for the background post-ops and unlocks of earlier changes, which their callers did not wait for."""
        for over in list(self._afr.finishing):
            await over

    def raise_sync_error(self, gfid: Gfid, is_verified: bool = False) -> None:
        """Raise a deferred fsync error to the next caller that syncs or closes the file.

        It is raised only once, like a kernel writeback error. `is_verified` means that a loss of the writes is
        detected otherwise, so that a mere disconnect no longer matters.
        """
        error = self._sync_errors.pop(gfid, None)
        if error is not None and not (is_verified and error.errno == errno.ENOTCONN):
            forbid_repeat()
            raise error

    def _end(self, transaction: OpenTransaction) -> None:
        self._idle.pop(transaction.gfid, None)
        transaction.steps.start(self._run_end(transaction))

    def _run_end(self, transaction: OpenTransaction) -> Phases[None]:
        yield from transaction.end()
        self._over(transaction)

    def _over(self, transaction: OpenTransaction) -> None:
        """Unregister a transaction that has finished or failed to begin."""
        gfid = transaction.gfid
        del self._by_gfid[gfid]
        if transaction.sync_error is not None:
            self._sync_errors[gfid] = transaction.sync_error
        elif transaction.unstable and self._afr.ensure_durability and not transaction.outcome_unknown:
            unsynced = self._afr.replicas.unsynced  # the post-op has synced the file
            if gfid in unsynced.files and unsynced.files[gfid].first_era == unsynced.era:
                unsynced.synced(gfid, unsynced.era)
        transaction.closing = True
        transaction.opened.resolve(None)
        transaction.over.resolve(None)

    async def _sweep(self) -> None:
        """End each transaction that has been idle for `post-op-delay-secs`, and renew the others for that long.

        Reading the clock on every change instead would cost half as much as a child's write.
        """
        delay = self._afr.post_op_delay
        try:
            while self._idle:
                gfid, since = next(iter(self._idle.items()))
                transaction = self._by_gfid[gfid]
                left = since + delay - self._now()
                if left > 0:
                    await self._afr.seams.clock.sleep(left)
                    continue
                del self._idle[gfid]
                if (transaction.used or transaction.users) and transaction.renewals < RENEWALS_MAX:
                    transaction.used = False
                    transaction.renewals += 1
                    self._idle[gfid] = self._now()
                else:
                    self.close_soon(gfid)
        finally:
            self._sweeping = False

    # --- queries and notifications from other components -------------------------------------------------------------

    @property
    def any_open(self) -> bool:
        """Whether any transaction is open, which means that there were changes in the last few seconds."""
        return bool(self._by_gfid)

    @property
    def any_held(self) -> bool:
        return self.any_open

    def is_open(self, gfid: Gfid) -> bool:
        return gfid in self._by_gfid

    def holds_good_copies(self, gfid: Gfid) -> bool:
        transaction = self._by_gfid.get(gfid)
        return transaction is not None and transaction.holds_good_copies()

    def lock_on_all(self, gfid: Gfid) -> object | None:
        transaction = self._by_gfid.get(gfid)
        if transaction is None or transaction.outcome_unknown or transaction.was_dirty:
            return None
        return transaction.opened_at if transaction.holds_good_copies() else None

    def may_outlast_flush(self, fd: Fd) -> bool:
        return False

    def has_dropped_replica(self, gfid: Gfid) -> bool:
        """Return whether the object's transaction has dropped an online replica, which refused an earlier change."""
        transaction = self._by_gfid.get(gfid)
        return transaction is not None and not self._afr.replicas.up <= transaction.participants.live

    def contended(self, gfid: Gfid, is_dir: bool) -> None:
        """Release an object's eager lock because another client wants it.

        For a directory, operations then lock only individual names for a while. Passing the whole directory back and
        forth on every operation would cost both clients more.
        """
        self.close_soon(gfid)
        if is_dir and gfid not in self._lock_wanted:
            self._contended_at.pop(gfid, None)
            self._contended_at[gfid] = self._now()
            if len(self._contended_at) > OPEN_MAX:
                del self._contended_at[next(iter(self._contended_at))]

    def may_keep(self, gfid: Gfid) -> bool:
        """Return whether a directory may be eagerly locked as a whole.

        It may not after recent contention, or while other work of this client wants to lock it.
        """
        if gfid in self._lock_wanted:
            return False
        since = self._contended_at.get(gfid)
        if since is not None and since + CONTENDED_SECONDS <= self._now():
            del self._contended_at[gfid]
            since = None
        return since is None

    def child_state_changed(self, child: int) -> None:
        """Drop a child that went down or came back from all transactions, and end them. It holds none of the locks."""
        for gfid, transaction in list(self._by_gfid.items()):
            transaction.participants.live.discard(child)
            self.close_soon(gfid)
        for change in self._afr.protocol.in_flight:
            change.live.discard(child)

    def held_through(self, fd: Fd) -> OpenTransaction | None:
        """Return the transaction whose lock and pre-op went through this fd, if any."""
        transaction = self._by_gfid.get(fd.gfid)
        return transaction if transaction is not None and transaction.marked[0] is fd else None

    def own_dirty_counts(self, gfid: Gfid, moment: int) -> Mapping[int, Counters]:
        """Return the dirty counters set by this client's open transaction, by child.

        The result is empty if the pre-op was not done by `moment`, or if the transaction is about to end.
        """
        transaction = self._by_gfid.get(gfid)
        if transaction is None or transaction.closing or not transaction.pre_op_done:
            return {}
        if not 0 < transaction.opened_at <= moment:
            return {}
        return dict.fromkeys(transaction.participants.live, one_change(transaction.kind))
