"""Route a fop on a file's data, attributes or locks to the child that has the file, even during migration.

GlusterFS migrates files while clients use them. The mode in a reply reveals this. If the file has become a link file,
the call is repeated on the child that it points to. If the file is being copied, a change is repeated on the target. An
open file is opened there as well.

While any client has the file open on the old child, the link file remains there without a name. A GlusterFS brick then
returns ENOENT for calls by gfid, but serves each fd from whatever was written to the link file.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import attrs
from attrs import define

from volgraph.graph import (
    Acknowledged,
    Buffer,
    Call,
    Changed,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    Locked,
    LockType,
    NewAttributes,
    State,
    Translator,
    Written,
    fail,
    host,
    write_in_full,
)
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.common.cluster import has_link_mode

from .layout import COPIED_MODE, LINKTO_KEY, has_migrating_mode, without_migrating_mode
from .lookup import Found, found_by_gfid, place_of
from .members import Children, as_root

log = get_logger("distribute")

type Wind[R] = Callable[[Translator, Call], Awaitable[R]]
"""Calls a fop on the child that has the file."""

ATTEMPTS_MAX = 8
"""How often a call follows a file that keeps migrating, before it fails with EBUSY."""

FOR_REOPENING = ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC | os.O_APPEND)
"""The flags to keep when reopening. O_APPEND is passed per write, as a migration target needs a fixed offset."""

MAY_HAVE_MOVED = frozenset((errno.ENOENT, errno.ESTALE, errno.EACCES))
"""The errors from a child that a file has left. EACCES: an ordinary user may not open a link file."""

PROTECT_KEY = "trusted.glusterfs.protect.writes"
"""An xdata key for writes to a migration target.

Such a write aborts the migration if the copying would overwrite the new data with old data. GlusterFS then leaves the
file where it was.
"""

TRUSTED_SECONDS = 1.0
"""How long locks on an open file go to its last known child before the location is checked again."""

WITH_ATTRIBUTES = ("iatt", "post", "pre")


@define(eq=False)
class Opened:
    """The children on which an fd is open."""

    place: Translator
    """The child that has the file, as far as is known."""
    flags: int
    on: set[Translator]
    left: tuple[Translator, ...] = ()
    """The children on which the fd now refers to a link file. A file that migrates back to one is a new inode there."""
    trusted_until: float = 0.0

    def leave(self, child: Translator) -> None:
        if child not in self.left:
            self.left += (child,)


def opened(children: Children, fd: Fd, flags: int, place: Translator) -> None:
    fd.slots[children.node] = Opened(place, flags, {place})


async def open_file(
    children: Children, call: Call, gfid: Gfid, flags: int, fd: Fd, place: Translator, copied_to: Translator | None
) -> Acknowledged:
    """Open a file that was last seen on `place`.

    With O_TRUNC, `place` must come from a fresh lookup, as the open would truncate a link file just the same.
    """
    at = Loc(gfid)
    place, reply = await wherever(children, at, place, lambda child: child.open(call, at, flags, fd))
    if copied_to is not None and flags & os.O_TRUNC and flags & host.O_ACCMODE != os.O_RDONLY:
        try:
            await _repeat(children, call, at, copied_to, lambda child, call: child.truncate(call, at, 0))
        except BaseException:
            place.release(fd)
            raise
    opened(children, fd, flags, place)
    return reply


async def wherever[R](
    children: Children, at: Loc, place: Translator, wind: Callable[[Translator], Awaitable[R]]
) -> tuple[Translator, R]:
    """Call a fop whose reply has no attributes. If it fails because the file has migrated, follow the file."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return place, await wind(place)
        except OSError as error:
            if error.errno not in MAY_HAVE_MOVED or (found := await _elsewhere(children, at, place)) is None:
                raise
            place = await _follow(children, at, found)
    raise _keeps_migrating_error(children)


