"""Files that a replica has lost with one disk of its pool.

The pool keeps the entries of a lost file, whose lookup fails with EIO and blocks the heal of their directories. The
mirror deals with them through `LOST_KEY`:

- If the journal shows that the volume has removed or renamed an entry, it is dropped.
- If another replica has the file under any name, the pool recreates it, empty and blamed, and the heal fills it. The
  entries stay throughout. Without them, a rename that the other replica missed would look like a removal. All
  replicas must be online: an offline one may have a newer version, and would not blame the refilled copy.
- Any other entry stays until the operator discards it.
"""

import errno
import posixpath
from collections.abc import Sequence

from attrs import frozen

from volgraph.graph import ROOT_LOC, Call, Gfid, Iatt, Loc, LookedUp, Translator, children_first, host
from volgraph.graph.admin import Checkable, Finding, find_all
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.status import SPEC, Remedy, one_line, refusal, remedies_of
from volgraph.graph.walk import TreeWalker, skip_unreadable
from volgraph.graph.xdata import LOST_KEY
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, packed
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    SETID_BITS,
    creating_like,
)
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock, InodeLock
from volgraph.translators.cluster.afr.mirror.locks.held import HeldLocks, held
from volgraph.translators.cluster.afr.mirror.query import Lookups, copies_of, query
from volgraph.translators.cluster.afr.mirror.quorum import Copy, file_arbiters
from volgraph.translators.common.cluster import fetch_remembered, may_have_served_pool
from volgraph.translators.common.missed_changes import LACKED, PreImage, ours

from ..inspection import look
from ..journal import pre_images_at
from ..state import BlameMirror

log = get_logger("afr")

SYMLINK_BYTES_MAX = 65536


@frozen
class LostEntry:
    loc: Loc
    path: bytes


# --- finding lost files -----------------------------------------------------------------------------------------------


async def reports_loss(afr: BlameMirror, child: Translator, loc: Loc) -> bool:
    """Only a pool that understands `LOST_KEY` confirms a loss. Any other node would unlink unconditionally."""
    try:
        return LOST_KEY in (await child.getxattr(afr.replicas.own_call(), loc, LOST_KEY)).values
    except OSError as error:
        log_ignored(log, error)
        return False


async def _lost_files(afr: BlameMirror, child: Translator) -> dict[Gfid, list[LostEntry]]:
    """Return the lost files of a replica, each with all its entries."""
    call, found = afr.replicas.own_call(), dict[Gfid, list[LostEntry]]()
    if not await reports_loss(afr, child, ROOT_LOC):
        return found
    async for directory in TreeWalker(child, call, on_error=skip_unreadable):
        directory.subdirectories.clear()  # the lookups decide
        for entry in directory.entries:
            if entry.iatt is not None and not entry.iatt.is_dir:
                continue
            loc, path = directory.loc_of(entry.name), directory.path_of(entry.name)
            try:
                iatt = (await child.lookup(call, loc)).iatt  # also creates a directory on the new disk
            except OSError as error:
                log_ignored(log, error)  # the heal of the directory reports it
                if error.errno == errno.EIO and (gfid := await _lost_gfid(afr, child, loc)):
                    found.setdefault(gfid, []).append(LostEntry(loc, path))
            else:
                if iatt.is_dir:
                    directory.subdirectories[entry.name] = iatt.gfid
    return found


async def _lost_gfid(afr: BlameMirror, child: Translator, loc: Loc) -> Gfid | None:
    try:
        gfid = (await child.lookup(Call(), loc)).iatt.gfid  # an application's lookup is served by the pool's namespace
    except OSError as error:
        log_ignored(log, error)
        return None
    return gfid if await reports_loss(afr, child, Loc(gfid)) else None


async def _unless_lost(afr: BlameMirror, loc: Loc, outcomes: Lookups) -> dict[int, LookedUp]:
    """Like `Lookups.definite`, but a pool that confirms the loss of the file has answered."""
    found, _, unknown = outcomes.partition()
    for child, error in unknown.items():
        if not await reports_loss(afr, afr.children[child], loc):
            raise error
    return found


async def _complete_copies(afr: BlameMirror, child: Translator, loc: Loc) -> dict[int, Copy]:
    """Return the copies with contents on the replicas besides `child`. Raise if an online one may have another."""
    outcomes = await look(afr, afr.replicas.own_call(), loc)
    outcomes.pop(afr.replicas.index[child], None)
    copies = copies_of(afr.replicas.keys, await _unless_lost(afr, loc, outcomes))
    arbiters = file_arbiters(copies)
    return {other: copy for other, copy in copies.items() if other not in arbiters and not any(copy.record.incomplete)}


