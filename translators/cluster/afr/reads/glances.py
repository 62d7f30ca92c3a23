"""Batched stat by path, for replicas that other clients may also use.

A path is answered only if all replicas agree and none has changelog counters.
"""

from __future__ import annotations

from collections.abc import Sequence

from volgraph.graph import Call, Iatt, Translator, wind
from volgraph.graph.glances import NO_OBJECT, Paths, Seen

from ..replica_set import ReplicaSet
from .glancing import alike
from .listing import GLUSTERFS_OWN


def takes_glances(afr: ReplicaSet) -> bool:
    return all(child.takes_glances for child in afr.children) and is_plain(afr)


def is_plain(afr: ReplicaSet) -> bool:
    """Return whether all replicas are online and a lookup would depend on nothing but their replies."""
    if len(afr.copies.up) < len(afr.children) or afr.suspects.children or afr.copies.keys.arbiters:
        return False
    if afr.strict_reads or afr.laggard_timeout or afr.choice.shared or not afr.wanted_copies.everywhere:
        return False
    return afr.copies.quorum.met(afr.copies.up)


async def glances(afr: ReplicaSet, call: Call, paths: Paths) -> Seen:
    """See `Translator.glances`. As after a lookup, all copies of a returned object are then known to be good.

    The counters of the ancestors do not matter: whichever replica is good there gave the same reply as the others.
    """
    if not is_plain(afr):
        return [None] * len(paths)
    copies = afr.copies
    generation, moment, everyone = copies.generation, copies.moment, frozenset(copies.up)
    asking = call.with_xdata({**call.xdata, **copies.keys.asked} if call.xdata else copies.keys.asked)
    told = [outcome.reply for outcome in await wind(afr.children, Translator.glances, asking, paths).all()]
    if generation != copies.generation or afr.suspects.children:
        return [None] * len(paths)
    seen: list[Iatt | None] = []
    for (_, path), found in zip(paths, zip(*told, strict=True), strict=True):
        iatt = _agreed(afr, everyone, found) if GLUSTERFS_OWN not in path else None
        if iatt is not None and iatt is not NO_OBJECT:
            copies.inodes[iatt.gfid].learn_that_all_are_good(generation, moment, everyone)
        seen.append(iatt)
    return seen


def _agreed(afr: ReplicaSet, everyone: frozenset[int], found: Sequence[Iatt | None]) -> Iatt | None:
    """Return the read replica's reply if all replicas have `found` the same, and None otherwise."""
    first = found[0]
    if first is None:
        return None
    for other in found[1:]:
        if other is None or not alike(first, other):
            return None
    if first.gfid in afr.copies.saved_anew:
        return None
    return found[afr.choice.of(everyone, first.gfid)]
