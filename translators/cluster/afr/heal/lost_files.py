"""Files that a replica has lost with one disk of its pool.

The pool keeps the entry of a lost file, whose lookup fails with EIO and blocks the heal of its directory. The mirror
removes such an entry, through `LOST_KEY`, in two cases:

- Another replica has the file under the same name. The heal then copies it like one that was deleted out of band. A
  pool in this process finds these by itself (see `Replicating.other_replicas`); one behind a server cannot.
- The journal shows that the volume has removed or renamed the entry.

It is not enough that another replica has the file under some name. That replica may have missed a rename, and the heal
would remove the old name, with the last copy.
"""

from __future__ import annotations

import errno
import logging
import os
from contextlib import suppress

from anyio.lowlevel import checkpoint

from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Iatt, Loc, Translator, children_first, fan_out
from volgraph.graph.admin import Checkable, find_all
from volgraph.graph.xdata import LOST_KEY
from volgraph.translators.common.cluster import fetch_remembered, may_have_served_pool
from volgraph.translators.common.missed_changes import LACKED

from ..journal import blame_missing_entries, pre_images_at
from ..listing import entries_of
from ..replica_set import ReplicaSet
from ..scan import path_of_directory

log = logging.getLogger("volgraph.afr")


async def drop_lost_entries(afr: ReplicaSet) -> bool:
    """Remove the entries of the lost files that are restorable or obsolete. Return whether there were any."""
    dropped = False
    for child in afr.replicas.children_up():
        may_have_pool = may_have_served_pool(child) or find_all(children_first(child), Checkable)
        if may_have_pool and await _reports_loss(afr, child, ROOT_LOC):
            for entry in await _unreadable_entries(afr, child):
                with suppress(OSError):  # the pool's own check reports the files that remain lost
                    dropped |= await afr.tasks.start(_drop_if_lost(afr, child, entry))
    return dropped


async def _reports_loss(afr: ReplicaSet, child: Translator, loc: Loc) -> bool:
    """Only a pool that understands `LOST_KEY` confirms a loss. Any other node would unlink unconditionally."""
    try:
        return LOST_KEY in (await child.getxattr(afr.replicas.own_call(), loc, LOST_KEY)).values
    except OSError:
        return False


async def _unreadable_entries(afr: ReplicaSet, child: Translator) -> list[Loc]:
    """Return the entries of a replica whose lookup fails with EIO."""
    call, directories, found = afr.replicas.own_call(), [ROOT_GFID], list[Loc]()
    while directories:
        await checkpoint()
        directory = directories.pop()
        with suppress(OSError):  # the heal of the directory reports this
            for entry in await entries_of(child, call, directory, attributes=True):
                loc = Loc(parent=directory, name=entry.name)
                try:
                    iatt = entry.iatt or (await child.lookup(call, loc)).iatt
                except OSError as error:
                    found += [loc] if error.errno == errno.EIO else []
                else:
                    directories += [iatt.gfid] if iatt.is_dir else []
    return found


async def _drop_if_lost(afr: ReplicaSet, child: Translator, entry: Loc) -> bool:
    """Remove one entry, and blame its replica so that any later heal restores it. This must not be cancelled."""
    call = afr.replicas.own_call()
    gfid = (await child.lookup(Call(), entry)).iatt.gfid  # an application's lookup is served by the pool's namespace
    holders = await copies_elsewhere(afr, child, gfid, entry)
    missed = await pre_images_at(afr, call, entry.parent, entry.name)
    is_obsolete = missed.get(afr.replicas.index[child], LACKED).gfid == gfid
    if not (holders or is_obsolete) or not await _reports_loss(afr, child, Loc(gfid)):
        return False
    await _warn_of_rollback(afr, child, gfid, entry)
    why = "another replica has it" if holders else "the volume has removed this name"
    log.info("%s: dropping the lost file %r from %s: %s", afr.name, os.fsdecode(entry.name), child.name, why)
    try:
        await child.unlink(call.with_xdata({LOST_KEY: bytes(gfid)}), entry)
    finally:
        if holders:
            await blame_missing_entries(afr, entry.parent, {min(holders): entry.name})
    return True


async def copies_elsewhere(afr: ReplicaSet, child: Translator, gfid: Gfid, loc: Loc) -> dict[int, Iatt]:
    """Return the copies of a file that the online replicas other than `child` have at `loc`."""
    others = [each for each in afr.replicas.children_up() if each is not child]
    outcomes = await fan_out(others, Translator.lookup, afr.replicas.own_call(), loc)
    found = {afr.replicas.index[each.child]: each.reply.iatt for each in outcomes if each.ok}
    return {other: iatt for other, iatt in found.items() if iatt.gfid == gfid}


async def _warn_of_rollback(afr: ReplicaSet, child: Translator, gfid: Gfid, entry: Loc) -> None:
    """Log a warning if all other replicas missed the last changes of a lost file."""
    known = await fetch_remembered(child, afr.replicas.own_call(), gfid)
    if known is None or not (others := await copies_elsewhere(afr, child, gfid, Loc(gfid))):
        return
    if all(known.is_newer_than(afr.replicas.keys.pending[other], iatt) for other, iatt in others.items()):
        path = os.fsdecode(os.path.join(await path_of_directory(afr, entry.parent), entry.name))
        log.warning("%s is rolled back: its newest version was only on a lost disk of %s", path, child.name)