def _require_online(afr: BlameMirror, offline: set[int], at_stake: str) -> None:
    if offline:
        name = afr.replicas.name_of(min(offline))
        raise refusal(
            errno.ENOTCONN,
            f"replica {name} is offline and may have {at_stake}",
            Remedy(f"bring {name} back; then", ("volgraph", "heal", SPEC)),
            Remedy.run(f"only if {name} is lost for good", "forget", name),
        )


async def copies_elsewhere(afr: BlameMirror, child: Translator, gfid: Gfid, entry: Loc) -> dict[int, Iatt]:
    """See `Replicating.other_replicas`."""
    call = afr.replicas.own_call()
    outcomes = await query(afr, call, entry, afr.replicas.up - {afr.replicas.index[child]})
    try:
        found = {other: reply.iatt for other, reply in (await _unless_lost(afr, entry, outcomes)).items()}
    except OSError as error:  # that replica may have a newer version
        log_ignored(log, error)
        return {}
    missed = await pre_images_at(afr, call, entry.parent, entry.name)
    return {other: iatt for other, iatt in found.items() if iatt.gfid == gfid and missed.get(other, LACKED) == LACKED}


# --- recovery ---------------------------------------------------------------------------------------------------------


async def recover_lost_files(afr: BlameMirror, members: set[int]) -> bool:
    """Recreate the lost files that another replica has, and drop obsolete entries. Return whether there were any."""
    changed = False
    for child in afr.replicas.children_up():
        if may_have_served_pool(child) or find_all(children_first(child), Checkable):
            for gfid, entries in (await _lost_files(afr, child)).items():
                try:
                    changed |= await afr.tasks.start(_recover(afr, members, child, gfid, entries))
                except OSError as error:  # the pool's own check reports the file as lost
                    reason = one_line(str(error.strerror), remedies_of(error))
                    log.warning("cannot restore %s on %s: %s", host.fsdecode(entries[0].path), child.name, reason)
    return changed


async def _recover(
    afr: BlameMirror, members: set[int], child: Translator, gfid: Gfid, entries: Sequence[LostEntry]
) -> bool:
    """Recover one file, and return whether anything has changed. This must not be cancelled."""
    call, sink, directory = afr.replicas.own_call(), afr.replicas.index[child], entries[0].loc.parent
    with afr.protocol.transactions.released((directory,)):
        async with held(afr, [sink], call, EntryLock(Loc(directory), None), afr.stored_name, wait=True) as locks:
            if not await reports_loss(afr, child, Loc(gfid)):  # another healer was faster
                return False
            offline = members - afr.replicas.up
            holders, current = await _complete_copies(afr, child, Loc(gfid)), list[LostEntry]()
            if holders:
                _require_online(afr, offline, "a newer version")
                await _warn_of_rollback(afr, child, gfid, entries[0].path, holders)
            for entry in entries:
                missed = await pre_images_at(afr, call, entry.loc.parent, entry.loc.name)
                if missed.get(sink, LACKED).gfid == gfid:
                    await _drop(afr, locks.node(sink), gfid, entry, "the volume has removed this name")
                else:
                    current.append(entry)
            if holders and current:
                # Only this step takes the second lock, and waits for nothing else under it, so it cannot deadlock.
                lock, domain = InodeLock.for_metadata(Loc(gfid)), f"{afr.stored_name}:lost"
                async with held(afr, sorted(holders), call, lock, domain, wait=True) as on_holders:
                    await _recreate(afr, sink, locks.node(sink), current, holders, on_holders)
            return bool(holders) or len(current) < len(entries)


async def _drop(afr: BlameMirror, child: Translator, gfid: Gfid, entry: LostEntry, why: str) -> None:
    log.info("%s: dropping the lost file %s from %s: %s", afr.name, host.fsdecode(entry.path), child.name, why)
    await child.unlink(afr.replicas.own_call().with_xdata({LOST_KEY: bytes(gfid)}), entry.loc)


