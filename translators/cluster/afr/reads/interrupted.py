"""A server that went away during a change of names, and has missed later ones.

If the client died in that change, no record tells of it. The server may have made a rename that the others have not, or
the other way round. So it may hold an object at a name that was never on record.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import NULL_GFID, Iatt
from volgraph.graph.missed import Stood

from ..replica_set import ReplicaSet
from ..verdict import Copy, taking_part


def interrupted(afr: ReplicaSet, directory: Mapping[int, Copy], good: Collection[int]) -> frozenset[int]:
    """The blamed copies of a directory that bear the mark of a change. None on local disks: there it is more likely
    that a person has given the name."""
    return taking_part(directory).difference(good) if afr.servers else frozenset()


def seems_replaced(iatt: Iatt, stood: Stood | None) -> bool:
    """Did the other copies have another object at this name, when they first changed it without this copy?"""
    return stood is not None and all(each.gfid not in (NULL_GFID, iatt.gfid) for each in stood.each)
