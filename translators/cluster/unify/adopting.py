"""Entering a stray into the namespace, because a person has asked for it. Nothing is overwritten: where another object
has the name, the stray gets another one."""

from __future__ import annotations

import stat
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress

from volgraph.graph import NULL_GFID, Entry, Gfid, Iatt, Loc, Translator
from volgraph.graph.whole_listing import entries_of

from . import access_lists
from .copying import Copy, clear_staging
from .labels import Label, label_of
from .locking import locked
from .members import Members
from .paying import is_at, mode_and_owner
from .relocating import only_mover
from .same_files import beside_known_file
from .strays import free_name

TARGET_BYTES_MAX = 4096


def present_ones_first(
    members: Members, there: Mapping[Translator, Mapping[bytes, Entry]]
) -> Iterator[tuple[Translator, bytes, Entry]]:
    """The entries of the children in one directory. Of several at one name, the first is to get it.

    Of one file on several disks, that is the version that was written last. While a lost namespace is built anew, it is
    the later one of different files, too, but none of a disk that is known to be older. For all else the order of the
    children counts."""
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
        yield from ((child, name, entry) for child, entry in found)


async def adopt_file(members: Members, child: Translator, loc: Loc) -> str:
    """Returns the new name, or "" if it has kept its own. A file that the volume has already is entered, too: it may be
    the only backup that a person has."""
    async with locked(members, (loc,)):
        iatt = await with_gfid(members, child, loc)
        if await is_at(members, members.namespace, iatt.gfid, loc):
            return ""  # a program has made the file just now
        place, how = await _free_place(members, child, loc), ""
        if place != loc:
            how = await beside_known_file(members, child, loc, iatt)
            await child.rename(members.own_call(), loc, place)
        await enter(members, child, place, iatt)
    if place == loc:
        return ""
    return f"as {place.name.decode(errors='replace')}{how and f', {how}'}"


async def holder_of_original(members: Members, child: Translator, gfid: Gfid, loc: Loc) -> Translator | None:
    """For a stray with the gfid of a file of the volume: the other child that has that file, and not under this name.
    None: the stray is a name of the file itself."""
    label = await label_of(members, gfid)
    holder = None if label is None else members.child_with(label.disk)
    if holder is None or holder is child:
        return None
    return None if holder in members.children_up and await is_at(members, holder, gfid, loc) else holder


async def adopt_copy(members: Members, child: Translator, loc: Loc) -> str:
    """As `adopt_file`, for a stray that has the gfid of a file on another child. It becomes a file of its own. As a
    hard link of the other one, each change of it would overwrite a file that the person has not named."""
    async with only_mover(members):
        try:
            old = (await child.lookup(members.own_call(), loc)).iatt
            copy = await Copy.begin(members, old.gfid, child, child, new=members.unify.seams.new_gfid())
            with closing(copy):
                if old.is_file:
                    await copy.catch_up(old.size)
                await copy.take_attributes(old)
                await copy.sync()
            async with locked(members, (loc,)):
                if await is_at(members, child, old.gfid, loc):
                    await child.rename(members.own_call(), copy.staged, loc)
        finally:
            await clear_staging(members)
    return await adopt_file(members, child, loc)


async def adopt_directory(members: Members, child: Translator, loc: Loc) -> str:
    """The directory is entered, or joined with the one that has its name. What is in it is entered after it."""
    call = members.own_call()
    async with locked(members, (loc,)):
        try:
            known = (await members.namespace.lookup(call, loc)).iatt
        except FileNotFoundError:
            iatt = await with_gfid(members, child, loc)
            making = members.own_call({"gfid-req": iatt.gfid})
            await members.namespace.mkdir(making, loc, stat.S_IMODE(iatt.mode), 0)
            await members.namespace.setattr(call, Loc(iatt.gfid), mode_and_owner(iatt))
            await access_lists.enter(members, child, iatt.gfid)
            return ""
        if known.is_dir:
            await _join_directories(members, child, loc, known)
            return "joined"
        await with_gfid(members, child, loc)
        place = await _free_place(members, child, loc)
        await child.rename(call, loc, place)
    await adopt_directory(members, child, place)
    return f"as {place.name.decode(errors='replace')}"


async def _join_directories(members: Members, child: Translator, loc: Loc, known: Iatt) -> None:
    """A child has another directory at the name of one of the volume: put what is in it into the right one."""
    call = members.own_call()
    old = (await child.lookup(members.own_call({"gfid-req": known.gfid}), loc)).iatt.gfid
    if old == known.gfid:
        return
    aside = Loc(parent=loc.parent, name=free_name(loc.name, child.name, await _names(members, child, loc.parent)))
    await child.rename(call, loc, aside)
    await child.mkdir(members.own_call({"gfid-req": known.gfid}), loc, stat.S_IMODE(known.mode), 0)
    for name in await _names(members, child, old):
        await child.rename(call, Loc(parent=old, name=name), Loc(parent=known.gfid, name=name))
    await child.rmdir(call, aside)


async def with_gfid(members: Members, child: Translator, loc: Loc) -> Iatt:
    """The attributes of an object, which gets a gfid if it has none."""
    return (await child.lookup(members.own_call({"gfid-req": members.unify.seams.new_gfid()}), loc)).iatt


async def _free_place(members: Members, child: Translator, loc: Loc) -> Loc:
    taken = await _names(members, members.namespace, loc.parent)
    if loc.name not in taken:
        return loc
    taken |= await _names(members, child, loc.parent)
    return Loc(parent=loc.parent, name=free_name(loc.name, child.name, taken))


async def _names(members: Members, node: Translator, directory: Gfid) -> set[bytes]:
    return {entry.name for entry in await entries_of(node, members.own_call(), directory)}


async def enter(members: Members, child: Translator, loc: Loc, iatt: Iatt) -> None:
    """Make the stand-in. A second name of a file that was entered before is a link."""
    namespace, call = members.namespace, members.own_call()
    with suppress(FileNotFoundError):
        await namespace.lookup(call, Loc(iatt.gfid))
        await namespace.link(call, Loc(iatt.gfid), loc)
        return
    label = Label(members.disk_of(child), iatt.size, iatt.mtime_ns) if members.disk_of(child) else None
    xattrs = {} if label is None else {members.keys.label: label.encode()}
    making = members.own_call({"gfid-req": iatt.gfid, **xattrs})
    if iatt.is_symlink:
        target = (await child.readlink(call, Loc(iatt.gfid), TARGET_BYTES_MAX)).target
        await namespace.symlink(making, target, loc, 0)
    else:
        await namespace.mknod(making, loc, iatt.mode, iatt.rdev, 0)
    await namespace.setattr(call, Loc(iatt.gfid), mode_and_owner(iatt))
    await access_lists.enter(members, child, iatt.gfid)
