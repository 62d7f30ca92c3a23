"""The background tasks of a graph. They share one task group; a group per fop would cost 10 to 20 times as much."""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from types import CoroutineType, TracebackType, coroutine
from typing import Any

import anyio
import anyio.abc
import anyio.lowlevel
lazy import trio

from ..errors import fail
from .futures import Awaited, ReplyFuture, running_loop

DRAIN_SECONDS = 30.0
"""How long a closing graph waits for work in progress."""


class _Steps(Coroutine[Any, Any, None]):
    """The coroutine of an asyncio task, whose steps can also be taken while the event loop is blocked.

    After such steps, the task still waits for a future that is done, while the coroutine waits for `_awaited`. The loop
    wakes the task as usual, and `send` then hands it `_awaited` instead of taking a step. A cancellation in between is
    thrown into the coroutine at the point that it has reached.
    """

    __slots__ = ("_awaited", "_work")

    def __init__(self, work: Any) -> None:
        self._work = work
        self._awaited: asyncio.Future[Any] | None = None

    @property
    def is_ready(self) -> bool:
        """Whether a step is due. A future's error is left to the task, which would otherwise throw it a second time."""
        if self._work.cr_frame is None:
            return False
        awaited = self._awaited
        return awaited is None or (awaited.done() and not awaited.cancelled() and awaited.exception() is None)

    def send(self, value: None = None) -> Any:
        if self._awaited is not None and not self._awaited.done():
            self._awaited._asyncio_future_blocking = True  # as `await` does before it yields a future
            return self._awaited
        return self._step(self._work.send, None)

    def throw(self, *error: Any) -> Any:
        return self._step(self._work.throw, *error)

    def _step(self, method: Callable[..., Any], *args: Any) -> Any:
        self._awaited = None
        if self._work.cr_frame is None:
            raise StopIteration
        self._awaited = method(*args)
        return self._awaited

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:  # a task factory may wrap the coroutine
        return self

    __next__ = send

    def __getattr__(self, name: str) -> Any:  # anyio and debuggers inspect the frame
        return getattr(self._work, name)


