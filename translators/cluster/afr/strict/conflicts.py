"""The choice of a source where terms do not decide, and the saving of the copies that lose.

That takes a fault outside the protocol. Either the last complete copy was lost with its disk, or a comparison finds
that clean copies differ, after bit rot or an out-of-band edit.
"""

import errno
import os
import posixpath
import stat
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import NamedTuple

from volgraph.graph import Fd, Gfid, Iatt, Loc, NewAttributes, fail, host, read_in_full
from volgraph.graph.errors import DAMAGED, ReplicasDiffer
from volgraph.graph.healing import Resolution
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.sparse import next_data, write_sparse
from volgraph.translators.common.cluster import BLOCKS_TAG, range_checksums
from volgraph.translators.storage.strict.watches import Ranges

from ..mirror.heal.attributes import SKIP_HOST_OWNED, CopyAttributes, ambiguous
from ..mirror.heal.conflict_copies import conflict_names, record_conflict_copies, set_aside_outvoted
from ..mirror.heal.decisions import HealStep
from ..mirror.listing import list_directory
from ..mirror.query import unchecked_error
from ..mirror.replica_set import ReplicaSet
from ..mirror.scan import GfidLocator, find_on, path_of_directory
from . import rules
from .conflict_record import may_count_votes, record_tie
from .copying import BLOCK_BYTES, Copier, UnreadableFile, checksum, for_each_block
from .holds import Hold, QuorumLost, unknown_among
from .survey import Survey

log = get_logger("afr")


class CopiesDiffer(ReplicasDiffer):
    """Clean copies of one term differ. Each of the `groups` has equal ones, and the `unknown` could not be read."""

    def __init__(self, gfid: Gfid, groups: Sequence[frozenset[int]], unknown: Mapping[int, OSError]) -> None:
        super().__init__(gfid.text, "a copy was changed outside the volume")
        self.groups, self.unknown = groups, unknown


class Choice(NamedTuple):
    source: int
    note: str
    """For the report: where the outvoted copies are, or ""."""


async def keep_equal_copies(copier: Copier, hold: Hold, chosen: int | None) -> None:
    """Compare the current copies, and leave those of one version current. Raise `CopiesDiffer` if none is `chosen`.

    The only readable version needs no choice, if all current copies or a majority of the replicas have it.
    """
    groups = await _equal_groups(copier, hold)
    has_majority = any(rules.is_majority(len(each), hold.replicas) for each in groups)  # a permit is no vote
    if chosen is None and not has_majority and (whole := await _whole_version(copier, groups)):
        groups = [whole]
    unreadable = {each: block for each, block in copier.unreadable.items() if each in hold.current}
    is_undisputed = len(groups) == 1 and (not unreadable or hold.is_majority(groups[0]))
    chosen_group = next((group for group in groups if chosen in group & hold.current), None)
    if is_undisputed:
        hold.current &= groups[0]
    elif chosen_group is not None:
        hold.current &= chosen_group
    elif groups:
        errors = {replica: fail(block.code) for replica, block in unreadable.items()}
        raise CopiesDiffer(hold.gfid, groups, unknown_among(hold.errors) | errors)
    elif unreadable and rules.sources(hold.copies) <= hold.current:  # they stay current, and serve their other blocks
        raise UnreadableFile.of(hold, unreadable)
    else:  # a dirty copy may be readable
        hold.current.clear()


async def _equal_groups(copier: Copier, hold: Hold) -> list[frozenset[int]]:
    """Return the groups of equal copies among the current ones that can read all their data."""
    groups, seen = list[frozenset[int]](), hold.seen
    alone = ambiguous({each: CopyAttributes.from_stat(hold.afr, each, seen[each].iatt) for each in hold.current})
    while ungrouped := sorted(hold.current.difference(copier.unreadable, *groups)):
        copier.source = ungrouped[0]
        others = [each for each in ungrouped[1:] if each not in alone and copier.source not in alone]
        with suppress(QuorumLost):
            equal = [each for each in others if await copier.is_equal(each)]
            if await copier.is_readable():
                groups.append(frozenset([copier.source, *equal]))
    return groups


async def _whole_version(copier: Copier, groups: Sequence[frozenset[int]]) -> frozenset[int] | None:
    """Rule 43: return the copies of a directory from which all others differ only by out-of-band removals, if any.

    Having more entries proves nothing, since a file that the volume has removed may have been restored on one brick.
    """
    for whole in groups:
        if all([await copier.has_only_lost_entries(min(each), min(whole)) for each in groups if each != whole]):
            return whole
    return None


