"""Open files that were unlinked while a replica was offline.

A replica that missed the unlink still has the file under its name, and is the only one that finds it by gfid. It is
excluded nevertheless:

- It is not read. It may have missed writes, and the counters that showed this disappeared with the file on the other
  replicas.
- It is not written. A heal would take the change for an out-of-band edit and resurrect the file.
"""

from __future__ import annotations

import errno

from volgraph.graph import Call, Fd, Loc

from ..changelog import NOBODY
from ..replica_set import ReplicaSet


async def left_with_a_name(afr: ReplicaSet, target: Loc | Fd) -> frozenset[int]:
    """Return the replicas that still have a name for this open file, although it is unlinked on the others.

    They no longer count as good from now on, even if the others are then not a quorum.
    """
    state = afr.copies.inodes.known(target.gfid)
    if state is None or not isinstance(target, Fd) or state.missed_removal.isdisjoint(afr.copies.up):
        return NOBODY
    others, is_removed = frozenset(afr.copies.up - state.missed_removal), False
    for child in sorted(others):
        try:
            found = await afr.laggards.ask_one(child, lambda node: node.fstat(Call(pid=-1), target), others)
        except OSError as error:  # a replica on which the file was not open has deleted it with its last name
            had_every_name = child not in state.missed_link and child not in afr.copies.unfilled
            is_removed = is_removed or (had_every_name and error.errno in (errno.ENOENT, errno.ESTALE))
        else:
            if found.iatt.nlink:
                return NOBODY
            is_removed = True
    if not is_removed:
        return NOBODY
    state.readable -= state.missed_removal
    return state.missed_removal
