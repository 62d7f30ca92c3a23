"""An asyncio event loop in its own thread, on which other threads run coroutines and wait for them."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from importlib.util import find_spec
from inspect import isawaitable
from typing import Any, ParamSpec, TypeVar

import anyio

from volgraph.graph.futures import running_loop

from .errors import CLOSED, FORKED, OWN_CALLBACK
from .kept_locks import give_back_kept_locks

P = ParamSpec("P")
R = TypeVar("R")

LOOK_SECONDS = 1.0
"""How often a waiting thread checks whether the loop has ended."""


def loop_options() -> dict[str, bool]:
    """Return anyio's asyncio backend options: use uvloop if it is installed."""
    return {"use_uvloop": find_spec("uvloop") is not None}


async def await_on(
    loop: asyncio.AbstractEventLoop, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Await `function(*args, **kwargs)` on another thread's loop. Raise RuntimeError if that loop is closed."""
    work = function(*args, **kwargs)
    try:
        future = asyncio.run_coroutine_threadsafe(work, loop)
    except RuntimeError:
        work.close()
        raise
    return await asyncio.wrap_future(future)


class OtherLoop:
    """An asyncio loop that runs in another thread. A call costs a fifth of one through anyio's portal."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.process = os.getpid()

    def wait(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Await `function(*args, **kwargs)` on the loop and return the result. Interrupting this thread cancels it.

        The function is called on the loop. A coroutine created in this thread would never be awaited if an interrupt
        arrived before the loop had received it.

        Raise ENOTCONN if the loop has ended or this is a forked child, and EDEADLK if called on the loop's thread.
        """
        ended = threading.Lock()
        ended.acquire()
        tasks: list[asyncio.Task[R]] = []
        results: list[R] = []
        errors: list[BaseException] = []

        async def run() -> R:
            return await function(*args, **kwargs)

        def start() -> None:
            tasks.append(self.loop.create_task(run()))
            tasks[0].add_done_callback(end)

        def end(task: asyncio.Task[R]) -> None:
            """Hand only the result to the waiting thread, not the task.

            Collecting a task runs Python code, in which an interrupt of that thread would be lost.
            """
            tasks.clear()
            if task.cancelled():
                errors.append(OSError(errno.ENOTCONN, CLOSED))
            elif (error := task.exception()) is not None:
                errors.append(error)
            else:
                results.append(task.result())
            ended.release()

        def give_up() -> None:
            if tasks:
                tasks[0].cancel()

        try:
            if os.getpid() != self.process:
                raise OSError(errno.ENOTCONN, FORKED)
            if running_loop() is self.loop:
                raise OSError(errno.EDEADLK, OWN_CALLBACK)
            if (blocked := running_loop()) is not None:
                give_back_kept_locks(blocked)
            self._soon(start)
            while not ended.acquire(timeout=LOOK_SECONDS):
                if self.loop.is_closed():
                    raise OSError(errno.ENOTCONN, CLOSED)
        except BaseException:
            if self.loop.is_closed():
                for task in tasks:  # created during the loop's last iteration, so it will never run
                    task.get_coro().close()
            elif os.getpid() == self.process and running_loop() is not self.loop:
                with suppress(OSError):  # an interrupt; a signal handler may raise any exception
                    self._soon(give_up)
            raise
        if errors:
            raise errors.pop()  # pop to avoid a reference cycle with this frame
        return results.pop()

    def call(self, function: Callable[..., Any], *args: object) -> Any:
        """Call a function on the loop and await its result if that is awaitable, like anyio's portals."""

        async def called() -> Any:
            answer = function(*args)
            return await answer if isawaitable(answer) else answer

        return self.wait(called)

    def _soon(self, call: Callable[[], object]) -> None:
        try:
            self.loop.call_soon_threadsafe(call)
        except RuntimeError:
            if not self.loop.is_closed():  # a signal handler has raised it
                raise
            raise OSError(errno.ENOTCONN, CLOSED) from None


class LoopThread(OtherLoop):
    """An event loop in a daemon thread, which runs until `stop`."""

    def __init__(self) -> None:
        started: Future[asyncio.AbstractEventLoop] = Future()
        self._stop = asyncio.Event()

        async def run() -> None:
            with suppress(ImportError):  # calls inherit their caller's context, which may name another async library
                import sniffio

                sniffio.thread_local.name = "asyncio"
            started.set_result(asyncio.get_running_loop())
            await self._stop.wait()

        def work() -> None:
            try:
                anyio.run(run, backend="asyncio", backend_options=loop_options())
            except BaseException as error:
                if started.done():
                    raise
                started.set_exception(error)

        self._thread = threading.Thread(target=work, name="volgraph", daemon=True)
        self._thread.start()
        super().__init__(started.result())

    def stop(self) -> None:
        """Stop the loop and cancel its remaining tasks. In a forked child this does nothing."""
        if os.getpid() == self.process:
            with suppress(OSError):
                self._soon(self._stop.set)
            self._thread.join()
