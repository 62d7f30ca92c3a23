"""Simulated runs: virtual time, seeded scheduling, reproducible traces, and deadlock detection."""

import asyncio
import os
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest
import trio

from tests.support.simulation.racing import racing
from volgraph.graph import ReplyFuture
from volgraph.testing.runtime.loop import BACKENDS, SimLoop, call_later, run
from volgraph.testing.runtime.transcript import SimDeadlock, SimLivelock

both_backends = pytest.mark.parametrize("backend", BACKENDS)


@both_backends
def test_long_sleep_advances_virtual_time(backend: str) -> None:
    async def main() -> float:
        before = anyio.current_time()
        await anyio.sleep(365 * 86400)
        return anyio.current_time() - before

    finished = run(main, seed=1, backend=backend)

    assert finished.value == pytest.approx(365 * 86400)
    assert finished.seconds == pytest.approx(365 * 86400)


@both_backends
def test_equal_seeds_give_equal_orders_and_traces(backend: str) -> None:
    first: list[int] = []
    second: list[int] = []

    traces = run(racing(first), 7, backend).trace, run(racing(second), 7, backend).trace

    assert traces[0] == traces[1]
    assert first == second


@both_backends
def test_other_seeds_give_other_orders_and_traces(backend: str) -> None:
    orders: list[list[int]] = [[] for _ in range(5)]

    traces = {run(racing(orders[seed]), seed, backend).trace for seed in range(5)}

    assert len(traces) == 5
    assert len({tuple(order) for order in orders}) == 5


@both_backends
def test_blocked_run_raises_deadlock_error(backend: str) -> None:
    async def main() -> None:
        await anyio.sleep(3)
        never: ReplyFuture[None] = ReplyFuture()
        await never

    with pytest.raises(SimDeadlock, match=r"virtual time 3\.0") as caught:
        run(main, 1, backend)

    assert "main" in str(caught.value)
    assert "seed 1" in caught.value.__notes__[0]


@both_backends
def test_timeout_ends_wait_without_real_time_passing(backend: str) -> None:
    async def main() -> bool:
        with anyio.move_on_after(1e6) as scope:
            await ReplyFuture[None]()
        return scope.cancelled_caught

    assert run(main, 1, backend).value


@both_backends
def test_spinning_without_time_passing_is_a_livelock(backend: str) -> None:
    async def main() -> None:
        while True:
            await anyio.lowlevel.checkpoint()

    with pytest.raises(SimLivelock):
        run(main, 1, backend, steps_max=500)


@both_backends
def test_shielded_cleanup_completes_after_cancellation(backend: str) -> None:
    async def main() -> float:
        async with anyio.create_task_group() as group:
            group.start_soon(cleaning_up)
            await anyio.sleep(1)
            group.cancel_scope.cancel()
        return anyio.current_time()

    async def cleaning_up() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(5)

    assert run(main, 1, backend, steps_max=2000).seconds == pytest.approx(6)


@both_backends
def test_error_of_main_propagates_with_seed_note(backend: str) -> None:
    async def main() -> None:
        raise FileNotFoundError("the one")

    with pytest.raises(FileNotFoundError, match="the one") as caught:
        run(main, 42, backend)

    assert f"simulated on {backend} with seed 42" in caught.value.__notes__[0]


def test_error_in_callback_ends_run() -> None:
    async def main() -> None:
        asyncio.get_running_loop().call_later(1, lambda: 1 / 0)
        await asyncio.sleep(10)

    with pytest.raises(ZeroDivisionError):
        run(main, 1)


def test_executor_thread_is_refused_in_simulation() -> None:
    async def main() -> None:
        await asyncio.get_running_loop().run_in_executor(None, threading.get_ident)

    with pytest.raises(RuntimeError, match="no threads"):
        run(main, 1)


