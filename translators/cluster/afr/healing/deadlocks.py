"""Directories that wait for each other.

The record says of each name what the volume has changed there. If two copies were used apart, these entries may
contradict each other: each copy has moved the same object away, or each has moved one of two directories into the
other. Then an object is at a wrong place on every copy, and no pass can mend anything.

So one copy decides where these objects stand. It is the same copy for all directories: then none ends up inside itself.
Nothing is removed for that, and what is in the way is kept beside.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress

from volgraph.graph import ROOT_GFID, Gfid, Iatt, Loc

from ..reads.inspecting import look
from ..reads.listing import ASIDE
from ..replica_set import ReplicaSet
from .healing import Run
from .whereabouts import stands


def without_place(run: Run) -> set[Gfid]:
    """The objects that the last pass could not put at one place."""
    return {gfid for _, gfid in run.strays} | run.with_two_places


async def forget_those_that_have_left(afr: ReplicaSet, run: Run) -> None:
    """Another heal may have moved an object that this one has found at a wrong place."""
    for (child, gfid), place in list(run.strays.items()):
        if not await stands(afr.children[child], afr.copies.own_call(), place, gfid):
            del run.strays[child, gfid]


async def homes_of(afr: ReplicaSet, run: Run, objects: Iterable[tuple[int, Gfid]]) -> set[Gfid]:
    """The directories in which these children have these objects, and all directories above."""
    return {home for child, gfid in objects for home in await way_up(afr, run, child, gfid)}


async def way_up(afr: ReplicaSet, run: Run, child: int, gfid: Gfid) -> list[Gfid]:
    """The directory in which the child has the object, and then those above it."""
    call, way = afr.copies.own_call(), list[Gfid]()
    with suppress(OSError):  # the child does not have it, or the next heal looks again
        while gfid != ROOT_GFID:
            gfid = (await run.whereabouts.find(afr.children[child], call, gfid)).parent
            way.append(gfid)
    return way


async def is_below(afr: ReplicaSet, run: Run, gfid: Gfid, names: Collection[tuple[Gfid, bytes]]) -> bool:
    """Does any copy have the object at one of these names, or below it? Each name is given with its directory."""
    for child in sorted(afr.copies.up):
        here = gfid
        with suppress(OSError):  # the child does not have it, or the next heal looks again
            while here != ROOT_GFID:
                place = await run.whereabouts.find(afr.children[child], afr.copies.own_call(), here)
                if (place.parent, place.name) in names:
                    return True
                here = place.parent
    return False


async def choose_leaders(afr: ReplicaSet, run: Run, gfids: Collection[Gfid]) -> bool:
    """Say for these objects which copy decides. False: that was said before, and has not helped."""
    copies = {gfid: await _copies_of(afr, gfid) for gfid in sorted(gfids) if gfid not in run.leaders}
    copies = {gfid: having for gfid, having in copies.items() if having}
    directories = {gfid: having for gfid, having in copies.items() if next(iter(having.values())).is_dir}
    if directories and not run.ranks:
        run.ranks = _ranked(afr, run, directories)
    for gfid, having in copies.items():
        ranks = run.ranks if gfid in directories else _ranked(afr, run, {gfid: having})
        if gfid not in directories:  # a copy still has a file that a person has moved out of its brick
            having = {child: having[child] for child in having if await _has_name(afr, run, child, gfid)} or having
        leader = run.leaders[gfid] = next(child for child in ranks if child in having)
        run.strays.pop((leader, gfid), None)
    return bool(copies)


async def _has_name(afr: ReplicaSet, run: Run, child: int, gfid: Gfid) -> bool:
    return (child, gfid) in run.strays or bool(await way_up(afr, run, child, gfid))


async def _copies_of(afr: ReplicaSet, gfid: Gfid) -> dict[int, Iatt]:
    outcomes = await look(afr, afr.copies.own_call(), Loc(gfid))
    return {child: outcome.value.iatt for child, outcome in outcomes.items() if outcome.value is not None}


def _ranked(afr: ReplicaSet, run: Run, objects: dict[Gfid, dict[int, Iatt]]) -> list[int]:
    """All children, the best one first: the one that the policy names; a complete one; the one with the latest change
    of these objects. What a heal has hidden does not count, as that was its latest change."""

    def merit(child: int) -> tuple[bool, bool, int]:
        shown = [gfid for gfid in objects if not run.strays.get((child, gfid), Loc()).name.startswith(ASIDE)]
        latest = max((objects[gfid][child].ctime_ns for gfid in shown if child in objects[gfid]), default=-1)
        is_complete = child not in afr.copies.unfilled and child not in afr.suspects.children
        return run.policy.source == afr.children[child].name, is_complete, latest

    return sorted(range(len(afr.children)), key=merit, reverse=True)
