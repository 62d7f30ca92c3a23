"""A copy that was away, and is back, says itself that it misses changes, until it is healed.

Only the other copies have on record what it missed. If they go before the heal, it looks like a whole copy to every
program that starts then: old files would be read, and removed ones would be back. So its root gets a mark (see
`filling`), and it takes no part alone. Where any two quorums share a copy, no such mark is needed. Copies on servers
get none, as a healer of GlusterFS would not take it back.

A program that has made the changes knows it by itself (see `behind`). Others see at their start that one of two copies
blames the other. If each blames the other, the marked objects tell which of them miss something. A conflict does not
count: no heal ends it, and it must not keep the other files from being used.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import TypeAlias

from volgraph.graph import Gfid, Loc, children_first
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.missed import LACKED

from ..changelog import Kind
from ..healing.healing import lacking
from ..healing.waiting import LOOKED_AT_MAX, is_conflict, marked_copies
from ..on_record import first_missed
from ..reads.inspecting import copies_of, look
from ..reads.lookup import lookup
from ..reads.sure_look import disagree
from ..replica_set import ReplicaSet
from ..verdict import direction

Blaming: TypeAlias = Mapping[int, bool]
"""By child: does its root say that any object is to be healed elsewhere?"""


def left_behind(afr: ReplicaSet, blaming: Blaming) -> Mapping[int, frozenset[int]]:
    """The copies that take part and miss changes, each with those that have them."""
    if not _get_marks(afr):
        return {}
    up = afr.copies.up
    found = {child: have_it & up for child, have_it in afr.behind.being_healed()}
    if len(afr.copies.names) == len(up) == 2:
        one, other = sorted(up)
        if blaming.get(one) != blaming.get(other):
            behind, whole = (other, one) if blaming.get(one) else (one, other)
            found.setdefault(behind, frozenset([whole]))
    return found


def blame_each_other(afr: ReplicaSet, blaming: Blaming) -> bool:
    """Two copies are both here, and may both be behind."""
    up = afr.copies.up
    return len(afr.copies.names) == len(up) == 2 and all(map(blaming.get, up)) and _get_marks(afr)


def may_blame_unseen_copy(afr: ReplicaSet, blaming: Blaming) -> bool:
    """One of two copies is here and bears marks. This program has not had the other one yet."""
    copies = afr.copies
    is_alone = len(copies.names) == 2 and len(copies.up) == 1 and not any(copies.departures)
    return is_alone and all(map(blaming.get, copies.up)) and _get_marks(afr)


async def remember_blamed_copy(afr: ReplicaSet) -> None:
    """The copy that is away may have missed changes of an earlier program. Then it is `behind` here, too: a program
    that has read the newer files must not get the older ones when the disks change places."""
    with suppress(OSError):
        marked = sorted(await afr.healer.marked() or ())[:LOOKED_AT_MAX]
        async with aclosing(marked_copies(afr, marked)) as found:
            async for _, copies in found:
                if away := lacking(copies) - afr.copies.up - copies.keys():
                    afr.behind.missed(away, frozenset(copies))
                    return


def _get_marks(afr: ReplicaSet) -> bool:
    return not (afr.copies.quorum.overlaps or any(node.remote for node in children_first(afr)))


async def behind_beside_conflicts(afr: ReplicaSet) -> set[int]:
    """The copies that miss something which a heal would give them. An object that only one copy has may wait for a
    decision about its name, so its directory has to tell."""
    behind, marked = set[int](), sorted(await afr.healer.marked() or ())
    if len(marked) > LOOKED_AT_MAX:
        return set(afr.copies.up)
    for gfid in marked:
        copies = copies_of(afr.copies.keys, await look(afr, afr.copies.own_call(), Loc(gfid)))
        if len(copies) < 2 or is_conflict(afr, copies) or behind >= (blamed := lacking(copies)):
            continue
        are_joined = direction(copies, Kind.ENTRY, afr.copies.quorum.majority).split
        behind |= await _behind_in_names(afr, gfid) if are_joined else blamed
        if behind >= afr.copies.up:
            break
    return behind


async def _behind_in_names(afr: ReplicaSet, directory: Gfid) -> set[int]:
    """The same for a directory of which every copy is blamed. Its record stays until the last conflict in it is
    decided, so it lists names that are healed, too."""
    call, behind = afr.copies.own_call(), set[int]()
    for name, parts in (await first_missed(afr, call, directory)).items():
        missing = {child for child, stood in parts.items() if stood != LACKED}
        place = Loc(parent=directory, name=name)
        if name and not behind >= missing and disagree(await look(afr, call, place)):
            with suppress(CopiesDiffer):
                with suppress(FileNotFoundError):
                    await lookup(afr, call, place)
                behind |= missing
    return behind
