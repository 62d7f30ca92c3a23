"""Looking a name up while no client can change it.

If another client replaces the name while a lookup is on its way, one copy answers with the old object, and another copy
with the new one. Neither copy is wrong. So a difference proves something only if it is seen under the lock of the name.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from volgraph.graph import Call, Loc, LockType, LookedUp, Outcome, Xdata

from ..locks.child_locks import EntryLock
from ..locks.held import held
from ..replica_set import ReplicaSet
from .inspecting import look

LOOKS_MAX = 16
"""How often the copies are asked while other clients hold the lock. No reader waits for a lock: its holder may hang."""


def disagree(votes: dict[int, Outcome[LookedUp]]) -> bool:
    """True if some copies have the name and others do not, or if they have different objects there."""
    objects = {
        None if outcome.value is None else outcome.value.iatt.gfid
        for outcome in votes.values()
        if outcome.ok or outcome.errno == errno.ENOENT
    }
    return len(objects) > 1


async def look_surely(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int]
) -> tuple[dict[int, Outcome[LookedUp]], bool]:
    """As `look`, for a name about which the `voters` disagreed. They are asked until they agree, or until they were
    asked under the lock. If neither happens, a change is under way all the time, and the marks of the directory say
    so. Returns also whether they were asked under the lock."""
    directory = await look(afr, call.with_xdata(None), Loc(loc.parent))
    holders = sorted(child for child, outcome in directory.items() if outcome.ok)  # the others cannot lock a name there
    own, lock = Call(lk_owner=afr.copies.new_lock_owner()), EntryLock(Loc(loc.parent), loc.name, LockType.READ)
    with afr.transactions.released((loc.parent,)):
        for _ in range(LOOKS_MAX):
            outcomes = await look(afr, call, loc, asked)
            if not disagree({child: outcomes[child] for child in voters if child in outcomes}):
                break
            try:
                async with held(afr, holders, own, lock, afr.name, wait=False):
                    return await look(afr, call, loc, asked), True
            except OSError as error:
                if error.errno != errno.EAGAIN:
                    break  # a child has gone, or the directory: the answers show that
    return outcomes, False
