"""A program goes on using a file that it has removed. A copy that has missed the removal still has the file under its
name, and is the only one that finds it by its gfid. It is left out all the same:

- afr does not read it. It may have missed writes, and the marks that say so went with the file on the other copies.
- afr does not change it. A heal would take the change for a person's edit, and bring the file back.
"""

from __future__ import annotations

import errno

from volgraph.graph import Call, Fd, Loc

from ..changelog import NOBODY
from ..replica_set import ReplicaSet


async def left_with_a_name(afr: ReplicaSet, target: Loc | Fd) -> frozenset[int]:
    """The copies that still have this open file under a name, although it is removed on the others. From now on they do
    not count as good, even if the others are no quorum then."""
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
