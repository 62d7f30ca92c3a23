"""Files that a person has moved out of the only disks that had them.

Their marks say that other copies lack them, but no directory has a name for them. So their heal would wait for ever.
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
    """Take the marks off those of the objects that are such files, and return these. If a person moves one back, it is
    a file that one copy alone has."""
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
                continue  # a walk may miss a file that a caller moves, and then an old copy would count as good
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
