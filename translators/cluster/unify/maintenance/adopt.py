"""Adoption: enter files and directories that only a child has into the namespace.

Orphans are adopted at the operator's request. Nothing is overwritten: an orphan whose name belongs to another object is
renamed. A file takes over an existing entry only if it replaced that entry's file out of band, or if the operator chose
it in a conflict on a mirror child. The only object of the pool that gives up its name is a symlink, to a directory of a
disk that joins.
"""

import errno
import stat
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager, closing, suppress

from volgraph.graph import NULL_GFID, Entry, Gfid, Iatt, Loc, Translator, fan_out, host
from volgraph.graph.healing import HealReport, HealRequest, Resolution
from volgraph.graph.helpers import entries_of
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.xdata import CHECK_ONLY_KEY, PRE_IMAGE_KEY
from volgraph.translators.common.missed_changes import CLOCKS_DIFFER_NS, expecting
from volgraph.translators.common.nameless import find_nameless

from .. import entry_ops
from ..access import copy_access, join_access, keeping_mtime
from ..attrs import LACKING, NOT_OURS
from ..backlog import LocationRecord, backlog_directory, free_name, is_at, location_of, read_backlog
from ..intents import locked, only_for
from ..locate import Found, object_or_none
from ..members import Members
from ..mirrors import has_replica_conflict, mirrors_above, mirrors_in
from ..transaction import read_settled
from .migrate import TARGET_BYTES_MAX, Copy, clear_staging, compare_with_known, difference, sole_migration

SYMLINK = stat.S_IFLNK >> 12
"""A value of `Entry.kind`."""


def in_adoption_order(
    members: Members, there: Mapping[Translator, Mapping[bytes, Entry]]
) -> Iterator[tuple[Translator, bytes, Entry]]:
    """Yield the children's entries in one directory. Of several with one name, the one to keep it comes first.

    Among copies of one file, the most recently modified comes first. While a lost namespace is rebuilt, the same goes
    for different files, except that those on a disk known to be outdated come last. Otherwise a symlink comes after the
    other objects of current disks, as it may point to one of them. The order of the children decides the rest.
    """
    by_name = defaultdict[bytes, list[tuple[Translator, Entry]]](list)
    for child, entries in there.items():
        for name, entry in entries.items():
            by_name[name].append((child, entry))
    for name, found in by_name.items():
        files = {child: each.iatt for child, each in found if each.iatt and each.iatt.gfid != NULL_GFID}
        is_one = len({iatt.gfid for iatt in files.values()}) == 1
        older = () if is_one else members.older
        if older is not None and len(files) == len(found) and not any(iatt.is_dir for iatt in files.values()):
            ranks = {child: (child.name in older, -iatt.mtime_ns) for child, iatt in files.items()}
            found.sort(key=lambda each: ranks[each[0]])
        elif any(entry.kind == SYMLINK for _, entry in found):
            found.sort(key=lambda each: (each[0].name in members.maybe_outdated, each[1].kind == SYMLINK))
        yield from ((child, name, entry) for child, entry in found)


async def adopt_file(members: Members, child: Translator, loc: Loc) -> str:
    """Adopt an orphaned file. Return a note with its new name, or "" if it kept its name.

    A file with the same contents as an existing one is adopted as well: it may be the operator's only backup.
    """
    async with locked(members, (loc,)):
        iatt = await with_gfid(members, child, loc)
        if await is_at(members, members.namespace, iatt.gfid, loc):
            return ""  # a client has just created the file
        place, how = await _free_place(members, child, loc), ""
        if place != loc:
            how = await compare_with_known(members, child, loc, iatt)
            async with keeping_mtime(members, (child,), loc.parent):
                await child.rename(only_for(members, NULL_GFID, iatt.gfid), loc, place)
        async with _adding_entry(members, child, loc.parent):
            await enter(members, child, place, iatt)
    if place == loc:
        return ""
    return f"as {place.name.decode(errors='replace')}{how and f', {how}'}"


def _adding_entry(members: Members, child: Translator, directory: Gfid) -> AbstractAsyncContextManager[None]:
    """Keep a directory's mtime while the files that a disk has joined with are adopted. A later orphan is a change."""
    return keeping_mtime(members, [members.namespace] if members.is_unadopted(child) else [], directory)


