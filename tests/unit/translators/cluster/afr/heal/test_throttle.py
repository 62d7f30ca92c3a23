"""How fast a heal goes: as fast as a person allows, and slower while callers are at work. Under virtual time."""

from collections.abc import Awaitable, Callable

import anyio

import volgraph
from volgraph import Volume
from volgraph.graph.healing import HealProgress
from volgraph.testing import FaultInjector, run
from volgraph.translators import Afr, Memory

MIB = 1 << 20


async def behind(sizes: list[int], then: Callable[[Volume], Awaitable[None]]) -> None:
    """A mirror of which one copy has missed files of these sizes."""
    a, b = (FaultInjector(name, [Memory(f"{name}-disk")]) for name in "ab")
    async with volgraph.open(Afr("m", [a, b], self_heal_daemon=False)) as vol:
        await vol.write_bytes("/other", b"text")
        b.go_down()
        for number, size in enumerate(sizes):
            await vol.write_bytes(f"/{number}", b"x" * size)
        b.come_up()
        await anyio.sleep(10)
        await then(vol)


def test_a_heal_keeps_its_rate_and_keeps_no_client_off_while_it_rests() -> None:
    waited, took = list[float](), list[float]()

    async def then(vol: Volume) -> None:
        began = anyio.current_time()

        async def write() -> None:
            for _ in range(5):
                await anyio.sleep(1)
                asked = anyio.current_time()
                async with await vol.open("/0", "r+b") as file:
                    await file.pwrite(b"new", 0)
                waited.append(anyio.current_time() - asked)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            report = await vol.heal(rate=MIB)
            took.append(anyio.current_time() - began)
        assert report.clean
        assert (await vol.pending()).clean

    run(lambda: behind([12 * MIB], then), seed=0)

    assert 10 < took[0] < 30
    assert max(waited) < 0.5


def test_a_heal_tells_how_far_it_is_also_within_a_long_file() -> None:
    seen = list[HealProgress]()

    async def then(vol: Volume) -> None:
        async def look() -> None:
            while True:
                await anyio.sleep(1)
                progress = vol.status().progress
                assert progress is not None
                seen.append(progress)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(look)
            await vol.heal(rate=MIB)
            tasks.cancel_scope.cancel()
        assert vol.status().progress is None
        assert (await vol.health()).healed_at is not None

    run(lambda: behind([1] * 100 + [12 * MIB], then), seed=0)

    percents = [each.percent for each in seen]
    assert percents == sorted(percents)
    assert {each.total for each in seen} == {102}  # with the root
    assert any(0 < each.begun < 1 for each in seen)
    assert seen[-1].seconds_left is not None
    assert seen[-1].seconds_left < 30
    assert seen[-1].bytes > 8 * MIB


def test_a_heal_that_goes_first_is_no_part_of_the_comparison_that_lets_it() -> None:
    """It lets one heal go first before each object that it compares."""
    done = list[int]()

    async def then(vol: Volume) -> None:
        def look() -> None:
            progress = vol.status().progress
            assert progress is not None
            done.append(progress.done)

        async def heal_another() -> None:
            await anyio.sleep(5)
            look()
            for _ in range(20):
                await vol.heal("/other")
            look()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(heal_another)
            assert (await vol.heal(verify=True, rate=MIB)).clean

    run(lambda: behind([MIB] * 60, then), seed=0)

    before, after = done
    assert after - before <= 21


def test_without_a_rate_a_heal_rests_only_while_callers_are_at_work() -> None:
    took = list[float]()

    async def then(vol: Volume) -> None:
        began = anyio.current_time()
        assert (await vol.heal()).clean
        took.append(anyio.current_time() - began)

    run(lambda: behind([3 * MIB] * 4, then), seed=0)

    assert took[0] < 1
