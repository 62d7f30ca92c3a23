"""Looking a whole path up, with one question to each copy."""

from __future__ import annotations

from volgraph.graph import Call, LookedUp
from volgraph.graph.ways import Way, look_along

from ..replica_set import ReplicaSet
from .lookup import lookup


async def lookup_along(afr: ReplicaSet, call: Call, way: Way) -> LookedUp:
    """See `Translator.lookup_along`.

    One directory after the other, only the good copies of each would decide what stands in it. So all copies that are
    up must be good for each directory on the way, as far as this client knows, and all must say that the way leads
    there. Otherwise a copy that has missed a move would lead to the old place.
    """
    known_readable, up = afr.copies.known_readable, afr.copies.up
    for place in way:
        if afr.strict_reads or known_readable(place.parent) != up:
            return await look_along(afr, call, way)
    return await lookup(afr, call, way[-1], way=way)
