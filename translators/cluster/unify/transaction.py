"""Every change of names runs under entry locks on the namespace, one for each of these names.

A change or a lookup that meets an intent waits for the locks of the names in the intent. If the intent is then still
there, its client has died, or could not complete the change. So the change is completed or undone (see finishing.py).
Then the work that met the intent starts again.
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
"""How often work starts again because of other clients' changes, before it fails with EBUSY."""


async def read_settled(members: Members, work: Callable[[], Awaitable[R]]) -> R:
    """Run work that only reads, and takes no locks."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return await work()
        except Unsettled as unsettled:
            met = unsettled
        await members.tasks.start(settle(members, met.gfid, met.intent))
    raise fail(errno.EBUSY, f"{members.name}: other clients keep changing the names of this object; try again")


async def change_names(members: Members, locs: tuple[Loc, ...], work: Callable[[], Awaitable[R]]) -> R:
    """Run work that changes these names, under their locks. The caller starts this in the graph's tasks: otherwise a
    cancelled caller would leave the change in the middle."""
    if not members.knows_its_disks:
        await look_at_disks(members)
    if len(locs) == 1 and members.is_alone and members.own_locks.take_if_free(name := (locs[0].parent, locs[0].name)):
        try:  # the usual case, in the fewest steps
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
    """Wait for the change that an intent is about. If the change was left in the middle, complete or undo it."""
    async with locked(members, intent.locs):
        if await intent_on(members, gfid) == intent:
            await finish(members, gfid, intent)
