"""A person types `heal` while the healer of another program has an object in hand."""

from __future__ import annotations

import anyio

from tests.support.cluster.bench import Bench, clients
from tests.support.cluster.lock_play import in_virtual_time
from volgraph.graph import Loc
from volgraph.translators.cluster.afr.heal.daemon import BUSY_RETRY_SECONDS
from volgraph.translators.cluster.afr.locks.held import held
from volgraph.translators.cluster.afr.locks.internal import InodeLock


async def heals(other: Bench, path: str, seconds: float) -> None:
    """The other program works on this file for so long. It may also end without having healed it."""
    afr, loc = other.top, Loc((await other.find(path)).gfid)
    async with held(afr, [0, 1], afr.replicas.own_call(), InodeLock.for_data(loc), afr.healing_domain, wait=True):
        await anyio.sleep(seconds)


@in_virtual_time
async def test_the_heal_waits_for_the_other_one() -> None:
    async with clients() as (one, other):
        with one.without(1):
            await one.write("f", b"f")
            await one.write("g", b"g")
        await one.top.heal()
        with one.without(1):
            await one.write("f", b"new")
            await one.write("g", b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(heals, other, "f", 5)
            await anyio.sleep(1)
            assert (await one.top.heal()).clean
        assert one.images_equal()


@in_virtual_time
async def test_it_does_not_wait_for_ever() -> None:
    async with clients() as (one, other):
        await one.write("f", b"f")
        with one.without(1):
            await one.write("f", b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(heals, other, "f", 2 * sum(BUSY_RETRY_SECONDS))
            await anyio.sleep(1)
            report = await one.top.heal()
            tasks.cancel_scope.cancel()
        assert [item.reason for item in report.pending] == ["another healer holds the lock; try again"]


def test_a_long_wait_is_told_once(caplog) -> None:
    test_the_heal_waits_for_the_other_one("asyncio")
    assert "waiting" not in caplog.text
    test_it_does_not_wait_for_ever("asyncio")
    assert caplog.text.count("waiting up to a minute") == 1
