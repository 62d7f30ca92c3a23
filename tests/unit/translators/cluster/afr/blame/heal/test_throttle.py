"""Heal rate limits and progress reports, in virtual time."""

from collections.abc import Awaitable, Callable

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.graph.healing import HealProgress
from volgraph.testing import FaultInjector, run
from volgraph.translators import Memory

MIB = 1 << 20


async def with_stale_replica(sizes: list[int], check: Callable[[Volume], Awaitable[None]]) -> None:
    """Run `check` on a mirror in which one replica has missed files of these sizes."""
    a, b = (FaultInjector(name, [Memory(f"{name}-disk")]) for name in "ab")
    async with volgraph.open(blame_mirror("m", [a, b], self_heal_daemon=False)) as vol:
        await vol.write_bytes("/other", b"text")
        b.go_down()
        for number, size in enumerate(sizes):
            await vol.write_bytes(f"/{number}", b"x" * size)
        b.come_up()
        await anyio.sleep(10)
        await check(vol)


def test_throttled_heal_keeps_rate_without_blocking_writers() -> None:
    waited, took = list[float](), list[float]()

    async def check(vol: Volume) -> None:
        began = anyio.current_time()

        async def write() -> None:
            for _ in range(5):
                await anyio.sleep(1)
                write_started = anyio.current_time()
                async with await vol.open("/0", "r+b") as file:
                    await file.pwrite(b"new", 0)
                waited.append(anyio.current_time() - write_started)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            report = await vol.heal(rate=MIB)
            took.append(anyio.current_time() - began)
        assert report.clean
        assert (await vol.pending()).clean

    run(lambda: with_stale_replica([12 * MIB], check), seed=0)

    assert 10 < took[0] < 30
    assert max(waited) < 0.5


@pytest.mark.slow
def test_heal_reports_progress_within_large_file() -> None:
    seen = list[HealProgress]()

    async def check(vol: Volume) -> None:
        async def sample_progress() -> None:
            while True:
                await anyio.sleep(1)
                progress = vol.status().progress
                assert progress is not None
                seen.append(progress)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(sample_progress)
            await vol.heal(rate=MIB)
            tasks.cancel_scope.cancel()
        assert vol.status().progress is None
        assert (await vol.health()).healed_at is not None

    run(lambda: with_stale_replica([1] * 100 + [12 * MIB], check), seed=0)

    percents = [each.percent for each in seen]
    assert percents == sorted(percents)
    assert {each.total for each in seen} == {102}  # with the root
    assert any(0 < each.begun < 1 for each in seen)
    assert seen[-1].seconds_left is not None
    assert seen[-1].seconds_left < 30
    assert seen[-1].bytes > 8 * MIB


@pytest.mark.slow
def test_scrub_progress_excludes_interleaved_single_file_heals() -> None:
    """A scrub yields to one other heal before each object that it compares."""
    done = list[int]()

    async def check(vol: Volume) -> None:
        def sample_progress() -> None:
            progress = vol.status().progress
            assert progress is not None
            done.append(progress.done)

        async def heal_another() -> None:
            await anyio.sleep(5)
            sample_progress()
            for _ in range(20):
                await vol.heal("/other")
            sample_progress()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(heal_another)
            assert (await vol.heal(verify=True, rate=MIB)).clean

    run(lambda: with_stale_replica([MIB] * 60, check), seed=0)

    before, after = done
    assert after - before <= 21


def test_unthrottled_heal_does_not_pause_on_idle_volume() -> None:
    took = list[float]()

    async def check(vol: Volume) -> None:
        began = anyio.current_time()
        assert (await vol.heal()).clean
        took.append(anyio.current_time() - began)

    run(lambda: with_stale_replica([3 * MIB] * 4, check), seed=0)

    assert took[0] < 1
