"""Verify the members before entries are read or changed: is the namespace the right one, and which children are active?

This runs once after each time that a member comes up, as a disk can be swapped only while its member is down.
"""

from __future__ import annotations

from .intents import hand_over
from .known_disks import recognise
from .lost_namespace import refuse_lost_namespace
from .members import Members


async def look_at_disks(members: Members) -> None:
    """Verify the members if necessary. Concurrent callers share one run. Raise EIO if the namespace is lost."""
    if members.knows_its_disks:
        return
    while True:
        if members.looking is None or members.looking.settled:
            members.looking = members.tasks.start(_look(members))
        try:
            await members.looking
        except OSError:
            if members.looked == members.generation:
                raise
        if members.looked == members.generation:  # otherwise a member has come up meanwhile
            return


async def _look(members: Members) -> None:
    members.looked, members.all_asked = members.generation, False
    # Run these concurrently to save network round trips.
    leases = members.tasks.start(members.leases.take_all(members.children_up))
    intents = members.tasks.start(hand_over(members))
    try:
        await refuse_lost_namespace(members)
        await recognise(members)
    finally:
        await leases
        await intents
