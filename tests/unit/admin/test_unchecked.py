"""A failed query is retried once. What is still unknown is reported, and stops whatever depends on it."""

import errno
import itertools

import anyio
import attrs
import pytest

import volgraph
from tests.support.cluster.failed_queries import Bricks, Ejectable, follower, mirror_of_two, pool
from tests.support.status import findings
from volgraph import Translator
from volgraph.daemon.events import HealReporter
from volgraph.daemon.standby import StatusEvents
from volgraph.daemon.web import OVERDUE_SECONDS, SHARE, GraphSource, metrics
from volgraph.graph import ROOT_GFID, ChildUp, Graph, fail
from volgraph.graph.admin import Diagnosable, Healable, MemberInfo, Membership, Remaining
from volgraph.graph.healing import HealItem, HealReport
from volgraph.graph.status import SpecWords
from volgraph.testing import simulated
from volgraph.translators import Follow, Memory, Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

SPEC = SpecWords("m.vol")
HANG_SECONDS = 100


@attrs.define(eq=False)
class Pair(Translator, Diagnosable, Healable, Membership):
    """A mirror that uses only its first child. Each query named in `failures` fails that many times."""

    children_allowed = (2, 2)

    failures: dict = attrs.field(factory=dict)
    hangs: str = ""
    items: list = attrs.field(factory=list)
    changes: list = attrs.field(factory=list)

    def notify(self, event):
        if event.rises:
            self.rise(ChildUp(self))
        else:
            super().notify(event)

    def relay(self, fop, *args, **keywords):
        return getattr(self.children[0], fop.__name__)(*args, **keywords)

    async def _query(self, name, result=None):
        if self.hangs == name:
            await anyio.sleep(HANG_SECONDS)
        if self.failures.get(name):
            self.failures[name] -= 1
            raise fail(errno.EIO)
        return result

    def diagnose(self):
        return ()

    async def investigate(self):
        return await self._query("investigate", ())

    async def pending(self):
        return await self._query("pending", HealReport(pending=list(self.items)))

    async def heal(self, request):
        return HealReport()

    async def history(self):
        return await self._query("history", await Healable.history(self))

    async def conflict_copies(self):
        return await self._query("conflict_copies", 0)

    def members(self):
        return [MemberInfo(child.name, True) for child in self.children]

    async def known_members(self):
        return ["a", "b"]

    async def prepare_eject(self, name):
        await self._query("eject")

    async def check_accept(self, name):
        await self._query("accept")

    async def remaining_without(self, name):
        return await self._query("forget", Remaining())

    async def accept_member(self, name, join):
        self.changes.append("accept")
        return HealReport()

    async def forget_member(self, name):
        self.changes.append("forget")


def pair():
    return Pair("pair", [Memory("a"), Memory("b")])


# --- status -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("query", ["investigate", "pending", "history", "conflict_copies"])
async def test_query_that_fails_twice_degrades_the_volume(query):
    async with volgraph.open(top := pair()) as vol:
        top.failures[query] = 1
        assert (await vol.health()).verdict == "healthy"
        top.failures[query] = 2
        health = await vol.health()
    assert (health.verdict, findings(health), health.replicas.good) == ("degraded", [("unchecked", "pair")], None)


@pytest.mark.parametrize("query", ["investigate", "history"])
async def test_query_that_hangs_degrades_the_volume(query):
    async with volgraph.open(top := pair()) as vol:
        top.hangs = query
        health = await vol.health()
    assert (health.verdict, findings(health)) == ("degraded", [("unchecked", "pair")])


async def test_failed_or_late_investigation_keeps_a_heal_incomplete():
    async with volgraph.open(top := pair()) as vol:
        top.failures["investigate"] = 2
        assert [each.code for each in await vol.admin.needs_decision()] == ["unchecked"]
        top.hangs = "investigate"
        assert [each.code for each in await vol.admin.needs_decision()] == ["unchecked"]


@pytest.mark.parametrize("fop", ["lookup", "statfs"])
async def test_brick_that_fails_its_probe_degrades_the_volume(fop, monkeypatch):
    async def failing(call, loc):
        raise fail(errno.EIO)

    async with volgraph.open(top := pair()) as vol:
        monkeypatch.setattr(top.children[1], fop, failing)
        health = await vol.health()
    assert (health.verdict, findings(health), health.replicas.good) == ("degraded", [("unchecked", "b")], None)


async def test_pending_lists_a_mirror_that_cannot_be_queried_as_failed():
    async with volgraph.open(top := pair()) as vol:
        await vol.mkdir("/d")
        top.failures["pending"] = 1
        assert (await vol.pending("/d")).clean
        top.failures["pending"] = 2
        assert len((await vol.pending("/d")).failed) == 1


async def test_unlistable_directory_fails_a_heal_of_its_subtree():
    bricks = Bricks(mirror_of_two)
    async with bricks.opened() as vol:
        await vol.mkdir("/d")
        bricks.fails = lambda query: query.fop == "opendir" and query.subject != ROOT_GFID
        assert {item.path for item in (await vol.heal("/d")).failed} == {b"/d"}
        assert await vol.admin.latest_change() is None


async def test_path_that_cannot_be_looked_up_is_not_reported_as_missing():
    bricks = Bricks(mirror_of_two)
    async with bricks.opened() as vol:
        await vol.write_bytes("/f", b"data")
        bricks.fails = lambda query: query.fop == "lookup" and query.subject != ROOT_GFID
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            await vol.pending("/f")


