"""Applications' fcntl locks: which replicas hold each lock, and its recovery when replicas reconnect.

A lock counts as held as long as no other client can acquire it: while a quorum of replicas holds it, or while the other
replicas are not a quorum.

- A replica that disconnects drops the lock.
- When it returns, the lock is reacquired there. Only then does the lock's fd count as open on that replica.
- If another client could have acquired the lock first, the lock is lost, and every fop on its fd fails with EBADFD
  until the fd is closed.

An fd that holds no locks is never lost.
"""

import errno
import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import batched, permutations
from typing import Any, NamedTuple

from volgraph.graph import (
    Answers,
    Call,
    Fd,
    Flock,
    Gfid,
    LockCommand,
    Locked,
    LockType,
    ReplyFuture,
    Translator,
    fail,
    outcome_unknown,
    wind,
)
from volgraph.translators.storage.fd_locks import FdLock, FdLocks

from ..lock_types import FcntlLock
from ..replica_set import ReplicaSet
from .forwarded import CallerLocks, Waiter
from .leftovers import follows_majority
from .open_fds import OpenFd, OpenFiles

LOCKS_MAX = 65536
RECOVERY_BATCH = 64
RETRY_SECONDS = 1.0
RETRY_SECONDS_MAX = 30.0
"""The upper bound of the backoff, which starts at `RETRY_SECONDS`, between attempts to reacquire locks.

The backoff is for a replica that fails, or lacks the file. If it is only busy, the lock is tried every `RETRY_SECONDS`,
because it has no spare replica until then.
"""
GRACE_SECONDS = 1.0
"""How long another client may hold one of our locks on a returned replica before ours counts as lost.

Within this time it may be only a failed attempt, which that client releases immediately.
"""


class FileLockOwner(NamedTuple):
    """The owner of the fcntl locks on one file."""

    client: str
    lk_owner: bytes
    gfid: Gfid


def _overlap(first: Flock, second: Flock) -> bool:
    return all(not one.length or other.start < one.start + one.length for one, other in permutations((first, second)))


