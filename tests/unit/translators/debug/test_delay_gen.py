"""debug/delay-gen delays the selected fops, using the graph's clock, and no others."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import attrs
import pytest

from volgraph.graph import ROOT_LOC, Attributes, Call, Graph, ReadyReply, ReplyFuture, Seams, link
from volgraph.graph.options import read_text
from volgraph.graph.runtime.seams import Clock
from volgraph.testing.runtime.network import simulated
from volgraph.translators import DelayGen, Memory
from volgraph.volspec import SpecError, parse

pytestmark = pytest.mark.anyio


class ManualClock(Clock):
    """A clock that records each sleep, and blocks it until the test resolves `wake`."""

    def __init__(self) -> None:
        self.sleeps: list[float] = []
        self.wake: ReplyFuture[None] = ReplyFuture()

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
        await self.wake


@asynccontextmanager
async def running(node: DelayGen, seed: int = 0) -> AsyncIterator[ManualClock]:
    clock = ManualClock()
    seams: Seams = attrs.evolve(simulated(seed), clock=clock)
    async with Graph(node, seams):
        yield clock


@pytest.mark.both_loops
async def test_selected_fop_is_delayed() -> None:
    node = DelayGen("slow", [Memory("brick")], delay_percentage=100, delay_duration=250_000)
    replies: list[Attributes] = []
    async with running(node) as clock, anyio.create_task_group() as tasks:

        async def ask() -> None:
            replies.append(await node.stat(Call(), ROOT_LOC))

        tasks.start_soon(ask)
        await anyio.wait_all_tasks_blocked()
        assert (clock.sleeps, replies) == ([0.25], [])
        clock.wake.resolve(None)

    assert [reply.iatt.is_dir for reply in replies if reply.iatt] == [True]


@pytest.mark.both_loops
async def test_real_clock_delays_by_configured_microseconds() -> None:
    node = DelayGen("slow", [Memory("brick")], delay_percentage=100, delay_duration=20_000)
    async with Graph(node):
        began = anyio.current_time()
        await node.stat(Call(), ROOT_LOC)
        assert anyio.current_time() - began >= 0.019


async def test_unselected_fop_replies_synchronously() -> None:
    node = DelayGen("slow", [Memory("brick")], delay_percentage=100, enable="writev,fsync")
    async with running(node):
        assert isinstance(node.stat(Call(), ROOT_LOC), ReadyReply)


async def test_delayed_fop_propagates_child_error() -> None:
    node = DelayGen("slow", [Memory("brick")], delay_percentage=100)
    async with running(node) as clock:
        clock.wake.resolve(None)
        with pytest.raises(OSError):
            await node.getxattr(Call(), ROOT_LOC, "user.none")


async def test_delays_follow_the_seed_and_each_fops_own_rate() -> None:
    async def drawn(seed: int) -> list[bool]:
        node = DelayGen("slow", [Memory("brick")], enable={"stat": 30, "statfs": 0})
        async with running(node, seed) as clock:
            clock.wake.resolve(None)
            assert isinstance(node.statfs(Call(), ROOT_LOC), ReadyReply)
            late = []
            for _ in range(1000):
                before = len(clock.sleeps)
                await node.stat(Call(), ROOT_LOC)
                late.append(len(clock.sleeps) > before)
            return late

    first = await drawn(1)
    assert await drawn(1) == first
    assert await drawn(2) != first
    assert 240 < sum(first) < 360


async def test_fops_wait_only_while_the_trigger_file_exists(tmp_path: Path) -> None:
    trigger = tmp_path / "slow-now"
    node = DelayGen("slow", [Memory("brick")], delay_percentage=100, trigger_file=str(trigger))
    async with running(node) as clock:
        clock.wake.resolve(None)
        await node.stat(Call(), ROOT_LOC)
        assert clock.sleeps == []
        trigger.touch()
        await node.stat(Call(), ROOT_LOC)
        assert clock.sleeps == [0.1]
        trigger.unlink()
        assert isinstance(node.stat(Call(), ROOT_LOC), ReadyReply)


@pytest.mark.both_loops
async def test_fop_cancelled_during_delay_is_not_executed() -> None:
    brick = Memory("brick")
    node = DelayGen("slow", [brick], delay_percentage=100, enable="setxattr")
    async with running(node) as clock:
        async with anyio.create_task_group() as tasks:

            async def change() -> None:
                await node.setxattr(Call(), ROOT_LOC, {"user.k": b"v"})

            tasks.start_soon(change)
            await anyio.wait_all_tasks_blocked()
            assert clock.sleeps == [0.1]
            tasks.cancel_scope.cancel()
        clock.wake.resolve(None)
        assert (await brick.getxattr(Call(), ROOT_LOC, None)).values.get("user.k") is None


def test_options_have_glusterfs_defaults_and_parse_from_text() -> None:
    usual = DelayGen("slow", [Memory("brick")])
    fields, wrong = read_text(DelayGen, {"delay-percentage": "5", "delay-duration": "7", "enable": "WRITE,stat:1.5"})

    assert (usual.delay_percentage, usual.delay_duration, usual.enable) == (10, 100_000, ())
    assert wrong == {}
    assert fields == {"delay_percentage": 5, "delay_duration": 7, "enable": ("writev", "stat:1.5")}


def test_unknown_fop_error_has_location_and_suggestion() -> None:
    brick = "volume brick\n type storage/memory\nend-volume\n"
    with pytest.raises(SpecError) as caught:
        link(parse(f"{brick}volume v\n type debug/delay-gen\n option enable stet\n subvolumes brick\nend-volume\n"))

    (problem,) = caught.value.problems
    assert problem.message == "option 'enable': unknown fop 'stet': did you mean 'stat'?"
    assert problem.position is not None
    assert (problem.position.line, problem.position.column) == (6, 16)
