"""Route a fop on the data, xattrs or locks of one object to the node that has them.

While this client holds the lease on a child (see `Leases`), the cached locations of files on that child are valid.
Otherwise files may be migrating, so each call locks its file and asks the namespace where the file is. An fd that was
opened before a migration is reopened.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from volgraph.graph import (
    Call,
    Data,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    ReadyReply,
    Translator,
    fail,
)
from volgraph.graph.lazy_attrs import define

from .holders import found_at
from .intents import Intent
from .labels import MOVED_KEY, Label
from .leases import Lease, surely_unlock
from .looking import look_at_disks
from .members import Members
from .verdict import ABSENT

R = TypeVar("R")
Wind = Callable[[Translator, Loc], Awaitable[R]]
"""Calls a fop on the node that has the object."""

ATTEMPTS_MAX = 16
"""How often a call follows a file that keeps migrating, before it fails with EBUSY."""

FOR_REOPENING = ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC)


@define(eq=False)
class Opened:
    """The unify's state for an open fd."""

    lease: Lease
    """Its `place` is the node on which the fd is open."""
    readv: Callable[..., Awaitable[Data]]
    """The bound `readv` of that node, cached to save an attribute lookup on every read."""
    flags: int = os.O_RDWR
    noted: bool = False
    """The file is already in `Members.written`, so the next write need not add it."""


def opened(members: Members, fd: Fd, flags: int, place: Translator, since: int) -> None:
    """Record where an fd is open. `since` is the number of the newest lease when the search for the file began."""
    opened_under(members, fd, flags, members.leases.known_since(place, since) or Lease(place, held=False))


def opened_under(members: Members, fd: Fd, flags: int, lease: Lease) -> None:
    members.open_files.setdefault(fd.gfid, set()).add(fd)
    fd.slots[members.unify] = Opened(lease, lease.place.readv, flags)


def closed(members: Members, fd: Fd) -> None:
    if (fds := members.open_files.get(fd.gfid)) is not None:
        fds.discard(fd)
        if not fds:
            del members.open_files[fd.gfid]


def flushed(members: Members, gfid: Gfid) -> None:
    """Mark a file as clean just before its label is written. A later write through any fd marks it dirty again."""
    members.written.discard(gfid)
    for fd in members.open_files.get(gfid, ()):
        fd.slots[members.unify].noted = False


def at_loc(members: Members, call: Call, loc: Loc, wind: Wind[R]) -> Awaitable[R]:
    return _at(members, call, loc, members.known_lease(loc.gfid), wind)


def at_fd(members: Members, call: Call, fd: Fd, wind: Wind[R]) -> Awaitable[R]:
    return _at(members, call, fd, _lease_of(members, fd), wind)


def _lease_of(members: Members, fd: Fd) -> Lease | None:
    state: Opened | None = fd.slots.get(members.unify)
    return members.known_lease(fd.gfid) if state is None else state.lease


def _at(members: Members, call: Call, target: Loc | Fd, lease: Lease | None, wind: Wind[R]) -> Awaitable[R]:
    if lease is None or not lease.held:
        return _search(members, call, target, wind)
    answer = wind(lease.place, Loc(target.gfid))
    if isinstance(answer, ReadyReply):
        return answer
    return lease.counted(answer, lambda: _search(members, call, target, wind))


async def _search(members: Members, call: Call, target: Loc | Fd, wind: Wind[R]) -> R:
    """Locate the object, and call the fop there."""
    await look_at_disks(members)
    for _ in range(ATTEMPTS_MAX):
        since = members.leases.number
        try:
            found = await found_at(members, call, Loc(target.gfid) if isinstance(target, Fd) else target)
        except OSError as error:
            if not isinstance(target, Fd) or error.errno not in ABSENT:
                raise
            return await _at_removed(members, target, wind)
        if found.trouble is not None:
            raise found.trouble
        place, gfid = found.holder or members.namespace, found.gfid
        lease = members.leases.known_since(place, since)
        try:
            if lease is not None:
                if isinstance(target, Fd):
                    await _follow(members, target, place, since)
                return await lease.counted(wind(place, Loc(gfid)), _raise_moved)
            if not await members.leases.take(place):  # with a new lease, look the file up again under it
                return await members.tasks.start(_with_lock(members, target, gfid, place, found.label, wind))
        except _Moved:
            continue
    raise fail(errno.EBUSY, f"{members.name}: the file is being moved again and again; try again")


class _Moved(Exception):
    """The file has migrated since it was located."""


async def _raise_moved() -> Any:
    raise _Moved


