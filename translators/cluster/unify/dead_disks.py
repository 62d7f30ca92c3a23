"""A disk that has just died answers EIO until its next health check. Each directory is on all disks, so all changes of
directories would fail until then."""

from __future__ import annotations

import errno
from typing import TypeVar

from volgraph.graph import Outcome, State, fail
from volgraph.translators.storage.posix import Posix
from volgraph.translators.storage.posix.failed_calls import OF_DEAD_DISKS

R = TypeVar("R")


async def dead_as_away(outcomes: list[Outcome[R]]) -> list[Outcome[R]]:
    """The same outcomes. But a disk that may have died is checked now: if it is down then, its answer is
    ENOTCONN."""
    for number, outcome in enumerate(outcomes):
        if outcome.error is not None and outcome.errno in OF_DEAD_DISKS and isinstance(disk := outcome.child, Posix):
            await disk.tasks.start(disk.check_now())  # it has a time limit, and so needs a task of its own
            if disk.state is not State.UP:
                outcomes[number] = Outcome(disk, error=fail(errno.ENOTCONN, f"{disk.name}: {disk.absent}"))
    return outcomes
