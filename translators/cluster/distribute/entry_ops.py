"""Entry operations: the fops that create, remove and rename directory entries.

They run in the graph's tasks, so cancellation cannot interrupt them.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from volgraph.graph import (
    NULL_GFID,
    Call,
    Entry,
    Fd,
    Gfid,
    Iatt,
    Loc,
    Made,
    NewAttributes,
    Outcome,
    Removed,
    Renamed,
    Stat,
    Translator,
    fail,
    fan_out,
    host,
)
from volgraph.graph.errors import ABSENT, outcome_unknown
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.translators.common.cluster import is_durable_at, sync_replacement

from .dir_heal import layout_of, lookup_directory, path_on, read_layout, settle_layout
from .file_ops import open_file, opened
from .layout import LAYOUT_KEY, LINKTO_KEY, MADE, is_link
from .locks import file_lock, locked, name_locks
from .lookup import (
    Found,
    Search,
    clear_hidden,
    find,
    find_or_none,
    hashed_child,
    make_link,
    mark_replaced,
    remove_link,
    with_link,
)
from .members import MDS_KEY, NO_CHANGE_MISSED, Children, as_root

log = get_logger("distribute")

# --- checking that a directory is empty -------------------------------------------------------------------------------
# A directory can be removed only if no child has anything in it but dangling link files.

LISTING_BYTES = 64 * 1024


async def links_in_empty(children: Children, directory: Gfid) -> dict[Translator, list[bytes]]:
    """Return the link files left in a directory, by child. Raise ENOTEMPTY if there is anything else.

    These link files are dangling, because a file is always in the same directory as its link files.
    """
    asked = [children.tasks.start(_links_on(children, child, directory)) for child in children.all]
    return {child: await links for child, links in zip(children.all, asked, strict=True)}


async def _links_on(children: Children, child: Translator, directory: Gfid) -> list[bytes]:
    try:
        entries = await entries_on(children, child, directory)
    except OSError as error:
        if error.errno in ABSENT:
            return []
        raise
    for entry in entries:
        if entry.iatt is None or not is_link(entry.iatt, entry.xdata):
            raise fail(errno.ENOTEMPTY, host.fsdecode(entry.name))
    return [entry.name for entry in entries]


async def entries_on(children: Children, child: Translator, directory: Gfid) -> list[Entry]:
    """Return the first page of a directory's entries on one child. For a small directory, that is all of them."""
    fd = Fd(directory, os.O_RDONLY | host.O_DIRECTORY, is_dir=True)
    call = children.own_call({LINKTO_KEY: 256})
    await child.opendir(call, Loc(directory), fd)
    try:
        return (await child.readdirp(call, fd, LISTING_BYTES, 0)).entries
    finally:
        child.release(fd)


ATTEMPTS_MAX = 4
"""Maximum attempts on a name that other clients are creating and removing concurrently."""

PARENT_KEY = "glusterfs.preop.parent.key"
"""An xdata key that makes a GlusterFS brick check the client's cached layout of the parent directory.

If the layout differs, the brick returns EIO and creates nothing.
"""

type Make = Callable[[Translator, Call], Awaitable[Made]]


# --- creating entries -------------------------------------------------------------------------------------------------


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
    raise fail(errno.EBUSY, host.fsdecode(loc.name))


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
        raise fail(errno.EEXIST, host.fsdecode(loc.name))


async def child_for_new(children: Children, loc: Loc) -> Translator:
    """Return the hashed child of a new name. Raise ENOTCONN if it is offline."""
    child = await hashed_child(children, loc.parent, loc.name)
    if child is None:
        children.require(children.all, "may be the hashed child of the name")
        raise fail(errno.EIO, f"{children.name}: no hash range covers the name {loc.name!r} in {loc.parent.text}")
    children.require([child], f"is the hashed child of {host.fsdecode(loc.name)!r}")
    return child


async def _make_file(children: Children, call: Call, loc: Loc, make: Make) -> tuple[Translator, Made]:
    """Create a file on its hashed child or, if that is nearly full, on the emptiest child, with a link file."""
    hashed, gfid = await child_for_new(children, loc), call.asked("gfid-req")
    await children.free_space.ask(children.own_call())
    place = children.free_space.instead_of(hashed)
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
    raise fail(errno.EBUSY, host.fsdecode(loc.name))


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
    known.mds, known.parent, known.name = first, loc.parent, loc.name
    await settle_layout(children, made.iatt.gfid, MADE, first)
    return made