class Tasks:
    """Runs coroutines that outlive their callers. There are three kinds:

    - Work (`start`) is finite. A closing graph waits for it, for at most `DRAIN_SECONDS`.
    - Daemons (`start_daemon`) are endless loops, such as a healer or a reconnect timer. A closing graph cancels them
      immediately.
    - Guards (`start_guard`) are loops that work needs in order to finish. They run as long as the work does, and are
      not waited for.
    """

    def __init__(self) -> None:
        self._workers: anyio.abc.TaskGroup | None = None
        self._daemons: dict[Coroutine[Any, Any, None], anyio.CancelScope | None] = {}
        """The cancel scope of each daemon, or None until its task has started."""
        self._new_daemons: list[Coroutine[Any, Any, None]] = []
        self._not_started: dict[Coroutine[Any, Any, None], Coroutine[Any, Any, None]] = {}
        """The wrapper coroutine of each daemon whose task has not started."""
        self._starter: Coroutine[Any, Any, None] | None = None
        """The coroutine of `_start_daemons`, until its task has started."""
        self._wake_starter: ReplyFuture[None] = ReplyFuture()
        """Settled when `_new_daemons` has something to start."""
        self._finishing = False
        self._no_more_daemons = False
        """No daemon can start any more, because the graph is closed or the task that opened it was cancelled."""
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._cancel_work: dict[Callable[[], object], Coroutine[Any, Any, Any]] = {}
        """One cancel function per piece of work in progress."""
        self._steps: dict[asyncio.Task[None], _Steps] = {}
        """The work in progress on asyncio."""
        self._working = 0
        self._guards: set[Coroutine[Any, Any, Any]] = set()
        self._idle: ReplyFuture[None] | None = None

    @property
    def closed(self) -> bool:
        """True once no work can start and all work in progress has been cancelled."""
        return self._closed

    @property
    def closing(self) -> bool:
        """True once the graph waits for its work to end. Work that can be resumed later should then stop."""
        return self._finishing

    async def __aenter__(self) -> Tasks:
        self._loop = running_loop()
        self._workers = anyio.create_task_group()
        await self._workers.__aenter__()
        self._starter = self._start_daemons()
        self._workers.start_soon(lambda coroutine: coroutine, self._starter)
        return self

    async def finish(self) -> None:
        """Cancel the daemons and wait for work in progress. Nodes stop afterwards, because the work needs them.

        Shielding does not stop `asyncio.Task.cancel`. Such a cancellation is deferred and raised at the end.
        """
        self._finishing = True
        for scope in self._daemons.values():
            if scope is not None:
                scope.cancel()
        if self._starter is not None:  # asyncio may have cancelled it before its first step
            self._spawn_new_daemons()
        cancelled: BaseException | None = None
        with anyio.move_on_after(DRAIN_SECONDS, shield=True) as limit:
            while self._working or self._daemons:
                self._idle = ReplyFuture()
                try:
                    await self._idle
                except anyio.get_cancelled_exc_class() as error:
                    if limit.cancel_called:
                        raise
                    cancelled = error
        if cancelled is not None:
            raise cancelled

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._workers is not None
        self._closed = True
        for cancel in list(self._cancel_work):
            cancel()
        self._workers.cancel_scope.cancel()
        try:
            await self._workers.__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            if group.exceptions != (error,):  # the caller's own error propagates unwrapped
                raise
        finally:
            self._no_more_daemons = True
            for work in [self._starter, *self._not_started.values(), *self._new_daemons]:
                if work is not None:
                    discard(work)

    def start[R](self, work: Coroutine[Any, Any, R], eager: bool = False) -> ReplyFuture[R]:
        """Run a coroutine in the background, and return the future of its result.

        The future fails with ENOTCONN if the work is cancelled, either because the graph closes or because an asyncio
        application cancels all tasks of its loop.

        On asyncio, `eager` work runs within this call until it first suspends. If it never does, the event loop is not
        involved. The caller must tolerate that as it would an `await`.
        """
        if self._workers is None:
            discard(work)
            raise RuntimeError("the graph is not open: nothing can be started on it")
        future: ReplyFuture[R] = ReplyFuture()
        if self._closed:
            discard(work)
            future.reject(fail(errno.ENOTCONN, "the graph was closed"))
            return future
        self._working += 1
        if self._loop is None:
            self._start_on_trio(work, future)
            return future
        steps = _Steps(self._run(work, future))
        if eager:
            try:
                task = asyncio.Task(steps, loop=self._loop, eager_start=True)  # a task factory may lack the argument
            except BaseException:  # KeyboardInterrupt or SystemExit, which a signal handler has raised within the work
                self._ended(work, future)
                raise
            if task.done():
                self._ended(work, future)
                return future
        else:
            task = self._loop.create_task(steps)  # costs a third of a task in anyio's group
        self._cancel_work[task.cancel], self._steps[task] = work, steps
        task.add_done_callback(partial(self._task_ended, work, future))
        return future

    def _task_ended[R](self, work: Coroutine[Any, Any, R], future: ReplyFuture[R], task: asyncio.Task[None]) -> None:
        del self._cancel_work[task.cancel], self._steps[task]
        self._ended(work, future)

    def _step_now(self) -> bool:
        """Take one step of all work that is ready, without the asyncio loop. Return whether there was any.

        Timers, daemons and the tasks of the application stand still. No code of the graph may be on the stack.
        """
        has_stepped = False
        for task, steps in list(self._steps.items()):
            if steps.is_ready and not task.cancelling():  # a step could leave the scope that is being cancelled
                has_stepped = True
                with _as_current(task), suppress(StopIteration):
                    task.get_context().run(steps.send)
        return has_stepped

    def start_guard(self, guard: Coroutine[Any, Any, None]) -> None:
        """Run a loop that enforces the timeouts of other work, until the graph has closed."""
        if not self.start(guard).settled:
            self._guards.add(guard)
            self._working -= 1

    def _start_on_trio[R](self, work: Coroutine[Any, Any, R], future: ReplyFuture[R]) -> None:
        """Run `work` in a system task, which is not cancelled with its caller or with the application's tasks."""
        scope = trio.CancelScope()
        self._cancel_work[scope.cancel] = work

        async def run() -> None:
            try:
                with scope:
                    await self._run(work, future)
            finally:
                del self._cancel_work[scope.cancel]
                self._ended(work, future)

        trio.lowlevel.spawn_system_task(run, context=copy_context())  # inherit the context, as on asyncio

    def _current_canceller(self) -> Callable[[], object] | None:
        """Return the function that cancels the calling task, if `start` has created it."""
        return next((cancel for cancel, work in self._cancel_work.items() if getattr(work, "cr_running", False)), None)

    def coming[R](self, answer: Awaitable[R]) -> ReplyFuture[R]:
        """Return a future for any awaitable. Unlike a coroutine, it can be awaited several times or never."""
        if isinstance(answer, ReplyFuture):
            return answer
        return self.start(answer if isinstance(answer, Coroutine) else _awaited(answer))

    def start_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        """Run an endless loop. An exception from it closes the graph.

        This may also be called from an event loop callback, where a task group cannot start a task.
        """
        if self._workers is None:
            discard(work)
            raise RuntimeError("the graph is not open: nothing can be started on it")
        if self._no_more_daemons:
            discard(work)
            return
        self._daemons[work] = None
        self._new_daemons.append(work)
        self._wake_starter.resolve(None)

    def runs(self, work: Coroutine[Any, Any, None]) -> bool:
        """Return whether this daemon has been started and has not ended."""
        return work in self._daemons

    def end_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        """Cancel one daemon, if it still runs."""
        scope = self._daemons.get(work)
        if scope is not None:
            scope.cancel()
        elif work in self._daemons:  # its task has not started, and will find nothing to do
            del self._daemons[work]
            discard(work)

    def surface(self, bug: Exception) -> None:
        """Close the graph with an error that no caller awaits. It is raised in the code that opened the graph."""
        self.start_daemon(_raised(bug))

    async def _start_daemons(self) -> None:
        self._starter = None
        try:
            while True:
                self._spawn_new_daemons()
                self._wake_starter = ReplyFuture()
                await self._wake_starter
        finally:
            self._no_more_daemons = True
            # Include daemons whose task exists: it never starts if an asyncio application cancels all tasks.
            for work in [work for work, scope in self._daemons.items() if scope is None]:
                discard(work)
                del self._daemons[work]
            self._new_daemons.clear()
            self._wake_when_idle()

    def _spawn_new_daemons(self) -> None:
        assert self._workers is not None
        new, self._new_daemons = self._new_daemons, []
        for work in new:
            running = self._not_started[work] = self._run_daemon(work)
            self._workers.start_soon(lambda coroutine: coroutine, running)

    async def _run_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        del self._not_started[work]
        if work not in self._daemons:
            return
        scope = self._daemons[work] = anyio.CancelScope()
        if self._finishing:
            scope.cancel()
        try:
            with scope:
                await work
        finally:
            del self._daemons[work]
            self._wake_when_idle()

    async def _run[R](self, work: Coroutine[Any, Any, R], future: ReplyFuture[R]) -> None:
        try:
            future.resolve(await work)
        except Exception as error:
            future.reject(error)

    def _ended[R](self, work: Coroutine[Any, Any, R], future: ReplyFuture[R]) -> None:
        """Clean up after a task, however it ended. One that is cancelled before its first step never runs `_run`."""
        discard(work)
        if not future.settled:
            future.reject(fail(errno.ENOTCONN, "the graph was closed" if self._finishing else "cancelled"))
        if work in self._guards:
            self._guards.remove(work)
        else:
            self._working -= 1
        self._wake_when_idle()

    def _wake_when_idle(self) -> None:
        if not self._working and not self._daemons and self._idle is not None:
            self._idle.resolve(None)


