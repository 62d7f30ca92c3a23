"""The distribute's own locks, and the inode locks that it forwards for its callers.

Multi-step operations take the same locks, on the same children, as GlusterFS clients do.
"""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import NamedTuple

from attrs import define, field, frozen

from volgraph.graph import (
    Acknowledged,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    Translator,
    fail,
    host,
    is_outcome_unknown,
)
from volgraph.graph.errors import ABSENT

from .members import Children

LAYOUT_DOMAIN = "dht.layout.heal"
"""The domain of directory locks: exclusive to write the layout, shared to change entries in the directory."""
NAME_DOMAIN = "dht.entry.sync"
FILE_DOMAIN = "dht.file.migrate"
"""The domain of file locks. Holding one keeps the file from migrating."""

holds_locks: ContextVar[bool] = ContextVar("holds_locks", default=False)
"""Whether the current task holds locks. If so, its callees must not wait for a lock: it may be one of them."""

UNLOCKS_MAX = 3
"""Maximum attempts to unlock. A leaked lock would block all other clients until this one exits."""
GONE = frozenset((errno.ENOTCONN, errno.EINVAL))
"""Errors that mean the lock is already gone: the connection was lost, or the child has released it."""


@frozen
class Lock:
    """A lock on one child, on an object or on one name in a directory."""

    child: Translator
    domain: str
    gfid: Gfid
    name: bytes | None = None
    type: LockType = LockType.WRITE

    async def take(self, call: Call, wait: bool) -> None:
        """Acquire the lock. Unless `wait` is true, raise EAGAIN if another client holds it.

        A request whose reply is lost may have been granted, so it is followed by an unlock.
        """
        try:
            if self.name is not None:
                how = EntryLockCommand.LOCK if wait else EntryLockCommand.TRY
                await self.child.entrylk(call, self.domain, Loc(self.gfid), self.name, how, self.type)
            else:
                command = LockCommand.WAIT if wait else LockCommand.SET
                await self.child.inodelk(call, self.domain, Loc(self.gfid), command, Flock(self.type))
        except OSError as error:
            if is_outcome_unknown(error):
                await _unlocked(call, self)
            raise

    async def release(self, call: Call) -> None:
        if self.name is not None:
            unlock = EntryLockCommand.UNLOCK
            await self.child.entrylk(call, self.domain, Loc(self.gfid), self.name, unlock, self.type)
        else:
            await self.child.inodelk(call, self.domain, Loc(self.gfid), LockCommand.SET, Flock(LockType.UNLOCK))


def name_locks(child: Translator, directory: Gfid, name: bytes) -> tuple[Lock, Lock]:
    """Return the locks for changing the entry `name` in `directory`. `child` is the hashed child of the name."""
    return (
        Lock(child, LAYOUT_DOMAIN, directory, type=LockType.READ),
        Lock(child, NAME_DOMAIN, directory, name),
    )


def layout_lock(child: Translator, directory: Gfid) -> Lock:
    return Lock(child, LAYOUT_DOMAIN, directory)


def file_lock(child: Translator, gfid: Gfid) -> Lock:
    return Lock(child, FILE_DOMAIN, gfid)


@asynccontextmanager
async def locked(children: Children, *locks: Lock, wait: bool = True) -> AsyncIterator[None]:
    """Hold all these locks. Must run in the graph's tasks, as a cancelled caller would leak them.

    All locks are tried concurrently, without blocking. If another client holds one, all are released, and the next
    attempt waits for that one alone before it tries the rest. So two clients never deadlock, in whatever order the
    other one locks. Unless `wait` is true, EAGAIN is raised instead of waiting.

    The context exits only once the locks are released. A caller that continued earlier could block its event loop, by
    computing or by waiting for another process, before the unlocks are sent. That process would then wait for the
    locks.
    """
    call, order, held = children.own_call(), list(dict.fromkeys(locks)), list[Lock]()
    first = order[0] if wait and len(order) == 1 else None
    before = holds_locks.set(True)
    try:
        while len(held) < len(order):
            if first is not None:
                await first.take(call, wait=True)
                held.append(first)
            first = await _try_locks(children, call, [lock for lock in order if lock is not first], held)
            if first is not None:
                if not wait:
                    raise fail(errno.EAGAIN, host.fsdecode(first.name or b""))
                await _release(children, call, held)
        yield
    finally:
        holds_locks.reset(before)
        await _release(children, call, held)


