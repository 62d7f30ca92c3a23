"""Shielded heals: as far as possible, a file is healed completely or not at all.

While a copy is being overwritten it is neither the old version nor the new one. If the heal stops there and the good
disk is lost, no disk has a complete version. Only a power loss, a killed process or a lost disk may cause that, not a
`volgraph ls` that starts to heal a 50 GB file:

- In the background, a process that may exit soon does not overwrite an old version of a large file. `volgraph status`
  lists the file.
- A heal that is cancelled while overwriting an old version finishes the file, if that takes only a few seconds.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import anyio

from volgraph.graph import ReplyFuture

from ..changelog import Kind
from ..replica_set import ReplicaSet
from ..verdict import Direction
from .healing import Healing, NotNow

R = TypeVar("R")

log = logging.getLogger("volgraph.afr")

LONG_BYTES = 16 << 20
"""The threshold for a large file. A slow USB stick takes a few seconds to write this much."""
STAYS_SECONDS = 30.0
"""A process that has had the volume open for this long will probably keep running."""
END_SECONDS = 10.0
"""The longest that a heal may delay the exit of a process."""
TOLD_SECONDS = 1.0
"""A longer delay is logged."""


def require_time(healing: Healing, judged: Direction) -> None:
    """Raise NotNow if the process may exit soon and a complete old version of a large file would be overwritten."""
    if not healing.run.may_soon_end() or healing.size <= LONG_BYTES:
        return
    unclear = judged.split or healing.in_doubt(Kind.DATA, judged.sources)
    if any(healing.has_version(child) for child in (healing.copies if unclear else judged.sinks)):
        raise NotNow("it is long, and this program may end before it is healed")


async def to_its_end(afr: ReplicaSet, heal: Coroutine[Any, Any, R], seconds_left: Callable[[], float]) -> R:
    """Run a heal. If the caller is cancelled, finish it anyway if that takes at most `END_SECONDS`."""
    ended: ReplyFuture[R] = ReplyFuture()
    scope = anyio.CancelScope(shield=True)

    async def run() -> None:
        with scope:
            try:
                ended.resolve(await heal)
            except Exception as error:
                ended.reject(error)

    async with anyio.create_task_group() as group:
        group.start_soon(run)
        try:
            with suppress(Exception):  # raised below, outside an exception group
                await ended
        except anyio.get_cancelled_exc_class():
            left = seconds_left()
            if TOLD_SECONDS < left <= END_SECONDS:
                log.warning("%s: the heal of a file ends first, in some %.0f s", afr.name, left)
            scope.deadline = anyio.current_time() + (END_SECONDS if left <= END_SECONDS else 0)
            raise
    return ended.result()
