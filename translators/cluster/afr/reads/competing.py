"""Two versions at one name, of which the volume has made each while the other copy was away.

A program has replaced a file or a directory on one copy. On the other copy a program has changed it, or replaced it,
too. Nothing tells which came last, so either may be the old version: it is a conflict, like a file that was written on
both. That cannot happen if any two quorums share a child.

Below a unify it is no conflict: the namespace has seen both changes, and says which object has the name.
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
    """The copies that have missed a change of this name, and hold such a version. `holding`: what each has there."""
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
    """Have this copy and one of the others each missed that the same directory was taken from a name? `missed`: the
    record of that name."""
    gone = missed.get(child, UNKNOWN)
    return gone.is_directory and any(missed.get(other, UNKNOWN).gfid == gone.gfid for other in others)


async def lives_on(afr: ReplicaSet, gfid: Gfid, children: Collection[int]) -> bool:
    """True if one of these children has the object at another name. Then it was moved there, and may have changed since
    on every copy."""
    answers = wind(
        [afr.children[child] for child in sorted(children)], Translator.lookup, afr.copies.own_call(), Loc(gfid)
    )
    return any(outcome.ok for outcome in await answers.all())


async def _was_changed(afr: ReplicaSet, child: int, top: Iatt, others: Collection[int]) -> bool:
    """Has the volume changed this object, or one below it, on this copy while all `others` were away? What these have
    at another place does not count: its changes follow it there.

    The index of the copy is asked first. One that was only away lists nothing, and then no tree is read."""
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
    """Does this copy of an object say that all `others` lack some of its bytes, or of its names?"""
    keys = afr.copies.keys
    try:
        reply = await afr.children[child].lookup(afr.copies.own_call().with_xdata(keys.asked), Loc(gfid))
    except OSError as error:
        if error.errno in ABSENT:
            return False
        raise
    pending = Record.read(keys, reply.xdata).pending
    return all(pending[other][Kind.ENTRY if reply.iatt.is_dir else Kind.DATA] for other in others)