# --- guards -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["accept", "forget"])
async def test_membership_change_is_refused_if_its_check_fails_twice(command):
    async with volgraph.open(top := pair()) as vol:
        change = getattr(vol.admin, command)
        top.failures[command] = 2
        with pytest.raises(OSError, check=lambda error: "--anyway" in error.remedies[-1].argv):
            await change("b", anyway=False)
        assert not top.changes
        top.failures[command] = 1
        await change("b", anyway=False)
        assert top.changes == [command]


async def test_forget_anyway_reports_unchecked_replicas_as_incomplete():
    async with volgraph.open(top := pair()) as vol:
        top.failures["forget"] = 2
        assert (await vol.admin.forget("b", anyway=True)).incomplete == {"a": []}
        assert top.changes == ["forget"]


@pytest.mark.linux  # reads the mount table
async def test_eject_is_refused_if_its_check_fails_twice():
    async with Graph(top := Pair("pair", [Memory("a"), Ejectable("b")])) as graph:
        admin = volgraph.Volume(graph).admin
        top.failures["eject"] = 2
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO and bool(error.remedies)):
            await admin.eject("b")
        top.failures["eject"] = 1
        await admin.eject("b")


# --- monitoring -------------------------------------------------------------------------------------------------------


async def test_status_page_is_not_healthy_before_its_first_check_or_long_after_its_last():
    async with Graph(top := pair(), simulated(1)) as graph:
        source = GraphSource(graph, SPEC, HealReporter(graph, SPEC, {}))
        top.hangs = "pending"
        assert (await source.health()).verdict == "degraded"
        top.hangs = ""
        await anyio.sleep(HANG_SECONDS)
        assert (await source.health()).verdict == "healthy"
        top.hangs = "pending"
        await anyio.sleep(SHARE * HANG_SECONDS)
        assert (await source.health()).verdict == "healthy", "a slow check does not raise an alarm"
        await anyio.sleep(OVERDUE_SECONDS)
        assert (await source.health()).verdict == "degraded"


async def test_uncounted_backlog_gives_neither_zero_metrics_nor_a_healed_event(caplog):
    caplog.set_level("INFO", "volgraph")
    async with volgraph.open(top := pair()) as vol:
        events = StatusEvents(SPEC, HealReporter(vol.graph, SPEC, {}), anyio.current_time)
        top.items = [HealItem(ROOT_GFID, ("b",))]
        events.update((await vol.health()).tree)
        top.failures["pending"] = 2
        health = await vol.health()
        events.update(health.tree)
    assert not [record for record in caplog.records if hasattr(record, "facts")]
    assert not [name for name in ("misses", "conflicts", "good_replicas") if f"volgraph_{name}" in metrics(health)]


# --- pools ------------------------------------------------------------------------------------------------------------


async def test_disk_of_another_pool_is_not_accepted_when_a_query_fails():
    def pools(bricks):
        first = Unify("first", bricks.link_each(["d1", "d2"]), namespace=bricks.link("n1"))
        second = Unify("second", bricks.link_each(["d3", "d4"]), namespace=bricks.link("n2"))
        return Unify("top", [first, second], namespace=bricks.link("names"))

    bricks = Bricks(pools)
    async with bricks.without() as vol:
        await vol.mkdir("/d")
    bricks.stores.update(d1=bricks.stores["d3"], d3=bricks.stores["d1"])
    async with bricks.opened() as vol:
        for failing in range(4):
            numbers = itertools.count()
            bricks.fails = lambda query: query.brick == "d1" and next(numbers) == failing  # noqa: B023
            with pytest.raises(OSError):
                await vol.admin.accept("d1")


async def test_new_disk_that_cannot_be_listed_awaits_adoption():
    def grown(bricks):
        return Unify("pool", bricks.link_each(["d1", "d2", "d3"]), namespace=bricks.link("names"))

    bricks = Bricks(pool)
    async with bricks.without() as vol:
        await vol.write_bytes("/f", b"data")
    async with volgraph.open(Memory("d3", store=bricks.stores["d3"])) as vol:
        await vol.write_bytes("/own", b"data")
    bricks.stack, bricks.fails = grown, lambda query: (query.brick, query.fop) == ("d3", "readdirp")
    async with bricks.opened() as vol:
        assert ("adoption-unfinished", "pool") in findings(await vol.health())


# --- off-site copies --------------------------------------------------------------------------------------------------


async def test_unreadable_summary_is_not_overwritten():
    """Without it, an emptied target would be filled without the operator's consent."""
    bricks = Bricks(follower)
    async with bricks.without() as vol:
        await vol.write_bytes("/f", b"data")
        await vol.heal()
    del bricks.stores["target"]
    async with bricks.opened() as vol:
        bricks.fails = lambda query: query.fop == "getxattr"
        assert (await vol.heal()).failed
        bricks.fails = None
        assert (await vol.heal()).failed
        assert ("emptied", "offsite") in findings(await vol.health())


async def test_directory_that_cannot_be_scanned_degrades_the_volume():
    bricks = Bricks(follower)
    async with bricks.without() as vol:
        await vol.mkdir("/d")
        await vol.heal()
    bricks.fails = lambda query: query.fop == "opendir" and query.subject != ROOT_GFID
    async with bricks.opened() as vol:
        health = await vol.health()
    assert (health.verdict, findings(health)) == ("degraded", [("unchecked", "offsite")])


async def test_deletions_wait_while_the_mirror_below_is_unchecked():
    mirror = pair()
    async with volgraph.open(
        Follow("offsite", [mirror], target=Memory("target"), delay=1e6), seams=simulated(1)
    ) as vol:
        await vol.write_bytes("/f", b"data")
        await vol.heal()
        await vol.unlink("/f")
        mirror.failures["pending"] = 10**6
        assert [item.path for item in (await vol.heal()).pending] == [b"/f"]
        mirror.failures.clear()
        assert (await vol.heal()).clean
