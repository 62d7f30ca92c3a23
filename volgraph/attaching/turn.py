"""Waiting for ownership of the bricks, in a long-running process such as `volgraph keep`.

The current owner heals the replicas in the meantime. The waiting process takes the successor's lock, so no client
starts another successor when the owner exits. A successor that is already running is asked to exit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from volgraph.graph import Graph
from volgraph.translators.storage.posix.owner import Taken

from ..overlaps import bricks_of
from .next_owner import Successor
from .taking import PAUSE_SECONDS_MAX, attach, prepare_door, refuse_own, refused_for_good

ASK_SECONDS = 3.0
"""The interval between requests that a running successor exit."""


async def turn(graph: Graph, wait: float, waits_for: Callable[[Taken], object]) -> None:
    """Wait until the bricks are free, and lock them for `graph`. The caller then enters the graph.

    `waits_for` is called for each other owner that has the same volume. Raise EBUSY, with the reason, if the owner will
    never accept this process or has not responded within `wait` seconds.
    """
    prepare_door(graph)
    clock = graph.seams.clock
    until, asked_at = clock.monotonic() + wait, -ASK_SECONDS
    successor, told, has_place = Successor.of(graph), "", False
    while True:
        try:
            graph.claim()
            return
        except Taken as busy:
            refuse_own(graph, busy)
            now, pid = clock.monotonic(), busy.record.get("pid", "")
            if pid != told and await attach(graph, busy, until - now) is not None:
                waits_for(busy)
                told = pid
            elif not told and now >= until:
                raise refused_for_good(busy) from None
            has_place = has_place or (successor is not None and successor.take_place())
            if told and now - asked_at >= ASK_SECONDS:
                asked_at = now
                await _ask_to_make_way(graph)
        await clock.sleep(PAUSE_SECONDS_MAX)


async def _ask_to_make_way(graph: Graph) -> None:
    from .asking import ask

    with suppress(OSError):  # the owner has just exited, or is an older version
        await ask(graph.seams, list(bricks_of(graph).values()), "make_way")
