"""The stat and setattr fops.

A directory's attributes come from the namespace. A file's mode and owner come from the namespace, and the rest from its
holder.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress

from volgraph.graph import Attributes, Call, Changed, Fd, Gfid, Loc, NewAttributes, Translator, started

from .debts import NO_NAME
from .holders import Found, asks_for_truth, found_at, iatt_for, owe_file, place_of
from .labels import write_label
from .members import Members, for_one_node
from .using import at_fd, at_loc
from .verdict import ABSENT, SET_ID, merged, merged_or_none


async def stat(members: Members, call: Call, loc: Loc) -> Attributes:
    place, gfid = members.known_place(loc.gfid), loc.gfid
    if place is None:
        found = await found_at(members, call, loc)
        place, gfid = found.holder, found.gfid
        if place is None and not found.is_dir:
            return Attributes(iatt_for(call, found))
    if place is None or place is members.namespace:
        return await members.namespace.stat(call, Loc(gfid))
    at_holder = at_loc(members, call, Loc(gfid), lambda place, loc: place.stat(for_one_node(call), loc))
    return await _with_entry(members, call, gfid, at_holder)


async def fstat(members: Members, call: Call, fd: Fd) -> Attributes:
    if fd.is_dir:
        return await members.namespace.fstat(call, fd)
    at_holder = at_fd(members, call, fd, lambda place, _: place.fstat(for_one_node(call), fd))
    return await _with_entry(members, call, fd.gfid, at_holder)


async def _with_entry(members: Members, call: Call, gfid: Gfid, at_holder: Awaitable[Attributes]) -> Attributes:
    """Stat the namespace entry concurrently with `at_holder`, and merge the replies.

    An open file that has lost its last name has no entry. The holder's reply is then returned unchanged.
    """
    at_holder = started(at_holder, members.tasks)
    try:
        entry = await members.namespace.stat(call.with_xdata(None), Loc(gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return await at_holder
    held = await at_holder
    return Attributes(merged(entry.iatt, held.iatt), held.xdata)


async def setattr(members: Members, call: Call, loc: Loc, new: NewAttributes) -> Changed:
    if members.known_place(loc.gfid) is None:
        found = await found_at(members, call, loc)
        can_wait = new == _mode_and_owner(new) and not (new.mode or 0) & SET_ID
        if found.is_away and can_wait and not asks_for_truth(call):
            return await _set_for_later(members, call, found, new)
    place, gfid = await place_of(members, call, loc)
    set_one = _set_directory if place is members.namespace else _set_file
    at_place = at_loc(
        members, call, Loc(gfid), lambda place, loc: _labelled(members, place, gfid, new, place.setattr(call, loc, new))
    )
    return await set_one(members, call, gfid, at_place, new)


async def fsetattr(members: Members, call: Call, fd: Fd, new: NewAttributes) -> Changed:
    set_one = _set_directory if fd.is_dir else _set_file
    at_place = at_fd(
        members, call, fd, lambda place, _: _labelled(members, place, fd.gfid, new, place.fsetattr(call, fd, new))
    )
    return await set_one(members, call, fd.gfid, at_place, new)


async def _labelled(
    members: Members, place: Translator, gfid: Gfid, new: NewAttributes, change: Awaitable[Changed]
) -> Changed:
    """Await `change`, and write a new size or mtime to the label: rsync sets the mtime after closing the file.

    The caller must keep the file from migrating meanwhile, or the label could name a disk that the file has left.
    """
    changed = await change
    if place is not members.namespace and (new.mtime_ns is not None or new.size is not None):
        with suppress(OSError):
            await write_label(members, gfid, place, changed.post or (await place.stat(members.brief, Loc(gfid))).iatt)
    return changed


async def _set_file(
    members: Members, call: Call, gfid: Gfid, at_holder: Awaitable[Changed], new: NewAttributes
) -> Changed:
    """Change the holder, then the namespace. If the namespace fails, clients still see the old mode and owner."""
    changed = await at_holder
    shared = _mode_and_owner(new)
    if shared.empty:
        return changed
    try:
        entry = await members.namespace.setattr(call.with_xdata(None), Loc(gfid), shared)
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return changed
    pre, post = merged_or_none(entry.pre, changed.pre), merged_or_none(entry.post, changed.post)
    return Changed(pre, post, changed.xdata)


async def _set_for_later(members: Members, call: Call, found: Found, new: NewAttributes) -> Changed:
    """Set mode and owner in the namespace, and add a backlog entry for the offline holder."""
    await owe_file(members, found, NO_NAME)
    changed = await members.namespace.setattr(call.with_xdata(None), Loc(found.gfid), new)
    post = changed.post if found.label is None or changed.post is None else found.label.on(changed.post)
    return Changed(None if changed.pre is None else iatt_for(call, found), post)


async def _set_directory(
    members: Members, call: Call, gfid: Gfid, at_namespace: Awaitable[Changed], new: NewAttributes
) -> Changed:
    """Change the namespace, which is authoritative, then the children.

    A child that misses the change gets the mode and owner on the next lookup.
    """
    changed = await at_namespace
    shared = _mode_and_owner(new)
    if not shared.empty:
        outcomes = await members.ask_children(Translator.setattr, call.with_xdata(None), Loc(gfid), shared)
        if not all(outcome.ok for outcome in outcomes):
            members.inodes[gfid].compared = -1
    return changed


def _mode_and_owner(new: NewAttributes) -> NewAttributes:
    return NewAttributes(mode=new.mode, uid=new.uid, gid=new.gid)
