"""Settling of in-doubt entry operations, which reached only some replicas, before a caller builds on them.

A client that dies during a rename leaves the object at the old name on some replicas and at the new name on others. A
vote decides between the two. A later change of either name would spoil that vote, and the object would keep both names.

The other name may be in any dirty directory, so all of them are settled together. There are few.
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
"""Each of the two directories of a move may have to wait for a step in the other."""


async def settle_half_made(
    afr: ReplicaSet, run: Run, gfids: Collection[Gfid], found: Callable[[Gfid], None], waits: bool
) -> None:
    """Settle the `gfids` that are directories with an in-doubt operation. What cannot be settled now stays pending."""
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
    """Settle one directory. If too many replicas are offline for a heal, blame those instead.

    They then cannot outvote, in one directory, a result that a caller has built on in the other.
    """
    async with healing.holding(Kind.ENTRY, waits=True):
        if not await _is_in_doubt(healing):  # the dirty flag belonged to a live client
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
