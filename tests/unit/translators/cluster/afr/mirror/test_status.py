"""The problems that afr reports about its replicas, and the order and conditions of their remedies."""

import copy

import pytest

from tests.support.cluster.bench import Bench, afr_of
from tests.support.cluster.identity_bench import accept_and_heal, blank_stores, mirror_of_stores, populated_stores
from volgraph.graph.admin import Diagnosable, find
from volgraph.graph.status import SPEC, Code, Impact, Problem
from volgraph.graph.status.diagnosis import diagnose
from volgraph.translators.cluster.afr.mirror.members import Reject
from volgraph.translators.cluster.afr.mirror.status import FACTS, RESURRECTS
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def known(bench: Bench) -> dict[tuple[str, str], Problem]:
    return {(problem.node, problem.code): problem for problem in diagnose(bench.top)}


async def investigated(bench: Bench) -> dict[tuple[str, str], Problem]:
    source = find(bench.top, Diagnosable)
    assert source is not None
    return {(problem.node, problem.code): problem for problem in await source.investigate()}


def commands(problem: Problem) -> list[str]:
    assert all(SPEC in remedy.argv for remedy in problem.remedies if remedy.argv)
    return [" ".join(word for word in remedy.argv[1:] if word != SPEC) for remedy in problem.remedies if remedy.argv]


def test_every_rejection_reason_has_a_message() -> None:
    assert FACTS.keys() == set(Reject) - {Reject.INCOMPLETE}


async def test_healthy_mirror_reports_no_problems() -> None:
    async with mirror_of_stores(await populated_stores(2)) as bench:
        assert known(bench) == await investigated(bench) == {}


async def test_mounting_is_suggested_before_accepting_a_blank_replica() -> None:
    async with mirror_of_stores([(await populated_stores(2))[0], MemoryStore()]) as bench:
        (blank,) = known(bench).values()
        assert (blank.node, blank.code, blank.impact) == ("b1", Code.BLANK, Impact.QUARANTINED)
        assert commands(blank) == ["heal", "accept b1"]
        assert (await investigated(bench)).keys() == {("b1", Code.MAY_BE_NEWER)}


async def test_accept_is_not_suggested_while_source_is_offline() -> None:
    async with mirror_of_stores([(await populated_stores(2))[0], MemoryStore()]) as bench:
        bench.links[0].go_down()
        problems = known(bench)
        assert problems["mirror", "no-quorum"].impact is Impact.OFFLINE
        assert commands(problems["b1", Code.BLANK]) == ["status"]
        assert problems["b1", Code.BLANK].remedies[0].urgent


async def test_reconnecting_the_source_is_suggested_before_forgetting_it() -> None:
    async with mirror_of_stores([(await populated_stores(2))[0], MemoryStore()]) as bench:
        await afr_of(bench).accept("b1")
        assert commands((await investigated(bench))["mirror", "resyncing"]) == ["heal"]
        bench.links[0].go_down()
        incomplete = known(bench)["b1", Reject.INCOMPLETE]
        assert commands(incomplete) == ["heal", "forget b0"]
        assert [remedy.urgent for remedy in incomplete.remedies] == [True, False, False]


@pytest.mark.parametrize("reason", [Reject.ROLLED_BACK, Reject.SUPERSEDED, Reject.REMOVED])
async def test_accept_hint_for_older_disk_warns_of_resurrected_files(reason: Reject) -> None:
    first, second = await populated_stores(2)
    old = copy.deepcopy(second)
    new = MemoryStore() if reason is Reject.SUPERSEDED else second
    async with mirror_of_stores([first, new], offline=[1] if reason is Reject.REMOVED else []) as bench:
        if reason is Reject.SUPERSEDED:
            await accept_and_heal(bench, "b1")
        await bench.write("f", b"later")
        if reason is Reject.REMOVED:
            await afr_of(bench).take_out("b1")
    async with mirror_of_stores([first, old]) as bench:
        problem = known(bench)["b1", reason]
        assert commands(problem) == ["accept b1"]
        assert RESURRECTS in problem.remedies[-1].purpose


async def test_hint_for_unrelated_disks_joins_the_one_with_fewer_files() -> None:
    small, large = (await populated_stores(2))[0], await populated_stores(2)
    async with mirror_of_stores(large) as bench:
        await bench.write("more", b"x")
    async with mirror_of_stores([small, large[1]]) as bench:
        assert known(bench).keys() == {("b0", Reject.FOREIGN), ("b1", Reject.FOREIGN), ("mirror", "no-quorum")}
        assert commands((await investigated(bench))["mirror", "mismatched-disks"]) == ["accept --join b0"]


async def test_hint_for_outdated_replica_names_required_peer() -> None:
    async with mirror_of_stores(await populated_stores(2), self_heal_daemon=True) as bench:
        bench.links[1].go_down()
        await bench.write("f", b"x")
        bench.links[0].go_down()
        bench.links[1].come_up()
        assert commands(known(bench)["b1", "outdated"]) == ["status", "forget b0"]


async def test_offline_replica_is_reported_possibly_newer_until_next_write() -> None:
    async with mirror_of_stores(await populated_stores(2), offline=[1]) as bench:
        assert (await investigated(bench)).keys() == {("b1", Code.MAY_BE_NEWER)}
        await bench.write("f", b"x")
        assert await investigated(bench) == {}


async def test_replica_omitted_from_spec_is_reported() -> None:
    async with mirror_of_stores((await populated_stores(2))[:1]) as bench:
        assert commands(known(bench)["b1", Code.LEFT_OUT]) == ["forget b1"]


async def test_new_mirror_with_offline_replica_reports_uninitialized() -> None:
    async with mirror_of_stores(blank_stores(2), offline=[1]) as bench:
        assert known(bench).keys() == {("mirror", "uninitialized")}