async def child_of_original(members: Members, child: Translator, gfid: Gfid, loc: Loc) -> Translator | None:
    """For an orphan with the gfid of a known file, return the other child that holds that file.

    Return None if the orphan is a name of the file itself: the location record names no other child, or that child also
    has the file at `loc`.
    """
    location = await location_of(members, gfid)
    data_child = None if location is None else members.child_with(location.disk)
    if data_child is None or data_child is child:
        return None
    return None if data_child in members.children_up and await is_at(members, data_child, gfid, loc) else data_child


async def adopt_copy(members: Members, child: Translator, loc: Loc) -> str:
    """Like `adopt_file`, for an orphan that has the gfid of a file on another child.

    The orphan is copied to a new gfid. If it were adopted as a hard link, every write to it would modify a file that
    the operator did not name.
    """
    async with sole_migration(members):
        try:
            old = (await child.lookup(members.own_call(), loc)).iatt
            copy = await Copy.begin(members, old.gfid, child, child, new=members.unify.seams.new_gfid())
            with closing(copy):
                if old.is_file:
                    await copy.catch_up(old.size)
                await copy.apply_attributes(old)
                await copy.sync()
            async with locked(members, (loc,)):
                if await is_at(members, child, old.gfid, loc):
                    await child.rename(only_for(members, old.gfid, NULL_GFID), copy.staged, loc)
                    await members.decisions.repair(child, loc, "rewrote", "it had the gfid of a file on another disk")
        finally:
            await clear_staging(members)
    return await adopt_file(members, child, loc)


async def adopt_directory(members: Members, child: Translator, loc: Loc) -> str:
    """Adopt a directory, or merge it with the directory of the same name. Its contents are adopted afterwards."""
    call = members.own_call()
    # On any other disk, the directory may be a leftover that a client has replaced with the symlink.
    is_joining = members.is_unadopted(child) and child.name not in members.maybe_outdated
    note = await _rename_symlink_aside(members, loc) if is_joining else ""
    async with locked(members, (loc,)):
        try:
            known = (await members.namespace.lookup(call, loc)).iatt
        except FileNotFoundError:
            iatt = await with_gfid(members, child, loc)
            making = members.own_call({"gfid-req": iatt.gfid, members.keys.incomplete: b"1"})
            async with _adding_entry(members, child, loc.parent):
                await members.namespace.mkdir(making, loc, stat.S_IRWXU, 0)
            await join_access(members, child, loc, iatt.gfid)
            return note
        if known.is_dir:
            await _join_directories(members, child, loc, known)
            return "joined"
        iatt = await with_gfid(members, child, loc)
        place = await _free_place(members, child, loc)
        await child.rename(only_for(members, NULL_GFID, iatt.gfid), loc, place)
    await adopt_directory(members, child, place)
    return f"as {place.name.decode(errors='replace')}"


async def _rename_symlink_aside(members: Members, loc: Loc) -> str:
    """If the pool has a symlink at `loc`, rename it as if it were an orphan. Return a note with its new name, or "".

    Before they are pooled, disks are often tied together by symlinks to each other's directories.
    """
    link = await read_settled(members, lambda: object_or_none(members, members.own_call(), loc))
    if link is None or not link.iatt.is_symlink or link.data_child is None:
        return ""
    aside = await _free_place(members, link.data_child, loc)
    # The names are not locked yet, so the rename must fail if a client has changed either.
    renaming = members.own_call({PRE_IMAGE_KEY: expecting(NULL_GFID, link.gfid), CHECK_ONLY_KEY: 1})
    async with keeping_mtime(members, (members.namespace, link.data_child), loc.parent):
        await entry_ops.rename(members, renaming, loc, aside)
    note = f"the symlink that had this name is now {host.fsdecode(aside.name)}"
    await members.decisions.repair(link.data_child, loc, "renamed", f"a joining disk has a directory there; {note}")
    return note


async def _join_directories(members: Members, child: Translator, loc: Loc, known: Iatt) -> None:
    """Join the child's directory at `loc` with `known`. If it has another gfid, its contents move to a new one."""
    old = (await child.lookup(members.own_call({"gfid-req": known.gfid}), loc)).iatt.gfid
    await join_access(members, child, loc, known.gfid, old)
    if old == known.gfid:
        return
    aside = Loc(parent=loc.parent, name=free_name(loc.name, child.name, await _names(members, child, loc.parent)))
    await child.rename(only_for(members, NULL_GFID, old), loc, aside)
    await child.mkdir(members.own_call({"gfid-req": known.gfid}), loc, stat.S_IRWXU, 0)
    await copy_access(members, members.namespace, child, known.gfid)
    for name in await _names(members, child, old):
        await checkpoint()
        to_free_name = only_for(members, NULL_GFID, NULL_GFID)
        await child.rename(to_free_name, Loc(parent=old, name=name), Loc(parent=known.gfid, name=name))
    await child.rmdir(only_for(members, old), aside)


