"""Locked lookup: looking a name up while no client can change it.

If another client replaces the entry while a lookup is in flight, one replica returns the old object and another the new
one. Neither is wrong, so a difference proves something only if it is seen under the entry lock.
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
"""Maximum number of attempts while other clients hold the lock. Readers do not block on it: its holder may hang."""


def disagree(votes: dict[int, Outcome[LookedUp]]) -> bool:
    """Return whether only some replicas have the name, or they have different objects there."""
    objects = {
        None if outcome.value is None else outcome.value.iatt.gfid
        for outcome in votes.values()
        if outcome.ok or outcome.errno == errno.ENOENT
    }
    return len(objects) > 1


async def look_surely(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int]
) -> tuple[dict[int, Outcome[LookedUp]], bool]:
    """Repeat `look` for a name on which the `voters` disagreed, until they agree or the lock is obtained.

    If neither happens, the name is changing constantly, and the directory's dirty flag shows that. Return the outcomes,
    and whether they were obtained under the lock.
    """
    directory = await look(afr, call.with_xdata(None), Loc(loc.parent))
    holders = sorted(child for child, outcome in directory.items() if outcome.ok)  # the others cannot lock a name in it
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
                    break  # a child or the directory is gone, as the replies show
    return outcomes, False
