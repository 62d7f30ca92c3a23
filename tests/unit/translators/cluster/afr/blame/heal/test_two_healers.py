"""An explicit heal reaches an object that another client's healer has locked."""

import anyio

from tests.support.cluster.bench import Bench, clients
from tests.support.cluster.lock_clients import in_virtual_time
from volgraph.graph import Loc
from volgraph.translators.cluster.afr.blame.heal.sweep import BUSY_RETRY_SECONDS
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.afr.mirror.locks.held import held


async def hold_heal_lock(other: Bench, path: str, seconds: float) -> None:
    """Hold the heal lock of a file as another client, and release it without healing."""
    afr, loc = other.top, Loc((await other.find(path)).gfid)
    async with held(afr, [0, 1], afr.replicas.own_call(), InodeLock.for_data(loc), afr.healing_domain, wait=True):
        await anyio.sleep(seconds)


@in_virtual_time
async def test_heal_waits_for_other_healers_lock() -> None:
    async with clients() as (one, other):
        with one.offline(1):
            await one.write("f", b"f")
            await one.write("g", b"g")
        await one.top.heal()
        with one.offline(1):
            await one.write("f", b"new")
            await one.write("g", b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(hold_heal_lock, other, "f", 5)
            await anyio.sleep(1)
            assert (await one.top.heal()).clean
        assert one.images_equal()


@in_virtual_time
async def test_wait_for_other_healer_times_out_as_pending() -> None:
    async with clients() as (one, other):
        await one.write("f", b"f")
        with one.offline(1):
            await one.write("f", b"new")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(hold_heal_lock, other, "f", 2 * sum(BUSY_RETRY_SECONDS))
            await anyio.sleep(1)
            report = await one.top.heal()
            tasks.cancel_scope.cancel()
        assert [item.reason for item in report.pending] == ["another healer holds the lock; try again"]


def test_long_wait_for_other_healer_is_logged_once(caplog) -> None:
    test_heal_waits_for_other_healers_lock("asyncio")
    assert "waiting" not in caplog.text
    test_wait_for_other_healer_times_out_as_pending("asyncio")
    assert caplog.text.count("waiting up to a minute") == 1
