"""forget looks at what is left before a copy is given up, also where a program has the mirror open."""

from __future__ import annotations

import errno

import pytest

from tests.support.cluster.bench import Bench, afr_of
from tests.support.cluster.identity_bench import disks, mirror_of_stores
from tests.support.status import health_of
from volgraph.admin import admin_of
from volgraph.graph import State, fail

pytestmark = pytest.mark.anyio


async def lose_the_only_whole_copy(bench: Bench) -> None:
    """b1 was away, and is back with half of what it missed. Then b0 dies."""
    await bench.write("old", b"old")
    with bench.without(1):
        await bench.write("new", b"new")
    bench.switches[1].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
    await afr_of(bench).heal()
    bench.switches[1].refuse = lambda name, args: None
    bench.switches[0].turn(False)
    assert afr_of(bench).state is State.DOWN


async def test_the_only_whole_copy_is_not_given_up_while_a_program_waits_for_it() -> None:
    async with mirror_of_stores(disks(2), self_heal_daemon=True) as bench:
        await lose_the_only_whole_copy(bench)
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": [b"/new"]}
        assert afr_of(bench).state is State.DOWN, "nothing was done"
        await admin_of(bench.graph).forget("b0", anyway=True)
        assert await bench.read("old") == b"old"


async def test_a_program_knows_that_a_copy_misses_something_though_nothing_of_it_has_come() -> None:
    async with mirror_of_stores(disks(2), self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        bench.switches[1].turn(False)
        await bench.write("f", b"new")
        bench.switches[0].turn(False)
        bench.switches[1].turn(True)
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": []}
        health = await health_of(bench.graph, "m.vol")
        assert [each.line for each in health.commands] == ["volgraph status m.vol", "volgraph forget m.vol b0"]


async def test_a_mirror_below_its_quorum_is_looked_at_too() -> None:
    stores = disks(2)
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        await lose_the_only_whole_copy(bench)
    async with mirror_of_stores(stores, off=[0], quorum_type="fixed", quorum_count=2) as bench:
        assert afr_of(bench).state is State.DOWN
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": [b"/new"]}


async def test_a_refused_command_gives_nothing_up() -> None:
    """b2 is away, too, and would go on blaming b0. Until b0 is forgotten, nobody reads what b1 has."""
    async with mirror_of_stores(disks(3), self_heal_daemon=True, quorum_type="none") as bench:
        await bench.write("f", b"old")
        bench.switches[1].turn(False)
        bench.switches[2].turn(False)
        await bench.write("f", b"new")
        bench.switches[0].turn(False)
        bench.switches[1].turn(True)
        with pytest.raises(OSError, match="without b2"):
            await afr_of(bench).take_out("b0")
        with pytest.raises(OSError):
            await bench.read("f")


async def test_a_new_disk_is_not_filled_by_mistake_from_a_copy_that_is_known_to_be_old() -> None:
    async with mirror_of_stores(disks(2), self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        bench.switches[1].turn(False)
        await bench.write("f", b"new")
        with bench.without(0):
            bench.bricks[0].store = disks(1)[0]
        bench.switches[1].turn(True)
        with pytest.raises(OSError, match="accept --anyway SPEC b0") as refusal:
            await admin_of(bench.graph).accept("b0", anyway=False)

        assert (refusal.value.errno, afr_of(bench).state) == (errno.ENODATA, State.DOWN)
        await admin_of(bench.graph).accept("b0", anyway=True)
        await afr_of(bench).monitor.quiet()
        assert await bench.read("f") == b"old"
