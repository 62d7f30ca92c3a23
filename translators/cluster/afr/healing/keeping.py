"""Conflict copies: saving, under another name, what one replica has where the volume has something else.

A conflict copy is an ordinary file and is replicated like any other. For example, `report.conflict-b-2025-12-31.odt`
appears next to `report.odt`. The extension is kept because applications identify files by it. A part file of a table is
named so that the table's readers skip it (see `version_of`).
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

import anyio.lowlevel

from volgraph.graph import Call, Fd, Gfid, Iatt, Loc, NewAttributes, Translator, fail
from volgraph.graph.in_full import write_in_full
from volgraph.graph.missed import LACKED, Missed, copy_tag
from volgraph.translators.cluster.file_names import version_of
from volgraph.translators.cluster.kept_from_above import KEPT_FROM_ABOVE

from ..changelog import Kind
from ..reads.listing import COPYING
from .comparing import BLOCK_BYTES, PATH_MAX, own_xattrs
from .healing import Healing
from .versions import remember_versions

CAPABILITY = "security.capability"
"""The xattr that holds file capabilities. Every write and every change of owner removes it."""


async def set_attributes(
    healing: Healing,
    child: int,
    loc: Loc,
    iatt: Iatt,
    wanted: Mapping[str, bytes],
    present: Mapping[str, bytes],
    with_times: bool = True,
) -> None:
    """Give an object on one replica the owner, mode and times of `iatt`, and the xattrs `wanted` in place of `present`.

    The capabilities come last, because a change of owner removes them.
    """
    node, call = healing.child(child), healing.call
    for name in sorted(present.keys() - wanted.keys()):
        await node.removexattr(call, loc, name)
    if changed := {name: value for name, value in wanted.items() if name != CAPABILITY and present.get(name) != value}:
        await node.setxattr(call, loc, changed)
    new = NewAttributes(None if iatt.is_symlink else stat.S_IMODE(iatt.mode), iatt.uid, iatt.gid)
    if with_times:
        new.atime_ns, new.mtime_ns = iatt.atime_ns, iatt.mtime_ns
    await node.setattr(healing.dated(iatt), loc, new)
    if CAPABILITY in wanted:
        await node.setxattr(call, loc, {CAPABILITY: wanted[CAPABILITY]})


async def keep_name_beside(healing: Healing, child: int, name: bytes) -> bytes:
    """Rename one replica's entry of the directory being healed to a conflict name, and return that name."""
    beside = await _free_name(healing, child, Loc(parent=healing.gfid, name=name))
    return await _renamed(healing, child, name, beside)


async def to_free_name(healing: Healing, child: int, name: bytes, wanted: bytes) -> bytes:
    """Rename one replica's entry to `wanted`, or to a conflict name if that is taken. Return the new name."""
    at = Loc(parent=healing.gfid, name=wanted)
    free = await _free_name(healing, child, at) if await _is_taken(healing, at) else wanted
    return await _renamed(healing, child, name, free)


async def _renamed(healing: Healing, child: int, name: bytes, new: bytes) -> bytes:
    old = Loc(parent=healing.gfid, name=name)
    await healing.child(child).rename(healing.call, old, Loc(parent=healing.gfid, name=new))
    return new


async def keep_bytes_beside(healing: Healing, child: int) -> Gfid:
    """Save a replica's contents of a file as a conflict copy, before they are overwritten.

    Return the parent directory, which needs healing because the other replicas lack the new entry. After ENOSPC nothing
    has changed.
    """
    place = await healing.place_on(child)
    parent, iatt = Loc(place.parent), healing.copies[child].iatt
    try:
        async with _copied(healing, child, parent, iatt, healing.afr.seams.new_gfid()) as unfinished:
            beside = Loc(parent=place.parent, name=await _free_name(healing, child, place))
            await _owe_name(healing, child, beside)
            await healing.child(child).rename(healing.call, unfinished, beside)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        what = f"its version of {iatt.size:,} bytes is not kept beside on {healing.name(child)}"
        raise OSError(error.errno, f"{what}: {os.strerror(error.errno)}") from error
    healing.afr.copies.ask_again(place.parent)
    return place.parent


