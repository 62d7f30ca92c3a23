"""The limits, the order and the error handling of bounded concurrency."""

import asyncio
import errno
from functools import partial

import anyio
import pytest

from volgraph.graph import fail
from volgraph.graph.runtime.concurrency import open_window, run_concurrently

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


class Job:
    """Each item is a number of seconds to sleep. A negative one then fails."""

    def __init__(self):
        self.started, self.finished, self.running, self.peaks = [], [], [], []

    async def __call__(self, item):
        self.started.append(item)
        self.running.append(item)
        self.peaks.append([*self.running])
        try:
            await anyio.sleep(abs(item))
        finally:
            self.running.remove(item)
        if item < 0:
            error = fail(errno.EIO, str(item))
            error.add_note(f"{item} is incomplete")
            raise error
        self.finished.append(item)


@pytest.mark.parametrize("limit", [1, 4])
async def test_items_start_in_order_within_the_limit(limit):
    await run_concurrently(job := Job(), range(20, 0, -1), limit)
    assert job.started == [*range(20, 0, -1)]
    assert (len(job.finished), max(map(len, job.peaks))) == (20, limit)


async def test_sizes_are_limited_and_an_oversized_item_runs_alone():
    await run_concurrently(job := Job(), [4, 5, 6, 30, 0, 1], size=int, max_bytes=10)
    assert job.peaks[:5] == [[4], [4, 5], [6], [30], [0]]


async def test_item_is_taken_only_when_window_is_not_full():
    job = Job()
    await run_concurrently(job, (1 + len(job.finished) + number / 10 for number in range(3)), 2)
    assert job.started == [1, 1.1, 2.2]


async def test_error_lets_running_work_finish_and_collects_notes():
    with pytest.raises(OSError, match="'-1'") as raised:
        await run_concurrently(job := Job(), [-2, -1, 3, 4], 3)
    assert (job.started, job.finished) == ([-2, -1, 3], [3])
    assert raised.value.__notes__ == ["-1 is incomplete", "-2 is incomplete"]


async def test_cancel_on_error_cancels_running_work():
    with pytest.raises(OSError, match="'-1'"):
        await run_concurrently(job := Job(), [-1, 3, 4], 2, cancel_on_error=True)
    assert (job.started, job.finished, job.running) == ([-1, 3], [], [])


async def test_error_of_the_producer_waits_for_running_work():
    async def produce():
        async with open_window() as window:
            await window.start(partial(job, 3))
            await job(-1)

    job = Job()
    with pytest.raises(OSError, match="'-1'"):
        await produce()
    assert job.finished == [3]


async def test_cancellation_stops_all_work():
    with anyio.move_on_after(2) as scope:
        await run_concurrently(job := Job(), [1, 5, 6, 7], 2)
    assert (scope.cancelled_caught, job.started, job.finished, job.running) == (True, [1, 5, 6], [1], [])


@pytest.mark.parametrize("limit", [1, 4])
async def test_work_that_never_suspends_can_be_cancelled(limit):
    done = []

    async def work(item):
        done.append(item)
        scope.cancel()

    with anyio.CancelScope() as scope:
        await run_concurrently(work, range(1000), limit)
    assert len(done) <= 2 * limit


async def cancel_tasks_before_they_start():
    before = asyncio.all_tasks()
    async with open_window() as window:
        await window.start(partial(Job(), 1))
        for task in asyncio.all_tasks() - before:
            task.cancel()


def test_work_that_asyncio_cancels_is_not_a_success():
    with pytest.raises(OSError, match="canceled"):
        asyncio.run(cancel_tasks_before_they_start())
