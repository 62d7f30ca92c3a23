"""A replica that comes up during a status query counts only once it has been checked."""

import anyio
import pytest

import volgraph
from volgraph.translators import Afr, DelayGen, Memory
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def slow_mirror(bricks, micros):
    options = {"delay_percentage": 100, "delay_duration": micros, "enable": ["lookup"]}
    return Afr("mirror", [DelayGen(f"slow-{brick.name}", [brick], **options) for brick in bricks])


async def restart_after(brick, seconds):
    await anyio.sleep(seconds)
    brick.restart()


@pytest.mark.parametrize("names", ["ab", "abc"])
async def test_blank_disk_that_comes_up_during_the_query_is_never_healthy(names):
    bricks, verdicts = [*map(Memory, names)], set()
    async with volgraph.open(slow_mirror(bricks, 10_000)) as vol:
        await vol.put("/file", b"data")
        for step in range(40):
            bricks[0].crash()
            bricks[0].store = MemoryStore()
            await anyio.sleep(5)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(restart_after, bricks[0], step * 0.003)
                verdicts.add((await vol.health()).verdict)

    assert verdicts == {"degraded"}


async def test_query_awaits_the_admission_of_a_replica_that_has_just_returned():
    bricks = [*map(Memory, "abc")]
    async with volgraph.open(slow_mirror(bricks, 10_000)) as vol:
        bricks[0].crash()
        bricks[0].restart()

        assert (await vol.health()).verdict == "healthy"


@pytest.mark.parametrize("names", ["ab", "abc"])
@pytest.mark.parametrize(("micros", "code"), [(200_000, "blank"), (3_000_000, "unchecked")])
async def test_blank_disk_whose_admission_is_slow_is_not_healthy(names, micros, code):
    bricks = [*map(Memory, names)]
    async with volgraph.open(slow_mirror(bricks, 0)) as vol:
        await vol.put("/file", b"data")
        bricks[0].crash()
        bricks[0].store = MemoryStore()
        vol.graph.node("slow-a").delay_duration = micros
        bricks[0].restart()
        health = await vol.health()

    assert health.verdict == "degraded"
    assert (code, "slow-a") in [(each.code, each.node) for each in health.findings]
