"""The latest answer to a question that costs something: many may ask, and it is worked out now and then only."""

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
"""Work takes at most one part in so many of the time."""
PATIENCE_SECONDS = 1.0


@define(eq=False)
class Latest(Generic[R]):
    """Await it for the answer. If that is old, a new one is worked out, and the caller waits for it; but only for
    `PATIENCE_SECONDS`: then it gets the old one, as a server that hangs must not hold up whoever watches it."""

    graph: Graph
    work: Callable[[], Awaitable[R]]
    first: R
    """The answer as long as there is no other one."""
    _old: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    _new: ReplyFuture[R] = field(init=False, factory=ReplyFuture)
    """Not settled while it is worked out."""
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
        """Something has changed: the next caller has a new answer worked out."""
        self._old_at = 0.0

    async def _renew(self) -> None:
        now = self.graph.seams.clock.monotonic
        began = now()
        self._old_at = math.inf
        try:
            answer = await self.work()
        except Exception as error:  # the callers get it
            self._new.reject(error)
        else:
            self._new.resolve(answer)
        self._old_at = min(self._old_at, now() + max(FRESH_SECONDS, SHARE * (now() - began)))
