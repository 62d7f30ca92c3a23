"""Forwarded locks, which callers above take through an afr.

Each is held on all online replicas or on none. The exception is an fcntl lock, for which a replica may count as offline
although it is busy (see `FileLockAcquisition`).
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from attrs import define, field

from volgraph.graph import (
    Acknowledged,
    Answers,
    Call,
    EntryLockCommand,
    Fd,
    Gfid,
    LockCommand,
    LockType,
    Outcome,
    ReplyFuture,
    fail,
)
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.xdata import WITHDRAW_KEY

from ..lock_types import EntryLock, FcntlLock, InodeLock, Lock
from ..quorum import combined_error
from ..replica_set import ReplicaSet
from ..replicas import Replicas
from .held import unlock, wait_for_unlocks
from .leftovers import CONFIRM_SECONDS, Surveys, follows_majority

log = get_logger("afr")


@define
class Granted:
    """A held lock, with the first replica's reply."""

    reply: Any
    children: list[int]
    """The replicas that granted it."""
    since: dict[int, int]
    """Each replica's `Replicas.departures` count when it was asked. One that has disconnected since lost the lock."""

    def on(self, replicas: Replicas) -> frozenset[int]:
        """Return the replicas that granted the lock and have not disconnected since."""
        return frozenset(child for child in self.children if replicas.departures[child] == self.since[child])


@define(eq=False)
class Waiter:
    """A caller whose lock is being acquired on one replica after another.

    The caller gives up by unlocking before it has the lock, or by being cancelled.
    """

    gave_up: bool = False
    waits_on: int | None = None
    """The replica on which it is blocked."""
    kept: Granted = field(factory=lambda: Granted(None, [], {}))
    """What the other replicas had granted when this wait began."""
    after_wait: Callable[[], Awaitable[object]] | None = None
    """Awaited after each blocking wait, before the next replica is asked."""
    withdrawal: Answers[Any] | None = None
    """The replies to the withdrawal of the last blocking request, if that was withdrawn."""
    on_undo: Callable[[Collection[int]], None] = lambda children: None
    """Called when the request is undone on these replicas. That also undoes the owner's overlapping requests."""
    disturbed: set[int] = field(factory=set)
    """The replicas on which the owner has unlocked part of the range since this request was sent."""
    on_dropped: Callable[[int], None] = lambda child: None
    """Called for a replica on which undoing the request has cost the owner what it held in the range before."""
    since: dict[int, int] = field(factory=dict)
    """As in `Granted`."""
    unlocking: ReplyFuture[Any] | None = None
    """After a cancellation: settled when everything has been released."""
    holds: list[int] = field(factory=list)
    """Once the lock is fully acquired: the replicas that granted it, and fenced ones that still may."""


class Waiters:
    """The callers waiting for locks, by request."""

    def __init__(self) -> None:
        self._waiters: dict[tuple[object, ...], list[Waiter]] = {}

    @contextmanager
    def waiting(self, waiter: Waiter, call: Call, lock: Lock, domain: str) -> Iterator[None]:
        """Register the waiter for `give_up` and `gone` for the duration of the block."""
        key = _key(call, lock, domain)
        self._waiters.setdefault(key, []).append(waiter)
        try:
            yield
        finally:
            self._waiters[key].remove(waiter)
            if not self._waiters[key]:
                del self._waiters[key]

    def has_earlier_twin(self, waiter: Waiter, call: Call, lock: Lock, domain: str) -> bool:
        """Return whether the same owner has begun to request the same range before this waiter."""
        return self._waiters[_key(call, lock, domain)][0] is not waiter

    def give_up(self, call: Call, lock: Lock, domain: str) -> None:
        """Cancel a wait because the caller unlocked. Of several identical waits only the last ends, as on a brick."""
        for waiter in self._waiters.get(_key(call, lock, domain), ())[-1:]:
            waiter.gave_up = True

    def gone(self, client: str) -> None:
        """Cancel a disconnected client's waits, so that they do not proceed to the next replica."""
        for key, waiters in self._waiters.items():
            if key[0] == client:
                for waiter in waiters:
                    waiter.gave_up = True


