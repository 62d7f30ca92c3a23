"""An application that is cancelled at any moment closes its strict mirror promptly, and leaves no lock."""

import asyncio
import itertools

import anyio
import pytest

from tests.support.cases import soak
from tests.support.cluster.strict_healing import change, new_stores, populate, strict_volume
from volgraph.graph.runtime.tasks import DRAIN_SECONDS
from volgraph.testing import run


async def cancel_after(turns, all_tasks):
    """Return whether the application was still running after this many turns of the event loop."""
    stores, opened = new_stores(), asyncio.Future()

    async def application():
        async with strict_volume(stores) as s:
            await populate(s.vol)
            await s.cut("c")
            opened.set_result(s)
            await change(s.vol)

    others, task = asyncio.all_tasks(), asyncio.ensure_future(application())
    cancelled = await opened
    for _ in range(turns):
        await asyncio.sleep(0)
    was_running = not task.done()
    for each in asyncio.all_tasks() - others if all_tasks else [task]:
        each.cancel()
    with anyio.fail_after(DRAIN_SECONDS / 2):
        await asyncio.wait([task])
    assert task.cancelled() or task.result() is None
    assert not any(brick.locks.held for brick in cancelled.bricks.values())
    async with strict_volume(stores) as s:
        assert (await s.vol.heal()).clean
        await s.assert_converged()
    return was_running


@pytest.mark.parametrize("stride", [5, soak(1)])
@pytest.mark.parametrize("all_tasks", [False, True], ids=["main task", "all tasks"])
def test_cancelled_application_closes_and_next_one_heals(all_tasks, stride):
    async def main():
        for turns in itertools.count(step=stride):
            if not await cancel_after(turns, all_tasks):
                break
        assert turns

    run(main, seed=1)