@both_backends
def test_thread_of_anyio_is_refused_in_simulation_only(backend: str) -> None:
    async def in_a_thread() -> int:
        return await anyio.to_thread.run_sync(int, "7")

    async def beside() -> int:
        with ThreadPoolExecutor() as other:
            return other.submit(anyio.run, in_a_thread, backend=backend).result()

    with pytest.raises(RuntimeError, match="a simulation has no threads"):
        run(in_a_thread, 1, backend)
    assert run(beside, 1, backend).value == 7
    assert anyio.run(in_a_thread, backend=backend) == 7


def test_unknown_backend_is_refused() -> None:
    with pytest.raises(ValueError, match="curio"):
        run(racing([]), 1, "curio")


def test_ready_tasks_run_in_random_order() -> None:
    """Over some seeds each of four ready tasks comes first, and each comes last."""

    async def main() -> list[int]:
        order: list[int] = []

        async def one(number: int) -> None:
            order.append(number)

        async with anyio.create_task_group() as group:
            for number in range(4):
                group.start_soon(one, number)
        return order

    orders = [run(main, seed).value for seed in range(60)]

    assert {order[0] for order in orders} == {order[-1] for order in orders} == {0, 1, 2, 3}


REPLAY = """
from tests.support.simulation.racing import racing
from volgraph.testing import run
print(run(racing([]), 11, "asyncio").trace, run(racing([]), 11, "trio").trace)
"""


@pytest.mark.slow
@pytest.mark.linux  # under Wine, trio starts only inside pytest
def test_traces_do_not_depend_on_hash_seed() -> None:
    printed = {
        subprocess.run(
            [sys.executable, "-c", REPLAY],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1", "4242")
    }

    assert len(printed) == 1


# --- canaries: private names that the loops rely on ----------------------------------------------------------------


def test_asyncio_still_has_private_names_that_loop_uses() -> None:
    loop = SimLoop(random.Random(1))
    try:
        for name in ("_ready", "_stopping"):
            assert hasattr(loop, name), name
        assert callable(asyncio.BaseEventLoop._run_once)  # type: ignore[attr-defined]
        timer = loop.call_later(1, print)
        assert timer._callback is print  # type: ignore[attr-defined]
        assert asyncio._get_running_loop() is None
    finally:
        loop.close()


def test_asyncio_still_calls_task_steps_through_methods_of_task() -> None:
    """The scheduler knows a task step by `__self__` of its callback: the first one, and each wake-up."""
    seen: list[object] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()
        future = loop.create_future()

        async def waiter() -> None:
            await future

        task = asyncio.ensure_future(waiter())
        seen.append(loop._ready[-1]._callback.__self__ is task)  # type: ignore[attr-defined]
        await asyncio.sleep(0)
        future.set_result(None)
        seen.append(loop._ready[-1]._callback.__self__ is task)  # type: ignore[attr-defined]
        await task

    asyncio.run(main())

    assert seen == [True, True]


def test_trio_still_has_private_names_that_make_it_deterministic() -> None:
    from trio._core import _run

    async def main() -> bool:
        return not _run.GLOBAL_RUN_CONTEXT.runner.waiting_for_idle

    assert trio.run(main)
    assert isinstance(_run._r, random.Random)
    assert _run._ALLOW_DETERMINISTIC_SCHEDULING in (True, False)


def test_trio_idle_waiter_wakes_before_clock_advances() -> None:
    async def main() -> float:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep, 5)
            await anyio.wait_all_tasks_blocked()
            return anyio.current_time()

    assert run(main, 1, "trio").value == 0.0


@both_backends
def test_error_of_timer_ends_run(backend: str) -> None:
    async def main() -> None:
        call_later(1, lambda: 1 / 0)
        await anyio.sleep(10)

    with pytest.raises(ZeroDivisionError):
        run(main, 1, backend)


def test_trio_scheduler_state_is_restored_after_run() -> None:
    from trio._core import _run

    before = _run._r.getstate(), _run._ALLOW_DETERMINISTIC_SCHEDULING

    run(racing([]), 3, "trio")

    assert (_run._r.getstate(), _run._ALLOW_DETERMINISTIC_SCHEDULING) == before
