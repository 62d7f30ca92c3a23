"""A person gives a child another name in the spec. It is the same disk, and has missed what it had missed before."""

import pytest

from tests.support.cluster.bench import Bench, Switch, afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, used
from volgraph.graph import Graph
from volgraph.translators import Afr, Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def test_an_old_copy_is_not_read_under_its_new_name() -> None:
    stores = await used(3)
    async with mirror_of_stores(stores, off=[2]) as bench:
        await bench.write("d/f", b"newer!!!")
    switches = [
        Switch(name, (Memory(f"m{number}", store=stores[number]),))
        for number, name in enumerate(("b0", "b1", "usb-disk"))
    ]
    top = Afr("mirror", switches, self_heal_daemon=False, read_subvolume="usb-disk")
    async with Graph(top) as graph:
        bench = Bench(graph, top, switches, [])
        assert await bench.read("d/f") == b"newer!!!"
        report = await afr_of(bench).heal()

        assert report.clean
        assert [item.blamed for item in report.healed] == [("usb-disk",)]
        switches[0].turn(False)
        assert await bench.read("d/f") == b"newer!!!"
