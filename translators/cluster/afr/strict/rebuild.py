"""Bricks whose copies cannot be trusted as a whole: replaced or restored disks, and those that have lost power."""

from __future__ import annotations

import logging

from volgraph.graph import ROOT_GFID, Gfid, Loc, XattropKind
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.translators.common.parking import PARKING_GFID, RECORD_KEY, UNVERIFIED_INDEX_GFID, Request

from ..changelog import ZEROS, Kind, packed
from ..listing import entries_of
from ..read.inspection import ABSENT
from ..replica_set import ReplicaSet
from ..scan import gfids_of, walk
from .rules import PLACEHOLDER

log = logging.getLogger("volgraph.afr")


async def invalidate(afr: ReplicaSet, replica: int) -> None:
    """Make every copy on a disk that does not serve yet a dirty placeholder, because it may have forgotten ballots.

    The contents stay, so a heal copies only what differs. This can be repeated after an interruption.
    """
    node, keys, call = afr.children[replica], afr.replicas.keys, afr.replicas.own_call()
    log.info("%s: every copy on %s will be overwritten: the operator has accepted its disk", afr.name, node.name)
    values = {RECORD_KEY: PLACEHOLDER.pack(), keys.dirty: packed(Kind.DATA, 1), **dict.fromkeys(keys.pending, ZEROS)}

    async def store(gfid: Gfid) -> None:
        await node.xattrop(call.with_xdata(Request.SYNC_AFTER.xdata), Loc(gfid), XattropKind.GET_AND_SET, values)

    await store(ROOT_GFID)
    for top in ROOT_GFID, PARKING_GFID:
        async for directory in walk([node], call, top, needs_all=True):
            await run_concurrently(store, [iatt.gfid for iatt in directory.objects])


async def unverified(afr: ReplicaSet, replica: int) -> set[Gfid]:
    """Return the objects that have not been recovered since a brick lost power."""
    return gfids_of(await entries_of(afr.children[replica], afr.replicas.own_call(), UNVERIFIED_INDEX_GFID))


async def flag_unverified(afr: ReplicaSet, replica: int) -> None:
    """Make the remaining unverified copies dirty, so that they are still compared once the brick is trusted."""
    node, flag = afr.children[replica], {afr.replicas.keys.dirty: packed(Kind.DATA, 1)}
    call = afr.replicas.own_call().with_xdata(Request.SYNC_AFTER.xdata)
    for gfid in sorted(await unverified(afr, replica)):
        try:
            await node.xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, flag)
        except OSError as error:
            if error.errno not in ABSENT:
                raise
