"""Clearing of the counters that blame a replica for a missed move between directories.

These counters are on the moved object, and nothing records which directories were involved. So they stay until every
other object with counters is healed, which includes both directories.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Collection

from volgraph.graph import ROOT_LOC, Call, Gfid, Loc, XattropKind

from ..changelog import Record, taken_back
from ..locks.child_locks import InodeLock
from ..locks.held import held
from ..reads.inspecting import ABSENT, look_for_moves, moved_copies
from ..replica_set import ReplicaSet
from .healing import Healing


def speaks_of_moves(healing: Healing) -> bool:
    """Return whether any copy blames a replica for a missed move of this object."""
    return any(Record.of_moves(healing.afr.copies.keys, xattrs).marked for xattrs in healing.xattrs.values())


async def forget_moves(
    afr: ReplicaSet, call: Call, gfids: Collection[Gfid], heal_the_rest: Callable[[], Awaitable[bool]]
) -> None:
    """Clear the move counters of these objects, provided that `heal_the_rest` leaves nothing unhealed.

    It is called after the counters have been read, so that newer blame stays. Only one healer does this at a time,
    since two would subtract the same values twice.
    """
    everywhere, domain = range(len(afr.children)), f"{afr.name}:moves"
    try:
        async with held(afr, everywhere, call, InodeLock.for_metadata(ROOT_LOC), domain, wait=False):
            marks = {gfid: await _marks_of(afr, call, gfid) for gfid in sorted(gfids)}
            if await heal_the_rest():
                for gfid, records in marks.items():
                    for child, record in records.items():
                        await _take_back(afr, call, gfid, child, record)
    except OSError as error:
        if error.errno != errno.EAGAIN:
            raise


async def _marks_of(afr: ReplicaSet, call: Call, gfid: Gfid) -> dict[int, Record]:
    """Return the move counters of an object on each child that has any."""
    outcomes = await look_for_moves(afr, call, gfid)
    for outcome in outcomes.values():
        if outcome.error is not None and outcome.errno not in ABSENT:
            raise outcome.error
    return {child: copy.record for child, copy in moved_copies(afr.copies.keys, outcomes).items() if copy.record.marked}


async def _take_back(afr: ReplicaSet, call: Call, gfid: Gfid, child: int, record: Record) -> None:
    marks = zip(afr.copies.keys.moved, record.pending, strict=True)
    values = {key: taken_back(counters) for key, counters in marks if any(counters)}
    try:
        await afr.children[child].xattrop(call, Loc(gfid), XattropKind.ADD_ARRAY, values)
    except OSError as error:
        if error.errno not in ABSENT:  # otherwise the object is gone, along with its counters
            raise