async def replace_symlink(healing: Healing, child: int, target: bytes, discard: bool) -> Gfid:
    """Change the target of a symlink on one replica. Return its parent directory, which needs healing.

    No fop changes a target, so the symlink is recreated. The old one is saved as a conflict copy unless `discard` is
    set.
    """
    place = await healing.place_on(child)
    node, call = healing.child(child), healing.call
    if not discard:
        old = (await node.readlink(call, healing.loc, PATH_MAX)).target
        beside = Loc(parent=place.parent, name=await _free_name(healing, child, place))
        await _owe_name(healing, child, beside)
        await node.symlink(call.with_xdata({"gfid-req": healing.afr.seams.new_gfid()}), old, beside, 0)
    await node.unlink(call, place)
    await node.symlink(call.with_xdata({"gfid-req": healing.gfid}), target, place, 0)
    return place.parent


async def _owe_name(healing: Healing, child: int, new: Loc) -> None:
    """Journal that the other replicas lack an entry, before it is created on this one alone."""
    others = [other for other in range(len(healing.afr.copies.keys.pending)) if other != child]
    missed = [Missed(new.name, copy_tag(healing.afr.copies.keys.pending[other]), LACKED) for other in others]
    await healing.add(child, Loc(new.parent), healing.afr.copies.keys.owed(others, [Kind.ENTRY]), missed)


async def give_own_gfid(healing: Healing, child: int, name: bytes, iatt: Iatt, new: Gfid) -> Iatt:
    """Replace a file in the directory being healed with an identical one that has the gfid `new`."""
    node, at = healing.child(child), Loc(parent=healing.gfid, name=name)
    async with _copied(healing, child, healing.loc, iatt, new) as unfinished:
        await node.rename(healing.call, unfinished, at)
    return (await node.lookup(healing.call, at)).iatt


@asynccontextmanager
async def _copied(healing: Healing, child: int, parent: Loc, iatt: Iatt, new: Gfid) -> AsyncIterator[Loc]:
    """Duplicate a file on one child and yield the hidden location of the duplicate, for the caller to rename.

    The duplicate is complete and synced by then.
    """
    node, call = healing.child(child), healing.call
    unfinished = Loc(parent=parent.gfid, name=COPYING + new.hex().encode())
    await node.mknod(call.with_xdata({"gfid-req": new}), unfinished, stat.S_IFREG | 0o600, 0, 0)
    try:
        await _copy(node, call, iatt.gfid, new, iatt.size)
        found = await node.lookup(call.with_xdata({"list-xattr": 1}), Loc(iatt.gfid))
        xattrs = own_xattrs(healing.afr.copies.keys, found.xdata or {})
        of_the_old = ("trusted.afr.", *KEPT_FROM_ABOVE)  # these describe the old gfid's object
        wanted = {name: value for name, value in xattrs.items() if not name.startswith(of_the_old)}
        await set_attributes(healing, child, Loc(new), iatt, wanted, {})
        await node.fsync(call, Fd(new, os.O_RDWR), 0)
        yield unfinished
    except OSError:
        with suppress(OSError):
            await node.unlink(call, unfinished)
        raise


async def _copy(node: Translator, call: Call, old: Gfid, new: Gfid, size: int) -> None:
    source, target, offset = Fd(old, os.O_RDONLY), Fd(new, os.O_RDWR), 0
    await node.ftruncate(call, target, size)
    while offset < size:
        await anyio.lowlevel.checkpoint()  # yield, since a local brick may never suspend
        data = (await node.readv(call, source, min(BLOCK_BYTES, size - offset), offset)).data
        if not len(data):
            raise fail(errno.EIO, f"{node.name} ends at {offset}, not at {size} bytes")
        if any(data):  # preserve holes
            await write_in_full(node, call, target, data, offset)
        offset += len(data)


async def _free_name(healing: Healing, child: int, at: Loc) -> bytes:
    """Return an unused conflict name, and add it to the list that `status` checks.

    The form is `name.conflict-b-2025-12-31.jpg`, with -2, -3 and so on after the date if an online replica has that
    name.
    """
    day = time.strftime("%Y-%m-%d", time.gmtime(healing.afr.seams.clock.time_ns() // 10**9))
    copy = healing.name(child).replace("/", "-")[:64]
    for number in range(1, 1000):
        name = version_of(at.name, f".conflict-{copy}-{day}{'' if number == 1 else f'-{number}'}")
        if not await _is_taken(healing, Loc(parent=at.parent, name=name)):
            await remember_versions(healing.afr, at.parent, [name])
            return name
    raise fail(errno.EEXIST, "999 versions of this name are kept from today: remove some")


async def _is_taken(healing: Healing, at: Loc) -> bool:
    for child in healing.members:
        try:
            await healing.child(child).lookup(healing.call, at)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                continue
            if error.errno != errno.ENODATA:
                raise
        return True
    return False
