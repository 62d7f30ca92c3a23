"""`check_application` injects the faults that it names, shrinks and replays failures, and explains misuse."""

import asyncio
import errno
import random
import re
from contextlib import suppress
from itertools import count

import anyio
import pytest
from hypothesis import Phase, given, settings

from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.testing import CheckFailed, check_application, fault_schedules
from volgraph.testing.simulation.schedule import KINDS, FaultSpace


def failure_of(scenario, **options):
    with pytest.raises(CheckFailed) as caught:
        check_application(scenario, **options)
    return caught.value


def under_faults(client):
    async def scenario(cluster):
        async with cluster.faults():
            await client(cluster.volumes[0])

    return scenario


async def unsynced_write(cluster):
    vol, saved = cluster.volumes[0], False
    async with cluster.faults():
        with suppress(OSError):
            saved = await vol.write_bytes("/x", random.randbytes(4))
    assert not saved or await vol.exists("/x"), "the file was lost"


def test_failure_shrinks_to_one_fault_and_replays_with_the_same_timeline():
    failure = failure_of(unsynced_write)
    assert re.fullmatch(r"seed \d+; one@\d+ power [abc]{2,3} 1s", failure.replay)
    assert re.search(r"the file was lost.*write_bytes\('/x'.*power loss.*exists\('/x'\) -> False", failure.report, re.S)
    assert failure_of(unsynced_write, replay=failure.replay).report == failure.report


def test_only_the_chosen_faults_strike_and_a_crash_keeps_unsynced_data():
    stats = check_application(unsynced_write, faults=["crash", "reset"], examples=8)
    assert (stats.runs, set(stats.faults)) == (8, {"crash", "reset"})


def test_power_loss_also_strikes_crashed_servers_after_the_last_call():
    async def scenario(cluster):
        await cluster.volumes[0].mkdir("/d")
        await unsynced_write(cluster)
        assert not await cluster.volumes[1].exists("/d")

    assert check_application(scenario, replay="one@1 crash abc 100s; one@9999 power abc 1s").faults.total() == 2


def test_faults_strike_inside_the_calls_of_a_mostly_idle_client():
    async def client(vol):
        await asyncio.sleep(30)
        with suppress(OSError):
            await vol.mkdir("/d")
        await asyncio.sleep(30)

    assert check_application(under_faults(client), faults="crash", examples=10).errors["ENOTCONN"] >= 4


@pytest.mark.parametrize(
    ("schedule", "available"),
    [
        ("one@1 crash a 20s", [True, True]),
        ("one@1 crash ab 1s", [True, True]),
        ("one@1 crash ab 100s", [False, False]),
        ("one@1 crash ab 1s; one@1 power ab 100s", [False, False]),
        ("one@1 reset abc", [True, True]),
        ("one@1 partition ab 1s", [True, True]),
        ("one@1 partition ab 1s; one@1 partition abc 100s", [False, True]),
    ],
)
def test_fault_affects_its_hosts_until_it_or_the_block_ends(schedule, available):
    async def can_list(vol):
        with suppress(OSError):
            return await vol.listdir("/") == []
        return False

    async def scenario(cluster):
        async with cluster.faults():
            await can_list(cluster.volumes[0])
            await asyncio.sleep(10)
            assert [await can_list(vol) for vol in cluster.volumes] == available
        assert [await can_list(vol) for vol in cluster.volumes] == [True, True]

    assert check_application(scenario, replay=schedule).faults.total() == schedule.count("@")


def test_scenario_can_handle_an_error_outside_the_block():
    async def scenario(cluster):
        with pytest.raises(OSError):
            async with cluster.faults():
                await cluster.volumes[0].mkdir("/d")
        await cluster.volumes[0].mkdir("/e")

    assert check_application(scenario, replay="one@1 crash abc 100s").errors == {"ENOTCONN": 1}


def test_faults_end_when_a_deadline_cancels_the_block():
    async def scenario(cluster):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1), cluster.faults():
                await cluster.volumes[0].mkdir("/d")
        await cluster.volumes[0].mkdir("/e")

    assert check_application(scenario, replay="one@1 partition abc 100s").faults.total() == 1


def test_report_of_lost_data_has_no_log_and_no_hint_to_catch_the_error(caplog):
    async def scenario(cluster):
        await under_faults(lambda vol: vol.mkdir("/d"))(cluster)
        await cluster.volumes[0].stat("/d")

    assert "hint" not in failure_of(scenario).report
    assert not caplog.records


def test_check_that_covers_nothing_warns():
    async def mistyped(vol):
        with suppress(OSError):
            await vol.mkdir("/missing/d")

    with pytest.warns(UserWarning, match="even without faults"):
        check_application(under_faults(mistyped), examples=1)
    with pytest.warns(UserWarning, match="no fault"):
        check_application(unsynced_write, replay="one@9000 reset a")


def test_each_client_gets_a_volume_over_the_given_stack():
    async def scenario(cluster):
        assert all(isinstance(vol, Volume) for vol in cluster.volumes)
        assert [(vol.graph.top.name, len(vol.graph.top.children)) for vol in cluster.volumes] == [("pair", 2)] * 3
        await unsynced_write(cluster)

    assert (
        check_application(scenario, lambda disks: blame_mirror("pair", disks), copies=2, clients=3, examples=1).runs
        == 1
    )


