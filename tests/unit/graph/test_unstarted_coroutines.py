"""A graph closes every coroutine that it will not run, so Python never reports one as "never awaited"."""

import asyncio
import gc
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress

import anyio
import pytest

from volgraph.graph import ROOT_GFID, Call, Graph, Loc, Translator
from volgraph.translators import Memory, Trace


@pytest.fixture
def leaks() -> Iterator[Callable[[], list[str]]]:
    """A function that collects garbage and returns the warnings raised so far."""
    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")

        def collect() -> list[str]:
            gc.collect()
            return [str(warning.message) for warning in caught]

        yield collect


class AsyncStat(Translator):
    async def stat(self, call, loc):
        return await self.child.stat(call, loc)


class WrappingStat(Translator):
    """Calls the child first and passes the resulting coroutine to one of its own."""

    def stat(self, call, loc):
        return self._finish(self.child.stat(call, loc))

    async def _finish(self, reply):
        return await reply


def stack() -> Translator:
    return Trace("outer", [WrappingStat("wrapping", [Trace("inner", [AsyncStat("async", [Memory("brick")])])])])


def test_fop_started_on_closed_graph_leaks_no_coroutine(leaks):
    async def main():
        async with Graph(stack()) as graph:
            fop = graph.top.stat(Call(), Loc(ROOT_GFID))
        with pytest.raises(OSError, match="the graph was closed"):
            await graph.tasks.start(fop)

    asyncio.run(main())

    assert leaks() == []


@pytest.mark.slow
@pytest.mark.parametrize("idle_turns", [0, 5])
@pytest.mark.parametrize("turns", range(4))
def test_cancelling_every_task_leaks_nothing(leaks, idle_turns, turns):
    """`asyncio.run` does this when it exits, also to tasks that have not taken their first step."""
    graph, daemon = Graph(stack()), anyio.sleep_forever()

    async def main():
        async with graph:
            for _ in range(idle_turns):
                await asyncio.sleep(0)
            graph.tasks.start_daemon(daemon)
            graph.tasks.start(graph.top.stat(Call(), Loc(ROOT_GFID)))
            for _ in range(turns):
                await asyncio.sleep(0)
            for task in asyncio.all_tasks():
                task.cancel()
            await anyio.sleep_forever()

    with suppress(asyncio.CancelledError):
        asyncio.run(main())

    assert not graph.tasks.runs(daemon)  # else the graph has waited for it until DRAIN_SECONDS were over
    graph = daemon = None
    assert leaks() == []