async def use_file[R](
    children: Children,
    call: Call,
    target: Loc | Fd,
    wind: Wind[R],
    *,
    again: Callable[[R], Wind[R]] | None = None,
) -> R:
    """Call a fop whose reply has the file's attributes, and follow the file if it has migrated.

    A fop that changes the file passes `again`. Given the reply, it returns the call that makes the same change on a
    migration target.
    """
    state = _state_of(children, target)
    place = await _known_place(children, target) if state is None else state.place
    call = _requesting_attrs(call)
    for _ in range(ATTEMPTS_MAX):
        try:
            reply = await wind(place, call)
        except OSError as error:
            if error.errno not in MAY_HAVE_MOVED or (found := await _elsewhere(children, target, place)) is None:
                raise
            place = await _follow(children, target, found)
            continue
        iatt = _iatt_of(reply)
        if iatt is None or not (has_link_mode(iatt) or has_migrating_mode(iatt)):
            return reply
        if has_link_mode(iatt):
            found = await _elsewhere(children, target, place) or await _behind_old_link(children, target, place)
            if found is None:
                return reply
            place = await _follow(children, target, found)
            continue
        found = await found_by_gfid(children, children.own_call(), target.gfid)
        copy = found.copied_to if found.place is place else found.place  # the migration may have ended since
        if copy is None:
            return reply
        if again is not None:
            await _repeat(children, call, target, copy, again(reply))
        return _without_migrating_mode(reply)
    raise _keeps_migrating_error(children)


def _keeps_migrating_error(children: Children) -> OSError:
    return fail(errno.EBUSY, f"{children.name}: the file keeps migrating")


async def settled(children: Children, call: Call, fd: Fd) -> Translator:
    """Return the current child of an open file, for fops whose replies would not reveal a migration."""
    await use_file(children, call.with_xdata(None), fd, lambda child, call: child.fstat(call, fd))
    return place_of_fd(children, fd)


