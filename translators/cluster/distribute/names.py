"""Create and remove directory entries. All of this runs in the graph's tasks, so cancellation cannot interrupt it."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Iatt, Loc, Made, Removed, Stat, Translator, fail, fan_out

from .children import MDS_KEY, Children, by_system
from .copies import ABSENT
from .directories import look, read_layout
from .emptiness import links_in_empty
from .finding import Found, Search, find, find_or_none, hashed_child
from .hidden_files import clear_hidden
from .layouts import LAYOUT_KEY, MADE
from .linking import remove_link, with_link
from .locking import locked, name_locks
from .mending import settle_layout
from .using import open_file, opened

ATTEMPTS_MAX = 4
"""Maximum attempts on a name that other clients are creating and removing concurrently."""

PARENT_KEY = "glusterfs.preop.parent.key"
"""An xdata key that makes a GlusterFS brick check the client's cached layout of the parent directory.

If the layout differs, the brick returns EIO and creates nothing.
"""

Make = Callable[[Translator, Call], Awaitable[Made]]


# --- creating ---------------------------------------------------------------------------------------------------------


async def create(children: Children, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
    for _ in range(ATTEMPTS_MAX):
        found = None if children.was_free(loc) else await find_or_none(children, call.with_xdata(None), loc)
        if found is not None:
            return await _open_found(children, call, found, flags, fd)
        try:
            child, made = await _make_file(
                children,
                call,
                loc,
                lambda child, call: child.create(
                    _with_layout(children, child, call, loc), loc, flags | os.O_CREAT | os.O_EXCL, mode, umask, fd
                ),
            )
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            continue  # another client won the race
        children.known[made.iatt.gfid].place = child
        opened(children, fd, flags, child)
        return made
    raise fail(errno.EBUSY, os.fsdecode(loc.name))


def _with_layout(children: Children, child: Translator, call: Call, loc: Loc) -> Call:
    """Add the layout check to `call`. For create and mkdir only: other fops would store it as an xattr."""
    part = (children.known[loc.parent].layout or {}).get(child)
    if part is None:
        return call
    return call.with_xdata({**(call.xdata or {}), PARENT_KEY: LAYOUT_KEY, LAYOUT_KEY: part.pack()})


async def _open_found(children: Children, call: Call, found: Found, flags: int, fd: Fd) -> Made:
    """Handle a `create` of a name that already exists."""
    if flags & os.O_EXCL:
        raise fail(errno.EEXIST)
    if found.place is None:
        raise fail(errno.EISDIR)
    await open_file(children, call.with_xdata(None), found.gfid, flags & ~os.O_CREAT, fd, found.place, found.copied_to)
    iatt = found.iatt.replaced(size=0, blocks=0) if flags & os.O_TRUNC else found.iatt
    return Made(iatt, found.answer.postparent, found.answer.postparent)


async def make_file(children: Children, call: Call, loc: Loc, make: Make) -> Made:
    """Implement mknod and symlink."""
    if not children.was_free(loc):
        await _refuse_taken(children, call, loc)
    child, made = await _make_file(children, call, loc, make)
    children.known[made.iatt.gfid].place = child
    return made


async def _refuse_taken(children: Children, call: Call, loc: Loc) -> None:
    if await find_or_none(children, call.with_xdata(None), loc) is not None:
        raise fail(errno.EEXIST, os.fsdecode(loc.name))


async def child_for_new(children: Children, loc: Loc) -> Translator:
    """Return the hashed child of a new name. Raise ENOTCONN if it is offline."""
    child = await hashed_child(children, loc.parent, loc.name)
    if child is None:
        children.require(children.all, "the name may belong there")
        raise fail(errno.EIO, f"{children.name}: no child takes the name {loc.name!r} in {loc.parent.text}")
    children.require([child], f"the name {os.fsdecode(loc.name)!r} belongs there")
    return child


async def _make_file(children: Children, call: Call, loc: Loc, make: Make) -> tuple[Translator, Made]:
    """Create a file on its hashed child or, if that is nearly full, on the emptiest child, with a link file."""
    hashed, gfid = await child_for_new(children, loc), call.asked("gfid-req")
    await children.room.ask(children.own_call())
    place = children.room.instead_of(hashed)
    if place is None or not isinstance(gfid, bytes):
        return await _make(children, call, loc, make)
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        await _refuse_taken(children, call, loc)
        owner = Stat(st_uid=call.uid, st_gid=call.gid)
        file = Iatt(Gfid(gfid), owner)
        return place, await with_link(children, hashed, loc, file, place, lambda: make(place, call))


async def _make(
    children: Children, call: Call, loc: Loc, make: Make, *, has_locks: bool = False
) -> tuple[Translator, Made]:
    """Create a name on its hashed child. The name was free a moment ago."""
    for _ in range(ATTEMPTS_MAX):
        child = await child_for_new(children, loc)
        layout = children.known[loc.parent].layout or {}
        try:
            return child, await make(child, call)
        except FileExistsError:
            locks = () if has_locks else name_locks(child, loc.parent, loc.name)
            async with locked(children, *locks):  # a dangling link file, or one that was just created?
                taken = await find_or_none(children, children.own_call(), loc) is not None
                if taken or not await remove_link(children, child, loc):
                    raise
        except OSError as error:
            if error.errno != errno.EIO or await read_layout(children, loc.parent) == layout:
                raise
    raise fail(errno.EBUSY, os.fsdecode(loc.name))


async def mkdir(children: Children, call: Call, loc: Loc, mode: int, umask: int) -> Made:
    """Create a directory, on the hashed child first. If two clients create the same name, one of them fails there."""
    if not children.was_free(loc):
        await _refuse_taken(children, call, loc)
    async with locked(children, *name_locks(await child_for_new(children, loc), loc.parent, loc.name)):
        marked = call.with_xdata({**(call.xdata or {}), MDS_KEY: bytes(4)})
        first, made = await _make(
            children,
            marked,
            loc,
            lambda child, call: child.mkdir(_with_layout(children, child, call, loc), loc, mode, umask),
            has_locks=True,
        )
        others = [child for child in children.up if child is not first]
        outcomes = await fan_out(others, Translator.mkdir, call, loc, mode, umask)
        for outcome in outcomes:
            if outcome.error is not None and outcome.errno != errno.ENOTCONN:
                await _undo_mkdir(children, loc, [first, *(each.child for each in outcomes if each.ok)])
                raise outcome.error
    known = children.known[made.iatt.gfid]
    known.counts, known.parent, known.name = first, loc.parent, loc.name
    await settle_layout(children, made.iatt.gfid, MADE, first)
    return made


async def _undo_mkdir(children: Children, loc: Loc, made: list[Translator]) -> None:
    for child in reversed(made):
        with suppress(OSError):
            await child.rmdir(children.own_call(), loc)


async def link(children: Children, call: Call, old: Loc, new: Loc) -> Made:
    """Create the new name on the child that has the file, and a link file on the name's hashed child."""
    found = await find(children, call.with_xdata(None), Loc(old.gfid) if old.gfid != NULL_GFID else old)
    if found.place is None:
        raise fail(errno.EPERM, os.fsdecode(new.name))
    hashed = await child_for_new(children, new)
    if hashed is found.place:
        await _refuse_taken(children, call, new)
        return await found.place.link(call, Loc(found.gfid), new)
    place, gfid = found.place, found.gfid
    async with locked(children, *name_locks(hashed, new.parent, new.name)):
        await _refuse_taken(children, call, new)
        return await with_link(children, hashed, new, found.iatt, place, lambda: place.link(call, Loc(gfid), new))


