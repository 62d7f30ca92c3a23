"""Protection of a file's last name on a replica that missed a hard link.

Applications, including `mv` in a mount, may move a file by linking a new name and unlinking the old one. A full replica
may miss the link. If it applied the unlink, it would lose a complete file and other files would take the space. It
therefore keeps the old name and is blamed, and the heal moves the file.
"""

from __future__ import annotations

from volgraph.graph import Call, Gfid, Loc, Translator

from ..changelog import NOBODY
from ..reads.inspecting import readable_for
from ..replica_set import ReplicaSet


async def would_lose_it(afr: ReplicaSet, call: Call, directory: Gfid, gfid: Gfid) -> frozenset[int]:
    """Return the replicas that missed a link and would lose their last name of a file that the others keep.

    The result is empty if the unlink needs one of them for a quorum, or as the directory's only good copy.
    """
    copies, state = afr.copies, afr.copies.inodes[gfid]
    outcomes = await afr.laggards.fan_out(Translator.stat, copies.own_call(), Loc(gfid))
    names = {copies.index[each.child]: each.value.iatt.nlink for each in outcomes if each.value is not None}
    if len(names) == len(afr.children) and len(set(names.values())) == 1:
        state.missed_link = NOBODY  # a heal has created the link
    losing = frozenset(child for child in state.missed_link if names.get(child) == 1)
    others = copies.up - losing
    if not losing or max(names.values()) == 1 or not copies.quorum.met(others):
        return NOBODY
    return NOBODY if others.isdisjoint(await readable_for(afr, call, Loc(directory))) else losing
