"""Tie-break for rename cycles, in which directories wait for each other to be healed.

The change journal records what the volume changed at each name. If two replicas were used separately, their journals
may contradict each other: both moved the same object away, or each moved one of two directories into the other. The
object is then misplaced on every replica, and no pass can make progress.

One replica, the leader, then decides where these objects belong. All directories use the same ranking of leaders, so
that none ends up inside itself. Nothing is removed, and whatever is in the way is saved as a conflict copy.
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
    """Return the objects whose location the last pass could not settle."""
    return {gfid for _, gfid in run.strays} | run.with_two_places


async def forget_those_that_have_left(afr: ReplicaSet, run: Run) -> None:
    """Forget the misplaced objects that have since been moved, for example by another heal."""
    for (child, gfid), place in list(run.strays.items()):
        if not await stands(afr.children[child], afr.copies.own_call(), place, gfid):
            del run.strays[child, gfid]


async def homes_of(afr: ReplicaSet, run: Run, objects: Iterable[tuple[int, Gfid]]) -> set[Gfid]:
    """Return all ancestor directories of the given (child, gfid) pairs."""
    return {home for child, gfid in objects for home in await way_up(afr, run, child, gfid)}


async def way_up(afr: ReplicaSet, run: Run, child: int, gfid: Gfid) -> list[Gfid]:
    """Return the ancestors of an object on one child, starting with its parent."""
    call, way = afr.copies.own_call(), list[Gfid]()
    with suppress(OSError):  # the child lacks it, or the next heal retries
        while gfid != ROOT_GFID:
            gfid = (await run.whereabouts.find(afr.children[child], call, gfid)).parent
            way.append(gfid)
    return way


async def is_below(afr: ReplicaSet, run: Run, gfid: Gfid, names: Collection[tuple[Gfid, bytes]]) -> bool:
    """Return whether any replica has the object at or below one of these (directory, name) pairs."""
    for child in sorted(afr.copies.up):
        here = gfid
        with suppress(OSError):  # the child lacks it, or the next heal retries
            while here != ROOT_GFID:
                place = await run.whereabouts.find(afr.children[child], afr.copies.own_call(), here)
                if (place.parent, place.name) in names:
                    return True
                here = place.parent
    return False


async def choose_leaders(afr: ReplicaSet, run: Run, gfids: Collection[Gfid]) -> bool:
    """Choose the replica that decides the location of each object.

    Return False if there was none left to choose, which means that the earlier choices did not help.
    """
    copies = {gfid: await _copies_of(afr, gfid) for gfid in sorted(gfids) if gfid not in run.leaders}
    copies = {gfid: having for gfid, having in copies.items() if having}
    directories = {gfid: having for gfid, having in copies.items() if next(iter(having.values())).is_dir}
    if directories and not run.ranks:
        run.ranks = _ranked(afr, run, directories)
    for gfid, having in copies.items():
        ranks = run.ranks if gfid in directories else _ranked(afr, run, {gfid: having})
        if gfid not in directories:  # a file that was moved out of a brick is still found by its gfid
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
    """Rank all children: first the one that the policy names, then complete ones, then by latest ctime of `objects`.

    Parked objects do not count, because the heal's own rename was their latest change.
    """

    def merit(child: int) -> tuple[bool, bool, int]:
        shown = [gfid for gfid in objects if not run.strays.get((child, gfid), Loc()).name.startswith(ASIDE)]
        latest = max((objects[gfid][child].ctime_ns for gfid in shown if child in objects[gfid]), default=-1)
        is_complete = child not in afr.copies.unfilled and child not in afr.suspects.children
        return run.policy.source == afr.children[child].name, is_complete, latest

    return sorted(range(len(afr.children)), key=merit, reverse=True)