async def choose_source(
    afr: ReplicaSet,
    found: Survey,
    groups: Sequence[frozenset[int]],
    unknown: Mapping[int, OSError],
    resolution: Resolution | None,
) -> Choice | None:
    """Rule 43: choose among groups of equal copies, and save the others. Return None if the operator has to decide.

    Without a named source, the largest group wins, unless a heal may have enlarged it after a tie. Nothing else
    decides, as a partial copy has any size and mtime.
    An outvoted copy is set aside. One that loses by the operator's choice becomes a conflict copy.
    An `unknown` copy could not be compared. It may belong to any group, or be a version that nothing would save.
    """
    choices = {afr.replicas.name_of(replica): group for group in groups for replica in group}
    winners, *others = sorted(groups, key=len, reverse=True)
    has_clear_lead = bool(others) and len(winners) > len(others[0]) + len(unknown)
    if resolution is not None and resolution.source in choices:
        if unknown and not resolution.discard:
            raise _cannot_save(afr, unknown)
        winners = choices[resolution.source]
        why = "the operator has chosen it"
    elif has_clear_lead and await may_count_votes(afr, found.gfid):
        resolution = None  # it names none of these copies, so its `discard` does not apply
        why = "most copies agree with it"
    elif resolution is None:
        return None
    else:
        raise OSError(errno.EINVAL, f"choose a copy with source={' or source='.join(sorted(choices))}")
    source = min(winners)
    losers = [] if resolution and resolution.discard else [min(each) for each in groups if each != winners]
    try:
        notes = [await _preserve(afr, found, source, loser, is_requested=resolution is not None) for loser in losers]
    except OSError as error:
        if resolution is not None or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        # A failed heal leaves no trace in `status`, although reads may still return the outvoted copy.
        log.warning("%s: no space to save an outvoted copy of %s, so it is a conflict", afr.name, found.gfid.text)
        return None
    afr.heal_log.record(HealStep.CHOOSE, Loc(found.gfid), frozenset[int]().union(*groups) - winners, [source], why)
    return Choice(source, "; ".join(filter(None, notes)))


def _cannot_save(afr: ReplicaSet, unknown: Mapping[int, OSError]) -> OSError:
    error = unchecked_error(afr, unknown)
    if all(each.errno in DAMAGED for each in unknown.values()):  # no later attempt would succeed
        advice = "back up the file on each disk, then resolve with --discard"
        return OSError(error.errno, f"{error.strerror}: a damaged copy cannot be saved; {advice}")
    return error


async def preserve_tie(afr: ReplicaSet, gfid: Gfid, ties: Mapping[rules.Versions, Ranges]) -> None:
    """Rule 42: record a tie, and save each version of the disputed blocks in a file that has no other data."""
    await record_tie(afr, gfid)
    to_save = defaultdict[int, list[Ranges]](list)
    for versions, ranges in ties.items():
        for group in versions:
            to_save[min(group)].append(ranges)  # one copy stands for its version
    for replica in sorted(to_save):
        blocks = Ranges(chain(*to_save[replica]))
        try:
            found = await afr.fencing.ask(replica, lambda node: node.fstat(afr.replicas.own_call(), Fd(gfid)))
            await _save(afr, replica, found.iatt, blocks)
        except OSError as error:
            name = afr.replicas.name_of(replica)
            log.warning("%s: cannot save the disputed blocks of %s on %s: %s", afr.name, gfid.text, name, error)


async def _preserve(afr: ReplicaSet, found: Survey, source: int, loser: int, is_requested: bool) -> str | None:
    """Save a losing file. Refuse the operator's choice of a directory if that would lose entries.

    Return a note if the file was set aside.
    """
    if not found.iatts.keys() >= {source, loser}:
        raise unchecked_error(afr, found.unknown) if found.unknown else fail(errno.ENOTCONN, found.gfid)
    pair = {each: found.iatts[each] for each in (source, loser)}
    if found.is_dir and is_requested:
        await _require_no_other_entries(afr, found, source, loser)
    has_data = pair[loser].is_file and pair[loser].size
    if not has_data or await _have_equal_data(afr, pair):
        return None
    note = None if is_requested else await set_aside_outvoted(afr, loser, found.gfid)
    if note is None:
        await _save(afr, loser, pair[loser])
    return note


