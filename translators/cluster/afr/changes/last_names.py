"""Programs move a file by giving it a second name, and removing the first. So does `mv` in a mount.

A full disk may miss the new name. If it took the removal, it would lose a file that it had whole, and other files would
take the room. So it keeps the old name, is blamed, and the heal moves the file.
"""

from __future__ import annotations

from volgraph.graph import Call, Gfid, Loc, Translator

from ..changelog import NOBODY
from ..reads.inspecting import readable_for
from ..replica_set import ReplicaSet


async def would_lose_it(afr: ReplicaSet, call: Call, directory: Gfid, gfid: Gfid) -> frozenset[int]:
    """The copies that have missed a link, so that a removal in this directory would take their last name of a file
    which stays on the others. Empty if the removal needs one of them."""
    copies, state = afr.copies, afr.copies.inodes[gfid]
    outcomes = await afr.laggards.fan_out(Translator.stat, copies.own_call(), Loc(gfid))
    names = {copies.index[each.child]: each.value.iatt.nlink for each in outcomes if each.value is not None}
    if len(names) == len(afr.children) and len(set(names.values())) == 1:
        state.missed_link = NOBODY  # a heal has made it
    losing = frozenset(child for child in state.missed_link if names.get(child) == 1)
    others = copies.up - losing
    if not losing or max(names.values()) == 1 or not copies.quorum.met(others):
        return NOBODY
    return NOBODY if others.isdisjoint(await readable_for(afr, call, Loc(directory))) else losing