def _key(call: Call, lock: Lock, domain: str) -> tuple[object, ...]:
    """Return a key that is the same for a lock request and its unlock."""
    return (call.client, call.lk_owner, domain, *lock.covers)


class LockAcquisition:
    """The acquisition of one caller's lock on the online replicas."""

    def __init__(self, afr: ReplicaSet, call: Call, lock: Lock, domain: str, waiter: Waiter) -> None:
        self.afr, self.call, self.lock, self.domain, self.waiter = afr, call, lock, domain, waiter
        self.outcomes: dict[int, Outcome[Any]] = {}

    @property
    def granted(self) -> Granted:
        children = [child for child, outcome in sorted(self.outcomes.items()) if outcome.ok]
        return Granted(None, children, self.waiter.since)

    @property
    def busy(self) -> list[int]:
        """The replicas on which another client holds the lock."""
        busy = (child for child, outcome in self.outcomes.items() if outcome.errno == errno.EAGAIN)
        return self.afr.replicas.in_order(busy)

    @property
    def asked(self) -> list[int]:
        """The replicas that granted the lock, and fenced ones that still may."""
        fenced = self.afr.fencing.fenced
        return [child for child, outcome in self.outcomes.items() if outcome.ok or child in fenced]

    async def acquire(self, wait: bool) -> None:
        """Try all replicas. If one is busy, block on one after another, or else release the others and raise EAGAIN.

        All clients block in the same order, which prevents deadlock.
        """
        await self._take(self.afr.replicas.up, wait=False)
        if not self.busy:
            return
        if not wait:
            await self._refuse()
        await self.unlock()
        for child in self.afr.replicas.in_order(self.afr.replicas.up):
            await self._wait_on(child)

    async def unlock(self) -> None:
        """Release the lock on all replicas in `asked`, and wait for the replies."""
        await self._release(self.asked)
        self.outcomes = {}

    async def _release(self, children: Sequence[int]) -> None:
        afr = self.afr
        self.waiter.on_undo(children)
        for outcome in await wait_for_unlocks(afr, unlock(afr, children, self.call, self.lock, self.domain)):
            if outcome.errno == errno.EAGAIN:  # the request has weakened a lock, and another client has moved in
                self.waiter.on_dropped(afr.replicas.index[outcome.child])
        for child in children:
            del self.outcomes[child]

    async def _refuse(self) -> None:
        refused = self.outcomes[self.busy[0]].error
        assert refused is not None
        await self.unlock()
        raise refused

    async def _wait_on(self, child: int) -> None:
        """Block for the lock on one replica.

        EDEADLK is raised immediately. The next replica could not detect the deadlock, because the clients waiting for
        this one are blocked here.
        """
        if not self.waiter.gave_up:
            self.waiter.kept, self.waiter.waits_on, self.waiter.withdrawal = self.granted, child, None
            await self._block(child)
            self.waiter.waits_on = None
            await self._run_after_wait()
            outcome = self.outcomes.get(child)
            if outcome is not None and outcome.error is not None and outcome.errno == errno.EDEADLK:
                await self.unlock()
                raise outcome.error

    async def _block(self, child: int) -> None:
        await self._take([child], wait=True)

    async def _run_after_wait(self) -> None:
        try:
            if self.waiter.after_wait is not None:
                await self.waiter.after_wait()
        except OSError:
            await self.unlock()
            raise

    async def _take(self, children: Collection[int], wait: bool) -> None:
        """Request the lock on these replicas and record their outcomes."""
        outcomes = await self._gather(self._send(children, wait), wait)
        self.outcomes |= outcomes

    def _send(self, children: Collection[int], wait: bool) -> Answers[Any]:
        afr, answers = self.afr, Answers[Any]()
        for child in sorted(set(children) - afr.fencing.fenced):
            self.waiter.since[child] = afr.replicas.departures[child]
            self.waiter.disturbed.discard(child)
            self.lock.take(answers, (afr.children[child],), self.call, self.domain, wait)
        return answers

    async def _gather(self, answers: Answers[Any], wait: bool) -> dict[int, Outcome[Any]]:
        afr = self.afr
        # A replica that blocks the caller is not a straggler. The wait ends if it is fenced for another reason.
        withdrawal = partial(withdraw, afr, self.waiter, self.call, self.lock, self.domain) if wait else None
        try:
            outcomes = await afr.fencing.gather(answers, frozenset(afr.replicas.up), (), withdrawal)
        except Exception:  # a bug in a child, which may nevertheless have granted the lock
            unsure = {afr.replicas.index[each.child] for each in answers.outcomes if each.errno in (0, errno.EIO)}
            try:
                await wait_for_unlocks(
                    afr, unlock(afr, sorted(unsure.union(self.asked)), self.call, self.lock, self.domain)
                )
            except Exception as error:  # the first bug is the one to raise
                log_ignored(log, error)
            raise
        return {afr.replicas.index[outcome.child]: outcome for outcome in outcomes}


