"""Path-checked lookup: resolving a whole path with one call to each replica."""

from __future__ import annotations

from volgraph.graph import Call, LookedUp
from volgraph.graph.ways import Way, look_along

from ..replica_set import ReplicaSet
from .lookup import lookup


async def lookup_along(afr: ReplicaSet, call: Call, way: Way) -> LookedUp:
    """See `Translator.lookup_along`.

    In a component-by-component lookup, only the good copies of each directory decide its entries. So every online
    replica must be known to be good for every ancestor, and all must confirm the ancestor chain. Otherwise a replica
    that has missed a move would lead to the old location.
    """
    known_readable, up = afr.copies.known_readable, afr.copies.up
    for place in way:
        if afr.strict_reads or known_readable(place.parent) != up:
            return await look_along(afr, call, way)
    return await lookup(afr, call, way[-1], way=way)
