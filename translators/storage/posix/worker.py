"""The threads of one brick, for calls that may block or never return.

Only this brick's calls run there, so a disk that hangs stops no other brick.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from volgraph.graph import ReadyReply, ReplyFuture, fail
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Blocking, Clock

R = TypeVar("R")

WAITING_MAX = 1 << 14
"""How many calls may wait for the threads."""
SECOND_LOOK = 0.02
"""Seconds between the time-out of a call and a second look. An event loop that was held up receives late answers in
that time."""


@define(eq=False)
class Worker:
    """Runs calls on threads of its own. `hangs` is called when a call takes longer than `patience` seconds; that works
    with a single thread only."""

    blocking: Blocking
    clock: Clock
    patience: float = math.inf
    hangs: Callable[[], None] = lambda: None
    era: int = field(init=False, default=0)
    """Counts how often all calls were given up. A call that was queued in an earlier era does not run any more."""
    closed: bool = field(init=False, default=False)
    _on_the_way: dict[ReplyFuture[Any], None] = field(init=False, factory=dict)
    """The calls that have not returned yet, given up or not."""
    _first_since: float = field(init=False, default=0.0)
    """When the oldest of these calls began. There is one thread, and it keeps the order."""
    _begun: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _idle: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    def run(self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call, unless it is given up before it begins. EAGAIN too many calls wait already."""
        self.check_room()
        return self.run_anyway(self._run_in_era, self.era, call, args)

    def run_anyway(self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call that gives something back: it runs even if all calls are given up."""
        result = self.blocking.run(call, *args)
        if not isinstance(result, ReplyFuture):  # a seam without threads: the call has run
            assert isinstance(result, ReadyReply)
            return result
        answer: ReplyFuture[R] = ReplyFuture()
        if not self._on_the_way:
            self._first_since = self.clock.monotonic()
            self._idle = ReplyFuture()
        self._on_the_way[answer] = None
        self._begun.resolve(None)
        result.when_settled(partial(self._returned, answer, result))
        return answer

    def check_room(self) -> None:
        """EAGAIN too many calls wait already."""
        if len(self._on_the_way) >= WAITING_MAX:
            raise fail(errno.EAGAIN, f"{WAITING_MAX} calls wait for the disk")

    def check(self, era: int) -> None:
        """Called on a thread: ENOTCONN if calls of this era have been given up."""
        if era != self.era:
            raise fail(errno.ENOTCONN, "the brick went down before this call began")

    def give_up(self, reason: str) -> None:
        """Answer all waiting calls with ENOTCONN. A call that is running goes on, and its result is dropped."""
        self.era += 1
        for answer in list(self._on_the_way):
            answer.reject(fail(errno.ENOTCONN, reason))

    @property
    def busy(self) -> bool:
        return bool(self._on_the_way)

    async def idle(self) -> None:
        """Return when every call has returned, also those that were given up."""
        while self._on_the_way:
            await self._idle

    async def watch(self) -> None:
        """Watch for calls that hang, for ever."""
        while True:
            if not self._on_the_way:
                self._begun = ReplyFuture()
                await self._begun
            first = next(iter(self._on_the_way), None)
            await self.clock.sleep(max(0.0, self._first_since + self.patience - self.clock.monotonic()))
            if first in self._on_the_way:
                await self.clock.sleep(SECOND_LOOK)
                if first in self._on_the_way:
                    self.hangs()
                    await self.idle()

    def close(self) -> None:
        """The last call. The threads end when their current calls return."""
        self.closed = True
        self.blocking.close()

    def _run_in_era(self, era: int, call: Callable[..., R], args: tuple[object, ...]) -> R:
        self.check(era)
        return call(*args)

    def _returned(self, answer: ReplyFuture[Any], result: ReplyFuture[Any]) -> None:
        self._on_the_way.pop(answer, None)
        self._first_since = self.clock.monotonic()
        try:
            answer.resolve(result.result())
        except BaseException as error:
            answer.reject(error)
        if not self._on_the_way:
            self._idle.resolve(None)
