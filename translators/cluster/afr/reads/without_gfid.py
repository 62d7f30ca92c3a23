"""Assignment of a gfid to an object that a lookup finds without one."""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence

from volgraph.graph import Call, Gfid, Iatt, Loc, Xdata, fail
from volgraph.graph.errors import UNUSABLE, CopiesDiffer

from ..changelog import Kind
from ..copies import QUICK_BYTES_MAX
from ..locks.child_locks import EntryLock
from ..locks.held import held
from ..on_record import missed_nothing_at, owe_contents
from ..replica_set import ReplicaSet
from .inspecting import copies_of, look


async def give_gfid(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int], have_parent: Sequence[int]
) -> None:
    """Assign a gfid to an object that was created out of band.

    It gets the gfid that good replicas have at this name, or else the one that the caller requests. If there is
    neither, ENODATA is raised, as on a brick.

    The name is locked meanwhile on the children that have the parent. Otherwise two clients that find the object
    concurrently could assign two gfids.
    """
    own = Call(lk_owner=afr.copies.new_lock_owner())
    with afr.transactions.released((loc.parent,)):
        async with held(afr, have_parent, own, EntryLock.on(loc), afr.name, wait=True):
            outcomes = await look(afr, call, loc, asked)
            good = {child: outcomes[child] for child in voters if child in outcomes}
            known = {outcome.value.iatt.gfid for outcome in good.values() if outcome.value is not None}
            nameless = [child for child, outcome in outcomes.items() if outcome.errno == errno.ENODATA]
            saved = [child for child in nameless if child in good]
            if known and nameless and not saved:  # a stale replica may have missed only other names
                saved = sorted(await missed_nothing_at(afr, own, loc.parent, loc.name, nameless))
            if known and not saved:
                return  # the volume has since created another object there; a heal keeps both
            wanted = next(iter(known)) if len(known) == 1 else call.asked("gfid-req")
            if wanted is None:
                raise fail(errno.ENODATA, f"{afr.name}: {loc.name!r} has no gfid yet")
            blaming = copies_of(afr.copies.keys, good)
            for child in nameless:
                # If the child is blamed for the previous object, that old blame would make a heal overwrite the
                # out-of-band file. If it is resyncing, its disk may have come with old files.
                is_old = child in afr.copies.unfilled and len(known) == 1
                if is_old or any(copy.record.pending[child][Kind.DATA] for copy in blaming.values()):
                    await owe_contents(afr, own, Gfid(wanted), child, blaming)
            outcomes = await look(afr, call, loc, {**(asked or {}), "gfid-req": wanted})
            found = [outcome.value.iatt for outcome in outcomes.values() if outcome.value is not None]
            if not found and (unusable := [each for each in outcomes.values() if each.errno in UNUSABLE]):
                raise fail(unusable[0].errno, loc.name)
            if nameless and len(found) > 1 and all(iatt.is_file for iatt in found):
                afr.copies.saved_anew.add(found[0].gfid)  # a common name does not make them identical
    refusing = [child for child in saved if child in outcomes and outcomes[child].errno == errno.ENODATA]
    if refusing and found and found[0].is_file and call.pid >= 0:
        await _settle_backup(afr, loc, found[0], refusing[0])
    elif refusing and found and found[0].is_dir and call.pid >= 0:
        await _settle_successor(afr, loc, found[0], refusing[0])
    elif len(found) > 1 and found[0].is_file:
        await afr.healer.examine(found[0].gfid)


async def _settle_backup(afr: ReplicaSet, loc: Loc, file: Iatt, child: int) -> None:
    """Handle a child that has the old file under another name, as an editor's backup.

    A caller must neither read the old file in place of the new one, nor write to the backup. Raises EIO if the backup
    is large, since that takes a separate heal.
    """
    if file.size <= QUICK_BYTES_MAX:
        await afr.healer.settle(loc.parent, b"")
    if await _still_lacks_gfid(afr, loc, child):
        raise CopiesDiffer(f"{afr.name}: a person has saved this file anew on one copy: run volgraph heal --verify")
    await afr.healer.examine(file.gfid)


async def _settle_successor(afr: ReplicaSet, loc: Loc, directory: Iatt, child: int) -> None:
    """Handle a child on which the directory was moved out of band and something else was put at its name.

    If the name still led to the directory, a caller would remove or overwrite the moved files. Raises EIO if this
    cannot be settled now.
    """
    await afr.healer.settle_place(loc.parent, directory.gfid)
    if await _still_lacks_gfid(afr, loc, child):
        raise CopiesDiffer(f"{afr.name}: a person has replaced this directory on one copy: run volgraph heal --verify")


async def _still_lacks_gfid(afr: ReplicaSet, loc: Loc, child: int) -> bool:
    outcomes = await look(afr, afr.copies.own_call(), loc)
    return child in outcomes and outcomes[child].errno == errno.ENODATA
