"""Saving what one replica has, where the volume has something else, as a conflict copy."""

import errno
import os
import stat
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager

from volgraph.graph import Fd, Gfid, Iatt, Loc, NewAttributes, fail, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import attributes_to_copy, copy_attributes
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.sparse import copy_sparse
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    creating_like,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import PATH_MAX, own_xattrs
from volgraph.translators.cluster.afr.mirror.heal.conflict_copies import (
    conflict_names,
    record_conflict_copies,
    set_aside_outvoted,
)
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.listing import COPYING
from volgraph.translators.cluster.afr.mirror.report import on_replicas
from volgraph.translators.common.cluster import DATABASE_LOGS, UPPER_LAYER_XATTRS, cut
from volgraph.translators.common.missed_changes import LACKED
lazy from volgraph.translators.features import shard

from .context import HealContext

log = get_logger("afr")

DATABASE_NAME_BYTES_MAX = 150
"""Leaves space in a name for the conflict tag and the suffix of a log."""


async def set_attributes(
    healing: HealContext,
    child: int,
    loc: Loc,
    iatt: Iatt,
    new: NewAttributes,
    wanted: Mapping[str, bytes],
    present: Mapping[str, bytes],
) -> None:
    """Give a replica's copy of `iatt` the attributes `new`, and the xattrs `wanted` in place of `present`."""
    node = healing.child(child)
    await copy_attributes(node, healing.call, loc, new, wanted, present, setattr_call=healing.call_with_ctime(iatt))


async def save_entry_as_conflict(healing: HealContext, child: int, name: bytes) -> bytes:
    """Rename one replica's entry of the directory being healed to a conflict name, and return that name."""
    conflict_entry = await _free_name(healing, child, Loc(parent=healing.gfid, name=name))
    return await _renamed(healing, child, name, conflict_entry)


async def rename_to_free_name(healing: HealContext, child: int, name: bytes, wanted: bytes) -> bytes:
    """Rename one replica's entry to `wanted`, or to a conflict name if that is taken. Return the new name."""
    at = Loc(parent=healing.gfid, name=wanted)
    free = await _free_name(healing, child, at) if await _is_taken(healing, at) else wanted
    return await _renamed(healing, child, name, free)


async def _renamed(healing: HealContext, child: int, name: bytes, new: bytes) -> bytes:
    old = Loc(parent=healing.gfid, name=name)
    await healing.child(child).rename(healing.call, old, Loc(parent=healing.gfid, name=new))
    return new


async def set_aside_if_outvoted(healing: HealContext, child: int) -> bool:
    """Set a losing copy of a file aside if the policy has counted votes, and its replica can. Return whether it was."""
    if healing.policy.rule != "majority":
        return False
    note = await set_aside_outvoted(healing.afr, child, healing.gfid)
    if note is not None:
        healing.run.results.remarks.setdefault(healing.gfid, []).append(note)
    return note is not None


async def save_data_as_conflict(healing: HealContext, child: int, winners: Collection[int], rule: str) -> Gfid:
    """Save a replica's contents of a file as a conflict copy, before they are overwritten.

    Return the parent directory, which needs healing because the other replicas lack the new entry. After ENOSPC nothing
    has changed.
    """
    place = await healing.place_on(child)
    parent, iatt = Loc(place.parent), healing.copies[child].iatt
    try:
        async with _copied(healing, child, parent, iatt, healing.afr.seams.new_gfid()) as unfinished:
            conflict_entry = Loc(parent=place.parent, name=await _free_name(healing, child, place))
            await _journal_missing_entry(healing, child, conflict_entry)
            await healing.child(child).rename(healing.call, unfinished, conflict_entry)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        what = f"cannot save a conflict copy of {iatt.size:,} bytes on {healing.name(child)}"
        failure = OSError(error.errno, f"{what}: {host.strerror(error.errno)}")
        raise on_replicas(failure, [(healing.name(child), error.errno)]) from error
    log_saved(healing, child, place, conflict_entry.name, winners, rule)
    healing.afr.replicas.invalidate(place.parent)
    return place.parent


async def save_database_as_conflict(
    healing: HealContext, child: int, database: bytes, files: Mapping[bytes, Iatt], winner: int, rule: str
) -> dict[bytes, Iatt]:
    """Save a replica's database and logs, under names by which SQLite opens them together. Return the new entries.

    The database comes last, so that it never appears without its log.
    """
    if not files:
        return {}
    node, saved = healing.child(child), dict[bytes, Iatt]()
    base = await _free_name(
        healing, child, Loc(parent=healing.gfid, name=cut(database, DATABASE_NAME_BYTES_MAX)), DATABASE_LOGS
    )
    for name, iatt in sorted(files.items(), reverse=True):
        new = Loc(parent=healing.gfid, name=base + name.removeprefix(database))
        await record_conflict_copies(healing.afr, healing.gfid, [new.name])
        async with _copied(healing, child, healing.loc, iatt, healing.afr.seams.new_gfid()) as unfinished:
            await node.rename(healing.call, unfinished, new)
        log_saved(healing, child, Loc(parent=healing.gfid, name=name), new.name, [winner], rule)
        saved[new.name] = (await node.lookup(healing.call, new)).iatt
    return saved


def log_saved(healing: HealContext, child: int, place: Loc, name: bytes, winners: Collection[int], rule: str) -> None:
    """Log that a replica's object at `place` is now the conflict copy `name`."""
    healing.afr.heal_log.record(HealStep.SAVE, place, [child], winners, f"{rule}; the copy is {host.fsdecode(name)}")


