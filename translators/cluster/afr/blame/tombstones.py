"""Tombstones: an object that the volume has removed does not exist by gfid either.

A replica that missed the removal of an object's last name still finds it by gfid. No counter on that copy shows this,
because the blame is on the directory. A change of the copy would blame the other replicas, and the next heal would
restore the object. The bricks that applied the removal therefore keep a tombstone in their journals, and the mirror
fails fops on the object with ESTALE. Its own healer addresses the replicas directly, so it still sees the copy.

The rules for directory entries have the last word. They keep a removed object that was edited or moved out of band, and
a lookup by name that finds it overrides the tombstone.
"""

import errno
from collections.abc import Collection
from functools import partial

from volgraph.graph import Gfid, Loc, host
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.translators.common.missed_changes import tombstone_id

from ..mirror.changelog import CONTENTS, NO_REPLICAS
from ..mirror.journal import journal_page
from ..mirror.query import UNAVAILABLE, Lookups, copies_of, query
from ..mirror.replica_set import ReplicaSet

log = get_logger("afr")


class RemovedObject(OSError):
    """ESTALE for an object that is left only on the replicas `holders`, which missed its removal."""

    def __init__(self, gfid: Gfid, holders: frozenset[int]) -> None:
        super().__init__(errno.ESTALE, host.strerror(errno.ESTALE), gfid.text)
        self.holders = holders


def may_be_removed(afr: ReplicaSet, holders: Collection[int]) -> bool:
    """Return whether another online replica may have applied a removal that all `holders` of an object missed."""
    replicas = afr.replicas
    others = replicas.up.difference(holders) - replicas.resyncing
    return bool(holders and others) and not replicas.quorum.is_decisive(holders)


async def require_existing(afr: ReplicaSet, gfid: Gfid) -> None:
    """Look an object up, and `reject_if_removed`."""
    call = afr.replicas.own_call().with_xdata(afr.replicas.keys.asked)
    await reject_if_removed(afr, gfid, await query(afr, call, Loc(gfid)))


async def reject_if_removed(afr: ReplicaSet, gfid: Gfid, lookups: Lookups) -> None:
    """Raise `RemovedObject` if these lookups, with changelog counters, found only copies that missed its removal."""
    state = afr.replicas.inodes.known(gfid)
    is_named = state is not None and state.named_in == afr.replicas.epoch
    if not is_named and (holders := await _removed_copies(afr, gfid, lookups)):
        afr.replicas.invalidate(gfid)
        raise RemovedObject(gfid, holders)


async def note_found_by_name(afr: ReplicaSet, gfid: Gfid, lookups: Lookups) -> None:
    """Override the tombstone of an object that a lookup has found under a name, which a heal will keep."""
    epoch = afr.replicas.epoch
    if await _removed_copies(afr, gfid, lookups):
        afr.replicas.inodes[gfid].named_in = epoch


async def _removed_copies(afr: ReplicaSet, gfid: Gfid, lookups: Lookups) -> frozenset[int]:
    """Return the replicas that have the object if all of them missed its removal, and otherwise none."""
    replicas = afr.replicas
    found, _, unknown = lookups.partition()
    holders = frozenset(child for child, reply in found.items() if reply.iatt.gfid == gfid)
    if not may_be_removed(afr, holders):
        return NO_REPLICAS
    witnesses = lookups.keys() - holders - {child for child, error in unknown.items() if error.errno in UNAVAILABLE}
    copies = copies_of(replicas.keys, found)
    is_newer = any(all(any(copies[child].record.pending[other]) for other in witnesses) for child in holders)
    if is_newer and not replicas.quorum.rules_out_divergence:
        return NO_REPLICAS  # the witnesses missed its creation or a change, so a heal keeps it
    if not is_newer and holders <= afr.suspects.children and witnesses - unknown.keys() - _untrusted(afr):
        return holders  # a power loss or a rollback has undone the removal, which no journal records
    tags = set[str]()
    for witness in sorted(witnesses):
        tags |= await _read_tombstone(afr, witness, gfid, is_absent=witness not in unknown)
    return holders if tags.issuperset(map(replicas.keys.tag, holders)) else NO_REPLICAS


def _untrusted(afr: ReplicaSet) -> set[int]:
    """Return the replicas that may lack an object although it was never removed."""
    return afr.suspects.children | afr.replicas.resyncing


async def _read_tombstone(afr: ReplicaSet, witness: int, gfid: Gfid, is_absent: bool) -> set[str]:
    """Return the tags of the replicas that missed an object's removal, according to one witness.

    A brick stores no separate tombstone if it has journaled the object's last state. That entry looks like one for a
    missed write, so it counts only if the object is absent. A witness that fails both queries counts as offline.
    """
    tags = set[str]()
    for owner in (tombstone_id(gfid), gfid) if is_absent else (tombstone_id(gfid),):
        read = partial(journal_page, call=afr.replicas.own_call(), gfid=owner, after=None)
        try:
            page = await afr.fencing.ask_one(witness, read, afr.replicas.up - {witness})
        except OSError as error:
            if is_absent and error.errno not in UNAVAILABLE:
                raise
            log_ignored(log, error)
            break
        tags |= {entry.copy for entry in page if entry.name == CONTENTS and entry.pre_image.gfid == gfid}
    return tags
