"""A program goes on using a file that it has removed. A copy that has missed the removal still has the file under its
name, and is the only one that finds it by its gfid. It is left out all the same:

- afr does not read it. It may have missed writes, and the marks that say so went with the file on the other copies.
- afr does not change it. A heal would take the change for a person's edit, and bring the file back.
"""

from __future__ import annotations

from contextlib import suppress

from volgraph.graph import Call, Fd, Loc

from ..changelog import NOBODY
from ..replica_set import ReplicaSet


async def left_with_a_name(afr: ReplicaSet, target: Loc | Fd) -> frozenset[int]:
    """The copies that still have this open file under a name, although it is removed on the others. Empty if the others
    are no quorum. From now on these copies do not count as good."""
    state = afr.copies.inodes.known(target.gfid)
    if state is None or not isinstance(target, Fd) or state.missed_removal.isdisjoint(afr.copies.up):
        return NOBODY
    others = frozenset(afr.copies.up - state.missed_removal)
    if afr.copies.quorum.met(others) and (good := others & state.readable):
        with suppress(OSError):
            found = await afr.laggards.ask_one(min(good), lambda child: child.fstat(Call(pid=-1), target), good)
            if not found.iatt.nlink:
                state.readable -= state.missed_removal
                return state.missed_removal
    return NOBODY