async def _with_lock(
    members: Members, target: Loc | Fd, gfid: Gfid, place: Translator, label: Label | None, wind: Wind[R]
) -> R:
    """Call the fop under a lock that prevents migration. Runs to completion even if the caller is cancelled."""
    owner = members.own_call()

    async def lock(command: LockCommand, type: LockType) -> None:
        await place.inodelk(owner, members.leases.domain, Loc(gfid), command, Flock(type))

    try:
        await lock(LockCommand.WAIT, LockType.READ)
    except OSError as error:
        raise _Moved if error.errno in ABSENT else error from None
    try:
        asked = members.own_call({members.keys.label: 0, members.keys.intent: 0})
        entry = await members.namespace.lookup(asked, Loc(gfid))
        intent, now = (entry.xdata or {}).get(members.keys.intent), Label.of(members, entry)
        if (intent and Intent.decode(bytes(intent)).disks) or (now and now.disk) != (label and label.disk):
            raise _Moved
        if isinstance(target, Fd):
            await _follow(members, target, place, members.leases.number)
        return await wind(place, Loc(gfid))
    finally:
        await surely_unlock(members.unify, lambda: lock(LockCommand.SET, LockType.UNLOCK))


async def _follow(members: Members, fd: Fd, place: Translator, since: int) -> None:
    """Reopen `fd` on `place` if it is open on another node, or on the old copy of a migrated file."""
    state: Opened | None = fd.slots.get(members.unify)
    if state is None:
        return
    if state.lease.place is not place or await _has_moved(members, fd, place):
        state.lease.place.release(fd)
        await place.open(members.own_call(), Loc(fd.gfid), state.flags & FOR_REOPENING, fd)
    opened(members, fd, state.flags, place, since)


async def _has_moved(members: Members, fd: Fd, place: Translator) -> bool:
    """Return whether the fd is open on the old copy of a migrated file, which has no names but carries `MOVED_KEY`."""
    try:
        await place.fgetxattr(members.own_call(), fd, MOVED_KEY)
    except OSError as error:
        if error.errno == errno.ENODATA:
            return False
        raise
    return True


async def follow_open_files(members: Members, gfid: Gfid) -> None:
    """Reopen this client's fds of a file at its current location, before one of its names is removed.

    That name may be the last one, after which the fds could no longer find the file.
    """
    for fd in list(members.open_files.get(gfid, ())):
        state: Opened | None = fd.slots.get(members.unify)
        if state is not None and not state.lease.held:
            with suppress(OSError):
                await at_fd(members, members.own_call(), fd, lambda place, _: ReadyReply(None))


async def _at_removed(members: Members, fd: Fd, wind: Wind[R]) -> R:
    """Call the fop on an unlinked file, which exists only where it is open.

    Raise ESTALE if the file migrated before another client removed it, as this fd would see stale data.
    """
    state: Opened | None = fd.slots.get(members.unify)
    if state is None:
        raise fail(errno.ESTALE, fd.gfid.text)
    place = state.lease.place
    if not state.lease.held:
        if await _has_moved(members, fd, place):
            raise fail(errno.ESTALE, f"{fd.gfid.text} was moved to another disk, and removed there")
        state.lease = Lease(place)  # an unlinked file is never migrated
    return await wind(place, Loc(fd.gfid))


# --- blocking lock requests -------------------------------------------------------------------------------------------


def wait_for_lock(
    members: Members, call: Call, target: Loc | Fd, wind: Wind[R], undo: Callable[[Translator], Awaitable[object]]
) -> Awaitable[R]:
    """Request a lock that another client may hold for long. `undo` releases it.

    The request is not counted as in flight, as a migration would have to wait for it. So the file may have migrated by
    the time the lock is granted. The lock is then requested again at the new location.
    """
    lease = _lease_of(members, target) if isinstance(target, Fd) else members.known_lease(target.gfid)
    if lease is None or not lease.held:
        return _wait_for_lock(members, call, target, wind, undo)
    answer = wind(lease.place, Loc(target.gfid))
    if isinstance(answer, ReadyReply):
        return answer
    return _wait_for_lock(members, call, target, wind, undo, answer, lease)


async def _wait_for_lock(
    members: Members,
    call: Call,
    target: Loc | Fd,
    wind: Wind[R],
    undo: Callable[[Translator], Awaitable[object]],
    answer: Awaitable[R] | None = None,
    asked: Lease | None = None,
) -> R:
    for _ in range(ATTEMPTS_MAX):
        if answer is None or asked is None:
            asked = await _place(members, call, target)
            answer = wind(asked.place, Loc(target.gfid))
        reply = await answer
        if asked.held or (await _place(members, call, target)).place is asked.place:
            return reply
        with suppress(OSError):
            await undo(asked.place)
        answer = None
    raise fail(errno.EBUSY, f"{members.name}: the file is being moved again and again; try again")


def _place(members: Members, call: Call, target: Loc | Fd) -> Awaitable[Lease]:
    """Locate the object. If `target` is an fd, it is open at that location afterwards."""

    def told(place: Translator, _: Loc) -> ReadyReply[Lease]:
        return ReadyReply(Lease(place, held=False))

    return at_fd(members, call, target, told) if isinstance(target, Fd) else at_loc(members, call, target, told)
