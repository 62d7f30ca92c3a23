"""A client keeps nothing about the versions that it has replaced."""

import gc
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.cluster.strict_healing import strict_volume
from tests.support.mirrors import recommended_memory_mirror

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def replace(vol, times):
    for number in range(times):
        await vol.put("/state", b"%d" % number)
        await anyio.sleep(0.05)
    await anyio.sleep(30)  # for the sweep, and the release of idle holds


def cached(afr):
    return len(afr.replicas.inodes) + len(afr.protocol.recovery.hints)


async def test_replacing_one_file_does_not_grow_the_client():
    async def objects_after(puts):
        await replace(vol, puts)
        gc.collect()
        return len(gc.get_objects())

    async with volgraph.open(recommended_memory_mirror()) as vol:
        before = await objects_after(100)
        assert await objects_after(500) - before < 3 * 500


@pytest.mark.parametrize("offline", ["", "c"])
async def test_replaced_versions_are_forgotten(offline):
    async with strict_volume() as s:
        await s.cut(offline)
        await replace(s.vol, 100)
        assert cached(s.afr) < 10


async def test_version_that_another_sweep_has_destroyed_is_forgotten(monkeypatch):
    async with strict_volume() as s:
        monkeypatch.setattr(s.afr.protocol.sweeper, "parked", mock.AsyncMock(return_value={}))
        await replace(s.vol, 100)
        assert cached(s.afr) < 10


async def test_removed_file_that_is_open_keeps_its_attributes():
    async with strict_volume() as s:
        await s.vol.put("/state", b"first")
        async with await s.vol.open("/state", "rb") as file:
            await replace(s.vol, 2)
            assert ((await file.stat()).st_size, await file.read()) == (5, b"first")
