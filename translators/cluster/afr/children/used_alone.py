"""Evidence for the operator on whether two replicas may have diverged.

Without overlapping quorums, each replica of a pair can be used alone, and the other cannot know of the changes made
then. But a replica does know until when both were identical: if it has never blamed the other, both received every
change that it received. The operator is shown that time and can tell whether the other replica was used since.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing

from volgraph.graph import Gfid

from ..healing.history import history_of
from ..healing.waiting import LOOKED_AT_MAX, marked_copies
from ..replica_set import ReplicaSet
from .older_disks import last_use


async def last_change(afr: ReplicaSet) -> float | None:
    """Return the Unix time at which an online replica was last changed or fully compared, or None if unknown."""
    used = [(await last_use(afr, child)).time_ns / 1e9 for child in sorted(afr.copies.up)]
    return max(*used, (await history_of(afr)).compared_at, 0.0) or None


async def has_missed_something(afr: ReplicaSet, child: int, marked: Collection[Gfid]) -> bool:
    """Return whether the online replicas took a change without this one, meaning someone chose to continue.

    `marked` holds the objects that may have changelog counters.
    """
    async with aclosing(marked_copies(afr, sorted(marked)[:LOOKED_AT_MAX])) as found:
        async for _, copies in found:
            if any(any(copy.record.pending[child]) for copy in copies.values()):
                return True
    return False
