"""A brick recognizes a mirror's writes through every kind of stack between the two."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import anyio
import pytest

import volgraph
from tests.support.cluster.served_tree import PORT, Tree
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Graph, Loc, Translator
from volgraph.graph.xdata import CHANGED, DRIFT_KEY, UNCHANGED
from volgraph.testing import SimNetwork, run, simulated
from volgraph.testing.conformance.contents import drift
from volgraph.testing.conformance.harness import Broken
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Distribute, Memory, PassThrough, Server, Shard, Unify
from volgraph.translators.features.shard import shard


async def drift_of(node: Translator, name: bytes = b"f") -> object:
    reply = await node.lookup(Call(xdata={DRIFT_KEY: 1}), Loc(parent=ROOT_GFID, name=name))
    return (reply.xdata or {}).get(DRIFT_KEY)


def run_scenario(scenario: Callable[[Tree], Awaitable[None]]) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            await scenario(Tree(SimNetwork(1), stack))

    run(main, seed=1)


async def leg(tree: Tree, shape: str, leaf: Memory) -> Translator:
    """A child of a mirror that stores its files on `leaf`."""
    if shape == "local":
        return PassThrough("layer", [leaf])
    served = await tree.serve(leaf)
    match shape:
        case "proxy":
            return await tree.serve(PassThrough("proxy", [served]))
        case "inner mirror":
            return await tree.serve(blame_mirror("inner", [served, Memory("sibling")]))
        case "distribute":
            return Distribute("spread", [served])
    return served


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["local", "served", "proxy", "inner mirror", "distribute"])
def test_mirrors_writes_are_stamped_before_and_after_reconnect(shape: str) -> None:
    async def scenario(tree: Tree) -> None:
        leaf = Memory("leaf")
        await tree.open(blame_mirror("mirror", [await leg(tree, shape, leaf), Memory("b"), Memory("c")]))
        await tree.vol.write_bytes("/f", b"data")
        assert await drift_of(leaf) == UNCHANGED

        for host in ("client", "proxy", "inner"):
            tree.network.partition(host, "leaf")
        await anyio.sleep(120)
        tree.network.mend()
        await anyio.sleep(120)
        await tree.vol.write_bytes("/g", b"data")
        async with await tree.vol.open("/f", "ab") as file:
            await file.write(b"more")
        assert leaf.image()["/f"].content == b"datamore"
        assert (await drift_of(leaf), await drift_of(leaf, b"g")) == (UNCHANGED, UNCHANGED)

    run_scenario(scenario)


def test_brick_below_unify_stamps_mirrors_writes() -> None:
    async def scenario(tree: Tree) -> None:
        leaf = Memory("leaf")
        pool = Unify("pool", [await tree.serve(leaf)], namespace=Memory("names"))
        await tree.open(blame_mirror("mirror", [pool, Memory("b")]))
        async with await tree.vol.open("/f", "wb") as file:
            await file.write(b"data")
        assert await drift_of(leaf) == await drift_of(pool) == UNCHANGED

    run_scenario(scenario)


def test_direct_clients_write_to_served_replica_is_drift() -> None:
    async def scenario(tree: Tree) -> None:
        served = await tree.serve(Memory("leaf"))
        await tree.open(blame_mirror("mirror", [served, Memory("b")]))
        await tree.vol.write_bytes("/f", b"data")
        assert await drift_of(served) == UNCHANGED
        async with volgraph.open(tree.client("leaf"), seams=simulated(1, "other", tree.network)) as vol:
            await write_in_place(vol, "/f", b"an edit")
        assert await drift_of(served) == CHANGED

    run_scenario(scenario)


def test_write_by_client_attached_below_served_mirror_is_drift() -> None:
    async def scenario(tree: Tree) -> None:
        leaf = Memory("leaf")
        server = Server(
            "server", [blame_mirror("mirror", [leaf, Memory("b")])], listen_port=PORT, auth={"mirror": "*", "leaf": "*"}
        )
        await tree.stack.enter_async_context(Graph(server, simulated(1, "server", tree.network)))
        for volume, data, expected in (("mirror", b"data", UNCHANGED), ("leaf", b"an edit", CHANGED)):
            client = Client("client", remote_host="server", remote_port=PORT, remote_subvolume=volume)
            async with volgraph.open(client, wait=60, seams=simulated(1, volume, tree.network)) as vol:
                await write_in_place(vol, "/f", data)
            assert await drift_of(leaf) == expected

    run_scenario(scenario)


@pytest.mark.anyio
async def test_drift_contract_catches_shard_that_forwards_drift_query(monkeypatch: pytest.MonkeyPatch) -> None:
    (contract,) = drift.contracts
    await contract.prove(Shard("shard", [Memory("brick")], shard_block_size=1024))
    monkeypatch.setattr(shard, "without_drift", lambda call: call)
    with pytest.raises(Broken, match="one piece of the file"):
        await contract.prove(Shard("shard", [Memory("brick")], shard_block_size=1024))


@pytest.mark.anyio
async def test_drift_contract_catches_brick_that_never_reports_edits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("volgraph.translators.storage.drift.Stamp.covers", lambda *_: True)
    with pytest.raises(Broken, match="after an edit on the brick"):
        await drift.contracts[0].prove(Memory("brick"))