async def _undo_mkdir(children: Children, loc: Loc, made: list[Translator]) -> None:
    for child in reversed(made):
        with best_effort(log):
            await child.rmdir(children.own_call(), loc)


async def link(children: Children, call: Call, old: Loc, new: Loc) -> Made:
    """Create the new name on the child that has the file, and a link file on the name's hashed child."""
    found = await find(children, call.with_xdata(None), Loc(old.gfid) if old.gfid != NULL_GFID else old)
    if found.place is None:
        raise fail(errno.EPERM, host.fsdecode(new.name))
    hashed = await child_for_new(children, new)
    if hashed is found.place:
        await _refuse_taken(children, call, new)
        return await found.place.link(call, Loc(found.gfid), new)
    place, gfid = found.place, found.gfid
    async with locked(children, *name_locks(hashed, new.parent, new.name)):
        await _refuse_taken(children, call, new)
        return await with_link(children, hashed, new, found.iatt, place, lambda: place.link(call, Loc(gfid), new))


# --- removing entries -------------------------------------------------------------------------------------------------


async def unlink(children: Children, call: Call, loc: Loc, xflags: int) -> Removed:
    place = _last_place(children, loc)
    if place is None or place is await hashed_child(children, loc.parent, loc.name):
        search = Search(children, call.with_xdata(None), loc)
        if place is not None:  # its unlink shows whether it still has the file
            await search.ask(child for child in children.all if child is not place)
            if search.all_lack_it and not children.offline:
                return await place.unlink(call, loc, xflags)
        found = await find(children, call.with_xdata(None), loc, everywhere=True, answers=search.answers)
        if found.place is None:
            raise fail(errno.EISDIR, host.fsdecode(loc.name))
        if not found.others and not found.hidden:
            return await found.place.unlink(call, loc, xflags)
    hashed = await child_for_new(children, loc)
    async with locked(children, *name_locks(hashed, loc.parent, loc.name)):
        found = await find(children, children.own_call(), loc, everywhere=True)
        if found.place is None:
            raise fail(errno.EISDIR, host.fsdecode(loc.name))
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
    return None if known is None or children.offline else known.place


async def remove_name(call: Call, where: Iterable[Translator], loc: Loc) -> None:
    """Remove the dangling link files that remain under a name."""
    for child in where:
        with best_effort(log):  # they are harmless
            await child.unlink(as_root(call), Loc(parent=loc.parent, name=loc.name))


async def rmdir(children: Children, call: Call, loc: Loc, xflags: int) -> Removed:
    """Remove a directory from all children or from none."""
    found = await find(children, call.with_xdata(None), loc)
    if found.place is not None:
        raise fail(errno.ENOTDIR, host.fsdecode(loc.name))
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
        with best_effort(log):
            await lookup_directory(children, children.own_call(), loc)  # recreates the copies that were removed
        raise refused
    return removed


async def remove_links(children: Children, directory: Gfid, links: Mapping[Translator, list[bytes]]) -> None:
    for child, names in links.items():
        for name in names:
            await remove_link(children, child, Loc(parent=directory, name=name))


# --- rename -----------------------------------------------------------------------------------------------------------
# A file stays on its child whatever its new name, and the new hashed child gets a link file to it.


class _Changed(Exception):
    """Another client changed one of the names before they were locked."""


async def rename(children: Children, call: Call, old: Loc, new: Loc) -> Renamed:
    for _ in range(ATTEMPTS_MAX):
        with suppress(_Changed):
            return await _rename(children, call, old, new)
    raise fail(errno.EBUSY, host.fsdecode(old.name))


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
    found, existing = await _find_both(children, plain, old, new)
    if existing is not None:
        if existing.gfid == found.gfid:  # two links to one file, or the same name twice
            if (await find(children, plain, old)).gfid != found.gfid:  # ENOENT: another client has just renamed it
                raise _Changed
            return await _unchanged(children, call, found, old, new)
        if found.place is None and existing.place is not None:
            raise fail(errno.ENOTDIR, host.fsdecode(new.name))
        if found.place is not None and existing.place is None:
            raise fail(errno.EISDIR, host.fsdecode(new.name))
    if found.place is not None:
        return await _rename_file(children, call, old, new, found.place, found.gfid, existing)
    try:
        return await _rename_directory(children, call, old, new, found, existing)
    except OSError:
        if existing is not None:
            with best_effort(log):  # recreates the copies that were removed, which needs the name's lock to be free
                await lookup_directory(children, children.own_call(), _place(new))
        raise


