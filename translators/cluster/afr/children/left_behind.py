"""Detection of outdated local replicas, which get a marker on their own root until they are healed.

Only the other replicas record what a returning replica missed. If they went offline before the heal, a newly started
client would take it for complete, read stale files and see removed ones. Its root therefore gets the resync marker,
which keeps it from serving alone. This is unnecessary if any two quorums overlap. Remote replicas get no marker,
because GlusterFS's healer would not clear it.

The client that made the changes already knows which replica is outdated (see `Behind`). Other clients see at startup
that one of two replicas blames the other. If they blame each other, the objects with pending counters show which one is
outdated. Split-brain does not count: no heal resolves it, and it must not make the other files unavailable.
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
"""Whether each child's root reports any object that needs a heal on another replica."""


def left_behind(afr: ReplicaSet, blaming: Blaming) -> Mapping[int, frozenset[int]]:
    """Return the online replicas that are outdated, each with the replicas that have its missed changes."""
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
    """Return whether both replicas of a pair are online and may both be outdated."""
    up = afr.copies.up
    return len(afr.copies.names) == len(up) == 2 and all(map(blaming.get, up)) and _get_marks(afr)


def may_blame_unseen_copy(afr: ReplicaSet, blaming: Blaming) -> bool:
    """Return whether one replica of a pair is online with pending heals and this client never saw the other."""
    copies = afr.copies
    is_alone = len(copies.names) == 2 and len(copies.up) == 1 and not any(copies.departures)
    return is_alone and all(map(blaming.get, copies.up)) and _get_marks(afr)


async def remember_blamed_copy(afr: ReplicaSet) -> None:
    """Treat the offline replica as outdated if it missed changes of an earlier client.

    A client that has read the newer files must not get the older ones when the disks are swapped.
    """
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
    """Return the replicas that lack something that a heal would give them.

    An object that exists on only one replica may be part of an entry split-brain, so its directory decides.
    """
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
    """Like `behind_beside_conflicts`, for a directory in which every replica is blamed.

    Its journal is kept until its last conflict is resolved, so it also lists entries that are already healed.
    """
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
