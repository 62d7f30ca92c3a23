"""Interrupted replicas: servers that went offline during an entry operation and have missed later ones.

If the client died during that operation, it is in no journal. The server may have executed a rename that the others did
not, or vice versa, so it may hold an object at a name that was never journaled.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import NULL_GFID, Iatt
from volgraph.graph.missed import Stood

from ..replica_set import ReplicaSet
from ..verdict import Copy, taking_part


def interrupted(afr: ReplicaSet, directory: Mapping[int, Copy], good: Collection[int]) -> frozenset[int]:
    """Return the blamed copies of a directory that are dirty.

    The result is empty for local disks, where an out-of-band rename is the more likely cause of such a name.
    """
    return taking_part(directory).difference(good) if afr.servers else frozenset()


def seems_replaced(iatt: Iatt, stood: Stood | None) -> bool:
    """Return whether the others had a different object at this name when this replica first missed a change of it."""
    return stood is not None and all(each.gfid not in (NULL_GFID, iatt.gfid) for each in stood.each)
