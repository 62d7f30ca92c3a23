"""A program has a mirror open while another one forgets a copy that the spec leaves out. The copies behind it move up
in the lists on the roots, with what is on record of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from copy import deepcopy

import anyio
import pytest

from tests.support.cluster.bench import Bench, Switch, afr_of
from tests.support.cluster.identity_bench import disks, rejected
from tests.support.cluster.lock_play import in_virtual_time
from volgraph.graph import Graph, State
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

COUNT = 4


@asynccontextmanager
async def opened(stores: Sequence[MemoryStore], copies: Sequence[int], heals: bool = False) -> AsyncIterator[Bench]:
    """One more program, whose spec names only these copies."""
    bricks = [Memory(f"m{copy}", store=stores[copy]) for copy in copies]
    switches = [Switch(f"b{copy}", (brick,)) for copy, brick in zip(copies, bricks, strict=True)]
    top = Afr("mirror", switches, self_heal_daemon=heals)
    async with Graph(top) as graph:
        yield Bench(graph, top, switches, bricks)


async def used() -> list[MemoryStore]:
    """Each program passes a milestone, so each copy has another number of them."""
    stores = disks(COUNT)
    for number, away in enumerate((None, 0, 1, 2, 3, 2, 3, 3)):
        async with opened(stores, range(COUNT)) as bench:
            if away is not None:
                bench.switches[away].turn(False)
            await bench.write(f"{number}", b"x")
    async with opened(stores, range(COUNT)) as bench:
        assert (await afr_of(bench).heal()).clean
    return stores


@pytest.mark.parametrize("gone", range(COUNT))
async def test_the_program_goes_on_when_one_more_copy_dies(gone: int) -> None:
    stores = await used()
    left = [copy for copy in range(COUNT) if copy != gone]
    async with opened(stores, left) as bench:
        await bench.write("f", b"before")
        async with opened(stores, left) as command:
            await afr_of(command).take_out(f"b{gone}")
        bench.switches[1].turn(False)
        await bench.write("f", b"after")
        assert afr_of(bench).replicas.up == {0, 2}
        assert not rejected(afr_of(bench))
        bench.switches[1].turn(True)
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert not afr_of(bench).left_out, "nobody is told to forget it again"
        await bench.write("new", b"new")
        assert (await bench.find("new")).gfid not in bench.bricks[0].marks(), "what it misses is not recorded"
    async with opened(stores, left) as bench:
        assert afr_of(bench).replicas.up == {0, 1, 2}
        assert (await afr_of(bench).heal()).clean
        assert await bench.read("f") == b"after"


@pytest.mark.parametrize("gone", range(COUNT))
async def test_an_older_state_from_before_a_copy_was_forgotten_is_still_found(gone: int) -> None:
    stores = await used()
    left = [copy for copy in range(COUNT) if copy != gone]
    backup = deepcopy(stores[left[1]])
    async with opened(stores, range(COUNT)) as bench:
        await bench.write("f", b"today")
    async with opened(stores, left) as command:
        await afr_of(command).take_out(f"b{gone}")
    stores[left[1]] = backup
    async with opened(stores, left) as bench:
        assert afr_of(bench).replicas.up == {0, 2}
        assert await bench.read("f") == b"today"


@pytest.mark.parametrize("gone", range(COUNT))
async def test_a_copy_that_was_forgotten_and_accepted_again_has_the_last_place(gone: int) -> None:
    stores = await used()
    left = [copy for copy in range(COUNT) if copy != gone]
    async with opened(stores, range(COUNT)) as bench:
        bench.switches[gone].turn(False)
        await bench.write("f", b"today")
        async with opened(stores, left) as command:
            await afr_of(command).take_out(f"b{gone}")
        async with opened(stores, range(COUNT)) as command:
            await afr_of(command).accept(f"b{gone}")
            assert (await afr_of(command).heal(full=True)).clean
        bench.switches[gone].turn(True)
        await bench.write("g", b"g")
    async with opened(stores, range(COUNT)) as bench:
        assert afr_of(bench).replicas.up == set(range(COUNT)), rejected(afr_of(bench))
        assert await bench.read("f") == b"today"


@pytest.mark.both_loops
@in_virtual_time
async def test_a_program_that_waits_for_the_copy_goes_on_without_it() -> None:
    """It knows that b1 misses what b0 had."""
    stores = disks(2)
    async with opened(stores, [0, 1], heals=True) as bench:
        await bench.write("f", b"old")
        bench.switches[1].turn(False)
        await bench.write("f", b"new")
        bench.switches[0].turn(False)
        bench.switches[1].turn(True)
        await anyio.sleep(10)
        assert bench.top.state is State.DOWN
        async with opened(stores, [1]) as command:
            await afr_of(command).take_out("b0")
        await anyio.sleep(10)
        assert await bench.read("f") == b"old"
