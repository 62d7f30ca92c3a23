"""A disk that has just died answers EIO until its next health check. Each directory is on all disks, so all changes of
directories would fail until then."""

from __future__ import annotations

import errno
from typing import TypeVar

from volgraph.graph import Outcome, State, fail
from volgraph.translators.storage.posix import Posix

R = TypeVar("R")


async def dead_as_away(outcomes: list[Outcome[R]]) -> list[Outcome[R]]:
    """The same outcomes. But a disk that may have died is checked now. If it is down then, its answer is ENOTCONN."""
    for number, outcome in enumerate(outcomes):
        disk, error = outcome.child, outcome.error
        if error is not None and isinstance(disk, Posix) and disk.calls_for_check(error):
            await disk.tasks.start(disk.check_now())  # it has a time limit, and so needs a task of its own
            if disk.state is not State.UP:
                outcomes[number] = Outcome(disk, error=fail(errno.ENOTCONN, f"{disk.name}: {disk.absent}"))
    return outcomes
