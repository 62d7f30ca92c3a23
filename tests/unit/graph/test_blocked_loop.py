"""The work of a graph can take steps while its asyncio loop is blocked, and continues in its task afterwards."""

import asyncio
import errno
from contextvars import ContextVar

import anyio
import pytest

from volgraph.graph import ReplyFuture
from volgraph.graph.runtime.tasks import Tasks

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


async def add(*replies):
    return sum([await each for each in replies])


@pytest.mark.parametrize("early_replies", range(4))
@pytest.mark.parametrize("has_started", [False, True])
async def test_task_continues_after_the_steps_that_were_taken_for_it(has_started, early_replies):
    replies = [ReplyFuture() for _ in range(3)]
    async with Tasks() as tasks:
        total = tasks.start(add(*replies))
        if has_started:
            await asyncio.sleep(0)
        for reply in replies[:early_replies]:
            reply.resolve(1)
            assert tasks._step_now()
        assert total.settled == (early_replies == 3)
        for reply in replies[early_replies:]:
            await asyncio.sleep(0)
            assert not tasks._step_now()
            reply.resolve(1)
        assert await total == 3
        await tasks.finish()


async def test_step_has_the_task_and_the_context_of_its_work():
    variable, caller = ContextVar("variable"), asyncio.current_task()

    async def work():
        task, token = asyncio.current_task(), variable.set(variable.get() + " work")
        with anyio.move_on_after(0.001) as scope:
            await ReplyFuture()
        seen = variable.get()
        variable.reset(token)
        return seen, scope.cancelled_caught, task is asyncio.current_task()

    async with Tasks() as tasks:
        variable.set("starter")
        result = tasks.start(work())
        variable.set("caller")
        assert tasks._step_now()
        assert (variable.get(), asyncio.current_task()) == ("caller", caller)
        assert await result == ("starter work", True, True)


@pytest.mark.parametrize("cancelled_first", [False, True])
async def test_cancellation_reaches_the_work_once(cancelled_first):
    seen = []

    async def work():
        try:
            await ReplyFuture()
        except asyncio.CancelledError:
            seen.append(asyncio.current_task())
            raise

    async with Tasks() as tasks:
        others = asyncio.all_tasks()
        result = tasks.start(work())
        (task,) = asyncio.all_tasks() - others
        if cancelled_first:
            task.cancel()
        assert tasks._step_now() != cancelled_first
        task.cancel()
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
            await result
        assert seen == ([] if cancelled_first else [task])


async def test_failed_future_is_left_to_the_task():
    future = asyncio.get_running_loop().create_future()

    async def work():
        with pytest.raises(KeyError):
            await future
        await asyncio.sleep(0)
        return "recovered"

    async with Tasks() as tasks:
        result = tasks.start(work())
        await asyncio.sleep(0)
        future.set_exception(KeyError())
        assert not tasks._step_now()
        assert await result == "recovered"


async def test_task_factory_may_wrap_the_work():
    async def wrapped(work):
        return await work

    loop, reply = asyncio.get_running_loop(), ReplyFuture()
    async with Tasks() as tasks:
        loop.set_task_factory(lambda loop, work: asyncio.Task(wrapped(work), loop=loop))
        total = tasks.start(add(reply))
        loop.set_task_factory(None)
        assert tasks._step_now()
        loop.call_later(0.001, reply.resolve, 1)
        assert await total == 1


async def test_eager_work_runs_in_its_own_task_until_it_suspends():
    async def work(reply):
        seen.append(asyncio.current_task())
        return await reply

    seen, ready, late = [], ReplyFuture(), ReplyFuture()
    ready.resolve(1)
    async with Tasks() as tasks:
        assert tasks.start(work(ready), eager=True).result() == 1
        waiting = tasks.start(work(late), eager=True)
        assert len({*seen, asyncio.current_task()}) == 3
        asyncio.get_running_loop().call_soon(late.resolve, 2)
        await tasks.finish()
        assert waiting.result() == 2


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
async def test_interrupted_eager_work_does_not_delay_the_close(interrupt):
    async def work():
        raise interrupt

    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)  # the task reports it too
    async with Tasks() as tasks:
        with pytest.raises(interrupt):
            tasks.start(work(), eager=True)
        assert not tasks._working