async def lock_file(children: Children, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
    """Lock on the file's current child, as a lock on a link file would exclude no other client.

    Locks do not migrate with the file, so an unlock also goes to every child that the file has left.
    """
    state = _state_of(children, fd)
    if flock.type is LockType.UNLOCK:
        if state is not None:
            for child in state.left:
                with best_effort(log):  # no other client waits for a lock on a link file
                    await child.lk(call, fd, command, flock)
    elif state is None:
        await settled(children, call, fd)
    elif (now := children.node.seams.clock.monotonic()) >= state.trusted_until:
        await settled(children, call, fd)
        state.trusted_until = now + TRUSTED_SECONDS
    return await place_of_fd(children, fd).lk(call, fd, command, flock)


def write(children: Children, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Awaitable[Written]:
    """Write to a file, and write exactly the same bytes at the same offset to a migration target.

    Either child may write only part of the data. The target's length differs from the file's, so it must not append.
    """
    state = _state_of(children, fd)
    flags |= (fd.flags if state is None else state.flags) & os.O_APPEND

    def again(written: Written) -> Wind[Written]:
        there, start = fd, offset
        if flags & os.O_APPEND and written.post is not None:
            there, start = Fd(fd.gfid, os.O_WRONLY) if state is None else fd, written.post.size - written.count
        part = memoryview(data)[: written.count]
        return lambda child, call: write_in_full(child, call, there, part, start, flags & ~os.O_APPEND)

    return use_file(children, call, fd, lambda child, call: child.writev(call, fd, data, offset, flags), again=again)


async def change_file[R](children: Children, call: Call, target: Loc | Fd, wind: Wind[R]) -> R:
    """Call a fop that changes xattrs. Its reply would not reveal a migration, so the file is looked up first."""
    place, copied_to = await locate_for_change(children, target)
    reply = await wind(place, call)
    if copied_to is not None:
        await _repeat(children, call, target, copied_to, wind)
    return reply


async def set_attributes(
    children: Children,
    call: Call,
    target: Loc | Fd,
    new: NewAttributes,
    wind: Callable[[Translator, Call, NewAttributes], Awaitable[Changed]],
) -> Changed:
    """Set attributes on the source only, except for the size. GlusterFS copies them when the migration completes.

    Until then the target is a link file, and would be mistaken for the file itself if its mode changed.
    """
    place, copied_to = await locate_for_change(children, target)
    if copied_to is None:
        return await wind(place, call, new)
    if new.mode is not None:
        new = attrs.evolve(new, mode=new.mode | COPIED_MODE)
    if new.size is not None:
        await copied_to.truncate(as_root(call), Loc(target.gfid), new.size)
    return _without_migrating_mode(await wind(place, call, new))


async def locate_for_change(children: Children, target: Loc | Fd) -> tuple[Translator, Translator | None]:
    """Return the child that has a file, and the target if the file is migrating."""
    if isinstance(target, Fd) and _state_of(children, target) is not None:
        await settled(children, children.own_call(), target)  # a lookup cannot show that the fd is on an old link file
    try:
        found = await found_by_gfid(children, children.own_call(), target.gfid)
    except OSError as error:
        if error.errno != errno.ESTALE or (state := _state_of(children, target)) is None:
            raise
        return state.place, None  # unlinked, but still open
    return await _follow(children, target, found), found.copied_to


async def _repeat[R](children: Children, call: Call, target: Loc | Fd, child: Translator, wind: Wind[R]) -> None:
    """Repeat a change on the migration target, as root: permissions were checked on the source."""
    await _open_also(children, target, child)
    xdata = {**(call.xdata or {}), PROTECT_KEY: 1}
    await wind(child, attrs.evolve(call, uid=0, gid=0, groups=(), xdata=xdata))


async def reader(children: Children, gfid: Gfid) -> Translator:
    """Return a child that has the object, for fops whose replies would not reveal a migration."""
    found = await found_by_gfid(children, children.own_call(), gfid)
    if found.place is not None:
        return found.place
    mds = children.known[gfid].mds
    return mds if mds is not None and mds.state is State.UP else children.require_any_up()[0]


def place_of_fd(children: Children, fd: Fd) -> Translator:
    """Return the child that serves an fd. For an fd that was not opened here, use the file's cached location."""
    state = _state_of(children, fd)
    place = state.place if state is not None else children.known[fd.gfid].place
    if place is None:
        raise fail(errno.ESTALE, fd.gfid.text)
    return place


def places_of_fd(children: Children, fd: Fd) -> Sequence[Translator]:
    """Return all children on which an fd is open."""
    state = _state_of(children, fd)
    return [place_of_fd(children, fd)] if state is None else [*state.on]


def _state_of(children: Children, target: Loc | Fd) -> Opened | None:
    """Return the state of an open file, or None. An open directory, whose slot has a `MergedListing`, has none."""
    state = target.slots.get(children.node) if isinstance(target, Fd) else None
    return state if isinstance(state, Opened) else None


async def _known_place(children: Children, target: Loc | Fd) -> Translator:
    place = await place_of(children, children.own_call(), target.gfid)
    if place is None:
        raise fail(errno.EISDIR, target.gfid.text)
    return place


async def _elsewhere(children: Children, target: Loc | Fd, place: Translator) -> Found | None:
    """Return the file if it has left `place`.

    Return None if it is still there or was unlinked, as an open file remains usable without a name.
    """
    children.known[target.gfid].place = None
    try:
        found = await found_by_gfid(children, children.own_call(), target.gfid)
    except OSError as error:
        if error.errno == errno.ESTALE:
            return None
        raise
    return found if found.place is not None and found.place is not place else None


async def _behind_old_link(children: Children, target: Loc | Fd, place: Translator) -> Found | None:
    """Handle an fd that shows the mode of a link file although no other child has the file.

    Return None if that is the file's real mode. Otherwise the file has migrated, and has since come back (return it) or
    been removed (raise ESTALE).
    """
    if not isinstance(target, Fd):
        return None
    try:
        await place.fgetxattr(children.own_call(), target, LINKTO_KEY)
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        # Check again: since the reply, another call may have found the file and reopened the fd.
        if has_link_mode((await place.fstat(children.own_call(), target)).iatt):
            return None
    else:
        if (state := _state_of(children, target)) is not None:
            state.leave(place)
    return await found_by_gfid(children, children.own_call(), target.gfid)


async def _follow(children: Children, target: Loc | Fd, found: Found) -> Translator:
    """Switch to the file's current child, and open an open file there."""
    assert found.place is not None
    await _open_also(children, target, found.place)
    if (state := _state_of(children, target)) is not None and state.place is not found.place:
        state.leave(state.place)
        state.place = found.place
    return found.place


async def _open_also(children: Children, target: Loc | Fd, child: Translator) -> None:
    """If `target` is an open fd, also open it on `child`."""
    state = _state_of(children, target)
    if not isinstance(target, Fd) or state is None:
        return
    if child in state.left:
        state.left = tuple(each for each in state.left if each is not child)
        state.on.discard(child)
        child.release(target)
    if child not in state.on:
        await child.open(children.own_call(), Loc(target.gfid), state.flags & FOR_REOPENING, target)
        state.on.add(child)


def _iatt_of(reply: Any) -> Iatt | None:
    return next((each for name in WITH_ATTRIBUTES if (each := getattr(reply, name, None)) is not None), None)


def _without_migrating_mode[R](reply: R) -> R:
    for name in WITH_ATTRIBUTES:
        iatt = getattr(reply, name, None)
        if iatt is not None:
            setattr(reply, name, without_migrating_mode(iatt))
    return reply


def _requesting_attrs(call: Call) -> Call:
    """Return `call` with attributes requested in the reply."""
    if call.attributes:
        return call
    again = call.with_xdata(call.xdata)
    again.attributes = True
    return again