class ApplicationLocks:
    """The fcntl locks held by the callers of one afr."""

    def __init__(
        self, afr: ReplicaSet, files: OpenFiles, callers: CallerLocks, on_recovery: Callable[[], None]
    ) -> None:
        """`on_recovery` is called when the result of `unrecovered` may have changed."""
        self._on_recovery = on_recovery
        self._afr = afr
        self._files = files
        files.locks = self
        self._callers = callers
        self.held = FdLocks()
        self._users: dict[Fd, OpenFd] = {}
        """The open fds on which a lock has ever been requested."""
        self._requests: dict[FileLockOwner, dict[Waiter, Flock]] = {}
        """Each owner's requests in flight."""
        self._reacquiring: dict[FileLockOwner, ReplyFuture[None]] = {}
        """A future for each owner whose lock is being reacquired, settled when that is done.

        For one owner, a replica never gets a reacquisition and a new request concurrently.
        """
        self._catching_up = False
        self._was_refused = False
        """Whether a busy replica has refused a lock in this pass of `_catch_up`."""
        self._wakeup: ReplyFuture[None] = ReplyFuture()
        """Settled to make `_catch_up` retry before its backoff ends."""
        self._closed = False

    # --- the fop -----------------------------------------------------------------------------------------------------

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        """Test, acquire or release an fcntl lock.

        Raise EAGAIN, EDEADLK and ENOLCK as a single brick would, ENOTCONN without a quorum, and EBADFD if an earlier
        lock was lost.
        """
        await self._files.reopen_or_fail(fd)
        if command == LockCommand.GET:
            return await self._conflicting_lock(call, fd, flock)
        slot: OpenFd | None = fd.slots.get(self._afr)
        if slot is not None:
            self._users[fd] = slot
        owner = FileLockOwner(call.client, call.lk_owner, fd.gfid)
        if flock.type != LockType.UNLOCK:
            self._files.refuse_other_version(fd)  # otherwise SQLite would write its cached pages to a new journal
            await self._until_released(owner)
        await self._until_reacquired(owner)
        with self._request(fd, owner, slot, flock) as waiter:
            if flock.type == LockType.UNLOCK:
                self.held.unlocked(call.client, call.lk_owner, fd.gfid, flock)
                waiter.on_undo(self._all_children)
                reply: Locked = await self._callers.unlock(call, FcntlLock(fd, flock), "")
                return reply
            return await self._take(call, fd, slot, command == LockCommand.WAIT, flock, waiter)

    async def _conflicting_lock(self, call: Call, fd: Fd, flock: Flock) -> Locked:
        """Return a conflicting lock reported by any replica, since one that just returned may not have it yet.

        The exception is a lock that a request would pass. SQLite would take it for a live writer's, and read the
        database without rolling back that writer's journal.
        """
        outcomes = await self._afr.fencing.fan_out(Translator.lk, call, fd, LockCommand.GET, flock)
        reply = self._afr.replicas.quorum_reply(outcomes)
        replies = {self._afr.replicas.index[each.child]: each.reply for each in outcomes if each.ok}
        free = [child for child, each in replies.items() if each.flock.type == LockType.UNLOCK]
        if follows_majority(self._afr) and self._afr.replicas.quorum.met(free):
            return replies[free[0]]
        return next((each for child, each in replies.items() if child not in free), reply)

    async def _take(self, call: Call, fd: Fd, slot: OpenFd | None, wait: bool, flock: Flock, waiter: Waiter) -> Locked:
        """Acquire a lock on all replicas. Release it if the fd was closed or lost meanwhile, or without a quorum."""
        afr = self._afr
        if len(self.held) >= LOCKS_MAX:
            raise fail(errno.ENOLCK, f"{afr.name}: {LOCKS_MAX} locks are held")
        lock = FcntlLock(fd, flock, partial(self.held.kept, call.client, call.lk_owner, fd.gfid, flock))
        if lock.is_covered():  # a downgrade cannot be undone, because a reader may move in immediately
            earlier = self.held.overlapping(call.client, call.lk_owner, fd.gfid, flock)
            self.held.taken(call, call.lk_owner, fd, flock, frozenset.intersection(*(each.on for each in earlier)))
        granted = await self._callers.hold(call, lock, "", wait, waiter)
        while waiter.disturbed.intersection(granted.children):  # by another thread of the owner
            granted = await self._callers.hold(call, lock, "", wait, waiter)
        on = granted.on(afr.replicas)
        here = fd.slots.get(afr) is slot
        if not here or (slot is not None and slot.lost) or not afr.replicas.quorum.met(on):
            self.held.unlocked(call.client, call.lk_owner, fd.gfid, flock)
            waiter.on_undo(self._all_children)
            await self._callers.unlock(call, FcntlLock(fd, flock), "")
            self._files.refuse_lost(fd)
            raise fail(errno.ENOTCONN if here else errno.EBADF, fd.gfid)
        self.held.taken(call, call.lk_owner, fd, flock, on)
        if slot is not None:
            slot.mark_unsure(self._all_children - on)
        return granted.reply  # type: ignore[no-any-return]

    async def _until_reacquired(self, owner: FileLockOwner) -> None:
        """Wait until none of this owner's locks is being reacquired."""
        while owner in self._reacquiring:
            await self._reacquiring[owner]

    async def _after_wait(self, fd: Fd, owner: FileLockOwner) -> None:
        """Recover the fd and its locks after a blocking wait, during which replicas may have reconnected."""
        await self._files.reopen_or_fail(fd)
        await self._until_reacquired(owner)

    @contextmanager
    def _request(self, fd: Fd, owner: FileLockOwner, slot: OpenFd | None, flock: Flock) -> Iterator[Waiter]:
        """Track a request of this owner for the duration of the block, or after a cancellation until it is undone."""
        waiter = Waiter(after_wait=partial(self._after_wait, fd, owner))
        waiter.on_undo = partial(self._disturb, owner, flock, waiter)
        waiter.on_dropped = partial(self._range_dropped, owner, flock)
        self._requests.setdefault(owner, {})[waiter] = flock
        try:
            yield waiter
        finally:
            if waiter.unlocking is None:
                self._request_over(owner, waiter)
            else:
                waiter.unlocking.when_settled(partial(self._request_over, owner, waiter))
            if slot is not None and slot.missing & self._afr.replicas.up:
                self.wake()

    def _disturb(self, owner: FileLockOwner, flock: Flock, sender: Waiter | None, children: Collection[int]) -> None:
        """Record an unlock in the owner's other requests for that range, since it also takes their grants."""
        for waiter, wanted in self._requests.get(owner, {}).items():
            if waiter is not sender and _overlap(flock, wanted):
                waiter.disturbed.update(children)

    def _request_over(self, owner: FileLockOwner, waiter: Waiter) -> None:
        del self._requests[owner][waiter]
        if not self._requests[owner]:
            del self._requests[owner]

    async def _until_released(self, owner: FileLockOwner) -> None:
        """Wait until this owner's cancelled requests are undone, so that their unlocks cannot release a new lock."""
        for waiter in list(self._requests.get(owner, ())):
            if waiter.unlocking is not None:
                over: ReplyFuture[None] = ReplyFuture()
                waiter.unlocking.when_settled(partial(over.resolve, None))
                await over

    def _in_use(self, owner: FileLockOwner) -> frozenset[int]:
        """Return the replicas on which a request of this owner is acquiring or releasing a lock."""
        found: frozenset[int] = frozenset()
        for waiter in self._requests.get(owner, ()):
            if waiter.waits_on is None:
                return self._all_children
            found |= waiter.kept.on(self._afr.replicas) | {waiter.waits_on}
        return found

    # --- implicit release ----------------------------------------------------------------------------------------

    def flushed(self, call: Call, fd: Fd) -> None:
        """Forget the owner's locks on a file that it has closed. A fenced replica gets no flush, but a later unlock."""
        if (fencing := self._afr.fencing).fences:
            for lock in self.held:
                if (lock.client, lock.owner, lock.fd.gfid) == (call.client, call.lk_owner, fd.gfid):
                    fencing.unlock(Answers(), list(fencing.fenced), FcntlLock(lock.fd, lock.flock), lock.call, "")
        self.held.unlocked(call.client, call.lk_owner, fd.gfid)
        if self._requests:
            self._disturb(FileLockOwner(call.client, call.lk_owner, fd.gfid), Flock(), None, self._all_children)

    def released(self, fd: Fd) -> None:
        self._users.pop(fd, None)
        self.held.released(fd)

    def disconnected(self, client: str) -> None:
        self.held.disconnected(client)

    def close(self) -> None:
        """Stop recovering locks, because the graph is shutting down."""
        self._closed = True

    # --- child events --------------------------------------------------------------------------------------------

    @property
    def _all_children(self) -> frozenset[int]:
        return frozenset(range(len(self._afr.children)))

    def child_down(self, child: int) -> None:
        """Record that a replica disconnected and dropped all its locks."""
        for slot in self._users.values():
            slot.mark_unsure({child})
        for lock in self.held:
            self._dropped_by(lock, child)

    def lacking(self) -> frozenset[int]:
        """Return the replicas, online or not, that lack one of the locks."""
        return frozenset(child for lock in self.held for child in self._all_children - lock.on)

    def lose_unless_on(self, children: Collection[int]) -> None:
        for lock in self.held:
            if self.held.holds(lock) and not lock.on.issuperset(children):
                self._lost(lock)

    def lose_all(self) -> None:
        for lock in self.held:
            if self.held.holds(lock):
                self._lost(lock)

    def changed(self, child: int) -> None:
        """Recheck the locks on a child that is a cluster, below which a brick may have disconnected or returned."""
        for slot in self._users.values():
            slot.mark_unsure({child})
        self.wake()

    def require_held(self, target: object) -> None:
        """Check the locks of a change's fd. Nothing may wait between this and sending the change.

        Raise EBADFD if a lock was lost. Raise ENOTCONN if only fenced replicas know whether one was. Such a replica may
        have restarted and dropped the lock long before its connection times out, so the others may have granted the
        lock to another client.
        """
        if not isinstance(target, Fd):
            return
        self._files.refuse_lost(target)
        fenced = self._afr.fencing.fenced
        if fenced and any(self._may_be_lost(lock.on - fenced) for lock in self.held.through(target)):
            reason = "a lock may have been lost, because the replica that holds it is unreachable"
            raise fail(errno.ENOTCONN, f"{self._afr.name}: {reason}")

    def failed_on(self, fd: Fd, children: frozenset[int]) -> None:
        """Recheck an fd and its locks after some replicas have missed a change that was made through it."""
        if (slot := self._users.get(fd)) is not None:
            slot.mark_unsure(children)
            self.wake()
        try:
            self.require_held(fd)
        except OSError as error:
            outcome_unknown(error)
            raise

    def fd_rejected_by(self, fd: Fd, child: int) -> None:
        """Record that a child reports the fd as invalid. If it is a cluster, one of its bricks may have reconnected."""
        for lock in self.held.through(fd):
            self._dropped_by(lock, child)

    def _range_dropped(self, owner: FileLockOwner, flock: Flock, child: int) -> None:
        """Record that a replica no longer has an owner's locks in a range, and start to reacquire them."""
        for lock in self.held.overlapping(*owner, flock):
            if (slot := self._users.get(lock.fd)) is not None:
                slot.mark_unsure({child})
            self._dropped_by(lock, child)
        self.wake()

    def _dropped_by(self, lock: FdLock, child: int) -> None:
        lock.on -= {child}
        if self.held.holds(lock) and self._may_be_lost(lock.on):
            self._lost(lock)

    def _may_be_lost(self, on: frozenset[int]) -> bool:
        """Return whether another client could hold a lock that its owner holds only on these replicas."""
        return not self._afr.replicas.quorum.met(on) and self._free_elsewhere(on)

    def _free_elsewhere(self, on: frozenset[int]) -> bool:
        """Return whether the other replicas are a quorum, from which another client could acquire the lock."""
        mode, others = self._afr.mode, self._all_children - on
        if mode.is_strict and len(self._all_children) == 2 and not mode.has_tiebreaker:
            return bool(others)  # rule P8a: a client with another spec may use either alone
        return self._afr.replicas.quorum.met(others)

    def _lost(self, lost: FdLock) -> None:
        """Handle a lost lock: make its fd fail from now on, and release all locks held through that fd."""
        if self._closed:
            return
        self._files.lose(lost.fd, "a lock taken through this fd was lost")
        for lock in self.held.released(lost.fd):
            self._afr.tasks.start(self._unlock(lock, lock.on | self._afr.replicas.up))

    async def _unlock(self, lock: FdLock, children: Collection[int]) -> None:
        afr, unlocks = self._afr, Answers[Any]()
        self._disturb(FileLockOwner(lock.client, lock.owner, lock.fd.gfid), lock.flock, None, children)
        afr.fencing.unlock(unlocks, children, FcntlLock(lock.fd, lock.flock), lock.call, "")
        await afr.fencing.gather(unlocks, frozenset(afr.replicas.up))

    # --- lock recovery -------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Start reacquiring locks on replicas that have returned or lack a lock that others hold."""
        self._wakeup.resolve(None)
        if self._fds_to_recover() and not self._catching_up and not self._closed:
            self._catching_up = True
            self._afr.tasks.start_daemon(self._catch_up())

    def unrecovered(self) -> frozenset[int]:
        """Return the online replicas on which a lock has yet to be reacquired."""
        locks = (lock for fd in self._fds_to_recover() for lock in self.held.through(fd))
        return frozenset(child for lock in locks for child in self._afr.replicas.up - lock.on)

    def _fds_to_recover(self) -> list[Fd]:
        """Return the fds that have locks and are not fully recovered on some online replica."""
        behind = {fd: slot for fd, slot in self._users.items() if slot.missing & self._afr.replicas.up}
        return [fd for fd in behind if self.held.through(fd)]

    async def _catch_up(self) -> None:
        """Reacquire locks, with backoff, until all online replicas hold them."""
        pause = RETRY_SECONDS
        try:
            while behind := self._fds_to_recover():
                self._wakeup, self._was_refused = ReplyFuture(), False
                for batch in batched(behind, RECOVERY_BATCH):
                    for done in [self._start_reopen(fd) for fd in batch]:
                        await done
                if self._fds_to_recover():
                    self._on_recovery()
                    if self._was_refused:
                        pause = RETRY_SECONDS
                    woken = await self._afr.seams.clock.within(pause, self._wakeup)
                    pause = RETRY_SECONDS if woken else min(2 * pause, RETRY_SECONDS_MAX)
            self._on_recovery()
        finally:
            self._catching_up = False

    def _start_reopen(self, fd: Fd) -> Awaitable[None]:
        return self._afr.tasks.start(self._files.reopen(fd, self._users[fd], again=True))

    async def reacquire(self, fd: Fd, children: frozenset[int]) -> frozenset[int]:
        """Reacquire an fd's locks on those of `children` that lack them. Return the ones that now hold them all."""
        for lock in self.held.through(fd):
            owner = FileLockOwner(lock.client, lock.owner, fd.gfid)
            await self._afr.fencing.until_decided()  # rule P8a: the lock may turn out to be lost
            await self._until_reacquired(owner)
            wanted = children - lock.on - self._in_use(owner)
            if wanted and self.held.holds(lock):
                gate = self._reacquiring[owner] = ReplyFuture()
                try:
                    await self._reacquire(lock, wanted)
                finally:
                    del self._reacquiring[owner]
                    gate.resolve(None)
        return frozenset(child for child in children if all(child in lock.on for lock in self.held.through(fd)))

    async def _reacquire(self, lock: FdLock, wanted: frozenset[int]) -> None:
        afr = self._afr
        since = list(afr.replicas.departures)
        nodes = [afr.children[child] for child in sorted(wanted - afr.fencing.fenced)]
        answers = wind(nodes, Translator.lk, lock.call, lock.fd, LockCommand.SET, lock.flock)
        outcomes = await afr.fencing.gather(answers, frozenset(afr.replicas.up), lock.on)
        granted = {afr.replicas.index[outcome.child] for outcome in outcomes if outcome.ok}
        if not self.held.holds(lock):  # released or lost meanwhile
            await self._unlock(lock, granted)
            return
        lock.on |= {child for child in granted if afr.replicas.departures[child] == since[child]}
        if all(outcome.errno != errno.EAGAIN for outcome in outcomes):
            lock.refused_at = math.inf
            return
        self._was_refused = True
        if self._free_elsewhere(lock.on):
            self._held_by_another(lock)

    def _held_by_another(self, lock: FdLock) -> None:
        """Note that another client holds the lock on a returned replica, and perhaps on a quorum.

        The lock is lost if this lasts for `GRACE_SECONDS`.
        """
        now = self._afr.seams.clock.monotonic()
        lock.refused_at = min(lock.refused_at, now)
        if now - lock.refused_at >= GRACE_SECONDS:
            self._lost(lock)
