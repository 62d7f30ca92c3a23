"""`forget` checks that the remaining replicas are complete, also while a client has the mirror open."""

import errno

import pytest

from tests.support.cluster.bench import Bench, afr_of
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores
from tests.support.status import health_of
from volgraph.admin import admin_of
from volgraph.graph import State, fail

pytestmark = pytest.mark.anyio


async def lose_only_complete_replica(bench: Bench) -> None:
    """b1 returns from an outage and is partly healed. Then b0 fails."""
    await bench.write("old", b"old")
    with bench.offline(1):
        await bench.write("new", b"new")
    bench.links[1].refuse = lambda name, args: fail(errno.EIO) if name == "writev" else None
    await afr_of(bench).heal()
    bench.links[1].refuse = lambda name, args: None
    bench.links[0].go_down()
    assert afr_of(bench).state is State.DOWN


async def test_forgetting_only_complete_replica_requires_anyway() -> None:
    async with mirror_of_stores(blank_stores(2), self_heal_daemon=True) as bench:
        await lose_only_complete_replica(bench)
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": [b"/new"]}
        assert afr_of(bench).state is State.DOWN, "nothing was done"
        await admin_of(bench.graph).forget("b0", anyway=True)
        assert await bench.read("old") == b"old"


async def test_forget_detects_stale_replica_whose_heal_never_started() -> None:
    async with mirror_of_stores(blank_stores(2), self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        bench.links[1].go_down()
        await bench.write("f", b"new")
        bench.links[0].go_down()
        bench.links[1].come_up()
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": []}
        health = await health_of(bench.graph, "m.vol")
        assert [each.line for each in health.commands] == ["volgraph status m.vol", "volgraph forget m.vol b0"]


async def test_forget_checks_remaining_replicas_without_quorum() -> None:
    stores = blank_stores(2)
    async with mirror_of_stores(stores, self_heal_daemon=True) as bench:
        await lose_only_complete_replica(bench)
    async with mirror_of_stores(stores, offline=[0], quorum_type="fixed", quorum_count=2) as bench:
        assert afr_of(bench).state is State.DOWN
        left = await admin_of(bench.graph).forget("b0", anyway=False)

        assert left.incomplete == {"b1": [b"/new"]}


async def test_refused_forget_keeps_stale_replica_unreadable() -> None:
    """b2 is also offline, and would keep blaming b0. b1 must not serve reads until b0 is forgotten."""
    async with mirror_of_stores(blank_stores(3), self_heal_daemon=True, quorum_type="none") as bench:
        await bench.write("f", b"old")
        bench.links[1].go_down()
        bench.links[2].go_down()
        await bench.write("f", b"new")
        bench.links[0].go_down()
        bench.links[1].come_up()
        with pytest.raises(OSError, match="without b2"):
            await afr_of(bench).take_out("b0")
        with pytest.raises(OSError):
            await bench.read("f")


async def test_filling_new_disk_from_stale_replica_requires_anyway() -> None:
    async with mirror_of_stores(blank_stores(2), self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        bench.links[1].go_down()
        await bench.write("f", b"new")
        with bench.offline(0):
            bench.bricks[0].store = blank_stores(1)[0]
        bench.links[1].come_up()
        with pytest.raises(OSError, match="accept --anyway SPEC b0") as refusal:
            await admin_of(bench.graph).accept("b0", anyway=False)

        assert (refusal.value.errno, afr_of(bench).state) == (errno.ENODATA, State.DOWN)
        await admin_of(bench.graph).accept("b0", anyway=True)
        await afr_of(bench).monitor.quiet()
        assert await bench.read("f") == b"old"
