"""Pipelining of heals: the next one starts while the previous one waits for the disks.

A heal ends with syncs, and after the first of them it changes only the counters and attributes of its own object. So
directory entries change in the same order as if the heals ran sequentially.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio
import anyio.abc

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define, field

AT_ONCE = 16

Heal = Callable[[Callable[[], None]], Awaitable[None]]
"""Heals one object. It calls its argument once all that remains is to sync and to clear counters."""


@define(eq=False)
class Overlapping:
    """The heals of several objects, run in a task group."""

    _group: anyio.abc.TaskGroup
    _under_way: dict[Gfid, anyio.Event] = field(factory=dict)
    """By object, an event that is set when its heal ends."""

    @classmethod
    @asynccontextmanager
    async def heals(cls) -> AsyncIterator[Overlapping]:
        """Run heals, and wait for all of them on exit. An error is raised directly, not in an exception group."""
        try:
            async with anyio.create_task_group() as group:
                yield cls(group)
        except BaseExceptionGroup as errors:
            error: BaseException = errors
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None

    async def start(self, gfid: Gfid, heal: Heal) -> None:
        """Start the heal of an object, and return as soon as the next one may start."""
        while gfid in self._under_way or len(self._under_way) >= AT_ONCE:
            await self.end_of_one()
        self._under_way[gfid] = anyio.Event()
        next_may_begin = anyio.Event()
        self._group.start_soon(self._run, gfid, heal, next_may_begin)
        await next_may_begin.wait()

    async def end_of_one(self) -> bool:
        """Wait for the oldest heal to end. Return False if none is running."""
        for over in self._under_way.values():
            await over.wait()
            return True
        return False

    async def _run(self, gfid: Gfid, heal: Heal, next_may_begin: anyio.Event) -> None:
        try:
            await heal(next_may_begin.set)
        finally:
            next_may_begin.set()
            self._under_way.pop(gfid).set()
