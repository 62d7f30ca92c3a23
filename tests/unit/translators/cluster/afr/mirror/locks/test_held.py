"""A brick that is obtained from `held` passes on no request without its lock."""

import errno

import anyio
import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.graph import ROOT_LOC, Call
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.afr.mirror.locks.held import held, held_by_command

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def holding(s, children, **options):
    lock = InodeLock.for_metadata(ROOT_LOC)
    return held(s.afr, children, s.afr.replicas.own_call(), lock, "test", wait=True, **options)


async def can_change(node):
    try:
        await node.setxattr(Call(), ROOT_LOC, {"user.key": b"value"})
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        return False
    return True


async def test_only_locked_bricks_can_be_changed_and_only_within_the_block():
    async with strict_volume() as s:
        async with holding(s, [0, 1]) as locks:
            nodes = [*map(locks.node, range(3))]
            assert [await can_change(node) for node in nodes] == [True, True, False]
        assert not await can_change(nodes[0])


@pytest.mark.parametrize("tolerates_offline", [False, True])
@pytest.mark.parametrize("has_returned", [False, True])
async def test_lost_lock_stops_all_bricks_unless_its_replica_may_be_offline(tolerates_offline, has_returned):
    async with strict_volume() as s, holding(s, [0, 1], tolerates_offline=tolerates_offline) as locks:
        nodes = [*map(locks.node, range(2))]
        await s.cut("b")
        await s.cut("" if has_returned else "b")
        assert [await can_change(node) for node in nodes] == [tolerates_offline and not has_returned, False]


async def test_quarantined_brick_loses_its_lock_with_its_connection():
    stores = new_stores()
    async with strict_volume(stores) as s:
        await s.vol.write_bytes("/f", b"data")
    async with strict_volume({**stores, **new_stores("c")}) as s, holding(s, [2]) as locks:
        node = locks.node(2)
        assert await can_change(node)
        await s.cut("c")
        await s.cut("")
        assert not await can_change(node)


@pytest.mark.parametrize("is_strict", [True, False])
async def test_forget_refuses_a_replica_that_returns_while_it_waits_for_its_locks(is_strict):
    async def forget():
        with pytest.raises(OSError, match="replica d is online and in use"):
            await s.vol.admin.forget("d")

    async with strict_volume(new_stores("abcd"), strict_writes=is_strict) as s, anyio.create_task_group() as tasks:
        await s.vol.write_bytes("/f", b"data")
        await s.cut("d")
        async with held_by_command(s.afr, [0]):
            tasks.start_soon(forget)
            await anyio.sleep(1)
            await s.cut("")