async def _recreate(
    afr: BlameMirror,
    sink: int,
    child: Translator,
    entries: Sequence[LostEntry],
    holders: dict[int, Copy],
    on_holders: HeldLocks,
) -> None:
    """Create an empty copy under the existing entries.

    The blame for metadata comes first, so that any later heal finds the copy. That for data comes last: if the creation
    fails, the old disk may yet return with a newer version.
    """
    call, keys, source = afr.replicas.own_call(), afr.replicas.keys, min(holders)
    iatt, (first, *links) = holders[source].iatt, entries
    facts = afr.name, host.fsdecode(first.path), child.name, afr.replicas.name_of(source)
    log.info("%s: recreating the lost file %s on %s from %s: its disk is gone", *facts)

    async def blame(kind: Kind, pre_images: dict[bytes, PreImage]) -> None:
        update = keys.blame([sink], [kind], pre_images)
        for holder in holders:
            await update.store(on_holders.node(holder), call, Loc(iatt.gfid))
        afr.replicas.invalidate(iatt.gfid)

    await blame(Kind.METADATA, {})
    lost = {LOST_KEY: bytes(iatt.gfid)}
    xdata = {**lost, "gfid-req": iatt.gfid}
    if iatt.is_file:
        xdata[keys.incomplete] = packed(Kind.DATA, 1)
        xdata |= keys.arbiter_markers(file_arbiters(holders) - keys.arbiters)
    making = creating_like(afr, call, iatt).with_xdata(xdata)
    if iatt.is_symlink:
        target = (await afr.children[source].readlink(call, Loc(iatt.gfid), SYMLINK_BYTES_MAX)).target
        await child.symlink(making, target, first.loc, 0)
    else:
        await child.mknod(making, first.loc, iatt.mode & ~SETID_BITS, iatt.rdev, 0)
    if iatt.is_file:
        await blame(Kind.DATA, {CONTENTS: ours(iatt.gfid)})
    for link in links:
        await child.link(call.with_xdata(lost), Loc(iatt.gfid), link.loc)


async def _warn_of_rollback(
    afr: BlameMirror, child: Translator, gfid: Gfid, path: bytes, holders: dict[int, Copy]
) -> None:
    """Log a warning if all other replicas missed the last changes of a lost file."""
    known, keys = await fetch_remembered(child, afr.replicas.own_call(), gfid), afr.replicas.keys
    if known is not None and all(known.is_newer_than(keys.pending[each], holders[each].iatt) for each in holders):
        _log_rollback(child, path)


def _log_rollback(child: Translator, path: bytes) -> None:
    log.warning("%s is rolled back: its newest version was only on a lost disk of %s", host.fsdecode(path), child.name)


# --- discarding -------------------------------------------------------------------------------------------------------


async def prepare_discard(afr: BlameMirror, members: set[int], child: Translator, gfid: Gfid, entry: LostEntry) -> None:
    """See `Replicating.prepare_discard`. All `members` of the mirror must be online."""
    replicas, call = afr.replicas, afr.replicas.own_call()
    holders = await _complete_copies(afr, child, Loc(gfid))
    predecessors = await _complete_copies(afr, child, entry.loc)
    _require_online(afr, members - replicas.up - {replicas.index[child]}, "the file")
    if holders:
        restore = Remedy("to restore it", ("volgraph", "heal", SPEC))
        raise refusal(errno.EBUSY, f"replica {replicas.name_of(min(holders))} has the file", restore)
    # A file that the lost one replaced is now the last version. A heal does not remove a copy that blames the others.
    for holder, copy in predecessors.items():
        outcomes = await look(afr, call, Loc(copy.iatt.gfid))
        await _unless_lost(afr, Loc(copy.iatt.gfid), outcomes)
        lacking = sorted(outcomes.partition().absent)
        if replicas.index[child] in lacking and not copy.iatt.is_dir:
            await replicas.keys.blame(lacking, [Kind.METADATA]).store(afr.children[holder], call, Loc(copy.iatt.gfid))
            _log_rollback(child, entry.path)


async def lost_behind_servers(afr: BlameMirror, members: set[int], below: bytes, discard: bool) -> list[Finding]:
    """See `Replicating.lost_behind_servers`."""
    found = list[Finding]()
    for child in filter(may_have_served_pool, afr.replicas.children_up()):
        for gfid, entries in (await _lost_files(afr, child)).items():
            for entry in (each for each in entries if posixpath.commonpath((below, each.path)) == below):
                try:
                    if discard:
                        await prepare_discard(afr, members, child, gfid, entry)
                        await _drop(afr, child, gfid, entry, "the operator has discarded it")
                    found.append(Finding("discarded" if discard else "lost", entry.path, (child.name,)))
                except OSError as error:
                    found.append(Finding("failed", entry.path, (child.name,), str(error.strerror), remedies_of(error)))
    return found
