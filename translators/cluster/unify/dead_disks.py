"""Treat a disk that has just failed as offline.

A failed disk returns EIO until its next health check. Every directory is on every disk, so all changes to directories
would fail until then.
"""

from __future__ import annotations

import errno
from typing import TypeVar

from volgraph.graph import Outcome, State, fail
from volgraph.translators.storage.posix import Posix

R = TypeVar("R")


async def dead_as_away(outcomes: list[Outcome[R]]) -> list[Outcome[R]]:
    """Health-check each disk whose error suggests a failure. If it is then down, replace its error with ENOTCONN."""
    for number, outcome in enumerate(outcomes):
        disk, error = outcome.child, outcome.error
        if error is not None and isinstance(disk, Posix) and disk.calls_for_check(error):
            await disk.tasks.start(disk.check_now())  # the check has a timeout, so it needs its own task
            if disk.state is not State.UP:
                outcomes[number] = Outcome(disk, error=fail(errno.ENOTCONN, f"{disk.name}: {disk.absent}"))
    return outcomes
