"""Bounded concurrency, which overlaps the round trips of many objects, or of the blocks of one file.

`run_concurrently` serves a loop over items. `open_window` serves a producer that has to await its next item, such as a
walk or a stream. Both have the same limits and the same handling of errors. `Budget` adapts a limit to the link.
"""

import errno
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sized
from contextlib import asynccontextmanager
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from typing import Any

import anyio
import anyio.abc

from ..errors import fail
from .tasks import checkpoint, has_event_loop

type Work = Callable[[], Awaitable[object]]

CONCURRENCY = 16
"""The default limit on the work in flight. It also bounds the open files, which a limit on bytes cannot."""
BYTES_IN_FLIGHT = 8 << 20
"""The default limit on the sum of the sizes. It fills a link of 1 Gbit/s with round trips of up to 60 ms."""
BUDGET_BYTES_MIN = 1 << 20
BUDGET_SECONDS = 1.0


class Budget:
    """The bytes that a transfer may have in flight: one block, plus what the link now carries in a second.

    Queued blocks cannot be recalled. On a slow link, a fixed limit would delay every other request, including pings
    and the clean-up after a cancellation. There, a transfer therefore sends one block at a time.
    """

    def __init__(self) -> None:
        self._totals = deque([(_now(), 0)])  # (time, bytes so far): the last period, and one entry before it

    def record(self, length: int) -> None:
        """Account for bytes that have just been transferred."""
        now, totals = _now(), self._totals
        total = totals[-1][1] + length
        if len(totals) > 1 and totals[-1][0] == now:
            totals.pop()
        totals.append((now, total))
        while totals[1][0] < now - BUDGET_SECONDS:
            totals.popleft()

    def max_bytes(self) -> int:
        (since, before), (_, total) = self._totals[0], self._totals[-1]
        periods = (_now() - since) / BUDGET_SECONDS
        carried = (total - before) / periods if periods > 0 else total - before
        return min(BUDGET_BYTES_MIN + int(carried), BYTES_IN_FLIGHT)


def _now() -> float:
    return anyio.current_time() if has_event_loop() else 0.0


class Window:
    """The work in flight: at most `limit` pieces, whose sizes add up to at most `max_bytes`.

    A piece that exceeds `max_bytes` runs alone. So work that opens a window of its own, for the blocks of a file,
    stays within the outer limit if its size is that of the file. Only the task that opened the window may use it.
    """

    def __init__(self, group: anyio.abc.TaskGroup | None, limit: int, max_bytes: int, cancel_on_error: bool) -> None:
        self.limit, self.max_bytes = limit, max_bytes
        self.in_flight = self.bytes_in_flight = 0
        self._group, self._cancel_on_error = group, cancel_on_error
        self._starting: deque[tuple[Work, int]] = deque()
        self._new_tasks: list[Coroutine[Any, Any, None]] = []
        """Those that may not have started. They never do if an asyncio application cancels all tasks."""
        self._ended: anyio.Event | None = None
        self._error: BaseException | None = None

    async def start(self, work: Work, size: int = 0) -> None:
        """Wait until `work` fits, and start it. Raise the first error of earlier work instead, if there is one."""
        if self._group is None:
            await work()
            await checkpoint()  # local bricks may never suspend
            return
        await self.wait_for_space(size)
        self.in_flight += 1
        self.bytes_in_flight += size
        self._starting.append((work, size))
        self._new_tasks.append(task := self._run_next())
        self._group.start_soon(lambda: task)
        if len(self._starting) >= CONCURRENCY:  # filling a wide window in one step would stall other tasks
            await checkpoint()

    async def wait_for_space(self, size: int = 0) -> None:
        await self.wait_until(lambda: self.in_flight < self.limit and self.bytes_in_flight + size <= self.max_bytes)

    async def wait_for_all(self) -> None:
        await self.wait_until(lambda: False)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds or nothing is in flight. It is tested whenever a piece of work ends."""
        while self._error is None and self.in_flight and not condition():
            self._ended = anyio.Event()
            await self._ended.wait()
        if self._error is not None:
            raise self._error

    async def _run_next(self) -> None:
        assert self._group is not None
        work, size = self._starting.popleft()  # not an argument, because tasks may start in any order
        if not self._starting:
            self._new_tasks.clear()
        cancelled = anyio.get_cancelled_exc_class()
        try:
            if self._error is None and not self._group.cancel_scope.cancel_called:
                await work()
        except cancelled, GeneratorExit:
            raise
        except BaseException as error:  # includes KeyboardInterrupt, which would stop the loop if a task raised it
            self._record(error)
        finally:
            self.in_flight -= 1
            self.bytes_in_flight -= size
            if self._ended is not None:
                self._ended.set()

    def _record(self, error: BaseException) -> None:
        assert self._group is not None
        if self._error is None:
            self._error = error
        for note in [*getattr(error, "__notes__", ())]:
            if note not in getattr(self._error, "__notes__", ()):
                self._error.add_note(note)
        if self._cancel_on_error:
            self._group.cancel_scope.cancel()


@asynccontextmanager
async def open_window(
    limit: int = CONCURRENCY, *, max_bytes: int = BYTES_IN_FLIGHT, cancel_on_error: bool = False
) -> AsyncIterator[Window]:
    """Open a `Window`. Work starts in order, and none outlives the block. With a limit of 1 it runs in the caller.

    After an error, of the work or of the block, nothing more starts. Running work finishes, unless `cancel_on_error` is
    set. The first error is then raised directly, not in an exception group. It gets the notes of the others, which
    describe what was left behind. Cancelling the block cancels the work.
    """
    if limit <= 1 or not has_event_loop():
        yield Window(None, 1, max_bytes, cancel_on_error)
        return
    cancelled = anyio.get_cancelled_exc_class()
    group = anyio.create_task_group()
    window = Window(group, limit, max_bytes, cancel_on_error)
    try:
        async with group:
            try:
                yield window
            except cancelled, GeneratorExit:
                raise
            except BaseException as error:
                window._record(error)
    finally:
        for task in window._new_tasks:
            if getcoroutinestate(task) == CORO_CREATED:
                task.close()
    if window._error is not None:
        raise window._error
    if group.cancel_scope.cancel_called:  # asyncio has cancelled one of the tasks, which the group does not report
        await checkpoint()
        raise fail(errno.ECANCELED)


async def run_concurrently[T](
    work: Callable[[T], Awaitable[object]],
    items: Iterable[T],
    limit: int = CONCURRENCY,
    *,
    size: Callable[[T], int] = lambda item: 0,
    max_bytes: int = BYTES_IN_FLIGHT,
    cancel_on_error: bool = False,
) -> None:
    """Run `work` on each item in a window (see `open_window`). An item is taken only when the window is not full."""
    if isinstance(items, Sized):
        limit = min(limit, len(items))
    async with open_window(limit, max_bytes=max_bytes, cancel_on_error=cancel_on_error) as window:
        for item in items:
            await window.start(partial(work, item), size(item))
            await window.wait_for_space(1)
