"""A brick behind a client and a server conforms like a local one."""

import pytest

from tests.support.exact_pages import ExactPages
from tests.support.protocol.wired import wired
from volgraph import Volume
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Graph, Loc
from volgraph.testing.conformance.catalog import contracts
from volgraph.testing.conformance.harness import Contract
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("contract", contracts(), ids=lambda contract: contract.title)
async def test_served_brick_satisfies_contract(contract: Contract) -> None:
    await contract.prove(wired(Memory("brick")))


async def test_undersized_readdirp_page_still_returns_next_entry() -> None:
    brick = Memory("m")
    async with Graph(wired(ExactPages("brick", [brick]))) as graph:
        assert await graph.up(5)
        call, fd = Call(), Fd(ROOT_GFID, is_dir=True)
        await brick.mkdir(call.with_xdata({"gfid-req": b"d" * 16}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        await graph.top.opendir(call, ROOT_LOC, fd)
        assert [entry.name for entry in (await graph.top.readdirp(call, fd, 100, 0)).entries] == [b"d"]


async def test_each_readdirp_page_has_current_attributes() -> None:
    """A mount passes them to the kernel, where a stale size would cut reads short."""
    async with Graph(wired(Memory("brick"))) as graph:
        assert await graph.up(5)
        volume, fd = Volume(graph), Fd(ROOT_GFID, is_dir=True)
        for name in "ab":
            await volume.write_bytes(name, b"old")
        await graph.top.opendir(Call(), ROOT_LOC, fd)
        (first,) = (await graph.top.readdirp(Call(), fd, 1, 0)).entries
        for name in "ab":
            await write_in_place(volume, name, b"newer")
        (second,) = (await graph.top.readdirp(Call(), fd, 1, first.offset)).entries
        assert second.iatt is not None
        assert second.iatt.size == 5
