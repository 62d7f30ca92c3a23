"""What a fop may return besides a coroutine: a reply that is ready, or the future of one. Both serve asyncio and trio.

An `asyncio.Future` would not do: it belongs to one loop, does not exist on trio, and is cancelled with its waiter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Generic, NoReturn, TypeVar

from .. import replies

R = TypeVar("R")

running_loop = asyncio._get_running_loop
"""The asyncio loop that runs this code; None on trio, and on a thread without a loop.

The public `asyncio.get_running_loop` raises an error in place of None, and anyio's way takes 15 times longer:
protocol/client asks twice a call."""


class Awaited:
    """What a fop returns. A translator that takes it for the reply itself is told what to write."""

    __slots__ = ()


def _not_yet(name: str, _: Awaited) -> NoReturn:
    raise AttributeError(f"no {name!r} before the reply is awaited: write `await` before the call of the fop")


# A property for each part of a reply. One `__getattr__` would make Python slower at every attribute of a future.
for _reply in vars(replies).values():
    if isinstance(_reply, type) and _reply.__module__ == replies.__name__:
        for _name in vars(_reply):
            if not _name.startswith("_"):
                setattr(Awaited, _name, property(partial(_not_yet, _name)))


class ReadyReply(Awaited, Generic[R]):
    """A reply that was ready when the fop was called. Awaiting it never yields."""

    __slots__ = ("value",)

    def __init__(self, value: R) -> None:
        self.value = value

    def __await__(self) -> Generator[Any, Any, R]:
        return self.value
        yield


class ReplyFuture(Awaited, Generic[R]):
    """A reply that will come. Cancelling a task that awaits it does not stop the work; it can be awaited again."""

    __slots__ = ("_error", "_value", "_wakers", "settled")

    def __init__(self) -> None:
        self.settled = False
        self._value: R | None = None
        self._error: BaseException | None = None
        self._wakers: list[Callable[[], None]] = []

    def resolve(self, value: R) -> None:
        """Set the reply. The first one counts; later ones are dropped."""
        if not self.settled:
            self._value, self.settled = value, True
            if self._wakers:
                wakers, self._wakers = self._wakers, []
                for wake in wakers:
                    wake()

    def reject(self, error: BaseException) -> None:
        """Set an error that awaiting raises. Dropped where the future is settled."""
        if not self.settled:
            self._error = error
            self.resolve(None)  # type: ignore[arg-type]

    def when_settled(self, callback: Callable[[], None]) -> None:
        """Call back, synchronously, once the future is settled: at once if it is already."""
        if self.settled:
            callback()
        else:
            self._wakers.append(callback)

    @property
    def error(self) -> BaseException | None:
        """What the future was rejected with."""
        return self._error

    def result(self) -> R:
        """The reply of a settled future; raises the error that it was rejected with."""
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
    """A future that is resolved when all of these are settled. The list is used up."""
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


def _suspended_on_trio(wakers: list[Callable[[], None]]) -> Generator[Any, Any, None]:
    """Suspend the running task until a waker that is appended here is called."""
    import trio  # here: programs on asyncio need no trio

    task = trio.lowlevel.current_task()

    def reschedule() -> None:
        trio.lowlevel.reschedule(task)

    def abort(_: object) -> trio.lowlevel.Abort:
        wakers.remove(reschedule)
        return trio.lowlevel.Abort.SUCCEEDED

    wakers.append(reschedule)
    yield from trio.lowlevel.wait_task_rescheduled(abort).__await__()  # noqa: ASYNC105 (awaited by yield from)