@contextmanager
def _as_current(task: asyncio.Task[None]) -> Iterator[None]:
    """Make a task the current one, to which cancel scopes belong. These calls are asyncio's API for other tasks."""
    loop, caller = task.get_loop(), asyncio.current_task()
    try:
        if caller is not None:
            asyncio._leave_task(loop, caller)
        asyncio._enter_task(loop, task)
        yield
    finally:
        if (current := asyncio.current_task()) is not None:  # an interrupt may have come at any point
            asyncio._leave_task(loop, current)
        if caller is not None:
            asyncio._enter_task(loop, caller)


def discard(work: Coroutine[Any, Any, Any]) -> None:
    """Close a coroutine and, if it has not started, the coroutines among its arguments.

    A translator often calls its child first and passes the resulting coroutine to one of its own. Closing only the
    outer one would make Python warn that the inner one was never awaited.
    """
    if isinstance(work, CoroutineType) and work.cr_frame is not None and getcoroutinestate(work) == CORO_CREATED:
        for argument in work.cr_frame.f_locals.values():
            if isinstance(argument, CoroutineType) and getcoroutinestate(argument) == CORO_CREATED:
                discard(argument)
    work.close()


async def _raised(bug: Exception) -> None:
    raise bug


async def _awaited[R](answer: Awaitable[R]) -> R:
    return await answer


@coroutine
def resume[R](work: Coroutine[Any, Any, R], awaited: Any) -> Generator[Any, Any, R]:
    """Resume a coroutine that has already taken its first step and yielded `awaited`."""
    while True:
        try:
            value = yield awaited
        except BaseException as error:
            step = partial(work.throw, error)
        else:
            step = partial(work.send, value)
        try:
            awaited = step()
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


def started[R](answer: Awaitable[R], tasks: Tasks) -> Awaitable[R]:
    """Start a fop without awaiting it. A coroutine becomes a task of the graph; other awaitables already run."""
    if not isinstance(answer, Awaited) and isinstance(answer, Coroutine):  # the first test is faster
        return tasks.start(answer)
    return answer


def has_event_loop() -> bool:
    """Return False if the caller is stepped manually, as fops are in the fault sweeps of the testing kit."""
    try:
        anyio.current_time()
    except RuntimeError:
        return False
    return True


async def checkpoint() -> None:
    """Let other tasks run, if there can be any. Long work needs this, since local bricks may never suspend."""
    if has_event_loop():
        await anyio.lowlevel.checkpoint()