async def _have_equal_data(afr: ReplicaSet, pair: Mapping[int, Iatt]) -> bool:
    one, other = pair.values()
    nodes, call, fd = [afr.children[each] for each in pair], afr.replicas.own_call(), Fd(one.gfid)

    async def is_equal(offset: int) -> bool:
        return len(set(await range_checksums(nodes, call, fd, offset, BLOCK_BYTES))) == 1

    seek = partial(next_data, [(node, call, fd) for node in nodes])
    return one.size == other.size and await for_each_block(afr, one, seek, is_equal)


async def _has_blocks(afr: ReplicaSet, saved: Iatt, replica: int, iatt: Iatt, blocks: Ranges) -> bool:
    """Return whether a file of the volume has these blocks of one replica, as after an interrupted heal."""
    node, call = afr.children[replica], afr.replicas.own_call()

    async def no_seek(start: int, end: int) -> int:
        return start

    async def is_equal(offset: int) -> bool:
        return await checksum(call, Fd(saved.gfid), offset, afr) == await checksum(call, Fd(iatt.gfid), offset, node)

    return saved.is_file and await for_each_block(afr, iatt, no_seek, is_equal, blocks)


async def _copy_data(afr: ReplicaSet, replica: int, iatt: Iatt, target: Fd, blocks: Ranges | None) -> bool:
    """Copy one replica's data to an empty file of the volume. Return False if it has become shorter."""
    node, call, source = afr.children[replica], afr.replicas.own_call(), Fd(iatt.gfid, os.O_RDONLY)

    async def copy(offset: int) -> bool:
        length = min(BLOCK_BYTES, iatt.size - offset)
        data = await read_in_full(node, call, source, length, offset)
        await write_sparse(afr, call, target, data, offset)
        return len(data) == length

    await afr.ftruncate(call, target, iatt.size)
    is_whole = await for_each_block(afr, iatt, partial(next_data, [(node, call, source)]), copy, blocks)
    return is_whole and (await node.fstat(call, source)).iatt.size >= iatt.size


async def _require_no_other_entries(afr: ReplicaSet, found: Survey, source: int, loser: int) -> None:
    call, name = afr.replicas.own_call(), afr.replicas.name_of(loser)
    kept, lost = [await list_directory(afr.children[each], call, found.gfid) for each in (source, loser)]
    if {iatt.gfid for _, iatt in lost} - {iatt.gfid for _, iatt in kept}:
        advice = f"save them with cp -r --copy {name}, then resolve with --discard"
        raise OSError(errno.ENOTEMPTY, f"entries that {name} has would be removed; {advice}")


async def _save(afr: ReplicaSet, replica: int, iatt: Iatt, blocks: Ranges | None = None) -> None:
    """Store one replica's data, or some blocks, as a new file. Only its owner has access, since no ACL is copied."""
    node, call, gfid = afr.children[replica], afr.replicas.own_call(), afr.seams.new_gfid()
    place = await GfidLocator().find(node, call, iatt.gfid)
    for name in conflict_names(afr, node.name, place.name, BLOCKS_TAG if blocks else ""):
        loc = Loc(parent=place.parent, name=name)
        saved = await find_on(afr, call, loc)
        if saved is None:
            break
        if blocks and await _has_blocks(afr, saved.iatt, replica, iatt, blocks):
            return
    await record_conflict_copies(afr, loc.parent, [loc.name])
    await afr.mknod(call.with_xdata({"gfid-req": gfid}), loc, stat.S_IFREG | 0o600, 0, 0)
    try:
        is_whole = await _copy_data(afr, replica, iatt, Fd(gfid, os.O_RDWR), blocks)
        if not is_whole and not blocks:
            raise OSError(errno.EBUSY, "it was truncated while a conflict copy was saved")
        new = NewAttributes(uid=iatt.uid, gid=iatt.gid, mtime_ns=iatt.mtime_ns)
        await afr.setattr(call.with_xdata(SKIP_HOST_OWNED), Loc(gfid), new)
        await afr.fsync(call, Fd(gfid, os.O_RDWR), 0)
        await afr.fsyncdir(call, Fd(loc.parent, is_dir=True), 0)
    except OSError:
        with best_effort(log):
            await afr.unlink(call, loc)
        raise
    what = host.fsdecode(posixpath.join(await path_of_directory(afr, place.parent), place.name))
    if blocks:
        start, end = min(blocks)[0], min(max(blocks)[1], iatt.size)
        what = f"only the disputed blocks (between bytes {start} and {end}) of {what}"
    log.warning("%s: saved %s on %s as the conflict copy %s", afr.name, what, node.name, host.fsdecode(loc.name))
