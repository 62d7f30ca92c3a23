"""Transactions that stay open for the changes to come.

The first change of a file's contents, or of a directory's names, takes the lock and does the pre-op. Those that follow
find both done, and cost one round. After the last change the transaction stays open for `post-op-delay-secs`, or up to
twice as long, so that the next change finds it. It ends earlier

- when the object is flushed or fsynced,
- when another client wants the lock,
- when a child comes or goes,
- and after `RENEWALS_MAX` delays, even if it is in use.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from volgraph.graph import Answers, Call, Fd, Gfid, Loc, fail

from ..changelog import Counters, one_change
from ..locks.child_locks import InodeLock
from ..reads.inspecting import readable_for
from ..replica_set import ReplicaSet
from .change import Change
from .open_transaction import Claim, OpenTransaction
from .phases import Phases, sent
from .unlocked import announce, settle, take_lock

OPEN_MAX = 1024
"""How many objects are kept locked for changes to come. If there are more, the one that has been kept longest is
closed."""
RENEWALS_MAX = 60
"""How often a transaction that is in use stays open for another `post-op-delay-secs`. Some children do not tell that
other clients wait for the lock. This limit gives those clients their turn all the same."""
CONTENDED_SECONDS = 5.0
"""For so long after another client has wanted to change a directory, changes lock only single names of it."""


class OpenTransactions:
    """The open transactions of one afr, by object."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self._by_gfid: dict[Gfid, OpenTransaction] = {}
        self._idle: dict[Gfid, float] = {}
        """When each transaction was opened, or last renewed by the sweep; the oldest first."""
        self._contended_at: dict[Gfid, float] = {}
        """Directories that other clients want to change, too, and when this was last noticed."""
        self._kept_free: Counter[Gfid] = Counter()
        """Objects that other work of this client wants to lock, with the number of tasks that want it."""
        self._unsaved: dict[Gfid, OSError] = {}
        """By file, the error of an fsync that failed after the writes were acknowledged. No caller has been told
        yet."""
        self._sweeping = False
        self._keeps_none = False

    @cached_property
    def _now(self) -> Callable[[], float]:
        return self._afr.seams.clock.monotonic

    # --- one change: it joins the transaction, waits for its turn, is carried out, and leaves ------------------------

    def entered(self, gfid: Gfid, claim: Claim) -> OpenTransaction | None:
        """The object's transaction, if the change can begin in it at once. Then the change counts as a user, and its
        turn begins. None if there is no open transaction, or if an earlier change touches the same."""
        transaction = self._by_gfid.get(gfid)
        if transaction is None or transaction.closing or not transaction.opened_at:
            return None
        if not transaction.enter_at_once(claim):
            return None
        transaction.users += 1
        transaction.used = True
        return transaction

    def joined_plainly(self, gfid: Gfid) -> OpenTransaction | None:
        """The object's transaction, if it `is_plain`. Then the change counts as a user. It needs a turn only if it has
        to wait for a child."""
        transaction = self._by_gfid.get(gfid)
        if transaction is None or not transaction.is_plain():
            return None
        transaction.users += 1
        transaction.used = True
        return transaction

    async def enter(
        self, call: Call, target: Loc | Fd, claim: Claim, begin: Callable[[], OpenTransaction]
    ) -> OpenTransaction:
        """Join the object's transaction, and wait for a turn in it. If there is no transaction, `begin` makes one. A
        caller that is cancelled while it waits no longer counts as a user."""
        transaction = await self._join(call, target, begin)
        try:
            await transaction.enter(claim)
        except BaseException:
            self.count_out(transaction)
            raise
        return transaction

    def try_at_once(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool = False
    ) -> bool:
        """Try a change whose turn it is, without waiting. True: it is done. False: call `finish`. `closes`: the
        transaction ends with this change.

        Raises ENOTCONN if too few children are left since the transaction began. Any other error is the `error` of the
        change.
        """
        if not self._afr.copies.quorum.met(transaction.live):
            self.leave(transaction, claim, closes)
            raise fail(errno.ENOTCONN, f"{self._afr.name}: too few children are left")
        try:
            if not change.done_at_once():
                return False
            change.conclude()
        except Exception:
            self._bug_in(transaction, claim, change, closes)
            raise
        self.leave(transaction, claim, closes)
        return not (closes or transaction.single)

    async def finish(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool = False
    ) -> None:
        """Do the rest of a change for which `try_at_once` returned False. The change counts as a user of the
        transaction until its last phase is done, even if its caller is cancelled before."""
        if not change.over:
            try:
                await transaction.new_steps().run(self._finish_change(transaction, claim, change, closes))
            except Exception:
                self._bug_in(transaction, claim, change, closes)
                raise
        if closes or transaction.single:
            await transaction.over

    def _bug_in(self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool) -> None:
        """An exception that is no OSError came up. If the change was not over, its outcome is unknown."""
        if not change.over:
            transaction.leave_unknown()
            self.leave(transaction, claim, closes)

    def _finish_change(
        self, transaction: OpenTransaction, claim: Claim, change: Change[Any], closes: bool
    ) -> Phases[None]:
        """Judge the answers, and blame the copies that missed the change. If too few copies have the blame on disk, the
        change fails."""
        yield from change.judged()
        yield from transaction.put_on_record(change.owed)
        change.conclude()
        if change.error is None and not change.owed <= transaction.on_record:
            change.error = transaction.error
        is_no_directory = change.error is not None and change.error.errno == errno.ENOTDIR
        self.leave(transaction, claim, closes or is_no_directory)  # a file may go, and its marks with it

    def leave(self, transaction: OpenTransaction, claim: Claim, closes: bool = False) -> None:
        """End the turn of a change. It no longer counts as a user."""
        transaction.leave(claim)
        self.count_out(transaction, closes)

    async def _join(self, call: Call, target: Loc | Fd, begin: Callable[[], OpenTransaction]) -> OpenTransaction:
        """Return the object's transaction once changes may join it. The caller counts as a user."""
        while True:
            transaction = self._by_gfid.get(target.gfid)
            if transaction is None:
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
        """Begin a new transaction. Its first user is the caller."""
        self._by_gfid[transaction.gfid] = transaction
        transaction.users = 1
        transaction.closing = transaction.single or self._keeps_none or transaction.gfid in self._kept_free
        try:
            await transaction.run(self._run_begin(transaction))
            if transaction.error is not None:
                raise transaction.error
        except BaseException:
            transaction.closing = True
            if transaction.opened_at:  # it did begin, and then a child raised an exception that is no OSError
                self.count_out(transaction)
            else:
                transaction.steps.when_over(lambda: self._over(transaction))
            raise
        if not transaction.closing and self._afr.post_op_delay:
            self._keep_open(transaction)
        return transaction

    def _run_begin(self, transaction: OpenTransaction) -> Phases[None]:
        if (yield from transaction.begin()):
            self._opened(transaction)

    def _opened(self, transaction: OpenTransaction) -> None:
        self._afr.copies.moment += 1
        transaction.opened_at = self._afr.copies.moment
        transaction.opened.resolve(None)

    def may_open(self, gfid: Gfid) -> bool:
        """True if the object has no transaction, and a new one could stay open."""
        return not (gfid in self._by_gfid or gfid in self._kept_free or self._keeps_none)

    async def open_unlocked(self, transaction: OpenTransaction, claim: Claim) -> OpenTransaction:
        """Begin a transaction whose lock is put off, and the caller's turn in it."""
        transaction.enter_at_once(claim)
        if not announce(transaction):
            return await self._open(transaction)
        self._by_gfid[transaction.gfids[0]] = transaction
        transaction.users = 1
        self._opened(transaction)
        self._keep_open(transaction)
        return transaction

    def open_newborn(self, transaction: OpenTransaction) -> None:
        """Begin a transaction of a file while a `create` is making it. No caller waits for this. If a child refuses, as
        it has another file there, nothing is left of it."""
        if transaction.gfid in self._by_gfid or self._keeps_none:  # the caller tries once more; or the graph stops
            return
        self._by_gfid[transaction.gfid] = transaction
        transaction.users = 1
        transaction.new_steps().start(self._run_newborn(transaction))

    def _run_newborn(self, transaction: OpenTransaction) -> Phases[None]:
        if not (yield from transaction.begin_in_one_message()):
            self._over(transaction)
            return
        self._opened(transaction)
        self.count_out(transaction)
        if not transaction.closing:
            self._keep_open(transaction)

    def count_out(self, transaction: OpenTransaction, closes: bool = False) -> None:
        """One user less. If it was the last, end the transaction, or leave it open for a while if changes may still
        join."""
        transaction.users -= 1
        if closes or transaction.outcome_unknown or not self._afr.copies.quorum.met(transaction.live):
            transaction.closing = True
        if not transaction.users and (transaction.closing or not self._afr.post_op_delay):
            transaction.closing = True
            self._end(transaction)

    def _keep_open(self, transaction: OpenTransaction) -> None:
        """Keep the transaction open as long as it is used, and `post-op-delay-secs` longer."""
        self._idle[transaction.gfid] = self._now()
        if len(self._idle) > OPEN_MAX:
            self.close_soon(next(iter(self._idle)))
        if not self._sweeping:
            self._sweeping = True
            self._afr.tasks.start_daemon(self._sweep())

    # --- ending ------------------------------------------------------------------------------------------------------

    def close_soon(self, gfid: Gfid) -> None:
        """End an object's transaction as soon as the present changes are done."""
        transaction = self._by_gfid.get(gfid)
        if transaction is not None and not transaction.closing:
            transaction.closing = True
            if not transaction.users:
                self._end(transaction)

    async def close(self, gfid: Gfid) -> None:
        """The same, and wait for the end. Then no mark and no lock of it is left."""
        transaction = self._by_gfid.get(gfid)
        if transaction is not None:
            self.close_soon(gfid)
            await transaction.over

    async def close_before_flush(self, gfid: Gfid) -> None:
        """End an object's transaction before its children are flushed. The end need not be over by then, unless bytes
        are to be fsynced: a cluster below tells the error of that only once, to the fsync or to the flush."""
        transaction = self._by_gfid.get(gfid)
        if transaction is not None and not transaction.users and transaction.ends_plainly:
            self.close_soon(gfid)
        else:
            await self.close(gfid)

    @contextmanager
    def released(self, gfids: Collection[Gfid]) -> Iterator[None]:
        """While the context lasts, no transaction of these objects stays open, because other work of this client wants
        to lock them. Open ones end as soon as the present changes are done. Otherwise that work would wait until a
        child tells this client to give up the lock, and not every child does.

        Work that locks the bytes of a file must do so in this context. A lock that was put off (see `unlocked`) is
        taken only here: outside, that work would get the lock in the middle of a write.
        """
        self._kept_free.update(gfids)
        for gfid in gfids:
            transaction = self._by_gfid.get(gfid)
            if transaction is not None and not transaction.locks:
                take_lock(transaction)
            self.close_soon(gfid)
        try:
            yield
        finally:
            for gfid in gfids:
                self._kept_free[gfid] -= 1
                if not self._kept_free[gfid]:
                    del self._kept_free[gfid]

    def close_all_soon(self) -> None:
        """End all transactions as soon as their present changes are done."""
        for gfid in list(self._by_gfid):
            self.close_soon(gfid)

    def keep_none(self) -> None:
        """The same, and leave none open from now on. An afr above may still make changes here while it ends its own
        transactions."""
        self._keeps_none = True
        self.close_all_soon()

    def stop(self) -> None:
        """The graph was closed. Callers that still wait get ENOTCONN."""
        for transaction in list(self._by_gfid.values()):
            transaction.break_off(self._afr.name)

    async def close_all(self) -> None:
        """End all transactions that are open now, and wait for it."""
        for gfid in list(self._by_gfid):
            await self.close(gfid)
        await self.arrived()

    async def arrived(self) -> None:
        """Wait until the marks and locks of earlier changes are gone on all children. Callers do not wait for this
        after each change."""
        for over in list(self._afr.finishing):
            await over

    def raise_unsaved(self, gfid: Gfid) -> None:
        """Raise the error of a failed fsync to the next caller that syncs or closes the file. It is raised once, as a
        kernel does when it fails to write back."""
        error = self._unsaved.pop(gfid, None)
        if error is not None:
            raise error

    def _end(self, transaction: OpenTransaction) -> None:
        self._idle.pop(transaction.gfid, None)
        if transaction.locks or not transaction.ends_plainly:
            transaction.steps.start(self._run_end(transaction))
        elif (answers := settle(transaction)) is None:
            self._over(transaction)
        else:
            transaction.steps.start(self._run_settled(transaction, answers))

    def _run_settled(self, transaction: OpenTransaction, answers: Answers[Any]) -> Phases[None]:
        yield sent("post-op", answers)
        transaction.announced = False
        yield from self._run_end(transaction)

    def _run_end(self, transaction: OpenTransaction) -> Phases[None]:
        yield from transaction.end()
        self._over(transaction)

    def _over(self, transaction: OpenTransaction) -> None:
        """The last phase is done, or the transaction could not begin."""
        gfid = transaction.gfid
        del self._by_gfid[gfid]
        if transaction.unsaved is not None:
            self._unsaved[gfid] = transaction.unsaved
            if len(self._unsaved) > OPEN_MAX:
                del self._unsaved[next(iter(self._unsaved))]
        transaction.closing = True
        transaction.opened.resolve(None)
        transaction.over.resolve(None)

    async def _sweep(self) -> None:
        """End each transaction that has not been used for `post-op-delay-secs`. One that was used stays open as long
        again, from now on. Reading the clock at each change instead would cost half as much as a child's write."""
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

    # --- questions and news from other parts of the afr --------------------------------------------------------------

    @property
    def any_open(self) -> bool:
        """Has a caller changed anything in the last seconds?"""
        return bool(self._by_gfid)

    def is_open(self, gfid: Gfid) -> bool:
        return gfid in self._by_gfid

    def holds_good_copies(self, gfid: Gfid) -> bool:
        transaction = self._by_gfid.get(gfid)
        return transaction is not None and transaction.holds_good_copies()

    def goes_on_without_a_child(self, gfid: Gfid) -> bool:
        """Has the object's transaction dropped a child that is up? It has refused an earlier change."""
        transaction = self._by_gfid.get(gfid)
        return transaction is not None and not self._afr.copies.up <= transaction.live

    def contended(self, gfid: Gfid, is_dir: bool) -> None:
        """Another client wants the lock of an object. If it is a directory, changes lock only single names of it for
        some time. If two clients took the whole directory from each other at each change, it would cost both more."""
        self.close_soon(gfid)
        if is_dir and gfid not in self._kept_free:
            self._contended_at.pop(gfid, None)
            self._contended_at[gfid] = self._now()
            if len(self._contended_at) > OPEN_MAX:
                del self._contended_at[next(iter(self._contended_at))]

    def may_keep(self, gfid: Gfid) -> bool:
        """May the changes of a directory share an open transaction, which locks all of it? Not if another client has
        wanted to change it lately, or if other work of this client wants to lock it. Then changes lock single names."""
        if gfid in self._kept_free:
            return False
        since = self._contended_at.get(gfid)
        if since is not None and since + CONTENDED_SECONDS <= self._now():
            del self._contended_at[gfid]
            since = None
        return since is None

    def child_turned(self, child: int) -> None:
        """A child went or came back. In both cases it holds none of the locks."""
        for gfid, transaction in list(self._by_gfid.items()):
            transaction.live.discard(child)
            self.close_soon(gfid)

    def adopt(self, fd: Fd) -> None:
        """The `create` has opened `fd`: from now on the transaction of the new file goes through it. So it can end even
        if the file has lost its name."""
        transaction = self._by_gfid.get(fd.gfid)
        if transaction is not None and transaction.newborn:
            transaction.newborn, transaction.marked = False, [fd]
            for lock in transaction.locks:
                assert isinstance(lock, InodeLock)
                lock.target = fd

    def held_through(self, fd: Fd) -> OpenTransaction | None:
        """The transaction whose locks and marks were made through this fd, if there is one."""
        transaction = self._by_gfid.get(fd.gfid)
        return transaction if transaction is not None and transaction.marked[0] is fd else None

    def own_marks(self, gfid: Gfid, moment: int) -> Mapping[int, Counters]:
        """The dirty marks that are there because this client has a transaction open: the dirty counters by child. Empty
        if the pre-op was not done by `moment`, or if the transaction is about to end."""
        transaction = self._by_gfid.get(gfid)
        if transaction is None or transaction.closing or not transaction.announced:
            return {}
        if not 0 < transaction.opened_at <= moment:
            return {}
        return dict.fromkeys(transaction.live, one_change(transaction.kind))