# --- removing --------------------------------------------------------------------------------------------------------


async def unlink(children: Children, call: Call, loc: Loc, xflags: int) -> Removed:
    place = _last_place(children, loc)
    if place is None or place is await hashed_child(children, loc.parent, loc.name):
        search = Search(children, call.with_xdata(None), loc)
        if place is not None:  # its unlink shows whether it still has the file
            await search.ask(child for child in children.all if child is not place)
            if search.all_lack_it and not children.away:
                return await place.unlink(call, loc, xflags)
        found = await find(children, call.with_xdata(None), loc, everywhere=True, answers=search.answers)
        if found.place is None:
            raise fail(errno.EISDIR, os.fsdecode(loc.name))
        if not found.others and not found.hidden:
            return await found.place.unlink(call, loc, xflags)
    hashed = await child_for_new(children, loc)
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        found = await find(children, children.own_call(), loc, everywhere=True)
        if found.place is None:
            raise fail(errno.EISDIR, os.fsdecode(loc.name))
        await clear_hidden(children, call, found, loc)
        removed = await found.place.unlink(call, loc, xflags)
        await remove_name(call, found.others, loc)
    return removed


def _last_place(children: Children, loc: Loc) -> Translator | None:
    """Return the child on which the file was last seen, or None if that is unknown or a child is offline.

    If it is not the hashed child, there is a link file. The name must then be locked anyway, and is looked up only
    under the lock.
    """
    known = children.known.known(loc.gfid)
    return None if known is None or children.away else known.place


async def remove_name(call: Call, where: Iterable[Translator], loc: Loc) -> None:
    """Remove the dangling link files that remain under a name."""
    for child in where:
        with suppress(OSError):  # they are harmless
            await child.unlink(by_system(call), Loc(parent=loc.parent, name=loc.name))


async def rmdir(children: Children, call: Call, loc: Loc, xflags: int) -> Removed:
    """Remove a directory from all children or from none."""
    found = await find(children, call.with_xdata(None), loc)
    if found.place is not None:
        raise fail(errno.ENOTDIR, os.fsdecode(loc.name))
    children.require(children.all, "may have files in the directory")
    last = await child_for_new(children, loc)
    links = await links_in_empty(children, found.gfid)
    async with locked(children, *name_locks(last, loc.parent, loc.name)):
        await remove_links(children, found.gfid, links)
        others = [child for child in children.all if child is not last]
        outcomes = await fan_out(others, Translator.rmdir, call, loc, xflags)
        refused = next((outcome.error for outcome in outcomes if outcome.errno not in {0, *ABSENT}), None)
        if refused is None:
            try:
                removed = await last.rmdir(call, loc, xflags)
            except OSError as error:
                refused = error
    if refused is not None:
        with suppress(OSError):
            await look(children, children.own_call(), loc)  # recreates the copies that were removed
        raise refused
    return removed


async def remove_links(children: Children, directory: Gfid, links: Mapping[Translator, list[bytes]]) -> None:
    for child, names in links.items():
        for name in names:
            await remove_link(children, child, Loc(parent=directory, name=name))
