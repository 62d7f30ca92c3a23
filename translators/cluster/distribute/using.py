"""A call on the contents, attributes or locks of a file goes to the child that has it, also while the file moves.

GlusterFS moves files to other children while clients use them (see link_files.py). The mode in a reply tells: the
file is a link file by now, so the call is repeated where the file went; or it is being copied, so a change is
repeated there. An open file is opened there, too.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import attrs

from volgraph.graph import Buffer, Call, Changed, Fd, Gfid, Iatt, Loc, NewAttributes, State, Translator, Written, fail
from volgraph.graph.in_full import write_in_full
from volgraph.graph.lazy_attrs import define

from .children import Children, by_system
from .finding import Found, found_by_gfid, place_of
from .link_files import COPIED_MODE, looks_copied, looks_like_a_link, without_copied_mode

R = TypeVar("R")
Wind = Callable[[Translator, Call], Awaitable[R]]
"""Calls a fop on the child that has the file."""

ATTEMPTS_MAX = 8
"""How often a call follows a file that moves on, before it fails with EBUSY."""

FOR_REOPENING = ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC | os.O_APPEND)
"""O_APPEND is told with each write instead: on a copy that is being made, appended bytes have a fixed place."""

MAY_HAVE_MOVED = frozenset((errno.ENOENT, errno.ESTALE, errno.EACCES))
"""How a child refuses a file that has left it. EACCES: an ordinary user may not open a link file."""

PROTECT_KEY = "trusted.glusterfs.protect.writes"
"""With this key a write on the new copy ends the copying, if that would overwrite the new bytes with old ones.
GlusterFS then lets the file stay where it was."""

WITH_ATTRIBUTES = ("iatt", "post", "pre")


@define(eq=False)
class Opened:
    """Where an fd is open."""

    place: Translator
    """The child that has the file, as far as is known."""
    flags: int
    on: set[Translator]


def opened(children: Children, fd: Fd, flags: int, place: Translator) -> None:
    fd.slots[children.node] = Opened(place, flags, {place})


async def use_file(
    children: Children,
    call: Call,
    target: Loc | Fd,
    wind: Wind[R],
    *,
    again: Callable[[R], Wind[R]] | None = None,
) -> R:
    """Call a fop whose reply tells the attributes of the file. `again` is for changes: given the reply, it tells how to
    make the same change on a copy on the move."""
    state = _state_of(children, target)
    place = await _known_place(children, target) if state is None else state.place
    call = _seeing(call)
    for _ in range(ATTEMPTS_MAX):
        try:
            reply = await wind(place, call)
        except OSError as error:
            if error.errno not in MAY_HAVE_MOVED or (found := await _elsewhere(children, target, place)) is None:
                raise
            place = await _follow(children, target, found)
            continue
        iatt = _iatt_of(reply)
        if iatt is None or not (looks_like_a_link(iatt) or looks_copied(iatt)):
            return reply
        if looks_like_a_link(iatt):
            found = await _elsewhere(children, target, place)
            if found is None:
                return reply
            place = await _follow(children, target, found)
            continue
        found = await found_by_gfid(children, children.own_call(), target.gfid)
        if found.copied_to is None:
            return reply
        if again is not None:
            await _repeat(children, call, target, found.copied_to, again(reply))
        return _without_copied_mode(reply)
    raise fail(errno.EBUSY, f"{children.name}: the file is being moved again and again; try again")


def write(children: Children, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Awaitable[Written]:
    """A copy that is being made gets the very bytes that the file got, at the same place. Either child may write only a
    part, and the copy has another length than the file, so it must not append."""
    state = _state_of(children, fd)
    flags |= (fd.flags if state is None else state.flags) & os.O_APPEND

    def again(written: Written) -> Wind[Written]:
        there, start = fd, offset
        if flags & os.O_APPEND and written.post is not None:
            there, start = Fd(fd.gfid, os.O_WRONLY) if state is None else fd, written.post.size - written.count
        part = memoryview(data)[: written.count]
        return lambda child, call: write_in_full(child, call, there, part, start, flags & ~os.O_APPEND)

    return use_file(children, call, fd, lambda child, call: child.writev(call, fd, data, offset, flags), again=again)


async def change_file(children: Children, call: Call, target: Loc | Fd, wind: Wind[R]) -> R:
    """Call a fop that changes extended attributes. Its reply would not tell that the file has moved, so the file is
    looked up first."""
    place, copied_to = await _look_before(children, target)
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
    """Only where the file is: GlusterFS gives the attributes to a copy when the copy is complete. Until then it is a
    link file, and would be taken for the file if it got another mode."""
    place, copied_to = await _look_before(children, target)
    if copied_to is None:
        return await wind(place, call, new)
    if new.mode is not None:
        new = attrs.evolve(new, mode=new.mode | COPIED_MODE)
    if new.size is not None:
        await copied_to.truncate(by_system(call), Loc(target.gfid), new.size)
    return _without_copied_mode(await wind(place, call, new))


async def _look_before(children: Children, target: Loc | Fd) -> tuple[Translator, Translator | None]:
    """Where a file is, and where it is being copied to."""
    try:
        found = await found_by_gfid(children, children.own_call(), target.gfid)
    except OSError as error:
        if error.errno != errno.ESTALE or (state := _state_of(children, target)) is None:
            raise
        return state.place, None  # it has no name any more, but is open
    return await _follow(children, target, found), found.copied_to


async def _repeat(children: Children, call: Call, target: Loc | Fd, child: Translator, wind: Wind[R]) -> None:
    """Make a change on the child to which a file is being copied. What the caller may do was checked on the other."""
    await _open_also(children, target, child)
    xdata = {**(call.xdata or {}), PROTECT_KEY: 1}
    await wind(child, attrs.evolve(call, uid=0, gid=0, groups=(), xdata=xdata))


async def reader(children: Children, gfid: Gfid) -> Translator:
    """A child that has an object, for fops whose replies would not tell that it has moved."""
    found = await found_by_gfid(children, children.own_call(), gfid)
    if found.place is not None:
        return found.place
    counts = children.known[gfid].counts
    return counts if counts is not None and counts.state is State.UP else children.up[0]


def place_of_fd(children: Children, fd: Fd, default: Translator | None = None) -> Translator:
    """The child on which a file is used. An fd that was not opened here has none of its own."""
    state = _state_of(children, fd)
    place = state.place if state is not None else default or children.known[fd.gfid].place
    if place is None:
        raise fail(errno.ESTALE, fd.gfid.text)
    return place


def places_of_fd(children: Children, fd: Fd) -> Sequence[Translator]:
    """All children on which an fd is open."""
    state = _state_of(children, fd)
    return [place_of_fd(children, fd)] if state is None else [*state.on]


def _state_of(children: Children, target: Loc | Fd) -> Opened | None:
    """None also for an open directory, which has a listing there."""
    state = target.slots.get(children.node) if isinstance(target, Fd) else None
    return state if isinstance(state, Opened) else None


async def _known_place(children: Children, target: Loc | Fd) -> Translator:
    place = await place_of(children, children.own_call(), target.gfid)
    if place is None:
        raise fail(errno.EISDIR, target.gfid.text)
    return place


async def _elsewhere(children: Children, target: Loc | Fd, place: Translator) -> Found | None:
    """The file, if it has left a child. None: it is still there, or is gone: an open file can be used without a
    name."""
    children.known[target.gfid].place = None
    try:
        found = await found_by_gfid(children, children.own_call(), target.gfid)
    except OSError as error:
        if error.errno == errno.ESTALE:
            return None
        raise
    return found if found.place is not None and found.place is not place else None


async def _follow(children: Children, target: Loc | Fd, found: Found) -> Translator:
    """Use the file where it is now. An open file is opened there."""
    assert found.place is not None
    await _open_also(children, target, found.place)
    if (state := _state_of(children, target)) is not None:
        state.place = found.place
    return found.place


async def _open_also(children: Children, target: Loc | Fd, child: Translator) -> None:
    """An fd that is open somewhere is opened on this child, too."""
    state = _state_of(children, target)
    if isinstance(target, Fd) and state is not None and child not in state.on:
        await child.open(children.own_call(), Loc(target.gfid), state.flags & FOR_REOPENING, target)
        state.on.add(child)


def _iatt_of(reply: Any) -> Iatt | None:
    return next((each for name in WITH_ATTRIBUTES if (each := getattr(reply, name, None)) is not None), None)


def _without_copied_mode(reply: R) -> R:
    for name in WITH_ATTRIBUTES:
        iatt = getattr(reply, name, None)
        if iatt is not None:
            setattr(reply, name, without_copied_mode(iatt))
    return reply


def _seeing(call: Call) -> Call:
    """The same call, with attributes in the reply."""
    if call.attributes:
        return call
    again = call.with_xdata(call.xdata)
    again.attributes = True
    return again