HANDOVER_SECONDS = 0.25
"""How long a waiter keeps some replicas while it is blocked on another. An unlock reaches all of them sooner."""
TURNS_MAX = 64
"""After this many blocking requests, a waiter pauses before each further one. A child may refuse to block."""


class FileLockAcquisition(LockAcquisition):
    """The acquisition of an fcntl lock, which an application may hold for days and through any number of faults.

    1. A waiter keeps no replica from the holder. A replica that has dropped the holder's lock grants it to the first
       waiter, and the holder would lose its lock with the next fault. So a waiter that stays blocked releases the rest.
    2. If the mirror `follows_majority`, a replica that has a leftover counts as offline.
    3. All waiters queue on the same replica: the first busy one. That orders them, and lets it detect deadlocks.
    """

    lock: FcntlLock

    def __init__(
        self, afr: ReplicaSet, call: Call, lock: FcntlLock, waiter: Waiter, waiters: Waiters, surveys: Surveys
    ) -> None:
        super().__init__(afr, call, lock, "", waiter)
        self.waiters, self.surveys, self.follows_majority = waiters, surveys, follows_majority(afr)

    @property
    def blocking(self) -> list[int]:
        """The `busy` replicas that the request needs: those that are online, and have no leftover."""
        busy = [child for child in self.busy if child in self.afr.replicas.up]
        leftovers = self._leftovers if busy else ()
        return [child for child in busy if child not in leftovers]

    @property
    def _leftovers(self) -> Collection[int]:
        """The replicas that have a leftover. None counts if a majority needs one of them."""
        if not self.follows_majority:
            return ()
        leftovers = self.surveys.latest(self.call, self.lock).leftovers
        failed = {child for child, outcome in self.outcomes.items() if outcome.errno not in (0, errno.EAGAIN)}
        return leftovers if self.afr.replicas.quorum.met(self.afr.replicas.up - leftovers - failed) else ()

    @property
    def _has_quorum(self) -> bool:
        return self.afr.replicas.quorum.met(self.granted.on(self.afr.replicas))

    async def acquire(self, wait: bool) -> None:
        await self._try_missing(wait)
        if not self.blocking:
            return
        if self._has_quorum and self.lock.is_covered():
            return  # a downgrade cannot conflict, except on a replica where the owner has yet to regain its lock
        if not wait:
            await self._refuse()
        await self._wait_in_turn()

    async def _try_missing(self, wait: bool) -> None:
        """Try the lock on the online replicas that have not granted it, or may have dropped it since."""
        replicas = self.afr.replicas
        await self._take(replicas.up - (self.granted.on(replicas) - self.waiter.disturbed), wait=False)
        if not self.follows_majority:
            return
        self.surveys.granted(self.call, self.lock, self.granted.children)
        if not self.busy or not self._has_quorum:
            return
        # Each use of a leftover checks it again. A caller that will wait looks for new ones later, because the majority
        # that it would keep meanwhile is usually about to go to another waiter.
        passes_leftover = not self.blocking
        if passes_leftover or not wait:
            await self.surveys.take(self.call, self.lock)

    async def _wait_in_turn(self) -> None:
        """Block on the first replica that is `blocking`, try the others, and repeat that until none is."""
        replicas, waiter = self.afr.replicas, self.waiter
        waited_on: int | None = None
        turns = 0
        while not waiter.gave_up and (self.blocking or self._needs_retry):
            first = next(iter(self.blocking), None)
            if first is not None and waited_on in replicas.before(first, replicas.up):  # it has its turn
                await self._release(replicas.after(first, self.granted.children))
            else:
                await self.unlock()
            turns += 1
            if turns > TURNS_MAX:
                await self.afr.seams.clock.sleep(HANDOVER_SECONDS)
            if self._has_earlier_twin:
                await self._wait_for_twin()
            elif first is not None:
                await self._wait_on(first)
                waited_on = first
            if not waiter.gave_up:
                await self._try_missing(wait=True)

    @property
    def _has_earlier_twin(self) -> bool:
        return self.waiters.has_earlier_twin(self.waiter, self.call, self.lock, self.domain)

    async def _wait_for_twin(self) -> None:
        """Stay out of the queue, in which a withdrawal could not tell two such requests of one owner apart."""
        while self._has_earlier_twin and not self.waiter.gave_up:
            await self.afr.seams.clock.sleep(HANDOVER_SECONDS)

    @property
    def _needs_retry(self) -> bool:
        """Whether a quorum is online, but reconnects have left too few grants."""
        replicas = self.afr.replicas
        has_reconnected = any(replicas.departures[child] != self.waiter.since[child] for child in self.outcomes)
        return has_reconnected and not self._has_quorum and replicas.quorum.met(replicas.up)

    async def _block(self, child: int) -> None:
        """Wait on one replica, and meanwhile release the others or leave its queue as the rules above require."""
        clock, waiter = self.afr.seams.clock, self.waiter
        waiting = self.afr.tasks.start(self._gather(self._send([child], wait=True), wait=True))
        pause = HANDOVER_SECONDS
        try:
            while (self.follows_majority or self.granted.children) and not await clock.within(pause, waiting):
                await self._check_wait(child, waiting)
                pause = CONFIRM_SECONDS
        except Exception:  # a bug in a child
            withdraw(self.afr, waiter, self.call, self.lock, self.domain)
            await self.unlock()
            raise
        self.outcomes.pop(child, None)
        outcome = (await waiting).get(child)
        if outcome is None:  # the replica is fenced, and was not asked
            return
        if waiter.withdrawal is None:
            self.outcomes[child] = outcome
        elif outcome.errno != errno.ECANCELED:
            self.outcomes[child] = outcome
            await self._undo_late_withdrawal(child, waiter.withdrawal)

    async def _undo_late_withdrawal(self, child: int, withdrawal: Answers[Any]) -> None:
        """Handle a withdrawal that has found no request, and so has unlocked the range before it restored `kept`."""
        is_unknown = child in self.afr.fencing.fenced
        if is_unknown or not all(each.ok for each in await wait_for_unlocks(self.afr, withdrawal)):
            self.waiter.on_dropped(child)
        if self.outcomes[child].ok:
            await self._release([child])

    async def _check_wait(self, child: int, waiting: ReplyFuture[Any]) -> None:
        # A replica replies to the survey after any grant, so one that is only distant does not seem to block.
        if self.granted.children or self.surveys.is_due(self.call, self.lock):
            await self.surveys.take(self.call, self.lock)
        if self.granted.children and not waiting.settled:
            await self._release(self.granted.children)
            self.waiter.kept = self.granted
        is_queued = not waiting.settled and not self.waiter.gave_up
        if self.follows_majority and is_queued and self._is_wrong_queue(child):
            withdraw(self.afr, self.waiter, self.call, self.lock, self.domain)

    def _is_wrong_queue(self, child: int) -> bool:
        """Return whether the replica has a leftover, or its holder has regained an earlier replica."""
        leftovers, holders = self._leftovers, self.surveys.latest(self.call, self.lock).holders
        if child in leftovers:
            return True
        earlier = [each for each in self.afr.replicas.before(child, holders) if each not in leftovers]
        return any(holders[each] == holders.get(child) for each in earlier)


