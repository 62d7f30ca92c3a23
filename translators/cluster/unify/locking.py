"""Entry locks on the namespace, which serialize entry operations.

With exclusive access the locks are kept in memory and cost no fop.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

from volgraph.graph import ROOT_LOC, EntryLockCommand, Loc, LockType

from .leases import surely_unlock
from .members import Members
from .own_locks import Name


def locked(members: Members, locs: tuple[Loc, ...]) -> AbstractAsyncContextManager[None]:
    """Return a context manager that locks these names. They are locked in sorted order to avoid deadlock."""
    names = [(loc.parent, loc.name) for loc in locs]
    in_order = names if len(names) == 1 else sorted(set(names))
    return (_LockedHere if members.is_alone else _LockedForAll)(members, in_order)


# These are classes because every entry operation uses them, and a generator-based context manager costs twice as much.


class _LockedForAll:
    """Entry locks on the namespace. The domain is the unify's name, so all clients must use the same name for it."""

    __slots__ = ("_call", "_held", "_members", "_names")

    def __init__(self, members: Members, names: Iterable[Name]) -> None:
        self._members, self._names, self._call = members, names, members.own_call()
        self._held: list[Name] = []

    async def __aenter__(self) -> None:
        try:
            for name in self._names:
                await self._entrylk(name, EntryLockCommand.LOCK)
                self._held.append(name)
        except BaseException:
            await self._unlock()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self._unlock()

    async def _unlock(self) -> None:
        for name in reversed(self._held):
            await surely_unlock(self._members.unify, partial(self._entrylk, name, EntryLockCommand.UNLOCK))

    def _entrylk(self, name: Name, command: EntryLockCommand) -> Awaitable[object]:
        members = self._members
        return members.namespace.entrylk(self._call, members.name, Loc(name[0]), name[1], command, LockType.WRITE)


class _LockedHere:
    __slots__ = ("_held", "_locks", "_names")

    def __init__(self, members: Members, names: Iterable[Name]) -> None:
        self._locks, self._names = members.own_locks, names
        self._held: list[Name] = []

    async def __aenter__(self) -> None:
        try:
            for name in self._names:
                if not self._locks.take_if_free(name):
                    await self._locks.wait_for(name)
                self._held.append(name)
        except BaseException:
            self._unlock()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._unlock()

    def _unlock(self) -> None:
        for name in self._held:
            self._locks.give(name)


@asynccontextmanager
async def list_locked(members: Members) -> AsyncIterator[None]:
    """Lock the membership data on the root of the namespace against changes by other clients."""
    call, domain = members.own_call(), f"{members.name}:disks"

    async def entrylk(command: EntryLockCommand) -> None:
        await members.namespace.entrylk(call, domain, ROOT_LOC, None, command, LockType.WRITE)

    await entrylk(EntryLockCommand.LOCK)
    try:
        yield
    finally:
        with suppress(OSError):  # a namespace that went down has dropped its locks
            await entrylk(EntryLockCommand.UNLOCK)