def test_timeline_lists_only_the_calls_of_the_application():
    async def client(vol):
        await vol.write_text("/x", "a")
        async with vol.open("/x", "r+b") as file, file.lock():
            await file.read()

    assert re.findall(r"  one +(.*)", check_application(under_faults(client), examples=1).timeline) == [
        "write_text('/x', 'a') -> 1",
        "open('/x', 'r+b') -> ok",
        "/x: lock -> ok",
        "/x: read() -> b'a'",
        "/x: unlock -> ok",
        "/x: close() -> ok",
    ]


def test_timeline_distinguishes_an_unknown_outcome_from_a_refusal():
    async def client(vol):
        for _ in range(2):
            with suppress(OSError):
                await vol.write_text("/x", "a")

    stats = check_application(under_faults(client), lambda disks: disks[0], copies=1, replay="one@3 crash a 5s")
    assert re.findall(r"-> (.*)", stats.timeline) == ["ENOTCONN (outcome unknown)", "ENOTCONN"]


def test_error_in_a_task_group_is_the_cause_of_the_failure():
    async def client(vol):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(vol.mkdir("/d"))

    assert failure_of(under_faults(client), replay="one@1 crash abc 5s").__cause__.errno == errno.ENOTCONN


def test_pytest_fail_is_reported_with_a_timeline():
    assert "faults begin" in failure_of(under_faults(lambda vol: pytest.fail("wrong"))).report


def test_deadlock_is_reported_with_the_waiting_call():
    async def scenario(cluster):
        first, second = [vol.open("/x", "ab") for vol in cluster.volumes]
        async with cluster.faults(), first as one, second as two, one.lock(), two.lock():
            pass

    assert re.search(r"has not returned.*two +/x: lock -> no reply", failure_of(scenario, timeout=60).report, re.S)


def test_retry_loop_without_a_pause_is_reported():
    async def client(vol):
        while True:
            with suppress(OSError):
                return await vol.mkdir("/d")

    report = failure_of(under_faults(client), replay="one@1 crash abc 5s").report
    assert "never pauses" in report
    assert report.count("\n") < 25


def test_task_that_outlives_the_scenario_is_cancelled():
    tasks = []

    async def poll(vol):
        while True:
            with suppress(OSError):
                await vol.listdir("/")
            await anyio.sleep(5)

    async def client(vol):
        tasks.append(asyncio.create_task(poll(vol)))
        await vol.mkdir("/d")

    check_application(under_faults(client), examples=1)
    assert tasks[0].cancelled()


def test_state_kept_between_runs_is_reported():
    runs = count()

    async def client(vol):
        assert next(runs)

    assert "not deterministic" in failure_of(under_faults(client)).report


async def two_blocks(cluster):
    await unsynced_write(cluster)
    await unsynced_write(cluster)


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"scenario": None}, TypeError, "async function"),
        ({"scenario": lambda cluster: None}, TypeError, "must be async"),
        ({"scenario": lambda cluster: cluster.volumes[0].mkdir("/d")}, TypeError, "cluster.faults"),
        ({"scenario": two_blocks}, TypeError, "only once"),
        ({"scenario": under_faults(lambda vol: asyncio.sleep(0))}, ValueError, "nothing was tested"),
        ({"scenario": under_faults(lambda vol: asyncio.sleep(60))}, ValueError, "nothing was tested"),
        ({"factory": lambda disks: None}, TypeError, "translator"),
        ({"copies": 0}, ValueError, "copies=0"),
        ({"clients": 0}, ValueError, "clients=0"),
        ({"timeout": 0}, ValueError, "timeout=0"),
        ({"faults": ["fire"]}, ValueError, "partition"),
        ({"replay": "0 one put x"}, ValueError, "write a fault like"),
        ({"replay": "three@1 reset a"}, ValueError, "the clients are"),
        ({"replay": "one@1 fire a 1s"}, ValueError, "the faults are"),
        ({"replay": "one@1 reset d"}, ValueError, "the servers are"),
        ({"replay": "one@1 crash a"}, ValueError, "duration"),
        ({"replay": "one@call:1 hold"}, ValueError, "duration"),
        ({"replay": "one@call:1 hold a 1s"}, ValueError, "no servers"),
        ({"faults": ["hold"]}, ValueError, "share a path"),
    ],
)
def test_misuse_is_explained(arguments, error, message):
    with pytest.raises(error, match=message):
        check_application(**{"scenario": unsynced_write, **arguments})


@given(fault_schedules(copies=5, clients=3))
def test_generated_schedule_round_trips_through_its_text(text):
    assert str(FaultSpace(5, 3, KINDS).parse(text)) == text


def test_hypothesis_shrinks_a_schedule_and_reports_its_timeline():
    @settings(deadline=None, derandomize=True, database=None, phases=[Phase.generate, Phase.shrink])
    @given(fault_schedules(copies=1, clients=1, packets=20))
    def survives(schedule):
        check_application(unsynced_write, lambda disks: disks[0], copies=1, clients=1, replay=schedule)

    with pytest.raises(AssertionError, match="the file was lost") as caught:
        survives()
    assert re.search(r"power loss on a.*'seed 0; one@\d+ power a 1s'", "".join(caught.value.__notes__), re.S)


def test_search_inside_a_hypothesis_test_is_refused():
    @given(fault_schedules())
    def forgets_the_schedule(schedule):
        check_application(unsynced_write)

    with pytest.raises(TypeError, match="replay="):
        forgets_the_schedule()
