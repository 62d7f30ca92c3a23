"""Detection of replicas that are stale only in objects which their file system reports as damaged.

The other replicas blame such a replica until its disk is repaired, and a blamed replica may not serve alone because it
may hold old versions. But a damaged object cannot be read at all, so one damaged file must not keep the whole replica
from serving.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

from volgraph.graph import ROOT_LOC, Gfid, Loc
from volgraph.graph.errors import DAMAGED
from volgraph.translators.storage.heal_index import COUNT_KEY, COUNT_VALUE

from ..changelog import Kind
from ..on_record import first_missed, missed_by_copies
from ..reads.inspecting import ABSENT, copies_of, look
from ..reads.listing import entries_of, inside
from ..replica_set import ReplicaSet
from .forecast import DIRECTORIES_MAX, NAMES_MAX
from .whereabouts import path_of_directory

LOOKED_AT_MAX = 100
"""If a replica has missed more objects than this, they are not checked individually."""


async def lacks_only_damaged(afr: ReplicaSet, child: int) -> bool:
    """Return whether everything that a replica is blamed for is damaged on it.

    No reader can then mistake those objects for current versions, and the rest of the replica is up to date.
    """
    call, absent, damaged, out_of_reach = afr.copies.own_call(), set[Gfid](), set[Gfid](), set[Gfid]()
    roots = await look(afr, call, ROOT_LOC, {COUNT_KEY: COUNT_VALUE})
    if any((root.reply.xdata or {}).get(COUNT_KEY, LOOKED_AT_MAX) > LOOKED_AT_MAX for root in roots.values()):
        return False
    marked = await afr.healer.marked()
    if marked is None:
        return False
    for gfid in sorted(marked):
        outcomes = await look(afr, call, Loc(gfid))
        copies = copies_of(afr.copies.keys, outcomes).values()
        if child not in outcomes or not any(any(copy.record.pending[child]) for copy in copies):
            continue
        if outcomes[child].errno in ABSENT:
            absent.add(gfid)
        elif outcomes[child].errno in DAMAGED:
            damaged.add(gfid)
        else:
            if any(copy.record.pending[child][Kind.METADATA] or not copy.iatt.is_dir for copy in copies):
                return False
            if not await _can_list(afr, gfid, child):
                damaged.add(gfid)
                continue
            found = await _damaged_in(afr, gfid, child)
            if not found:
                return False
            out_of_reach |= found
    todo = [gfid for gfid in marked if gfid in damaged]
    while todo and len(out_of_reach) <= LOOKED_AT_MAX:
        below = set[Gfid]().union(*[await _inside(afr, gfid, child) for gfid in todo])
        todo = sorted(below & absent - out_of_reach)
        out_of_reach |= below
    return absent <= out_of_reach


async def _inside(afr: ReplicaSet, gfid: Gfid, child: int) -> set[Gfid]:
    """Return the objects that the replicas other than `child` have in a directory."""
    others, found = [other for other in afr.copies.children_up() if afr.copies.index[other] != child], set[Gfid]()
    for other in others:
        with suppress(OSError):  # not a directory
            found |= {iatt.gfid for iatt in await inside(other, afr.copies.own_call(), gfid)}
    return found


async def _can_list(afr: ReplicaSet, directory: Gfid, child: int) -> bool:
    try:
        await entries_of(afr.children[child], afr.copies.own_call(), directory)
    except OSError as error:
        return error.errno not in DAMAGED
    return True


async def _damaged_in(afr: ReplicaSet, directory: Gfid, child: int) -> set[Gfid]:
    """Return the directory and the other replicas' objects at the journaled names that are damaged on `child`.

    Return an empty set if the child has missed other names too.
    """
    call, found, others = afr.copies.own_call(), {directory}, list[Gfid | None]()
    names = [name for name, copies in (await missed_by_copies(afr, call, directory)).items() if child in copies]
    for name in names if len(names) <= LOOKED_AT_MAX else ():
        outcomes = await look(afr, call, Loc(parent=directory, name=name))
        if (here := outcomes.pop(child, None)) is None:
            return set()  # it has gone offline
        gfids = {outcome.value.iatt.gfid for outcome in outcomes.values() if outcome.value is not None}
        by_gfid = [await look(afr, call, Loc(gfid)) for gfid in gfids]
        errors = [here.errno, *(each[child].errno for each in by_gfid if child in each)]
        if DAMAGED.isdisjoint(errors):  # it may hold an object that could not move to a damaged name
            others.append(here.value.iatt.gfid if here.value is not None and not gfids else None)
        else:
            found |= gfids
    return found if 0 < len(names) <= LOOKED_AT_MAX and found.issuperset(others) else set()


async def damaged_names(afr: ReplicaSet, directories: Sequence[Gfid]) -> dict[str, tuple[str, ...]]:
    """Return the damaged paths of each replica, as far as they are journaled and cheap to find."""
    call, found = afr.copies.own_call(), dict[str, tuple[str, ...]]()
    for directory in directories[:DIRECTORIES_MAX]:
        missed = await first_missed(afr, call, directory)
        for name, copies in islice(missed.items(), NAMES_MAX):
            outcomes = await look(afr, call, Loc(parent=directory, name=name))
            for child in sorted(copies):
                if child in outcomes and outcomes[child].errno in DAMAGED:
                    copy, path = afr.copies.name_of(child), os.path.join(await path_of_directory(afr, directory), name)
                    found[copy] = (*found.get(copy, ()), os.fsdecode(path))
    return found
