"""Run entry operations under entry locks on the namespace, one lock for each affected name.

An operation or lookup that encounters an intent waits for the locks of the names in the intent. If the intent is still
there afterwards, its client crashed or could not complete the operation. That operation is then completed or rolled
back (see `finish`), and the work that encountered the intent is retried.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from typing import TypeVar

from volgraph.graph import Gfid, Loc, fail

from .finishing import finish
from .intents import Intent, Unsettled, intent_on
from .locking import locked
from .looking import look_at_disks
from .members import Members

R = TypeVar("R")

ATTEMPTS_MAX = 16
"""Maximum attempts of work that conflicts with other clients' operations, before it fails with EBUSY."""


async def read_settled(members: Members, work: Callable[[], Awaitable[R]]) -> R:
    """Run read-only `work` without locks. If it encounters an intent, resolve the intent and retry."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return await work()
        except Unsettled as unsettled:
            met = unsettled
        await members.tasks.start(settle(members, met.gfid, met.intent))
    raise fail(errno.EBUSY, f"{members.name}: other clients keep changing the names of this object; try again")


async def change_names(members: Members, locs: tuple[Loc, ...], work: Callable[[], Awaitable[R]]) -> R:
    """Run `work`, which changes the names `locs`, under their entry locks.

    The caller must run this in a task of the graph. Otherwise cancellation would interrupt the operation midway.
    """
    if not members.knows_its_disks:
        await look_at_disks(members)
    if len(locs) == 1 and members.is_alone and members.own_locks.take_if_free(name := (locs[0].parent, locs[0].name)):
        try:  # fast path for the common case
            return await work()
        except Unsettled as unsettled:
            met = unsettled
        finally:
            members.own_locks.give(name)
        await settle(members, met.gfid, met.intent)
    for _ in range(ATTEMPTS_MAX):
        async with locked(members, locs):
            try:
                return await work()
            except Unsettled as unsettled:
                met = unsettled
        await settle(members, met.gfid, met.intent)
    raise fail(errno.EBUSY, f"{members.name}: other clients keep changing these names; try again")


async def settle(members: Members, gfid: Gfid, intent: Intent) -> None:
    """Wait for the operation that wrote `intent`. If it was interrupted, complete it or roll it back."""
    async with locked(members, intent.locs):
        if await intent_on(members, gfid) == intent:
            await finish(members, gfid, intent)