async def _find_both(
    children: Children, call: Call, old: Loc, new: Loc, *, everywhere: bool = False
) -> tuple[Found, Found | None]:
    """Look up both names concurrently. Raise ESTALE if one has another gfid than the caller expects."""
    coming = children.tasks.start(find_or_none(children, call, new))
    found, existing = await find(children, call, old, everywhere=everywhere), await coming
    found.require_expected(old)
    if existing is not None:
        existing.require_expected(new)
    return found, existing


async def _unchanged(children: Children, call: Call, found: Found, old: Loc, new: Loc) -> Renamed:
    parents = [await lookup_directory(children, children.own_call(), Loc(loc.parent)) for loc in (old, new)]
    one, two = (parent.iatt for parent in parents)
    return Renamed(found.iatt, one, one, two, two)


# --- renaming a file --------------------------------------------------------------------------------------------------


async def _rename_file(
    children: Children, call: Call, old: Loc, new: Loc, place: Translator, gfid: Gfid, existing: Found | None
) -> Renamed:
    """Rename a file that was last seen on `place`.

    At every moment the file is reachable under one of its names, and the new name refers to either the replaced file or
    this one. So nothing is lost, whenever this client crashes. Against a power loss, the new name is synced before
    another child removes the replaced file.
    """
    before, after = await child_for_new(children, old), await child_for_new(children, new)
    locks = [file_lock(place, gfid)]
    if existing is not None and existing.place is not None:
        locks.append(file_lock(existing.place, existing.gfid))
    async with locked(
        children, *locks, *name_locks(before, old.parent, old.name), *name_locks(after, new.parent, new.name)
    ):
        expected = place, gfid, existing and existing.gfid
        found, existing = await _find_both(children, children.own_call(), old, new, everywhere=True)
        if expected != (found.place, found.gfid, existing and existing.gfid):
            raise _Changed
        replaced = None if existing is None else existing.place
        await clear_hidden(children, call, found, old)
        left_at_old, left_at_new = {*found.others}, set[Translator]()
        if existing is not None and replaced is not None:
            await clear_hidden(children, call, existing, new)
            left_at_new = {replaced, *existing.others} - {place, after}
            if replaced is not place:
                await sync_replacement(place, children.own_call(), found.iatt, old)
                await mark_replaced(children, replaced, existing.gfid, found.gfid)
        if after is place:
            renamed = await place.rename(call, old, new)
            if replaced in left_at_new and not await _is_synced(children, place, found.gfid, new):
                left_at_new.remove(replaced)  # it stays hidden, as after a crash
        elif replaced is None:
            renamed = await with_link(children, after, new, found.iatt, place, lambda: place.rename(call, old, new))
        else:
            renamed = await _replace_beside_link(children, call, old, new, found, place, after, replaced)
            left_at_old -= {replaced, after}
        await remove_name(call, left_at_new, new)
        await remove_name(call, left_at_old, old)
    children.known[found.gfid].place = place
    return renamed


async def _is_synced(children: Children, child: Translator, gfid: Gfid, new: Loc) -> bool:
    """Sync a rename that a child has applied, and return whether it is known to be durable."""
    try:
        return await is_durable_at(child, children.own_call(), gfid, new)
    except OSError as error:
        log_ignored(log, error)
        return False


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
    own, at_old, at_new = as_root(call), _place(old), _place(new)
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
                with best_effort(log):
                    await remove_link(children, child, old, found.gfid)
        raise
    for child in switched:
        if child is not replaced:
            with best_effort(log):  # the file can still be found
                await child.rename(own, at_old, at_new)
    return renamed