async def with_gfid(members: Members, child: Translator, loc: Loc) -> Iatt:
    """Return the attributes of an object, assigning it a gfid if it has none."""
    return (await child.lookup(members.own_call({"gfid-req": members.unify.seams.new_gfid()}), loc)).iatt


async def _free_place(members: Members, child: Translator, loc: Loc) -> Loc:
    """Return `loc` if the namespace has nothing there, and otherwise a variant that the child lacks as well."""
    place, nodes, taken = loc, [members.namespace], set[bytes]()
    while True:
        outcomes = await fan_out(nodes, Translator.lookup, members.own_call(), place)
        if all(each.errno in LACKING for each in outcomes):
            return place
        for each in outcomes:
            if each.error is not None and each.errno not in NOT_OURS:
                raise each.error
        taken.add(place.name)
        place, nodes = Loc(parent=loc.parent, name=free_name(loc.name, child.name, taken)), [members.namespace, child]


async def _names(members: Members, node: Translator, directory: Gfid) -> set[bytes]:
    return {entry.name for entry in await entries_of(node, members.own_call(), directory)}


async def enter(members: Members, child: Translator, loc: Loc, iatt: Iatt) -> None:
    """Create the namespace entry for a child's file, or a hard link if the gfid is already in the namespace."""
    namespace, call = members.namespace, members.own_call()
    with suppress(FileNotFoundError):
        await namespace.lookup(call, Loc(iatt.gfid))
        await namespace.link(call, Loc(iatt.gfid), loc)
        return
    location = LocationRecord(members.disk_of(child), iatt.size, iatt.mtime_ns) if members.disk_of(child) else None
    xattrs = {} if location is None else {members.keys.location: location.encode()}
    making = members.own_call({"gfid-req": iatt.gfid, **xattrs})
    if iatt.is_symlink:
        target = (await child.readlink(call, Loc(iatt.gfid), TARGET_BYTES_MAX)).target
        await namespace.symlink(making, target, loc, 0)
    else:
        await namespace.mknod(making, loc, stat.S_IFMT(iatt.mode) | 0o600, iatt.rdev, 0)  # private until it has its ACL
    await copy_access(members, child, namespace, iatt.gfid)


# --- files replaced out of band ---------------------------------------------------------------------------------------
# Adopt a file that was replaced out of band, directly on its disk.
#
# Editors and rsync save by writing a new file and giving it the old name. That is equivalent to an in-place edit, which
# is visible immediately, so the new file also takes over the name in the volume. The old file becomes an orphan if it
# still has a name on the disk, such as `generations~`.
#
# All of these conditions must hold. Otherwise the other file may have had the name first, for example on a disk that
# was offline or restored:
#
# 1. The child has the old file, or the old file's location record names the child.
# 2. The backlog has no entry for the old file.
# 3. The new file has no gfid, or it was written after the last change to the namespace entry. The second case is needed
#    because a mirror assigns a gfid to everything it finds. Or a deduplicator has made the name a hard link to another
#    file, which may be of any age: see `_is_deduplicated`.


async def adopt_replacement(members: Members, child: Translator, loc: Loc, gfid: Gfid, is_asked: bool = False) -> bool:
    """Adopt the object that `child` has at `loc` in place of the file `gfid`. Return whether it was adopted.

    `is_asked` means that the operator requested the adoption of orphans. Any regular file then replaces a lost one.
    """

    async def follow() -> bool:
        async with locked(members, (loc,)):
            old = await object_or_none(members, members.own_call(), loc)
            if old is None:  # a client has removed it
                return False
            is_lost = is_asked and old.is_lost and not members.left_out
            if old.gfid != gfid or not (is_lost or await is_replaced_out_of_band(members, child, loc, old)):
                return False
            new = await with_gfid(members, child, loc)
            if not new.is_file or not await _may_be_entered(members, new):
                return False
            members.change.resolve(None)
            await members.namespace.unlink(only_for(members, gfid), loc)
            await enter(members, child, loc, new)
            rule = "it replaces a lost file" if is_lost else "the file was replaced out of band"
            await members.decisions.repair(child, loc, "adopted", rule)
            return True

    return await read_settled(members, follow)


