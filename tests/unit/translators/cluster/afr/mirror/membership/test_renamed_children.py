"""A child that is renamed in the spec is still the same replica, and keeps its blame."""

import pytest

from tests.support.cluster.bench import Bench, FaultyLink, afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, populated_stores
from tests.support.rules import blame_mirror
from volgraph.graph import Graph
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_stale_replica_is_not_read_after_rename_in_spec() -> None:
    stores = await populated_stores(3)
    async with mirror_of_stores(stores, offline=[2]) as bench:
        await bench.write("d/f", b"newer!!!")
    links = [
        FaultyLink(name, (Memory(f"m{number}", store=stores[number]),))
        for number, name in enumerate(("b0", "b1", "usb-disk"))
    ]
    top = blame_mirror("mirror", links, self_heal_daemon=False, read_subvolume="usb-disk")
    async with Graph(top) as graph:
        bench = Bench(graph, top, links, [])
        assert await bench.read("d/f") == b"newer!!!"
        report = await afr_of(bench).heal()

        assert report.clean
        assert [item.blamed for item in report.healed] == [("usb-disk",)]
        links[0].go_down()
        assert await bench.read("d/f") == b"newer!!!"
