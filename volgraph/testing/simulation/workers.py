"""Workers: client processes of an application, which a fault may kill."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import anyio

from volgraph.errors import CLOSED
from volgraph.graph import Graph

from ..runtime.network import SimProcess
from .call_log import Record, RecordedVolume
from .stage import CONNECT_SECONDS, cancelled_once


class WorkerKilled(Exception):
    """Raised by `SimCluster.worker` if a fault has killed the worker. Its last call may or may not have happened."""

    __module__ = "volgraph.testing"  # the public import path, which tracebacks show


class Worker:
    """A process with its own graph. Python cannot stop its code, so a kill cuts that off from everything else.

    - Its connections are gone before any of its code runs again, and it gets no new ones.
    - Its files are dropped, with their buffers.
    - It is cancelled, and each further call of any volume cancels the caller again. That also ends its other tasks.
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
        results = []

        async def call(volume: RecordedVolume) -> None:
            _current.set(self)
            results.append(await main(volume))

        with self._life:
            async with self._graph:
                await self._graph.heard_from_all(CONNECT_SECONDS)
                await self._graph.up(math.inf)
                self._volume = RecordedVolume(self._graph, self._record)
                try:
                    await cancelled_once(call(self._volume))
                except Exception:
                    if not self._is_killed:
                        raise
                finally:
                    self._end()
        if self._is_killed:
            raise WorkerKilled(f"the worker of client {self.client} was killed")
        return results.pop()

    def kill(self, silently: bool) -> None:
        self._is_killed = True
        self._network.die(silently)
        if self._volume is not None:
            self._volume._is_killed = True
        self._end()
        self._life.cancel()

    def _end(self) -> None:
        self.is_running = False
        if self._volume is not None:
            self._volume.close()
            self._volume._caller.end(CLOSED)


_current: ContextVar[Worker | None] = ContextVar("volgraph.testing.worker", default=None)
"""The worker to which a task belongs."""


async def unless_killed(record: Record, what: str, call: Callable[[], Awaitable[Any]]) -> Any:
    """Make a call through `record`, but cancel a task of a dead worker instead of giving it a result."""
    worker = _current.get()
    if worker is None:
        return await record(what, call)
    try:
        if worker._is_killed:
            await asyncio.sleep(0)  # a task that ignores cancellations must not evade the livelock detection
        else:
            result = await record(what, call)
    except Exception:
        if not worker._is_killed:
            raise
    if worker._is_killed:
        raise asyncio.CancelledError
    return result
