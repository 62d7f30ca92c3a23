"""Cleanup after files that were moved, out of band, out of the only bricks that had them.

Their counters say that other replicas lack them, but no directory entry refers to them, so their heal would stay
pending forever.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from contextlib import suppress

from volgraph.graph import Gfid, copies_below

from ..changelog import Kind
from ..replica_set import ReplicaSet
from .healing import Healing, NotNow, Run, lacking
from .one_object import take_back_marks
from .waiting import is_local
from .whereabouts import Walk

log = logging.getLogger("volgraph.afr")


async def forget_left_files(afr: ReplicaSet, run: Run, gfids: Iterable[Gfid]) -> list[Gfid]:
    """Clear the counters of those `gfids` that have left their bricks, and return them.

    If one is moved back later, it is treated like any file that only one replica has.
    """
    if not is_local(afr) or len(copies_below(afr)) != len(afr.copies.up):
        return []
    walks, left, missed = [*map(Walk, afr.children)], list[Gfid](), list[Collection[int]]()
    for gfid in sorted(gfids):
        healing = Healing(afr, gfid, afr.copies.own_call(), run, some_copies=True)
        with suppress(OSError, NotNow):
            await healing.inspect()
            copies = healing.copies
            if not 0 < len(copies) < len(walks) or any(copy.iatt.is_dir for copy in copies.values()):
                continue
            if not lacking(copies).isdisjoint(copies):
                continue  # the walk may miss a file being moved, and a stale copy would then count as good
            if not any([await walks[child].to(healing.call, gfid) for child in copies]):
                for kind in Kind:
                    await take_back_marks(healing, kind)
                left.append(gfid)
                missed += [copies.keys()] if lacking(copies) else []
    if missed:
        where = " and ".join(map(afr.copies.name_of, sorted(set[int]().union(*missed))))
        what = "files that were moved out of %s before all copies had them: %d. To keep them, copy them into the volume"
        log.warning(f"%s: {what}", afr.name, where, len(missed))
    return left
