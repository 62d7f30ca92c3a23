"""Workers: client processes of an application, which a fault may kill."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import anyio

from volgraph.errors import CLOSED
from volgraph.graph import Graph

from ..runtime.network import SimProcess
from .blocking import check_exit
from .call_log import Access, Record, RecordedVolume
from .stage import CONNECT_SECONDS, GIVE_UP_SECONDS

CANCELLATIONS_MAX = 100
"""Each interrupts another `finally` block or retry of a dead worker."""


class WorkerKilled(Exception):
    """Raised by `SimCluster.worker` if a fault has killed the worker. Its last call may or may not have happened."""

    __module__ = "volgraph.testing"  # the public import path, which tracebacks show


class Worker:
    """A process with its own graph. Python cannot stop its code, so its end cuts that off from everything else.

    - If it is killed, its connections are gone before any of its code runs again, and it gets no new ones.
    - Its files are dropped, with their buffers.
    - Each further call of any volume cancels the caller. That also ends the tasks that it has left behind.
    """

    def __init__(self, client: str, graph: Graph, network: SimProcess, record: Record) -> None:
        self.client = client
        self.is_running = True
        """Until it is killed or has returned."""
        self._is_killed = False
        self._graph, self._network, self._record = graph, network, record
        self._volume: RecordedVolume | None = None
        self._life = anyio.CancelScope()

    async def run(self, main: Callable[[RecordedVolume], Awaitable[Any]]) -> Any:
        """Wait until the volume is up, and return the result of `main`."""
        with self._life:
            async with self._graph:
                await self._graph.heard_from_all(CONNECT_SECONDS)
                await self._graph.up(math.inf)
                self._volume = RecordedVolume(self._graph, self._record)
                task = asyncio.create_task(self._call(main, self._volume))
                try:
                    await asyncio.wait([task])
                finally:
                    with anyio.CancelScope(shield=True):
                        await self._stop(task)
        if self._is_killed:
            raise WorkerKilled(f"the worker of client {self.client} was killed")
        return task.result()

    def kill(self, silently: bool) -> None:
        self._is_killed = True
        self._network.die(silently)
        self._end()
        self._life.cancel()

    async def _call(self, main: Callable[[RecordedVolume], Awaitable[Any]], volume: RecordedVolume) -> Any:
        _current.set(self)
        try:
            return await main(volume)
        except SystemExit as error:
            return check_exit(error)

    async def _stop(self, task: asyncio.Task[Any]) -> None:
        """Cancel the main task. If the worker is dead, no virtual time passes: its successor may start immediately."""
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # a dead worker's error is no failure
        if self.is_running and task.cancel():
            await asyncio.wait([task], timeout=GIVE_UP_SECONDS)
        self._end()
        for _ in range(CANCELLATIONS_MAX):
            if task.cancel():
                await asyncio.sleep(0)

    def _end(self) -> None:
        self.is_running = False
        if self._volume is not None and not self._volume._has_ended:
            self._volume._has_ended = True
            self._volume.close()
            self._volume._caller.end(CLOSED)


_current: ContextVar[Worker | None] = ContextVar("volgraph.testing.worker", default=None)
"""The worker to which a task belongs."""


async def unless_ended(record: Record, access: Access, call: Callable[[], Awaitable[Any]]) -> Any:
    """Make a call through `record`, but cancel a task of a dead worker instead of giving it an outcome."""
    worker = _current.get()
    if worker is None:
        return await record(access, call)
    if not worker.is_running:
        await asyncio.sleep(0)  # a task that ignores cancellations must not evade the livelock detection
        raise asyncio.CancelledError

    async def guarded() -> Any:
        try:
            return await call()
        finally:
            if not worker.is_running:
                raise asyncio.CancelledError

    return await record(access, guarded)
