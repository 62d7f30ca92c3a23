"""All copies are compared by a plan that outlives the process. Time is virtual."""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import anyio
import attrs
import pytest

from tests.support.daemon.scene import PLAN, Scene, program, scene
from volgraph.daemon.events import event_fields
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, fail
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing import run
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.heal.throttle import Throttle
from volgraph.translators.cluster.afr.replica_set import ReplicaSet

EVERY = 600.0
PLANNED = attrs.evolve(PLAN, verify_every=EVERY)


def told(caplog: pytest.LogCaptureFixture, act: Callable[[Scene], Awaitable[None]]) -> list[str]:
    """The kinds of the events of a scene, sorted. All files are equal at first."""

    async def main() -> None:
        async with scene() as here:
            for number in range(20):
                await here.user.volume.write_bytes(f"/{number}", b"text" * 100)
            await anyio.sleep(10)
            await act(here)

    with caplog.at_level(logging.INFO, "volgraph"):
        run(main, seed=1)
    return sorted(facts["event"] for record in caplog.records if (facts := event_fields(record)))


async def edit(disk: Memory, name: bytes) -> None:
    """A person changes a file on the disk itself, and the mirror hears nothing of it."""
    found = await disk.lookup(Call(), Loc(parent=ROOT_GFID, name=name))
    await disk.writev(Call(client=OUT_OF_BAND), Fd(found.iatt.gfid), b"x", 7)


def test_an_edit_on_one_disk_is_found_within_the_time_of_the_plan(caplog: pytest.LogCaptureFixture) -> None:
    async def act(here: Scene) -> None:
        async with program(here.network, "keeper", PLANNED):
            await anyio.sleep(100)
            await edit(here.b, b"7")
            await anyio.sleep(EVERY)

    assert told(caplog, act) == ["healed", "verified", "verified"]


def test_a_process_that_is_started_again_goes_on_with_the_plan(caplog: pytest.LogCaptureFixture) -> None:
    async def act(here: Scene) -> None:
        for _ in range(5):
            async with program(here.network, "keeper", PLANNED):
                await anyio.sleep(EVERY / 3)

    assert told(caplog, act) == ["verified", "verified"]


def test_a_copy_that_goes_away_meanwhile_is_healed_first_and_then_compared(caplog: pytest.LogCaptureFixture) -> None:
    async def act(here: Scene) -> None:
        async with program(here.network, "keeper", PLANNED) as keeper:
            for switch in (keeper.b, here.user.b):
                switch.turn(False)
            await here.user.volume.write_bytes("/7", b"new")
            await anyio.sleep(EVERY)
            for switch in (keeper.b, here.user.b):
                switch.turn(True)
            await anyio.sleep(100)
            assert here.equal

    assert told(caplog, act) == ["back", "healed", "lost", "verified"]


class Slow(Throttle):
    async def rest(self, afr: ReplicaSet) -> None:
        await anyio.sleep(3600)


def test_a_heal_does_not_wait_while_a_comparison_rests(caplog: pytest.LogCaptureFixture) -> None:
    async def act(here: Scene) -> None:
        async with program(here.network, "keeper", PLAN) as keeper, anyio.create_task_group() as group:
            afr = keeper.volume.graph.find(Afr)[0]
            group.start_soon(partial(afr.crawler.heal, None, True, pace=Slow()))
            await anyio.sleep(30)
            here.user.b.refuse = lambda fop, args: fail(errno.EIO) if fop == "writev" else None
            await here.user.volume.write_bytes("/7", b"new")
            await anyio.sleep(15)
            assert here.equal
            group.cancel_scope.cancel()

    assert told(caplog, act) == ["healed"]
