"""What a copy misses only because its disk finds something damaged (see `damage`).

The others blame such a copy until the disk is repaired. A copy that is blamed takes no part alone, as it may hold old
versions. But nobody can read what is damaged. So one damaged file must not keep the whole copy out.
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
"""A copy that misses more objects than that is not asked about each of them."""


async def lacks_only_damaged(afr: ReplicaSet, child: int) -> bool:
    """Is all that the others blame a copy for damaged there? Then nobody can take it for the right version, and the
    rest of the copy is up to date."""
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
    """What the other copies have in a directory."""
    others, found = [other for other in afr.copies.children_up() if afr.copies.index[other] != child], set[Gfid]()
    for other in others:
        with suppress(OSError):  # it is no directory
            found |= {iatt.gfid for iatt in await inside(other, afr.copies.own_call(), gfid)}
    return found


async def _can_list(afr: ReplicaSet, directory: Gfid, child: int) -> bool:
    try:
        await entries_of(afr.children[child], afr.copies.own_call(), directory)
    except OSError as error:
        return error.errno not in DAMAGED
    return True


async def _damaged_in(afr: ReplicaSet, directory: Gfid, child: int) -> set[Gfid]:
    """What other copies have at the names that are on record of this one, and that are damaged there. Empty: it has
    missed other names, too."""
    call, found, others = afr.copies.own_call(), {directory}, list[Gfid | None]()
    names = [name for name, copies in (await missed_by_copies(afr, call, directory)).items() if child in copies]
    for name in names if len(names) <= LOOKED_AT_MAX else ():
        outcomes = await look(afr, call, Loc(parent=directory, name=name))
        if (here := outcomes.pop(child, None)) is None:
            return set()  # it has gone offline
        gfids = {outcome.value.iatt.gfid for outcome in outcomes.values() if outcome.value is not None}
        by_gfid = [await look(afr, call, Loc(gfid)) for gfid in gfids]
        errors = [here.errno, *(each[child].errno for each in by_gfid if child in each)]
        if DAMAGED.isdisjoint(errors):  # has it what it could not move to a damaged name?
            others.append(here.value.iatt.gfid if here.value is not None and not gfids else None)
        else:
            found |= gfids
    return found if 0 < len(names) <= LOOKED_AT_MAX and found.issuperset(others) else set()


async def damaged_names(afr: ReplicaSet, directories: Sequence[Gfid]) -> dict[str, tuple[str, ...]]:
    """By copy, the paths that its disk finds damaged, as far as they are on record and found quickly."""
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
