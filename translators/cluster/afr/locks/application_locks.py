"""Applications' fcntl locks: on which children each is held, and what happens to it when children go and come.

A lock counts as held as long as no other client can have it. That is so while a quorum of children holds it, or while
the other children are no quorum.

- A child that goes forgets the lock.
- When the child comes back, the lock is taken there once more. Only then does the fd through which it was taken count
  as open there.
- If another client could get the lock first, the lock is lost, and the fd with it: every fop through the fd is EBADFD
  until it is closed.

An fd through which nothing is locked is never lost.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Awaitable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias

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

from ..replica_set import ReplicaSet
from .caller_locks import CallerLocks, Waiter
from .child_locks import FcntlLock
from .open_files import OpenFd, OpenFiles

LOCKS_MAX = 65536
FDS_AT_ONCE = 64
RETRY_SECONDS = 1.0
RETRY_SECONDS_MAX = 30.0
"""The least and the longest pause between two attempts to take locks once more, where another client holds them or the
file is not there yet."""
GRACE_SECONDS = 1.0
"""For so long another client may hold a lock of ours on a child that came back. Within this time it may be a mere
attempt, which the other client gives back at once."""

Owner: TypeAlias = tuple[str, bytes, Gfid]
"""The client, the lock owner and the object."""


class ApplicationLocks:
    """The fcntl locks that callers of one afr hold."""

    def __init__(self, afr: ReplicaSet, files: OpenFiles, callers: CallerLocks) -> None:
        self._afr = afr
        self._files = files
        files.locks = self
        self._callers = callers
        self.held = FdLocks()
        self._users: dict[Fd, OpenFd] = {}
        """The open fds through which a lock was ever asked for."""
        self._requests: dict[Owner, list[Waiter]] = {}
        """The requests of each owner that are under way."""
        self._retaking: dict[Owner, ReplyFuture[None]] = {}
        """The owners for which a lock is being taken once more; settled when that is done. For one owner, no child is
        asked for this and for a new request at the same time."""
        self._catching_up = False
        self._news: ReplyFuture[None] = ReplyFuture()
        """Settled when `_catch_up` should try again before its pause is over."""
        self._closed = False

    # --- the fop -----------------------------------------------------------------------------------------------------

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        """EAGAIN, EDEADLK and ENOLCK as from a single brick. ENOTCONN: too few children are up. EBADFD: an earlier lock
        was lost."""
        await self._files.caught_up(fd)
        if command == LockCommand.GET:
            return await self._conflicting_lock(call, fd, flock)
        slot: OpenFd | None = fd.slots.get(self._afr)
        if slot is not None:
            self._users[fd] = slot
        owner = (call.client, call.lk_owner, fd.gfid)
        if flock.type != LockType.UNLOCK:
            self._files.refuse_other_version(fd)  # else SQLite would put its cached pages into a new journal
            await self._until_given_back(owner)
        await self._until_retaken(owner)
        with self._request(fd, owner, slot) as waiter:
            if flock.type == LockType.UNLOCK:
                self.held.given_back(call.client, call.lk_owner, fd.gfid, flock)
                reply: Locked = await self._callers.give_back(call, FcntlLock(fd, flock), "")
                return reply
            return await self._take(call, fd, slot, command == LockCommand.WAIT, flock, waiter)

    async def _conflicting_lock(self, call: Call, fd: Fd, flock: Flock) -> Locked:
        """The lock that is in the way, as any child tells it: a child that has just come back may not know it yet."""
        outcomes = await self._afr.laggards.fan_out(Translator.lk, call, fd, LockCommand.GET, flock)
        reply = self._afr.copies.quorum_reply(outcomes)
        found = [each.value for each in outcomes if each.value is not None and each.value.flock.type != LockType.UNLOCK]
        return found[0] if found else reply

    async def _take(self, call: Call, fd: Fd, slot: OpenFd | None, wait: bool, flock: Flock, waiter: Waiter) -> Locked:
        """Take a lock on all children. Give it back if the fd was closed or lost meanwhile, or if too few children hold
        it."""
        afr = self._afr
        if len(self.held) >= LOCKS_MAX:
            raise fail(errno.ENOLCK, f"{afr.name}: {LOCKS_MAX} locks are held")
        lock = FcntlLock(fd, flock, partial(self.held.kept, call.client, call.lk_owner, fd.gfid, flock))
        granted = await self._callers.hold(call, lock, "", wait, waiter)
        on = granted.on(afr.copies)
        here = fd.slots.get(afr) is slot
        if not here or (slot is not None and slot.lost) or not afr.copies.quorum.met(on):
            self.held.given_back(call.client, call.lk_owner, fd.gfid, flock)
            await self._callers.give_back(call, FcntlLock(fd, flock), "")
            self._files.refuse_lost(fd)
            raise fail(errno.ENOTCONN if here else errno.EBADF, fd.gfid)
        self.held.taken(call, call.lk_owner, fd, flock, on)
        if slot is not None:
            slot.doubt(self._all_children - on)
        return granted.reply  # type: ignore[no-any-return]

    async def _until_retaken(self, owner: Owner) -> None:
        """Return when no lock of this owner is being taken once more."""
        while owner in self._retaking:
            await self._retaking[owner]

    async def _after_wait(self, fd: Fd, owner: Owner) -> None:
        """Called when a request has waited on one child, before the next child is asked: children may have gone and
        come back during the wait."""
        await self._files.caught_up(fd)
        await self._until_retaken(owner)

    @contextmanager
    def _request(self, fd: Fd, owner: Owner, slot: OpenFd | None) -> Iterator[Waiter]:
        """While the context lasts, a request of this owner is under way; after a cancellation, until everything is
        given back."""
        waiter = Waiter(after_wait=partial(self._after_wait, fd, owner))
        self._requests.setdefault(owner, []).append(waiter)
        try:
            yield waiter
        finally:
            if waiter.giving_back is None:
                self._request_over(owner, waiter)
            else:
                waiter.giving_back.when_settled(partial(self._request_over, owner, waiter))
            if slot is not None and slot.missing & self._afr.copies.up:
                self.wake()

    def _request_over(self, owner: Owner, waiter: Waiter) -> None:
        self._requests[owner].remove(waiter)
        if not self._requests[owner]:
            del self._requests[owner]

    async def _until_given_back(self, owner: Owner) -> None:
        """Return when cancelled requests of this owner are given back. Otherwise a new lock could be given back with
        them."""
        for waiter in list(self._requests.get(owner, ())):
            if waiter.giving_back is not None:
                over: ReplyFuture[None] = ReplyFuture()
                waiter.giving_back.when_settled(partial(over.resolve, None))
                await over

    def _in_use(self, owner: Owner) -> frozenset[int]:
        """The children where a request of this owner is taking or returning a lock."""
        found: frozenset[int] = frozenset()
        for waiter in self._requests.get(owner, ()):
            if waiter.waits_on is None:
                return self._all_children
            found |= waiter.kept.on(self._afr.copies) | {waiter.waits_on}
        return found

    # --- what gives locks back -----------------------------------------------------------------------------------

    def flushed(self, call: Call, fd: Fd) -> None:
        """The owner has closed the file, and holds no lock of it any more."""
        self.held.given_back(call.client, call.lk_owner, fd.gfid)

    def released(self, fd: Fd) -> None:
        self._users.pop(fd, None)
        self.held.released(fd)

    def disconnected(self, client: str) -> None:
        self.held.disconnected(client)

    def close(self) -> None:
        """The graph is about to stop."""
        self._closed = True

    # --- children that go and come -------------------------------------------------------------------------------

    @property
    def _all_children(self) -> frozenset[int]:
        return frozenset(range(len(self._afr.children)))

    def went(self, child: int) -> None:
        """A child is gone, and has forgotten all locks."""
        for slot in self._users.values():
            slot.doubt({child})
        for lock in self.held:
            self._forgotten_by(lock, child)

    def changed(self, child: int) -> None:
        """Below a child that is a cluster, something may have gone or come back."""
        for slot in self._users.values():
            slot.doubt({child})
        self.wake()

    def failed_on(self, fd: Fd, children: frozenset[int]) -> None:
        """These children missed a change that was made through the fd. Perhaps the fd is no longer good there.

        EBADFD: a lock was lost. ENOTCONN: only fenced children know whether a lock was lost. Such a child may have been
        restarted, and have forgotten the lock, long before its connection is cut. Then the other children may have
        given the lock to another client.
        """
        slot = self._users.get(fd)
        if slot is not None:
            slot.doubt(children)
            self.wake()
            self._files.refuse_lost(fd)
        if any(self._may_be_lost(lock.on - self._afr.laggards.fenced) for lock in self.held.through(fd)):
            raise outcome_unknown(
                fail(errno.ENOTCONN, f"{self._afr.name}: a lock may be lost: the child that knows does not answer")
            )

    def bad_on(self, fd: Fd, child: int) -> None:
        """The child itself says that the fd is not good there. If it is a cluster, one of its own children may have
        gone and come back."""
        for lock in self.held.through(fd):
            self._forgotten_by(lock, child)

    def _forgotten_by(self, lock: FdLock, child: int) -> None:
        lock.on -= {child}
        if self.held.holds(lock) and self._may_be_lost(lock.on):
            self._lost(lock)

    def _may_be_lost(self, on: frozenset[int]) -> bool:
        """True if another client could have the lock, given that only these children hold it for its owner."""
        return not self._afr.copies.quorum.met(on) and self._free_elsewhere(on)

    def _free_elsewhere(self, on: frozenset[int]) -> bool:
        """True if the other children are a quorum: another client could get the lock from them."""
        return self._afr.copies.quorum.met(self._all_children - on)

    def _lost(self, lost: FdLock) -> None:
        """A lock is lost. So its fd fails from now on, and all that was locked through the fd is given back."""
        if self._closed:
            return
        slot: OpenFd | None = lost.fd.slots.get(self._afr)
        if slot is not None:
            slot.lost = True
        for lock in self.held.released(lost.fd):
            self._afr.tasks.start(self._unlock(lock, lock.on))

    async def _unlock(self, lock: FdLock, children: Collection[int]) -> None:
        afr, unlocks = self._afr, Answers[Any]()
        afr.laggards.give(unlocks, children, FcntlLock(lock.fd, lock.flock), lock.call, "")
        await afr.laggards.gather(unlocks, frozenset(afr.copies.up))

    # --- taking locks once more ----------------------------------------------------------------------------------

    def wake(self) -> None:
        """A child has come back, or does not hold a lock that others hold: take the locks there once more."""
        self._news.resolve(None)
        if self._fds_behind() and not self._catching_up and not self._closed:
            self._catching_up = True
            self._afr.tasks.start_daemon(self._catch_up())

    def _fds_behind(self) -> list[Fd]:
        """The fds with locks that some child that is up does not hold."""
        behind = {fd: slot for fd, slot in self._users.items() if slot.missing & self._afr.copies.up}
        return [fd for fd in behind if self.held.through(fd)]

    async def _catch_up(self) -> None:
        """Take locks once more, until all children that are up hold them."""
        pause = RETRY_SECONDS
        try:
            while behind := self._fds_behind():
                self._news = ReplyFuture()
                for first in range(0, len(behind), FDS_AT_ONCE):
                    for done in [self._start_following(fd) for fd in behind[first : first + FDS_AT_ONCE]]:
                        await done
                if self._fds_behind():
                    heard = await self._afr.seams.clock.within(pause, self._news)
                    pause = RETRY_SECONDS if heard else min(2 * pause, RETRY_SECONDS_MAX)
        finally:
            self._catching_up = False

    def _start_following(self, fd: Fd) -> Awaitable[None]:
        return self._afr.tasks.start(self._files.follow(fd, self._users[fd], again=True))

    async def retake(self, fd: Fd, children: frozenset[int]) -> frozenset[int]:
        """Take all locks of this fd on children that do not hold them. Returns the children that hold them all now."""
        for lock in self.held.through(fd):
            owner = (lock.client, lock.owner, fd.gfid)
            await self._until_retaken(owner)
            wanted = children - lock.on - self._in_use(owner)
            if wanted and self.held.holds(lock):
                gate = self._retaking[owner] = ReplyFuture()
                try:
                    await self._retake(lock, wanted)
                finally:
                    del self._retaking[owner]
                    gate.resolve(None)
        return frozenset(child for child in children if all(child in lock.on for lock in self.held.through(fd)))

    async def _retake(self, lock: FdLock, wanted: frozenset[int]) -> None:
        afr = self._afr
        since = list(afr.copies.departures)
        nodes = [afr.children[child] for child in sorted(wanted - afr.laggards.fenced)]
        answers = wind(nodes, Translator.lk, lock.call, lock.fd, LockCommand.SET, lock.flock)
        outcomes = await afr.laggards.gather(answers, frozenset(afr.copies.up), lock.on)
        granted = {afr.copies.index[outcome.child] for outcome in outcomes if outcome.ok}
        if not self.held.holds(lock):  # given back meanwhile, or lost
            await self._unlock(lock, granted)
            return
        lock.on |= {child for child in granted if afr.copies.departures[child] == since[child]}
        if all(outcome.errno != errno.EAGAIN for outcome in outcomes):
            lock.refused_at = math.inf
        elif self._free_elsewhere(lock.on):
            self._held_by_another(lock)

    def _held_by_another(self, lock: FdLock) -> None:
        """Another client holds the lock on a child that came back, and may hold it on a quorum. After `GRACE_SECONDS`
        the lock is lost."""
        now = self._afr.seams.clock.monotonic()
        lock.refused_at = min(lock.refused_at, now)
        if now - lock.refused_at >= GRACE_SECONDS:
            self._lost(lock)
