"""One client has a mirror open while another forgets a replica that the spec omits.

The later replicas move up one slot in the superblocks, together with their records.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from copy import deepcopy

import anyio
import pytest

from tests.support.cluster.bench import Bench, FaultyLink, afr_of
from tests.support.cluster.identity_bench import blank_stores, rejected
from tests.support.cluster.lock_clients import in_virtual_time
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, State
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

COUNT = 4


@asynccontextmanager
async def open_client(
    stores: Sequence[MemoryStore], copies: Sequence[int], heals: bool = False
) -> AsyncIterator[Bench]:
    """Open another client, whose spec names only these replicas."""
    bricks = [Memory(f"m{copy}", store=stores[copy]) for copy in copies]
    links = [FaultyLink(f"b{copy}", (brick,)) for copy, brick in zip(copies, bricks, strict=True)]
    top = blame_mirror("mirror", links, self_heal_daemon=heals)
    async with Graph(top) as graph:
        yield Bench(graph, top, links, bricks)


async def used() -> list[MemoryStore]:
    """Return disks with different generation numbers. Each client advances those of its online replicas."""
    stores = blank_stores(COUNT)
    for number, offline in enumerate((None, 0, 1, 2, 3, 2, 3, 3)):
        async with open_client(stores, range(COUNT)) as bench:
            if offline is not None:
                bench.links[offline].go_down()
            await bench.write(f"{number}", b"x")
    async with open_client(stores, range(COUNT)) as bench:
        assert (await afr_of(bench).heal()).clean
    return stores


@pytest.mark.slow
@pytest.mark.parametrize("forgotten", range(COUNT))
async def test_client_tolerates_outage_after_another_client_forgets_a_replica(forgotten: int) -> None:
    stores = await used()
    remaining = [copy for copy in range(COUNT) if copy != forgotten]
    async with open_client(stores, remaining) as bench:
        await bench.write("f", b"before")
        async with open_client(stores, remaining) as command:
            await afr_of(command).take_out(f"b{forgotten}")
        bench.links[1].go_down()
        await bench.write("f", b"after")
        assert afr_of(bench).replicas.up == {0, 2}
        assert not rejected(afr_of(bench))
        bench.links[1].come_up()
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert not afr_of(bench).left_out, "no hint may suggest forgetting it again"
        await bench.write("new", b"new")
        assert (await bench.find("new")).gfid not in bench.bricks[0].marks(), "a forgotten replica is not blamed"
    async with open_client(stores, remaining) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert (await afr_of(bench).heal()).clean
        assert await bench.read("f") == b"after"


@pytest.mark.slow
@pytest.mark.parametrize("forgotten", range(COUNT))
async def test_rollback_is_detected_after_another_replica_is_forgotten(forgotten: int) -> None:
    stores = await used()
    remaining = [copy for copy in range(COUNT) if copy != forgotten]
    backup = deepcopy(stores[remaining[1]])
    async with open_client(stores, range(COUNT)) as bench:
        await bench.write("f", b"today")
    async with open_client(stores, remaining) as command:
        await afr_of(command).take_out(f"b{forgotten}")
    stores[remaining[1]] = backup
    async with open_client(stores, remaining) as bench:
        assert afr_of(bench).replicas.up == {0, 2}
        assert await bench.read("f") == b"today"


@pytest.mark.slow
@pytest.mark.parametrize("forgotten", range(COUNT))
async def test_forgotten_and_reaccepted_replica_is_admitted_with_all_others(forgotten: int) -> None:
    stores = await used()
    remaining = [copy for copy in range(COUNT) if copy != forgotten]
    async with open_client(stores, range(COUNT)) as bench:
        bench.links[forgotten].go_down()
        await bench.write("f", b"today")
        async with open_client(stores, remaining) as command:
            await afr_of(command).take_out(f"b{forgotten}")
        async with open_client(stores, range(COUNT)) as command:
            await afr_of(command).accept(f"b{forgotten}")
            assert (await afr_of(command).heal(full=True)).clean
        bench.links[forgotten].come_up()
        await bench.write("g", b"g")
    async with open_client(stores, range(COUNT)) as bench:
        assert afr_of(bench).replicas.up == set(range(COUNT)), rejected(afr_of(bench))
        assert await bench.read("f") == b"today"


@pytest.mark.both_loops
@in_virtual_time
async def test_client_resumes_once_awaited_replica_is_forgotten_elsewhere() -> None:
    """The client knows that b1 lacks changes that b0 had."""
    stores = blank_stores(2)
    async with open_client(stores, [0, 1], heals=True) as bench:
        await bench.write("f", b"old")
        bench.links[1].go_down()
        await bench.write("f", b"new")
        bench.links[0].go_down()
        bench.links[1].come_up()
        await anyio.sleep(10)
        assert bench.top.state is State.DOWN
        async with open_client(stores, [1]) as command:
            await afr_of(command).take_out("b0")
        await anyio.sleep(10)
        assert await bench.read("f") == b"old"
