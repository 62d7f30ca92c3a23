"""A cache for an expensive result that many callers poll."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import anyio

from volgraph.graph import Graph, ReplyFuture
from volgraph.graph.lazy_attrs import define, field

R = TypeVar("R")

FRESH_SECONDS = 5.0
SHARE = 10
"""Refreshing takes at most 1/SHARE of the time."""
PATIENCE_SECONDS = 1.0


@define(eq=False)
class Latest(Generic[R]):
    """A cached result of `work`. Await a call to get it.

    If the result is stale, a refresh starts and the caller waits for it. After `PATIENCE_SECONDS` the caller gets the
    stale result instead, so that a hung server does not block monitoring.
    """

    graph: Graph
    work: Callable[[], Awaitable[R]]
    first: R
    """The result to use until `work` has produced one."""
    _old: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    _new: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    """Unresolved during a refresh."""
    _old_at: float = field(init=False, default=0.0)

    def __attrs_post_init__(self) -> None:
        self._new.resolve(self.first)

    async def __call__(self) -> R:
        if self._new.settled and self.graph.seams.clock.monotonic() >= self._old_at:
            self._old, self._new = self._new, ReplyFuture()
            self.graph.tasks.start_daemon(self._renew())
        with anyio.move_on_after(PATIENCE_SECONDS):
            return await self._new
        return await self._old

    def expire(self) -> None:
        """Mark the result as stale, so that the next call refreshes it."""
        self._old_at = 0.0

    async def _renew(self) -> None:
        now = self.graph.seams.clock.monotonic
        began = now()
        self._old_at = math.inf
        try:
            answer = await self.work()
        except Exception as error:  # raised in the callers
            self._new.reject(error)
        else:
            self._new.resolve(answer)
        self._old_at = min(self._old_at, now() + max(FRESH_SECONDS, SHARE * (now() - began)))