def withdraw(afr: ReplicaSet, waiter: Waiter, call: Call, lock: Lock, domain: str) -> None:
    """Withdraw the waiter's blocked request, at most once: a second unlock could release a lock held earlier."""
    child, waiter.waits_on = waiter.waits_on, None
    if child is not None:
        waiter.withdrawal = Answers()
        waiter.on_undo([child])
        withdrawing = call.with_xdata({**(call.xdata or {}), WITHDRAW_KEY: 1})
        lock.unlock(waiter.withdrawal, (afr.children[child],), withdrawing, domain)


class CallerLocks:
    """The locks that an afr's callers take on all replicas, and the callers waiting for them."""

    def __init__(
        self,
        afr: ReplicaSet,
        settle: Callable[[Gfid], Awaitable[None]],
        require_existing: Callable[[Gfid, Sequence[int]], Awaitable[None]],
    ) -> None:
        """The callbacks are `lock_granted` and `require_existing` of the `ReplicationProtocol`."""
        self._afr, self._settle, self._require_existing = afr, settle, require_existing
        self.waiters = Waiters()
        self._surveys = Surveys(afr)

    async def hold(self, call: Call, lock: Lock, domain: str, wait: bool, waiter: Waiter | None = None) -> Granted:
        """Acquire a caller's lock on the online replicas. Without `wait`, raise EAGAIN if another client holds it.

        Raise ENOTCONN without a quorum, and ECANCELED if the caller gave up waiting. If the caller is cancelled, a task
        of the graph releases whatever was or will be granted.
        """
        afr, waiter = self._afr, waiter or Waiter()
        work = afr.tasks.start(self._hold(call, lock, domain, wait, waiter))
        try:
            return await work
        except Exception:
            raise
        except BaseException:
            waiter.gave_up = True
            withdraw(afr, waiter, call, lock, domain)
            waiter.unlocking = work
            if work.settled:
                waiter.on_undo(waiter.holds)
                waiter.unlocking = afr.tasks.start(wait_for_unlocks(afr, unlock(afr, waiter.holds, call, lock, domain)))
            raise

    async def _hold(self, call: Call, lock: Lock, domain: str, wait: bool, waiter: Waiter) -> Granted:
        replicas = self._afr.replicas
        if self._afr.fencing.fences or self._afr.fencing.deciding:
            with self.waiters.waiting(waiter, call, lock, domain):
                await self._afr.fencing.until_quorum()
        if not replicas.quorum.met(replicas.up):
            raise fail(errno.ENOTCONN, f"{replicas.name}: quorum is not met")
        asking = self._acquisition(call, lock, domain, waiter)
        with self.waiters.waiting(waiter, call, lock, domain):
            await asking.acquire(wait)
            await self._afr.fencing.until_decided()
            if not waiter.gave_up and replicas.quorum.met(asking.granted.on(replicas)):
                try:
                    if not isinstance(lock.target, Fd):
                        await self._require_existing(lock.target.gfid, asking.granted.children)
                    await self._revalidate(lock, wait)
                except Exception:
                    await asking.unlock()
                    raise
        if waiter.gave_up:
            await asking.unlock()
            raise fail(errno.ECANCELED, replicas.name)
        granted = asking.granted
        if not replicas.quorum.met(granted.on(replicas)):
            error = combined_error([each for each in asking.outcomes.values() if each.errno not in (0, errno.EAGAIN)])
            await asking.unlock()
            raise error
        waiter.holds = asking.asked
        granted.reply = asking.outcomes[granted.children[0]].value
        return granted

    def _acquisition(self, call: Call, lock: Lock, domain: str, waiter: Waiter) -> LockAcquisition:
        if isinstance(lock, FcntlLock):
            return FileLockAcquisition(self._afr, call, lock, waiter, self.waiters, self._surveys)
        return LockAcquisition(self._afr, call, lock, domain, waiter)

    async def _revalidate(self, lock: Lock, wait: bool) -> None:
        """Make the new holder of a lock see every write of its previous holder, which may have missed a replica.

        A lock on an open file may guard other files too, such as a database's journal or the blocks of a sharded file,
        and those may be on another mirror of the volume. A mirror above locks only what it changes, and sends
        `SETTLE_KEY` when it needs that. Entry locks need nothing, because every lookup asks all replicas.

        Settling an unknown outcome may wait for another client. For a request that must not `wait`, and for other
        files, that is left to the first read.
        """
        afr, gfid = self._afr, lock.target.gfid
        if isinstance(lock, EntryLock):
            return
        if afr.may_have_other_clients:
            afr.replicas.expire(gfid)
        if isinstance(lock, InodeLock) and (afr.is_inner or not isinstance(lock.target, Fd)):
            return
        for mirror in afr.afrs_in_graph:
            if mirror.may_have_other_clients:
                mirror.replicas.expire_all()
            if isinstance(lock, FcntlLock):
                mirror.replicas.lock_granted()
        if wait and not afr.replicas.known_readable(gfid):
            with best_effort(log):  # the lock is valid regardless, and the holder's next read meets the same error
                await self._settle(gfid)

    async def unlock(self, call: Call, lock: Lock, domain: str) -> Any:
        """Unlock on all replicas and withdraw blocked requests. Fail only if no replica held the lock.

        Children that are down get the unlock too, because a cluster may have children that are up and still hold the
        lock.
        """
        self.waiters.give_up(call, lock, domain)
        outcomes = await wait_for_unlocks(
            self._afr, unlock(self._afr, range(len(self._afr.children)), call, lock, domain)
        )
        for outcome in outcomes:
            if outcome.ok:
                return outcome.value
        raise combined_error(outcomes)

    async def lock_range(self, call: Call, domain: str, lock: InodeLock, command: LockCommand) -> Acknowledged:
        """Handle `inodelk` and `finodelk`."""
        unlocks, waits = lock.flock.type == LockType.UNLOCK, command == LockCommand.WAIT
        return await self._answer(call, domain, lock, unlocks, waits)

    async def lock_names(self, call: Call, domain: str, lock: EntryLock, command: EntryLockCommand) -> Acknowledged:
        """Handle `entrylk` and `fentrylk`."""
        unlocks, waits = command == EntryLockCommand.UNLOCK, command == EntryLockCommand.LOCK
        return await self._answer(call, domain, lock, unlocks, waits)

    async def _answer(self, call: Call, domain: str, lock: Lock, unlocks: bool, waits: bool) -> Acknowledged:
        """Lock or unlock. Raise EINVAL for a domain that this afr uses itself.

        A caller above could otherwise hold a lock that its own change needs here, and deadlock.
        """
        if domain in (self._afr.stored_name, self._afr.healing_domain):
            error = fail(errno.EINVAL, domain)
            error.add_note(f"an afr above {self._afr.name} needs another name: both would lock in the same domain")
            raise error
        if unlocks:
            return cast(Acknowledged, await self.unlock(call, lock, domain))
        return cast(Acknowledged, (await self.hold(call, lock, domain, waits)).reply)
