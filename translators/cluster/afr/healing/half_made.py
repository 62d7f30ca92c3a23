"""Settling changes of names that have reached only some copies, before a caller builds on them.

A client that dies in a rename leaves an object at the old name on some copies, and at the new one on others. A vote
decides between the two. Any later change of either name would spoil that vote: the object would keep both names.

The other name may be in any directory that was under change, so all of these are settled together. They are few.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

from volgraph.graph import Gfid

from ..changelog import Kind
from ..reads.abandoned import is_abandoned
from ..replica_set import ReplicaSet
from ..verdict import taking_part
from .healing import AfterOthers, CameOrWent, Healing, NotNow, Run, SplitBrain
from .names import heal_names

PASSES = 3
"""Of the two directories of a move, each may have to wait for a step in the other one."""


async def settle_half_made(
    afr: ReplicaSet, run: Run, gfids: Collection[Gfid], found: Callable[[Gfid], None], waits: bool
) -> None:
    """Settle those of the objects that are directories with such a change. What cannot be done now stays on record."""
    waiting = sorted(gfids)
    for _ in range(PASSES):
        this_pass, waiting = waiting, []
        for gfid in this_pass:
            healing = Healing(afr, gfid, afr.copies.own_call(), run, some_copies=not afr.may_heal)
            with suppress(OSError, NotNow, SplitBrain):
                try:
                    if await _is_in_doubt(healing) and (waits or await is_abandoned(afr, gfid)):
                        await _settle(healing, found)
                except (AfterOthers, CameOrWent):
                    waiting.append(gfid)


async def _settle(healing: Healing, found: Callable[[Gfid], None]) -> None:
    """If too many copies are away for a heal, these are blamed. So they cannot outvote in one directory what a caller
    has built on in the other."""
    async with healing.holding(Kind.ENTRY, waits=True):
        if not await _is_in_doubt(healing):  # it was the mark of a client that is at work
            return
        if healing.some_copies:
            away = set(range(len(healing.afr.children))) - healing.afr.copies.up
            await healing.blame(Kind.ENTRY, frozenset(healing.members), sorted(away))
        else:
            healing.require_all()
            await heal_names(healing, found)


async def _is_in_doubt(healing: Healing) -> bool:
    await healing.inspect()
    return any(healing.copies[child].iatt.is_dir for child in taking_part(healing.copies))
