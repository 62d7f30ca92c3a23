"""The threads of one brick, for calls that may block or never return.

They run only this brick's calls, so a hung disk does not stall other bricks.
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
"""The maximum number of outstanding calls."""
SECOND_LOOK = 0.02
"""The grace period after a call times out, in seconds. It lets a stalled event loop receive late results."""


@define(eq=False)
class Worker:
    """Runs calls on dedicated threads.

    `hangs` is called when a call takes longer than `patience` seconds. That detection requires a single thread.
    """

    blocking: Blocking
    clock: Clock
    patience: float = math.inf
    hangs: Callable[[], None] = lambda: None
    era: int = field(init=False, default=0)
    """A generation number that `give_up` increments. Calls queued in an earlier generation do not start."""
    closed: bool = field(init=False, default=False)
    _on_the_way: dict[ReplyFuture[Any], None] = field(init=False, factory=dict)
    """The calls that have not returned yet, including abandoned ones."""
    _first_since: float = field(init=False, default=0.0)
    """The start time of the oldest outstanding call. A single thread runs the calls in order."""
    _begun: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _idle: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    def run(self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call, unless `give_up` is called before it starts. Raises EAGAIN if the queue is full."""
        self.check_room()
        return self.run_anyway(self._run_in_era, self.era, call, args)

    def run_anyway(self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call even if `give_up` is called first. Use this for calls that release a resource."""
        result = self.blocking.run(call, *args)
        if not isinstance(result, ReplyFuture):  # a seam without threads has already run the call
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
        """Raise EAGAIN if the queue is full."""
        if len(self._on_the_way) >= WAITING_MAX:
            raise fail(errno.EAGAIN, f"{WAITING_MAX} calls wait for the disk")

    def check(self, era: int) -> None:
        """Raise ENOTCONN if the calls of generation `era` have been abandoned. Called on a worker thread."""
        if era != self.era:
            raise fail(errno.ENOTCONN, "the brick went down before this call began")

    def give_up(self, reason: str) -> None:
        """Fail all outstanding calls with ENOTCONN. A running call continues, and its result is discarded."""
        self.era += 1
        for answer in list(self._on_the_way):
            answer.reject(fail(errno.ENOTCONN, reason))

    @property
    def busy(self) -> bool:
        return bool(self._on_the_way)

    async def idle(self) -> None:
        """Wait until every call has returned, including abandoned ones."""
        while self._on_the_way:
            await self._idle

    async def watch(self) -> None:
        """Watch for hung calls until cancelled."""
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
        """Shut the worker down. Its threads exit when their current calls return."""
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
