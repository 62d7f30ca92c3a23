"""A program that stays, such as `volgraph keep`, waits for its turn while another one has the disks.

That one heals the copies meanwhile. When it ends, this program has the next place in line: so no client starts a
further process for the disks (see `next_owner`). Such a process that runs already is asked to make way.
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
"""How often a process that was started for clients is asked to make way."""


async def turn(graph: Graph, wait: float, waits_for: Callable[[Taken], object]) -> None:
    """Return when the disks are free. From then on they are locked for this graph, which the caller enters.

    `waits_for` is told who has them, if that is another program with the same volume. EBUSY: that program never lets
    this one in, or has not answered for so long; the error says why.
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

    with suppress(OSError):  # it has just ended, or is of an earlier version
        await ask(graph.seams, list(bricks_of(graph).values()), "make_way")
