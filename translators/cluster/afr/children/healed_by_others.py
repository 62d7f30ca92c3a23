"""Polling to detect that another client has healed an outdated replica.

Until this client knows of the heal, it does not use that replica alone. If the newer replica went offline, calls would
fail and locks would be lost even though a complete replica is available. So the replicas are polled every second until
none has changelog counters set.
"""

from __future__ import annotations

from contextlib import suppress

from ..healing.report import HealReport
from ..reads.inspecting import nothing_is_marked
from ..replica_set import ReplicaSet

ASK_SECONDS = 1.0


async def watch(afr: ReplicaSet) -> None:
    """Poll until no outdated replica can currently be healed. Call when a replica comes back online."""
    if afr.behind.is_watched:
        return
    afr.behind.is_watched = True
    while afr.behind.being_healed():
        await afr.seams.clock.sleep(ASK_SECONDS)
        behind = afr.behind.being_healed()
        # The counters of a change in flight may not be on disk yet.
        if not afr.copies.under_way and not afr.transactions.any_open and await nothing_is_marked(afr):
            afr.behind.healed(behind, HealReport())
            with suppress(OSError):
                await afr.filling.end_behind()
    afr.behind.is_watched = False