async def replace_symlink(healing: HealContext, child: int, source: int, target: bytes, rule: str) -> Gfid:
    """Change the target of a symlink on one replica. Return its parent directory, which needs healing.

    No fop changes a target, so the symlink is recreated. The old one is saved as a conflict copy unless the policy
    discards it.
    """
    place = await healing.place_on(child)
    node, call = healing.child(child), creating_like(healing.afr, healing.call, healing.found[child].iatt)
    if not healing.policy.discard:
        old = (await node.readlink(call, healing.loc, PATH_MAX)).target
        conflict_entry = Loc(parent=place.parent, name=await _free_name(healing, child, place))
        await _journal_missing_entry(healing, child, conflict_entry)
        await node.symlink(call.with_xdata({"gfid-req": healing.afr.seams.new_gfid()}), old, conflict_entry, 0)
        log_saved(healing, child, place, conflict_entry.name, [source], rule)
    healing.afr.heal_log.record(HealStep.OVERWRITE_DATA, place, [child], [source], rule)
    await node.unlink(call, place)
    await node.symlink(call.with_xdata({"gfid-req": healing.gfid}), target, place, 0)
    return place.parent


async def _journal_missing_entry(healing: HealContext, child: int, new: Loc) -> None:
    """Journal that the other replicas lack an entry, before it is created on this one alone."""
    others = [other for other in range(len(healing.afr.replicas.keys.pending)) if other != child]
    await healing.store(healing.keys.blame(others, [Kind.ENTRY], {new.name: LACKED}), [child], new.parent)


async def give_own_gfid(healing: HealContext, child: int, name: bytes, iatt: Iatt, new: Gfid) -> Iatt:
    """Replace a file in the directory being healed with an identical one that has the gfid `new`."""
    node, at = healing.child(child), Loc(parent=healing.gfid, name=name)
    healing.afr.heal_log.record(HealStep.CONFIRM, at, [child], (), "it becomes a separate file, with a new gfid")
    async with _copied(healing, child, healing.loc, iatt, new) as unfinished:
        await node.rename(healing.call, unfinished, at)
    return (await node.lookup(healing.call, at)).iatt


@asynccontextmanager
async def _copied(healing: HealContext, child: int, parent: Loc, iatt: Iatt, new: Gfid) -> AsyncIterator[Loc]:
    """Duplicate a file on one child and yield the hidden location of the duplicate, for the caller to rename.

    The duplicate is complete and synced by then.
    """
    node, call = healing.child(child), healing.call
    unfinished = Loc(parent=parent.gfid, name=COPYING + new.hex().encode())
    await node.mknod(call.with_xdata({"gfid-req": new}), unfinished, stat.S_IFREG | 0o600, 0, 0)
    try:
        if not await copy_sparse(node, node, call, Fd(iatt.gfid, os.O_RDONLY), Fd(new, os.O_RDWR), iatt.size):
            raise fail(errno.EIO, f"{node.name} returns fewer than the file's {iatt.size} bytes")
        found = await node.lookup(call.with_xdata({"list-xattr": 1}), Loc(iatt.gfid))
        xattrs = own_xattrs(healing.afr.replicas.keys, found.xdata or {})
        of_the_old = ("trusted.afr.", *UPPER_LAYER_XATTRS)  # these describe the old gfid's object
        wanted = {name: value for name, value in xattrs.items() if not name.startswith(of_the_old)}
        await set_attributes(healing, child, Loc(new), iatt, attributes_to_copy(iatt), wanted, {})
        await node.fsync(call, Fd(new, os.O_RDWR), 0)
        yield unfinished
    except OSError:
        with best_effort(log):
            await node.unlink(call, unfinished)
        raise


async def _free_name(healing: HealContext, child: int, at: Loc, suffixes: Collection[bytes] = ()) -> bytes:
    """Return a conflict name that no online replica has, even with one of the `suffixes`. List it for `status`."""
    for name in conflict_names(healing.afr, healing.name(child), at.name):
        if not any([await _is_taken(healing, Loc(parent=at.parent, name=name + each)) for each in (b"", *suffixes)]):
            await record_conflict_copies(healing.afr, at.parent, [name])
            return name
    raise fail(errno.EEXIST, "this name already has 999 conflict copies from today; remove some")


async def _is_taken(healing: HealContext, at: Loc) -> bool:
    for child in healing.members:
        try:
            await healing.child(child).lookup(healing.call, at)
        except OSError as error:
            if error.errno in ABSENT:
                continue
            if error.errno != errno.ENODATA:
                raise
        return True
    return False


# --- sharded files ----------------------------------------------------------------------------------------------------
# A `features/shard` above splits a file into blocks, and only the first is stored at the file's name. The others are
# named after its gfid and may be stored in other afrs. A duplicate with a new gfid would therefore have only the first
# block, yet look like a complete file.

CANNOT_BE_KEPT = (
    "the file is sharded, so the losing version cannot be saved as a conflict copy; save its first block with"
    " cp --copy, then resolve with --discard"
)


async def has_more_blocks(healing: HealContext, child: int, gfid: Gfid) -> bool:
    """Return whether the sharded file is longer than what this replica stores under its gfid."""
    return await shard.has_more_blocks(healing.child(child), healing.call, gfid)
