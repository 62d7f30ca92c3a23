"""The healer and the status of a strict mirror."""

import errno
from functools import partial

import anyio
import pytest

from tests.support.cluster.shared_mirror import shared_mirror
from tests.support.cluster.strict_healing import change, new_stores, populate, strict_volume
from tests.support.rules import blame_mirror
from tests.support.storage.parking import STRICT
from volgraph.graph import ROOT_GFID, Loc
from volgraph.graph.admin import Membership, SelfHealing, find
from volgraph.graph.healing import HealRequest
from volgraph.graph.helpers import entries_of
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.strict import healer, sweep
from volgraph.translators.cluster.afr.strict.recovery import Recovery

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def make_c_stale(s):
    await populate(s.vol)
    await s.cut("c")
    await change(s.vol)
    await s.cut("")


def paths(items):
    return {str(item.path) for item in items}


async def test_heal_updates_stale_replica_and_reports_each_object():
    async with strict_volume() as s:
        await make_c_stale(s)
        before, steps = s.tree("c"), []
        assert await s.codes() == {"stale"}
        assert paths((await s.vol.pending()).pending) >= {"/", "/f", "/x/y/z"}
        assert s.tree("c") == before
        report = await s.vol.heal(progress=steps.append)
        assert report.clean
        assert paths(report.healed) >= {"/", "/f", "/x/y/z"}
        assert {item.blamed for item in report.healed} == {("c",)}
        assert [item for step in steps for item in step.healed] == report.healed
        await s.assert_converged()
        assert (await s.vol.health()).healed_at


async def test_background_heal_starts_when_replica_returns():
    async with strict_volume(self_heal_daemon=True) as s:
        await make_c_stale(s)
        await s.afr.healer.rest()
        await s.assert_converged()


async def test_majority_heals_and_reports_offline_replica_as_pending():
    async with strict_volume() as s:
        await make_c_stale(s)
        await s.cut("a")
        report = await s.vol.heal()
        assert s.tree("c") == s.tree("b")
        assert not report.failed
        assert {item.blamed for item in report.pending} == {("a",)}
        await s.cut("")
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def test_heal_of_one_path_creates_ancestors_and_leaves_other_files():
    async with strict_volume() as s:
        await make_c_stale(s)
        assert (await s.vol.heal("/x/y/z")).clean
        assert (s.tree("c")["/x/y/z"], s.tree("c")["/f"]) == (b"new", b"old")


async def test_full_disk_fails_the_file_and_names_the_replica():
    async with strict_volume() as s:
        await make_c_stale(s)
        s.refuse("c", "writev", errno.ENOSPC)
        report = await s.vol.heal()
        assert paths(report.failed) == {"/f", "/x/y/z"}
        assert {item.errors for item in report.failed} == {(("c", errno.ENOSPC),)}
        s.links["c"].watch(None)
        assert (await s.vol.heal()).clean
        await s.assert_converged()


async def test_rate_limits_heal_and_status_shows_progress():
    async with strict_volume() as s, anyio.create_task_group() as tasks:
        await s.cut("c")
        for number in range(10):
            await s.vol.write_bytes(f"/{number}", b"x" * 100_000)
        await s.cut("")
        tasks.start_soon(lambda: s.vol.heal(rate=100_000))
        await anyio.sleep(4.5)
        health = await s.vol.health()
        assert (health.verdict, health.progress.done, health.progress.total) == ("healing", 6, 11)


async def test_directories_are_healed_first_and_files_concurrently(monkeypatch):
    heal, started = Recovery.heal, {}

    async def slow_heal(self, gfid, *args, **options):
        started[gfid] = anyio.current_time()
        await anyio.sleep(1)
        return await heal(self, gfid, *args, **options)

    async with strict_volume() as s:
        await make_c_stale(s)
        monkeypatch.setattr(Recovery, "heal", slow_heal)
        times = {str(item.path): started[item.gfid] for item in (await s.vol.heal()).healed}
        assert max(times["/"], times["/x"], times["/x/y"]) < times["/f"] == times["/x/y/z"]


async def test_status_and_background_heal_leave_live_eager_lock_alone():
    async with shared_mirror(strict_writes=True, self_heal_daemon=True, post_op_delay=20) as shared:
        writer, other = shared.clients
        async with await writer.vol.open("/f", "wb") as file:
            await file.write(b"data")
            await file.flush()
            dirty = await other.top.healer.marked()
            other.top.healer.wake()
            await other.top.healer.rest()
            assert (await other.vol.health()).verdict == "healthy"
            assert dirty
            assert all(map(writer.top.eager_locks.is_open, dirty))


@pytest.mark.slow
async def test_keeper_recovers_and_sweeps_after_lost_client():
    async with shared_mirror(strict_writes=True, self_heal_daemon=True) as shared:
        lost, keeper = shared.clients
        await lost.vol.write_bytes("/f", b"data")
        await lost.vol.unlink("/f")
        await lost.cut("abc")
        tree = (await keeper.vol.health()).tree
        assert (tree.unfinished, tree.parked) == (1, 1)
        with anyio.move_on_after(15):
            await find(keeper.top, SelfHealing).watch()
        health = await keeper.vol.health()
        assert (health.verdict, health.tree.parked) == ("healthy", 0)


