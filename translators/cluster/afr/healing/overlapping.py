"""Heals that overlap: while one waits for the disks, the next one begins.

A heal ends with syncs, and after the first of them it changes only the marks and attributes of its own object. So the
order in which names are changed is the same as if one heal began after the other had ended.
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
"""Heals one object. Calls its argument when it has nothing to do any more but to wait for disks and to clear marks."""


@define(eq=False)
class Overlapping:
    """The heals of several objects, run in a task group."""

    _group: anyio.abc.TaskGroup
    _under_way: dict[Gfid, anyio.Event] = field(factory=dict)
    """By object: set at the end of its heal."""

    @classmethod
    @asynccontextmanager
    async def heals(cls) -> AsyncIterator[Overlapping]:
        """Ends when all heals are over. Raises the error of one of them as it is, not in a group."""
        try:
            async with anyio.create_task_group() as group:
                yield cls(group)
        except BaseExceptionGroup as errors:
            error: BaseException = errors
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None

    async def start(self, gfid: Gfid, heal: Heal) -> None:
        """Begin the heal of an object. Returns as soon as the next one may begin."""
        while gfid in self._under_way or len(self._under_way) >= AT_ONCE:
            await self.end_of_one()
        self._under_way[gfid] = anyio.Event()
        next_may_begin = anyio.Event()
        self._group.start_soon(self._run, gfid, heal, next_may_begin)
        await next_may_begin.wait()

    async def end_of_one(self) -> bool:
        """Wait until the oldest heal is over. False: none is under way."""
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
