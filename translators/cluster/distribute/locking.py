"""Locks around changes that take several steps: the same, on the same children, as GlusterFS's clients take them."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

from volgraph.graph import (
    Call,
    EntryLockCommand,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    Translator,
    fail,
)
from volgraph.graph.lazy_attrs import frozen

from .children import Children

LAYOUT_DOMAIN = "dht.layout.heal"
"""Locks of a directory: whoever writes its layout has it alone, whoever changes directories in it shares it."""
NAME_DOMAIN = "dht.entry.sync"
FILE_DOMAIN = "dht.file.migrate"
"""Whoever has this lock of a file keeps it from being moved to another child."""

holds_locks: ContextVar[bool] = ContextVar("holds_locks", default=False)
"""Whether this task has locks. Then what it calls must not wait for any: it may be one of these."""

UNLOCKS_MAX = 3
"""How often a child is asked to take a lock back. Otherwise all clients would wait for it until this one ends."""
GONE = frozenset((errno.ENOTCONN, errno.EINVAL))
"""The child has forgotten the lock, as the connection was lost, or it has taken the lock back already."""


@frozen
class Lock:
    """A lock on one child, of an object or of one name in a directory."""

    child: Translator
    domain: str
    gfid: Gfid
    name: bytes | None = None
    type: LockType = LockType.WRITE

    async def take(self, call: Call, wait: bool) -> None:
        """EAGAIN: another client has it."""
        if self.name is not None:
            how = EntryLockCommand.LOCK if wait else EntryLockCommand.TRY
            await self.child.entrylk(call, self.domain, Loc(self.gfid), self.name, how, self.type)
        else:
            command = LockCommand.WAIT if wait else LockCommand.SET
            await self.child.inodelk(call, self.domain, Loc(self.gfid), command, Flock(self.type))

    async def give_back(self, call: Call) -> None:
        if self.name is not None:
            unlock = EntryLockCommand.UNLOCK
            await self.child.entrylk(call, self.domain, Loc(self.gfid), self.name, unlock, self.type)
        else:
            await self.child.inodelk(call, self.domain, Loc(self.gfid), LockCommand.SET, Flock(LockType.UNLOCK))


def name_locks(child: Translator, directory: Gfid, name: bytes) -> tuple[Lock, Lock]:
    """For a change of a directory's name. `child` is the one to which the name is hashed."""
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
    """Hold all of these. To be used in the graph's tasks: a cancelled caller would leave locks.

    All are asked for at once, and none is waited for. If another client has one, all are given back, and that one comes
    first: only it is waited for. So two clients never wait for each other, whatever the order in which the other one
    takes them. EAGAIN, unless the caller waits: another client has one of them.

    The context ends only when the locks are gone. A caller that went on earlier could stop its event loop, by computing
    or by waiting for another program, before the unlocks have left. That program would then wait for the locks.
    """
    call, order, held = children.own_call(), list(dict.fromkeys(locks)), list[Lock]()
    first = order[0] if wait and len(order) == 1 else None
    before = holds_locks.set(True)
    try:
        while len(held) < len(order):
            if first is not None:
                await first.take(call, wait=True)
                held.append(first)
            first = await _take_at_once(children, call, [lock for lock in order if lock is not first], held)
            if first is not None:
                if not wait:
                    raise fail(errno.EAGAIN, os.fsdecode(first.name or b""))
                await _give_back(children, call, held)
        yield
    finally:
        holds_locks.reset(before)
        await _give_back(children, call, held)


async def _take_at_once(children: Children, call: Call, locks: list[Lock], held: list[Lock]) -> Lock | None:
    """Take the locks that are free, and add them to `held`. Returns the first one that another client has, or None."""
    refused: list[tuple[Lock, Exception]] = []
    asked = [children.tasks.start(lock.take(call, wait=False)) for lock in locks]
    for lock, answer in zip(locks, asked, strict=True):
        try:
            await answer
            held.append(lock)
        except Exception as error:  # also a bug: the other locks must be in `held` before it is raised
            refused.append((lock, error))
    for _, why in refused:
        if not isinstance(why, OSError) or why.errno != errno.EAGAIN:
            raise why
    return refused[0][0] if refused else None


async def _give_back(children: Children, call: Call, held: list[Lock]) -> None:
    asked = [children.tasks.start(_unlocked(call, lock)) for lock in held]
    held.clear()
    for answer in asked:
        await answer


async def _unlocked(call: Call, lock: Lock) -> None:
    for _ in range(UNLOCKS_MAX):
        try:
            await lock.give_back(call)
            break
        except OSError as error:
            if error.errno in GONE:
                break