async def _replace_elsewhere(
    children: Children, call: Call, old: Loc, new: Loc, found: Found, place: Translator, replaced: Translator
) -> Renamed:
    """Replace a file that is on another child than the source.

    No single step can change two children. So the file briefly has both names, as with neither it could not be found. A
    crash at that point leaves both, which is indistinguishable from an intentional hard link.
    """
    own, at_old, at_new = as_root(call), _place(old), _place(new)
    await _link_over(children, own, place, found, at_new)
    try:
        if not await is_durable_at(place, children.own_call(), found.gfid, new):
            raise fail(errno.ENOTCONN, f"{place.name} lost its power or its lock during the rename")
        there = await replaced.rename(call.with_xdata(None), old, new)  # checks the caller's permission
    except OSError as error:
        if error.errno != errno.ENOTCONN:  # after ENOTCONN it may have happened, and the new name must lead to a file
            await place.unlink(own, at_new)
        raise
    if not await _is_synced(children, replaced, found.gfid, new):  # the replaced file could return, and hide this one
        raise outcome_unknown(fail(errno.EIO, f"{replaced.name} cannot sync the rename"))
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


# --- renaming a directory ---------------------------------------------------------------------------------------------


async def _rename_directory(
    children: Children, call: Call, old: Loc, new: Loc, found: Found, existing: Found | None
) -> Renamed:
    """Rename a directory on all children or on none. An offline child would keep it at the old path.

    An empty directory at the new name remains on that name's hashed child until the rename replaces it there
    atomically. A client that looks it up before then recreates its other copies.
    """
    children.require(children.all, "also has the directory")
    before, after = await child_for_new(children, old), await child_for_new(children, new)
    links = {} if existing is None else await _links_in_replaced(children, old, new, found, existing)
    async with locked(children, *name_locks(before, old.parent, old.name), *name_locks(after, new.parent, new.name)):
        now = [await find_or_none(children, children.own_call(), loc) for loc in (old, new)]
        if [found.gfid, existing and existing.gfid] != [each and each.gfid for each in now]:
            raise _Changed
        order = list(dict.fromkeys([after, before, *children.all]))
        replies: list[Renamed] = []
        try:
            if existing is not None:
                await remove_links(children, existing.gfid, links)
                others = [child for child in order if child is not after]
                outcomes = await fan_out(others, Translator.rmdir, call.with_xdata(None), new)
                _raise_unless_gone(outcomes)
            for child in order:
                replies.append(await child.rename(call, old, new))
        except OSError:
            for moved in order[: len(replies) + 1]:  # the rename that failed may have been applied anyway
                with best_effort(log):
                    if (await moved.lookup(children.own_call(), _place(new))).iatt.gfid == found.gfid:
                        await moved.rename(as_root(call), _place(new), _place(old))
            if existing is not None:
                with best_effort(log):
                    await _recreate_directory(children, after, new, existing)
            raise
    known = children.known[found.gfid]
    known.parent, known.name = new.parent, new.name
    return replies[0]


def _raise_unless_gone(outcomes: Iterable[Outcome[Removed]]) -> None:
    for outcome in outcomes:
        if outcome.error is not None and outcome.errno not in ABSENT:
            raise outcome.error


async def _links_in_replaced(
    children: Children, old: Loc, new: Loc, found: Found, existing: Found
) -> Mapping[Translator, list[bytes]]:
    """Return `links_in_empty` for the directory at the new name. Raise EINVAL if it is inside the source directory."""
    try:
        return await links_in_empty(children, existing.gfid)
    except OSError as error:
        if error.errno == errno.ENOTEMPTY:
            moved, replaced = [await path_on(children, children.all[0], each.gfid) for each in (found, existing)]
            if moved and replaced and replaced.startswith(moved + b"/"):
                raise fail(errno.EINVAL, host.fsdecode(new.name)) from error
        raise


async def _recreate_directory(children: Children, after: Translator, new: Loc, replaced: Found) -> None:
    """Recreate the empty directory that the failed rename was to replace, on its hashed child."""
    iatt, place = replaced.iatt, _place(new)
    with suppress(FileExistsError):
        making = children.own_call({"gfid-req": iatt.gfid, MDS_KEY: NO_CHANGE_MISSED})
        await after.mkdir(making, place, iatt.mode & 0o7777, 0)
        await after.setattr(children.own_call(), Loc(iatt.gfid), NewAttributes(iatt.mode & 0o7777, iatt.uid, iatt.gid))