async def test_parked_objects_are_counted_but_healthy():
    async with strict_volume() as s:
        await populate(s.vol)
        await change(s.vol)
        health = await s.vol.health()
        assert (health.verdict, health.as_json()["parked"]) == ("healthy", 2)
        assert type(health).from_json(health.as_json()).tree.parked == 2
        assert "2 parked" in str(health)
        assert (await s.vol.heal()).clean
        await s.assert_converged()


@pytest.mark.slow
@pytest.mark.parametrize(("losers", "offline"), [("a", ""), ("ab", ""), ("abc", ""), ("a", "c"), ("ab", "c")])
async def test_bricks_are_trusted_again_after_power_loss(losers, offline):
    async with strict_volume() as s:
        await make_c_stale(s)
        await s.vol.heal()
        await s.vol.write_bytes("/unsynced", b"data")
        await s.cut(offline)
        for name in losers:
            s.bricks[name].crash("synced")
        for name in losers:
            s.bricks[name].restart()
        await anyio.sleep(1)
        assert "suspect" in await s.codes()
        assert not (await s.vol.heal()).failed
        assert "suspect" not in await s.codes()
        await s.cut("")
        assert (await s.vol.heal()).clean
        await s.assert_converged()
        assert await s.vol.read_bytes("/x/y/z") == b"new"


async def test_eject_is_refused_while_replica_is_needed():
    async with strict_volume() as s:
        members = find(s.afr, Membership)
        await make_c_stale(s)
        await members.prepare_eject("a")
        await s.cut("c")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
            await members.prepare_eject("a")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["outages", "power loss"])
async def test_outer_mirror_never_applies_its_rules_to_a_strict_one(fault, monkeypatch):
    inspect, inspected = HealContext.inspect, set()

    def spy(self, *args, **options):
        inspected.add(self.afr.name)
        return inspect(self, *args, **options)

    monkeypatch.setattr(HealContext, "inspect", spy)
    async with strict_volume(above=lambda afr: blame_mirror("outer", [afr, Memory("d")], self_heal_daemon=False)) as s:
        await populate(s.vol)
        for name in "abc" if fault == "outages" else [""]:
            await s.cut(name)
            await write_in_place(s.vol, "/f", b"newer")
        await s.cut("")
        for brick in s.bricks.values() if fault == "power loss" else ():
            brick.crash("synced")
            brick.restart()
        await s.vol.graph.top.heal(full=True)
        assert (await s.vol.heal(verify=True)).clean
        await s.assert_converged()
        assert (s.tree("c")["/f"], inspected) == (b"newer", {"outer"})


async def test_three_of_five_replicas_heal_from_one():
    async with strict_volume(new_stores("abcde")) as s:
        await populate(s.vol)
        await s.cut("de")
        await change(s.vol)
        await s.cut("ab")
        assert not (await s.vol.heal()).failed
        assert s.tree("d") == s.tree("e") == s.tree("a")


async def test_short_lived_client_postpones_large_files(monkeypatch):
    monkeypatch.setattr(healer, "QUICK_BYTES_MAX", 10_000)
    async with strict_volume(self_heal_daemon=True) as s:
        await s.vol.write_bytes("/f", b"old")
        await s.cut("c")
        await write_in_place(s.vol, "/f", b"x" * 20_000)
        await s.cut("a")
        await anyio.sleep(10)
        assert s.tree("c")["/f"] == b"old"
        await anyio.sleep(120)
        assert s.tree("c") == s.tree("b")


async def test_slow_scheduled_scrub_does_not_delay_a_heal():
    async with strict_volume(self_heal_daemon=True) as s:
        await populate(s.vol)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(find(s.afr, SelfHealing).heal, HealRequest(verify=True, background=True, rate=100))
            await s.cut("c")
            await change(s.vol)
            await s.cut("")
            await anyio.sleep(1)
            assert s.tree("c") == s.tree("a")
            assert (await s.vol.health()).progress
        await s.assert_converged()


@pytest.mark.parametrize("is_order_equal", [True, False])
async def test_one_sweep_destroys_more_than_it_lists_at_a_time(is_order_equal, monkeypatch):
    monkeypatch.setattr(sweep, "LISTED_MAX", 4)
    monkeypatch.setattr(sweep, "entries_of", partial(entries_of, page_bytes=1))
    async with strict_volume() as s:
        names = [b"%d" % number for number in range(20)]
        for name in names:
            await s.vol.write_bytes(b"/" + name, b"")
        for replica, brick in s.bricks.items():
            for name in names if is_order_equal or replica != "c" else reversed(names):
                await brick.unlink(STRICT, Loc(parent=ROOT_GFID, name=name))
        assert await s.afr.healer.sweeper.sweep() == len(names)
        assert not await s.afr.healer.sweeper.parked()