async def _try_locks(children: Children, call: Call, locks: list[Lock], held: list[Lock]) -> Lock | None:
    """Take the free locks and add them to `held`. Return the first lock that another client holds, or None."""
    refused: list[tuple[Lock, Exception]] = []
    asked = [children.tasks.start(lock.take(call, wait=False)) for lock in locks]
    for lock, answer in zip(locks, asked, strict=True):
        try:
            await answer
            held.append(lock)
        except Exception as error:  # even for a bug, the other locks must be in `held` before it is raised
            refused.append((lock, error))
    for _, why in refused:
        if not isinstance(why, OSError) or why.errno != errno.EAGAIN:
            raise why
    return refused[0][0] if refused else None


async def _release(children: Children, call: Call, held: list[Lock]) -> None:
    asked = [children.tasks.start(_unlocked(call, lock)) for lock in held]
    held.clear()
    for answer in asked:
        await answer


async def _unlocked(call: Call, lock: Lock) -> None:
    for _ in range(UNLOCKS_MAX):
        try:
            await lock.release(call)
            break
        except OSError as error:
            if error.errno in GONE:
                break


# --- inode locks of callers -------------------------------------------------------------------------------------------
# Track the inode locks of callers, such as a mirror above, to release each on the child that granted it.
#
# A lock does not migrate with its file. One left on the old child would block the rebalance forever, as a GlusterFS
# brick does not remove a locked file.


class LockHolder(NamedTuple):
    """The owner of inode locks on one object, in one domain."""

    client: str
    lk_owner: bytes
    domain: str
    gfid: Gfid


class LockedRange(NamedTuple):
    """A range that is locked, or requested, on one child."""

    child: Translator
    start: int
    length: int


@define(eq=False)
class InnerLocks:
    _taken: dict[LockHolder, list[LockedRange]] = field(factory=dict)

    async def take(
        self, child: Translator, call: Call, domain: str, at: Loc, command: LockCommand, flock: Flock
    ) -> Acknowledged:
        """Take a lock on `child`. It is recorded before it is granted, as an unlock may cancel a pending request."""
        owner = LockHolder(call.client, call.lk_owner, domain, at.gfid)
        taken = LockedRange(child, flock.start, flock.length)
        self._taken.setdefault(owner, []).append(taken)
        try:
            return await child.inodelk(call, domain, at, command, flock)
        except OSError:
            if taken in (left := self._taken.get(owner, [])):
                left.remove(taken)
                self._keep(owner, left)
            raise

    async def release(self, call: Call, domain: str, at: Loc | Fd, command: LockCommand, flock: Flock) -> bool:
        """Release locks on the children that granted them. Return False if none is recorded for this owner."""
        owner = LockHolder(call.client, call.lk_owner, domain, at.gfid)
        held = self._taken.get(owner, [])
        covered = [each for each in held if _covers(flock, each.start, each.length)]
        self._keep(owner, [each for each in held if each not in covered])
        errors = list[OSError]()
        for child in dict.fromkeys(each.child for each in covered or held):
            try:
                await _unlock_inode(child, call, domain, at, command, flock)
            except OSError as error:
                errors += [] if error.errno in ABSENT else [error]  # if absent, the lock went with the file
        if errors:
            raise errors[0]
        return bool(held)

    def disconnected(self, client: str) -> None:
        self._taken = {owner: taken for owner, taken in self._taken.items() if owner.client != client}

    def _keep(self, owner: LockHolder, taken: list[LockedRange]) -> None:
        if taken:
            self._taken[owner] = taken
        else:
            self._taken.pop(owner, None)


async def _unlock_inode(
    child: Translator, call: Call, domain: str, at: Loc | Fd, command: LockCommand, flock: Flock
) -> None:
    """Unlock by gfid, or through the fd if the file was unlinked while it was locked."""
    try:
        await child.inodelk(call, domain, Loc(at.gfid), command, flock)
    except OSError as error:
        if error.errno not in ABSENT or not isinstance(at, Fd):
            raise
        await child.finodelk(call, domain, at, command, flock)


def _covers(unlock: Flock, start: int, length: int) -> bool:
    """Return whether `unlock` covers the range. A length of 0 means to the end of the file."""
    return unlock.start <= start and (not unlock.length or 0 < length <= unlock.start + unlock.length - start)