async def is_replaced_out_of_band(members: Members, child: Translator, loc: Loc, old: Found) -> bool:
    """Return whether the three conditions above hold, without changing anything."""
    if old.replaced_on is not child or await _has_backlog(members, old.gfid):
        return False
    try:
        new = (await child.lookup(members.own_call(), loc)).iatt
    except OSError as error:
        return error.errno == errno.ENODATA
    is_newer = new.mtime_ns > old.entry.iatt.ctime_ns + (0 if members.is_exclusive else CLOCKS_DIFFER_NS)
    return is_newer or await _is_deduplicated(members, child, loc, old.gfid, new)


async def _is_deduplicated(members: Members, child: Translator, loc: Loc, old: Gfid, new: Iatt) -> bool:
    """Return whether the child's name for the file `old` was replaced with a hard link to `new`, of the same size.

    The child must still have `old` as a nameless file. A disk that was restored, or has lost power, can also have a
    hard link at this name, but one from before `old` was created.
    """
    if new.nlink < 2 or mirrors_in(child):  # a mirror would reply for one replica, and the others may have the name
        return False
    nameless = await find_nameless(child, members.own_call(), old)
    if nameless is None or nameless.size != new.size:
        return False
    if not await is_at(members, members.namespace, new.gfid, Loc(new.gfid)):
        return True
    # If `new` is the old copy of a migrated file, the name would lead to that file's current contents.
    return await child_of_original(members, child, new.gfid, loc) is None


async def _may_be_entered(members: Members, file: Iatt) -> bool:
    """Return False if the namespace already has all the file's links: a write here would modify another file."""
    try:
        return (await members.namespace.lookup(members.own_call(), Loc(file.gfid))).iatt.nlink < file.nlink
    except FileNotFoundError:
        return True


async def _has_backlog(members: Members, gfid: Gfid) -> bool:
    try:
        return bool(await read_backlog(members, await backlog_directory(members), gfid))
    except OSError as error:
        if error.errno not in LACKING:
            raise
        return False


# --- conflicts resolved on a mirror child -----------------------------------------------------------------------------
# Follow the operator's resolution of a conflict between two files with one name on a mirror child.
#
# The namespace lists the file that was saved last. If the operator chose the other file, it takes over the entry.
# Otherwise the next lookup would undo the decision and restore the file that the namespace lists.


async def follow_resolution(members: Members, child: Translator, loc: Loc) -> None:
    """Make the namespace entry at `loc` refer to the file that was chosen on `child`.

    Raise ENOENT if the namespace or the child has nothing there, and EIO if the conflict is unresolved.
    """
    call = members.own_call()
    async with locked(members, (loc,)):
        old, new = [(await node.lookup(call, loc)).iatt for node in (members.namespace, child)]
        if not (old.is_file and new.is_file) or await is_at(members, members.namespace, new.gfid, Loc(new.gfid)):
            return
        location = await location_of(members, old.gfid)
        if location is not None and members.child_with(location.disk) is child:
            members.change.resolve(None)
            await members.namespace.unlink(only_for(members, old.gfid), loc)
            await enter(members, child, loc, new)
            await members.decisions.repair(child, loc, "adopted", "the operator has chosen it in a conflict")


async def resolve_location_record(members: Members, gfid: Gfid) -> HealReport | None:
    """Resolve a conflict of a mirrored namespace over nothing but a file's location record. Return the heal's report.

    A file that was written on both sides of a partition has two records. The operator cannot choose between two empty
    entries, and need not: once the file itself is resolved, the record that describes it wins. Return None if the
    conflict is of another kind, or the file may still change.
    """
    if any(mirrors_above(members.unify)):  # the entries also record blame, which must not be dropped
        return None
    asking = members.own_call({members.keys.location: 0})
    for node, mirror in mirrors_in(members.namespace).items():
        first, *others = node.children
        records = {each: LocationRecord.of(members, await each.lookup(asking, Loc(gfid))) for each in node.children}
        disks = {record.disk if record else "" for record in records.values()}
        child = members.child_with(disks.pop())
        if disks or child is None or any([await difference(members, gfid, first, other) for other in others]):
            continue
        members.require_current(child)
        if await has_replica_conflict(child, gfid):
            return None
        file = (await child.lookup(members.own_call(), Loc(gfid))).iatt
        distances = {
            replica.name: abs(record.mtime_ns - file.mtime_ns)
            for replica, record in records.items()
            if record is not None and record.size == file.size
        }
        if distances:
            resolution = Resolution(source=min(distances, key=distances.__getitem__), discard=True)
            return await mirror.heal(HealRequest(verify=True, scope={gfid: b""}, resolve=resolution))
    return None
