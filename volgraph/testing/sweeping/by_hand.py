"""Drive a graph synchronously, without an event loop.

If the leaves reply immediately, a fop is a plain function call, so thousands of schedules run in seconds. No other
module of the kit steps coroutines manually.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from types import coroutine
from typing import Any, TypeVar

from volgraph.graph import Graph, ParentUp, ReplyFuture, Seams, Translator
from volgraph.graph.tasks import Tasks

from ..time.seams import SimClock, simulated
from ..time.transcript import where

R = TypeVar("R")

REST_SECONDS = 10.0
"""Longer than a replicator's default post-op delay."""


NO_LOOP = (
    "sweep() has no event loop: ask several disks at once by volgraph.graph.fan_out, and try what needs asyncio or"
    " anyio by hunt()"
)


class Suspended(Exception):
    """A manually stepped coroutine tried to suspend."""


def by_hand(work: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine to completion and return its result. Raise `Suspended` if it suspends."""
    try:
        work.send(None)
    except StopIteration as stop:
        value: R = stop.value
        return value
    except RuntimeError as error:
        if "event loop" in str(error):
            error.add_note(NO_LOOP)
        raise
    place = where(work)
    work.close()
    raise Suspended(f"waited, and without an event loop nothing wakes it: {place}")


async def answer(fop: Any) -> Any:
    """Wrap any awaitable in a coroutine, as in `by_hand(answer(brick.lookup(call, loc)))`."""
    return await fop


class HandClock(SimClock):
    """A clock for a graph without an event loop. Each reading is one microsecond after the previous one.

    A wait with a timeout returns immediately, whether or not its future has settled. A wait without a timeout first
    calls `let_answers_come`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._looks = 0
        self._slept = 0.0
        self._until = 0.0
        self.let_answers_come: Callable[[], None] = lambda: None

    def monotonic(self) -> float:
        self._looks += 1
        return self._slept + self._looks / 1e6

    def pass_by(self, seconds: float) -> None:
        """Let sleeps that would end within the next `seconds` return immediately. Longer ones never return."""
        self._until = self.monotonic() + seconds

    async def sleep(self, seconds: float) -> None:
        if self.monotonic() + seconds > self._until:
            await _never()
        self._slept += seconds

    async def within(self, seconds: float, news: ReplyFuture[Any]) -> bool:
        if not news.settled and seconds == math.inf:
            self.let_answers_come()
            if not news.settled:
                raise Suspended("waits without end for an answer that does not come")
        return news.settled


@coroutine
def _never() -> Generator[None, None, None]:
    yield


class HandTasks(Tasks):
    """Runs each task to completion as soon as it is started. Daemons, which do delayed work, run in `rest_by_hand`."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: list[Coroutine[Any, Any, None]] = []

    def start(self, work: Coroutine[Any, Any, R]) -> ReplyFuture[R]:
        coming: ReplyFuture[R] = ReplyFuture()
        try:
            coming.resolve(by_hand(work))
        except Suspended:
            raise
        except Exception as error:
            coming.reject(error)
        return coming

    def surface(self, bug: Exception) -> None:
        raise bug

    def start_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        self._waiting.append(work)

    def run_daemons(self) -> None:
        """Run each daemon until it finishes or sleeps for too long, in which case it is closed."""
        while self._waiting:
            with suppress(Suspended):
                by_hand(self._waiting.pop(0))

    def end_daemons(self) -> None:
        for work in self._waiting:
            work.close()
        self._waiting.clear()


def open_by_hand(top: Translator, seams: Seams | None = None) -> Graph:
    """Start a graph without an event loop, and return it."""
    seams = seams or simulated(0)
    seams.clock = HandClock()
    graph = Graph(top, seams)
    graph.tasks = HandTasks()
    graph.enter()
    for node in graph.nodes:
        by_hand(node.start())
    top.notify(ParentUp(top))
    return graph


def rest_by_hand(graph: Graph, seconds: float = REST_SECONDS) -> None:
    """Advance the clock while the graph is idle, so that delayed work runs."""
    assert isinstance(graph.seams.clock, HandClock)
    assert isinstance(graph.tasks, HandTasks)
    graph.seams.clock.pass_by(seconds)
    graph.tasks.run_daemons()


def close_by_hand(graph: Graph) -> None:
    """Stop the graph's nodes as if their process had been killed: delayed work is dropped."""
    assert isinstance(graph.tasks, HandTasks)
    graph.tasks.end_daemons()
    for node in reversed(graph.nodes):
        by_hand(node.stop())


@contextmanager
def opened_by_hand(top: Translator, seams: Seams | None = None) -> Iterator[Graph]:
    graph = open_by_hand(top, seams)
    try:
        yield graph
    finally:
        close_by_hand(graph)
