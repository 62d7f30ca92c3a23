"""Dispatching file system calls to the volume's event loop, from other loops and from threads."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from inspect import getmembers, iscoroutinefunction
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from fsspec import AbstractFileSystem

from volgraph.graph.futures import running_loop

from .fsspec_transactions import around, blocks_here
from .loop_thread import await_on

if TYPE_CHECKING:
    from .fsspec import VolumeFileSystem

M = TypeVar("M", bound=Callable[..., Coroutine[Any, Any, Any]])
C = TypeVar("C", bound=type[AbstractFileSystem])

_begun: ContextVar[WeakSet[asyncio.Task[Any]]] = ContextVar("begun")
"""The tasks of one call. fsspec starts one per file, and leaves them running when the call is cancelled."""


def on_its_loop(method: M) -> M:
    """Run a coroutine method on the event loop of the volume, whichever loop awaits it."""

    @functools.wraps(method)
    async def run(self: VolumeFileSystem, *args: Any, **kwargs: Any) -> Any:
        shared = self._shared
        opened = shared.ready()
        if opened is None:
            opened = await asyncio.to_thread(shared.open)
        loop = opened.volume._portal.loop
        if running_loop() is not loop:
            with shared.call(opened):
                return await await_on(loop, method, self, *args, **kwargs)
        if (tasks := _begun.get(None)) is not None and (task := asyncio.current_task()) is not None:
            tasks.add(task)
        return await method(self, *args, **kwargs)

    return run  # type: ignore[return-value]


def with_blocking_twins(cls: C) -> C:
    """Add a blocking method `name` for each coroutine method `_name` that fsspec defines in both forms.

    On Ctrl-C, fsspec's own wrappers only stop waiting: the work continues, and an `rm` removes the remaining files.
    """
    for name, _ in getmembers(cls, iscoroutinefunction):
        public = name.removeprefix("_")
        usual = getattr(AbstractFileSystem, public, None)
        if public != name and usual is not None and getattr(cls, public) is usual:
            setattr(cls, public, blocking_twin(name, usual))
    return cls


def blocking_twin(name: str, usual: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(usual)
    def call(self: VolumeFileSystem, *args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
        blocks = blocks_here()

        async def work() -> Any:
            around.set(blocks)
            tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
            _begun.set(tasks)
            try:
                async with asyncio.timeout(timeout or None):
                    return await getattr(self, name)(*args, **kwargs)
            finally:
                for task in tasks - {asyncio.current_task()}:
                    task.cancel()

        return self._shared.run(lambda volume: volume._wait(work))

    return call
