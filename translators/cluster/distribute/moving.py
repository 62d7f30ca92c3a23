"""Rename. A file stays on its child whatever its new name, and the new hashed child gets a link file to it."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress

from volgraph.graph import Call, Gfid, Loc, NewAttributes, Outcome, Removed, Renamed, Translator, fail, fan_out

from .children import MDS_KEY, Children, by_system
from .copies import ABSENT, NO_CHANGE_MISSED
from .directories import layout_of, look
from .emptiness import links_in_empty
from .finding import Found, find, find_or_none
from .half_renamed import path_on
from .hidden_files import clear_hidden, mark_replaced
from .linking import make_link, remove_link, with_link
from .locking import file_lock, locked, name_locks
from .names import ATTEMPTS_MAX, child_for_new, remove_links, remove_name


class _Changed(Exception):
    """Another client changed one of the names before they were locked."""


async def rename(children: Children, call: Call, old: Loc, new: Loc) -> Renamed:
    for _ in range(ATTEMPTS_MAX):
        with suppress(_Changed):
            return await _rename(children, call, old, new)
    raise fail(errno.EBUSY, os.fsdecode(old.name))


async def _rename(children: Children, call: Call, old: Loc, new: Loc) -> Renamed:
    plain = call.with_xdata(None)
    for loc in (old, new):
        await layout_of(children, loc.parent)  # ENOTDIR takes precedence over errors about the names
    known, is_free = children.known.known(old.gfid), children.was_free(new)
    if known is not None and known.place is not None and is_free:
        try:
            return await _rename_file(children, call, old, new, known.place, old.gfid, None)
        except OSError as error:
            if error.errno not in ABSENT:  # if absent, the file may have migrated: look it up
                raise
    found, stands = await _find_both(children, plain, old, new)
    if stands is not None:
        if stands.gfid == found.gfid:  # two links to one file, or the same name twice
            if (await find(children, plain, old)).gfid != found.gfid:  # ENOENT: another client has just renamed it
                raise _Changed
            return await _unchanged(children, call, found, old, new)
        if found.place is None and stands.place is not None:
            raise fail(errno.ENOTDIR, os.fsdecode(new.name))
        if found.place is not None and stands.place is None:
            raise fail(errno.EISDIR, os.fsdecode(new.name))
    if found.place is None:
        return await _rename_directory(children, call, old, new, found, stands)
    return await _rename_file(children, call, old, new, found.place, found.gfid, stands)


async def _find_both(
    children: Children, call: Call, old: Loc, new: Loc, *, everywhere: bool = False
) -> tuple[Found, Found | None]:
    """Look up both names concurrently. Raise ESTALE if one has another gfid than the caller expects."""
    coming = children.tasks.start(find_or_none(children, call, new))
    found, stands = await find(children, call, old, everywhere=everywhere), await coming
    found.require_expected(old)
    if stands is not None:
        stands.require_expected(new)
    return found, stands


async def _unchanged(children: Children, call: Call, found: Found, old: Loc, new: Loc) -> Renamed:
    parents = [await look(children, children.own_call(), Loc(loc.parent)) for loc in (old, new)]
    one, two = (parent.iatt for parent in parents)
    return Renamed(found.iatt, one, one, two, two)


# --- files -----------------------------------------------------------------------------------------------------------


async def _rename_file(
    children: Children, call: Call, old: Loc, new: Loc, place: Translator, gfid: Gfid, stands: Found | None
) -> Renamed:
    """Rename a file that was last seen on `place`.

    At every moment the file is reachable under one of its names, and the new name refers to either the replaced file or
    this one. So nothing is lost, whenever this client crashes.
    """
    before, after = await child_for_new(children, old), await child_for_new(children, new)
    locks = [file_lock(place, gfid)]
    if stands is not None and stands.place is not None:
        locks.append(file_lock(stands.place, stands.gfid))
    async with locked(
        children, *locks, *name_locks(before, old.parent, old.name), *name_locks(after, new.parent, new.name)
    ):
        expected = place, gfid, stands and stands.gfid
        found, stands = await _find_both(children, children.own_call(), old, new, everywhere=True)
        if expected != (found.place, found.gfid, stands and stands.gfid):
            raise _Changed
        replaced = None if stands is None else stands.place
        await clear_hidden(children, call, found, old)
        left_at_old, left_at_new = {*found.others}, set[Translator]()
        if stands is not None and replaced is not None:
            await clear_hidden(children, call, stands, new)
            left_at_new = {replaced, *stands.others} - {place, after}
            if replaced is not place:
                await mark_replaced(children, replaced, stands.gfid, found.gfid)
        if after is place:
            renamed = await place.rename(call, old, new)
        elif replaced is None:
            renamed = await with_link(children, after, new, found.iatt, place, lambda: place.rename(call, old, new))
        else:
            renamed = await _replace_beside_link(children, call, old, new, found, place, after, replaced)
            left_at_old -= {replaced, after}
        await remove_name(call, left_at_new, new)
        await remove_name(call, left_at_old, old)
    children.known[found.gfid].place = place
    return renamed


async def _replace_beside_link(
    children: Children,
    call: Call,
    old: Loc,
    new: Loc,
    found: Found,
    place: Translator,
    after: Translator,
    replaced: Translator,
) -> Renamed:
    """Rename over an existing file when the hashed child of the new name is not the child that has the source.

    Each other child involved gets a link file under the old name. Renaming that link file then replaces the child's
    entry atomically.
    """
    own, at_old, at_new = by_system(call), _place(old), _place(new)
    switched = [child for child in dict.fromkeys((replaced, after)) if child is not place]
    try:
        for child in switched:
            await make_link(children, child, old, found.iatt, place)
        if replaced is place:
            renamed = await place.rename(call, old, new)
        else:
            renamed = await _replace_elsewhere(children, call, old, new, found, place, replaced)
    except OSError:
        for child in switched:
            if child not in found.others:
                with suppress(OSError):
                    await remove_link(children, child, old, found.gfid)
        raise
    for child in switched:
        if child is not replaced:
            with suppress(OSError):  # the file can still be found
                await child.rename(own, at_old, at_new)
    return renamed


async def _replace_elsewhere(
    children: Children, call: Call, old: Loc, new: Loc, found: Found, place: Translator, replaced: Translator
) -> Renamed:
    """Replace a file that is on another child than the source.

    No single step can change two children. So the file briefly has both names, as with neither it could not be found. A
    crash at that point leaves both, which is indistinguishable from an intentional hard link.
    """
    own, at_old, at_new = by_system(call), _place(old), _place(new)
    await _link_over(children, own, place, found, at_new)
    try:
        there = await replaced.rename(call.with_xdata(None), old, new)  # checks the caller's permission
    except OSError as error:
        if error.errno != errno.ENOTCONN:  # after ENOTCONN it may have happened, and the new name must lead to a file
            await place.unlink(own, at_new)
        raise
    here = await place.unlink(own, at_old)
    return Renamed(found.iatt, here.preparent, here.postparent, there.pre_new_parent, there.post_new_parent)


def _place(loc: Loc) -> Loc:
    """Return `loc` without its expected gfid."""
    return Loc(parent=loc.parent, name=loc.name)


async def _link_over(children: Children, own: Call, place: Translator, found: Found, new: Loc) -> None:
    """Hard-link the file under its new name, removing a dangling link file that is in the way."""
    try:
        await place.link(own, Loc(found.gfid), new)
    except FileExistsError:
        if not await remove_link(children, place, new):
            raise
        await place.link(own, Loc(found.gfid), new)


# --- directories -----------------------------------------------------------------------------------------------------


async def _rename_directory(
    children: Children, call: Call, old: Loc, new: Loc, found: Found, stands: Found | None
) -> Renamed:
    """Rename a directory on all children or on none. An offline child would keep it at the old path.

    An empty directory at the new name remains on that name's hashed child until the rename replaces it there
    atomically. A client that looks it up before then recreates its other copies.
    """
    children.require(children.all, "has the directory, too")
    before, after = await child_for_new(children, old), await child_for_new(children, new)
    links = {} if stands is None else await _links_in_replaced(children, old, new, found, stands)
    async with locked(children, *name_locks(before, old.parent, old.name), *name_locks(after, new.parent, new.name)):
        now = [await find_or_none(children, children.own_call(), loc) for loc in (old, new)]
        if [found.gfid, stands and stands.gfid] != [each and each.gfid for each in now]:
            raise _Changed
        order = list(dict.fromkeys([after, before, *children.all]))
        replies: list[Renamed] = []
        try:
            if stands is not None:
                await remove_links(children, stands.gfid, links)
                outcomes = await fan_out([child for child in order if child is not after], Translator.rmdir, call, new)
                _raise_unless_gone(outcomes)
            for child in order:
                replies.append(await child.rename(call, old, new))
        except OSError:
            for moved in order[: len(replies) + 1]:  # the rename that failed may have been applied anyway
                with suppress(OSError):
                    if (await moved.lookup(children.own_call(), _place(new))).iatt.gfid == found.gfid:
                        await moved.rename(by_system(call), _place(new), _place(old))
            if stands is not None:
                with suppress(OSError):
                    await _make_again(children, after, new, stands)
            raise
    known = children.known[found.gfid]
    known.parent, known.name = new.parent, new.name
    return replies[0]


def _raise_unless_gone(outcomes: Iterable[Outcome[Removed]]) -> None:
    for outcome in outcomes:
        if outcome.error is not None and outcome.errno not in ABSENT:
            raise outcome.error


async def _links_in_replaced(
    children: Children, old: Loc, new: Loc, found: Found, stands: Found
) -> Mapping[Translator, list[bytes]]:
    """Return `links_in_empty` for the directory at the new name. Raise EINVAL if it is inside the source directory."""
    try:
        return await links_in_empty(children, stands.gfid)
    except OSError as error:
        if error.errno == errno.ENOTEMPTY:
            moved, replaced = [await path_on(children, children.all[0], each.gfid) for each in (found, stands)]
            if moved and replaced and replaced.startswith(moved + b"/"):
                raise fail(errno.EINVAL, os.fsdecode(new.name)) from error
        raise


async def _make_again(children: Children, after: Translator, new: Loc, replaced: Found) -> None:
    """Recreate the empty directory that the failed rename was to replace."""
    iatt, place = replaced.iatt, _place(new)
    with suppress(FileExistsError):
        making = children.own_call({"gfid-req": iatt.gfid, MDS_KEY: NO_CHANGE_MISSED})
        await after.mkdir(making, place, iatt.mode & 0o7777, 0)
        await after.setattr(children.own_call(), Loc(iatt.gfid), NewAttributes(iatt.mode & 0o7777, iatt.uid, iatt.gid))
    await look(children, children.own_call(), place)
