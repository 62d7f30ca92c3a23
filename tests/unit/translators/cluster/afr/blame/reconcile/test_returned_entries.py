"""A disk that is restored from a backup resurrects removed entries. The heal reports each one once."""

import copy

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, populated_stores
from volgraph.graph.healing import NameChange

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.slow
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_resurrected_entry_is_reported_once(is_read_first: bool) -> None:
    """Two replicas receive the entry. A read before the heal creates it on them immediately."""
    stores = await populated_stores(3)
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
