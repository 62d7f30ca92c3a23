"""A disk that is restored from a backup brings back names that the volume has removed: each is reported once."""

from __future__ import annotations

import copy

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, used
from volgraph.graph.healing import NameChange

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("is_read_first", [False, True])
async def test_a_name_that_comes_back_is_reported_once(is_read_first: bool) -> None:
    """Two copies get it. A program that reads the file before the heal comes to it has the name put there at once."""
    stores = await used(3)
    async with mirror_of_stores(stores) as bench:
        await bench.write("d/g", b"removed later")
    backup = copy.deepcopy(stores[2])
    async with mirror_of_stores(stores) as bench:
        await bench.unlink("d/g")
    stores[2] = backup
    async with mirror_of_stores(stores) as bench:
        await afr_of(bench).accept("b2")
        if is_read_first:
            assert await bench.read("d/g") == b"removed later"
        report = await afr_of(bench).heal(full=True)
        assert report.clean, report
        assert [each for item in report.items for each in item.came_back] == [NameChange("b2", b"g")]
