"""Accepting a new or restored disk, whose copies are all overwritten."""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Loc, XattropKind
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import Remedy, refusal
from volgraph.translators.common.cluster import synced
from volgraph.translators.common.parking import COVERED_KEY, PARKING_GFID, RECORD_KEY, Request
from volgraph.translators.storage.strict_mode import Mode, ModeMarker

from ..mirror.assembly import Assembly
from ..mirror.changelog import ZEROS, Kind, packed
from ..mirror.lock_types import InodeLock
from ..mirror.locks.held import held
from ..mirror.members import Reject, State
from ..mirror.membership.reconfigure import (
    clear_markers,
    foreign,
    identities_on,
    needing_only,
    report_possible_loss,
    require_acceptable,
    root_names,
    tombstones_on,
    write_lists,
)
from ..mirror.query import query
from ..mirror.replica_set import ReplicaSet
from ..mirror.scan import walk
from .rules import PLACEHOLDER

log = get_logger("afr")


async def accept_disk(afr: Assembly, child: int, others: frozenset[int]) -> None:
    """Accept a child. Nothing is merged, so its disk must be empty, or a former replica."""
    monitor, markers = afr.monitor, afr.resync_markers
    members, member = afr.replicas.members, afr.replicas.members[child]
    is_known = member.state is State.ONLINE or member.is_rejected(Reject.SUPERSEDED)
    is_known = is_known or bool(await identities_on(afr, child) and await foreign(afr, child, others) is None)
    if not is_known and await _has_files(afr, child):
        raise refusal(
            errno.ENOTEMPTY,
            f"{member.name} is not accepted: it has files from outside {afr.name}, which strict-writes cannot merge",
            Remedy("if it is the wrong disk, put the right one in"),
            Remedy(f"otherwise give {member.name} an empty directory, and copy the files into the volume afterwards"),
        )
    await require_acceptable(afr, child, others, join=False)
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.stored_name}:accept"
    async with held(afr, sorted(others), afr.replicas.own_call(), lock, domain, wait=True):
        for each in (*sorted(others), child):  # another client may have accepted it, and be using it
            monitor.probe(each)
        await monitor.quiet()
        if child in members.admitted:
            return
        await report_possible_loss(afr, others - members.resyncing, on={*others, child})
        await clear_markers(monitor, markers, others & needing_only(afr, member.name))
        await invalidate(afr, child)
        await markers.begin(child, others, all_blamed=True)
        await write_lists(afr, monitor, child, others, member.rolled_back, await tombstones_on(afr, others), {})
        await afr.children[child].setxattr(
            afr.replicas.own_call(), ROOT_LOC, ModeMarker(Mode.STRICT, afr.stored_name).xattrs
        )
        await synced(afr.children[child])
    for each in (*sorted(others), child):
        monitor.probe(each)


async def _has_files(afr: ReplicaSet, replica: int) -> bool:
    """Return whether a root has entries, apart from mount points and subvolumes, which no heal touches."""
    for name in sorted(await root_names(afr, replica)):
        lookups = await query(afr, afr.replicas.own_call(), Loc(parent=ROOT_GFID, name=name), [replica])
        if lookups[replica].errno != errno.EXDEV:
            return True
    return False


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
        async for directory in walk([node], call.with_xdata({COVERED_KEY: 1}), top, needs_all=True):
            await run_concurrently(store, [iatt.gfid for iatt in directory.objects])
