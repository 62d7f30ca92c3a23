"""The awaitables that a fop may return besides a coroutine: `ReadyReply` and `ReplyFuture`.

Both work on asyncio and trio. `asyncio.Future` is unsuitable: it belongs to one loop, does not exist on trio, and is
cancelled with its waiter.
"""

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NoReturn

lazy import trio

from .. import replies

running_loop = asyncio._get_running_loop
"""Return the running asyncio loop, or None on trio and in a thread without a loop.

The public `asyncio.get_running_loop` raises instead of returning None, and anyio's equivalent is 15 times slower.
protocol/client calls this twice per fop.
"""


class Awaited:
    """The base class of both awaitables. Using one as if it were the reply raises an error that suggests `await`."""

    __slots__ = ()


def _not_yet(name: str, _: Awaited) -> NoReturn:
    raise AttributeError(f"no {name!r} before the reply is awaited: write `await` before the call of the fop")


# One property per reply attribute. A `__getattr__` would slow down every attribute access on a future.
for _reply in vars(replies).values():
    if isinstance(_reply, type) and _reply.__module__ == replies.__name__:
        for _name in vars(_reply):
            if not _name.startswith("_"):
                setattr(Awaited, _name, property(partial(_not_yet, _name)))


class ReadyReply[R](Awaited):
    """A reply that was ready when the fop was called. Awaiting it never yields."""

    __slots__ = ("value",)

    def __init__(self, value: R) -> None:
        self.value = value

    def __await__(self) -> Generator[Any, Any, R]:
        return self.value
        yield


class ReplyFuture[R](Awaited):
    """A pending reply. Cancelling a task that awaits it does not stop the work, and it can be awaited again."""

    __slots__ = ("_error", "_value", "_wakers", "settled")

    def __init__(self) -> None:
        self.settled = False
        self._value: R | None = None
        self._error: BaseException | None = None
        self._wakers: list[Callable[[], None]] = []

    def resolve(self, value: R) -> None:
        """Set the reply. Ignored if the future is already settled."""
        if not self.settled:
            self._value, self.settled = value, True
            if self._wakers:
                wakers, self._wakers = self._wakers, []
                for wake in wakers:
                    wake()

    def reject(self, error: BaseException) -> None:
        """Set the error that awaiting raises. Ignored if the future is already settled."""
        if not self.settled:
            self._error = error
            self.resolve(None)  # type: ignore[arg-type]

    def when_settled(self, callback: Callable[[], None]) -> None:
        """Call `callback` synchronously when the future is settled, or immediately if it already is."""
        if self.settled:
            callback()
        else:
            self._wakers.append(callback)

    @property
    def error(self) -> BaseException | None:
        """The error that the future was rejected with, or None."""
        return self._error

    def result(self) -> R:
        """Return the reply of a settled future, or raise its error."""
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]

    def __await__(self) -> Generator[Any, Any, R]:
        if not self.settled:
            loop = running_loop()
            if loop is None:
                yield from _suspended_on_trio(self._wakers)
            else:
                future: asyncio.Future[None] = loop.create_future()
                wake = partial(_wake, future)
                self._wakers.append(wake)
                try:
                    yield from future
                finally:
                    if not self.settled:
                        self._wakers.remove(wake)
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]


def all_settled(futures: list[ReplyFuture[Any]]) -> ReplyFuture[None]:
    """Return a future that resolves when all of `futures` are settled. The list is consumed."""
    done: ReplyFuture[None] = ReplyFuture()
    _follow(futures, done)
    return done


def _follow(futures: list[ReplyFuture[Any]], done: ReplyFuture[None]) -> None:
    while futures:
        future = futures.pop()
        if not future.settled:
            future.when_settled(partial(_follow, futures, done))
            return
    done.resolve(None)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():  # its task may have been cancelled
        future.set_result(None)


def _suspended_on_trio(wakers: list[Callable[[], None]]) -> Generator[Any, Any]:
    """Suspend the current task until the callback that this appends to `wakers` is called."""
    task = trio.lowlevel.current_task()

    def reschedule() -> None:
        trio.lowlevel.reschedule(task)

    def abort(_: object) -> trio.lowlevel.Abort:
        wakers.remove(reschedule)
        return trio.lowlevel.Abort.SUCCEEDED

    wakers.append(reschedule)
    yield from trio.lowlevel.wait_task_rescheduled(abort).__await__()  # noqa: ASYNC105 (awaited by yield from)
