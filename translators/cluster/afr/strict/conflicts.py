"""The choice of a source where terms do not decide, and the saving of the copies that lose.

That takes a fault outside the protocol. Either the last complete copy was lost with its disk, or a scrub finds that
clean copies differ, after bit rot or an out-of-band edit.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Mapping, Sequence
from functools import partial

from volgraph.graph import Fd, Iatt, Loc, NewAttributes, fail, host
from volgraph.graph.errors import DAMAGED
from volgraph.graph.healing import Resolution
from volgraph.graph.helpers import read_in_full
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.sparse import next_data, write_sparse
from volgraph.translators.common.cluster import range_checksums

from ..mirror.heal.attributes import (
    SKIP_HOST_OWNED,
)
from ..mirror.heal.conflict_copies import conflict_names, record_conflict_copies
from ..mirror.heal.decisions import Step
from ..mirror.listing import list_directory
from ..mirror.query import unchecked_error
from ..mirror.replica_set import ReplicaSet
from ..mirror.scan import GfidLocator, find_on, path_of_directory
from .copying import BLOCK_BYTES, for_each_block
from .survey import Survey

log = get_logger("afr")


async def choose_source(
    afr: ReplicaSet,
    found: Survey,
    groups: Sequence[frozenset[int]],
    unknown: Mapping[int, OSError],
    resolution: Resolution | None,
) -> int | None:
    """Choose among groups of equal copies, and save the others. Return None if the operator has to decide.

    Without a named source, the largest group wins. No other rule applies, as a partial copy has any size and mtime.
    An `unknown` copy could not be compared. It may belong to any group, or be a version that nothing would save.
    """
    choices = {afr.replicas.name_of(replica): group for group in groups for replica in group}
    winners, *others = sorted(groups, key=len, reverse=True)
    is_outvoted = bool(others) and len(winners) > len(others[0]) + len(unknown)
    if resolution is not None and resolution.source in choices:
        if unknown and not resolution.discard:
            error = unchecked_error(afr, unknown)
            if all(each.errno in DAMAGED for each in unknown.values()):  # no later attempt would succeed
                advice = "back up the file on each disk, then resolve with --discard"
                error = OSError(error.errno, f"{error.strerror}: a damaged copy cannot be saved; {advice}")
            raise error
        winners, why = choices[resolution.source], "the operator has chosen it"
    elif is_outvoted:
        why, resolution = "most copies agree with it", None
    elif resolution is None:
        return None
    else:
        raise OSError(errno.EINVAL, f"choose a copy with source={' or source='.join(sorted(choices))}")
    source = min(winners)
    if not (resolution and resolution.discard):
        for loser in [min(each) for each in groups if each != winners]:
            await _preserve(afr, found, source, loser, is_requested=resolution is not None)
    afr.heal_log.record(Step.CHOOSE, Loc(found.gfid), frozenset[int]().union(*groups) - winners, [source], why)
    return source


async def _preserve(afr: ReplicaSet, found: Survey, source: int, loser: int, is_requested: bool) -> None:
    """Save a losing file. Refuse the operator's choice of a directory if that would lose entries."""
    if not found.iatts.keys() >= {source, loser}:
        raise unchecked_error(afr, found.unknown) if found.unknown else fail(errno.ENOTCONN, found.gfid)
    pair = {each: found.iatts[each] for each in (source, loser)}
    if found.is_dir and is_requested:
        await _require_no_other_entries(afr, found, source, loser)
    has_data = pair[loser].is_file and pair[loser].size
    if has_data and not await _have_equal_data(afr, pair):
        await _save(afr, loser, pair[loser])


async def _have_equal_data(afr: ReplicaSet, pair: Mapping[int, Iatt]) -> bool:
    one, other = pair.values()
    nodes, call, fd = [afr.children[each] for each in pair], afr.replicas.own_call(), Fd(one.gfid)

    async def is_equal(offset: int) -> bool:
        return len(set(await range_checksums(nodes, call, fd, offset, BLOCK_BYTES))) == 1

    seek = partial(next_data, [(node, call, fd) for node in nodes])
    return one.size == other.size and await for_each_block(afr, one, seek, is_equal)


async def _copy_data(afr: ReplicaSet, replica: int, iatt: Iatt, target: Fd) -> bool:
    """Copy one replica's data to an empty file of the volume. Return False if it has become shorter."""
    node, call, source = afr.children[replica], afr.replicas.own_call(), Fd(iatt.gfid, os.O_RDONLY)

    async def copy(offset: int) -> bool:
        length = min(BLOCK_BYTES, iatt.size - offset)
        data = await read_in_full(node, call, source, length, offset)
        await write_sparse(afr, call, target, data, offset)
        return len(data) == length

    await afr.ftruncate(call, target, iatt.size)
    is_whole = await for_each_block(afr, iatt, partial(next_data, [(node, call, source)]), copy)
    return is_whole and (await node.fstat(call, source)).iatt.size >= iatt.size


async def _require_no_other_entries(afr: ReplicaSet, found: Survey, source: int, loser: int) -> None:
    call, name = afr.replicas.own_call(), afr.replicas.name_of(loser)
    kept, lost = [await list_directory(afr.children[each], call, found.gfid) for each in (source, loser)]
    if {iatt.gfid for _, iatt in lost} - {iatt.gfid for _, iatt in kept}:
        advice = f"save them with cp -r --copy {name}, then resolve with --discard"
        raise OSError(errno.ENOTEMPTY, f"entries that {name} has would be removed; {advice}")


async def _save(afr: ReplicaSet, replica: int, iatt: Iatt) -> None:
    """Store one replica's data as a new file of the volume. Only its owner has access, since no ACL is copied."""
    node, call, gfid = afr.children[replica], afr.replicas.own_call(), afr.seams.new_gfid()
    place = await GfidLocator().find(node, call, iatt.gfid)
    for name in conflict_names(afr, node.name, place.name):
        if await find_on(afr, call, loc := Loc(parent=place.parent, name=name)) is None:
            break
    await record_conflict_copies(afr, loc.parent, [loc.name])
    await afr.mknod(call.with_xdata({"gfid-req": gfid}), loc, stat.S_IFREG | 0o600, 0, 0)
    try:
        if not await _copy_data(afr, replica, iatt, Fd(gfid, os.O_RDWR)):
            raise OSError(errno.EBUSY, "it was truncated while a conflict copy was saved")
        new = NewAttributes(uid=iatt.uid, gid=iatt.gid, mtime_ns=iatt.mtime_ns)
        await afr.setattr(call.with_xdata(SKIP_HOST_OWNED), Loc(gfid), new)
        await afr.fsync(call, Fd(gfid, os.O_RDWR), 0)
        await afr.fsyncdir(call, Fd(loc.parent, is_dir=True), 0)
    except OSError:
        with best_effort(log):
            await afr.unlink(call, loc)
        raise
    path = host.fsdecode(posixpath.join(await path_of_directory(afr, place.parent), place.name))
    log.warning("%s: saved %s on %s as the conflict copy %s", afr.name, path, node.name, host.fsdecode(loc.name))
