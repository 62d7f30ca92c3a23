"""Competing versions: two objects at one name, each written by the volume while the other replica was offline.

A client replaced a file or directory on one replica, while on the other a client changed or also replaced it. Nothing
shows which came last, so either may be the old version. This is a split-brain, like a file that was written on both. It
cannot happen if any two quorums overlap.

Below a unify it is not a split-brain: the namespace has seen both changes and determines which object has the name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from volgraph.graph import Gfid, Iatt, Loc, Translator, wind
from volgraph.graph.missed import LACKED, UNKNOWN, Stood

from ..changelog import Kind, Record
from ..on_record import missed_at
from ..replica_set import ReplicaSet
from .indices import MISSED, index_of
from .inspecting import ABSENT
from .listing import inside


async def competing(afr: ReplicaSet, directory: Gfid, name: bytes, holding: Mapping[int, Iatt]) -> frozenset[int]:
    """Return the replicas that missed a change of this name and hold a competing version.

    `holding` is the object that each replica has at the name.
    """
    if afr.copies.quorum.overlaps or len({iatt.gfid for iatt in holding.values()}) < 2 or afr.below_a_unify:
        return frozenset()
    missed, found = await missed_at(afr, afr.copies.own_call(), directory, name), set[int]()
    for child in sorted(holding.keys() - afr.copies.unfilled):
        iatt, stood = holding[child], missed.get(child, LACKED)
        others = [other for other in holding if holding[other].gfid != iatt.gfid]
        was_replaced = stood != LACKED if iatt.is_file else any(each.gfid == iatt.gfid for each in stood.each)
        if are_successors(missed, child, others) or (was_replaced and await _was_changed(afr, child, iatt, others)):
            found.add(child)
    return frozenset(found)


def are_successors(missed: Mapping[int, Stood], child: int, others: Collection[int]) -> bool:
    """Return whether this replica and one of the `others` each missed the removal of the same directory from a name.

    `missed` holds the journal entries for that name.
    """
    gone = missed.get(child, UNKNOWN)
    return gone.is_directory and any(missed.get(other, UNKNOWN).gfid == gone.gfid for other in others)


async def lives_on(afr: ReplicaSet, gfid: Gfid, children: Collection[int]) -> bool:
    """Return whether one of these children has the object under another name.

    It was then moved there, and may since have changed on every replica.
    """
    answers = wind(
        [afr.children[child] for child in sorted(children)], Translator.lookup, afr.copies.own_call(), Loc(gfid)
    )
    return any(outcome.ok for outcome in await answers.all())


async def _was_changed(afr: ReplicaSet, child: int, top: Iatt, others: Collection[int]) -> bool:
    """Return whether the volume changed `top`, or anything below it, on this replica while all `others` were offline.

    Objects that the others have elsewhere do not count, since their changes follow them there.

    The replica's index is read first. It is empty on a replica that was merely offline, so no tree is read then.
    """
    node, call = afr.children[child], afr.copies.own_call()
    marked = {top.gfid} if top.is_file else await index_of(node, call, [MISSED]) or set()
    changed = {gfid for gfid in sorted(marked) if await _blames_all(afr, child, gfid, others)}
    todo = [top] if changed else []
    while todo:
        iatt = todo.pop()
        if (iatt.is_dir or iatt.gfid in changed) and not await lives_on(afr, iatt.gfid, others):
            if iatt.gfid in changed:
                return True
            todo += await inside(node, call, iatt.gfid)
    return False


async def _blames_all(afr: ReplicaSet, child: int, gfid: Gfid, others: Collection[int]) -> bool:
    """Return whether this copy blames all `others` for data or, if it is a directory, for entries."""
    keys = afr.copies.keys
    try:
        reply = await afr.children[child].lookup(afr.copies.own_call().with_xdata(keys.asked), Loc(gfid))
    except OSError as error:
        if error.errno in ABSENT:
            return False
        raise
    pending = Record.read(keys, reply.xdata).pending
    return all(pending[other][Kind.ENTRY if reply.iatt.is_dir else Kind.DATA] for other in others)
