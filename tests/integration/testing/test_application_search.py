"""`check_application` aims its faults by the application's calls, stays within its budget, and reports briefly."""

import asyncio
import re
import sys
from contextlib import suppress
from functools import partial

import pytest

from tests.proofs.applications import races, supervise
from tests.support.cases import nightly
from volgraph.testing import CheckFailed, WorkerKilled, check_application
from volgraph.testing.simulation import application

ONE_SERVER = {"factory": lambda disks: disks[0], "copies": 1}
"""A run on it costs a fraction of one on a mirror."""


def failure_of(scenario, **options):
    with pytest.raises(CheckFailed) as caught:
        check_application(scenario, **options)
    return caught.value


def stack_for(race):
    return {} if race is races.read_then_put else ONE_SERVER  # `if_version` needs a mirror


def test_commit_is_hit_on_a_stack_that_does_not_use_all_servers():
    async def scenario(cluster):
        (volume,) = cluster.volumes
        await volume.put("/a", b"1")
        async with cluster.faults():
            try:
                await volume.rename("/a", "/b")
                return
            except OSError:
                pass
        assert not await volume.exists("/b")

    failure = failure_of(scenario, factory=lambda disks: disks[0], copies=3, clients=1)
    assert "@rename:1" in failure.replay


# --- holds ---


@pytest.mark.parametrize("race", races.RACES)
def test_narrow_race_is_found_and_replayed(race):
    scenario = partial(race, is_correct=False)
    failure = failure_of(scenario, faults=["hold"], **stack_for(race))
    assert re.fullmatch(r"seed \d+(; \w+@call:\d+ hold [15]s){1,2}", failure.replay)
    assert failure_of(scenario, replay=failure.replay, **stack_for(race)).report == failure.report


@pytest.mark.parametrize("on_mirror", [False, nightly(True)])
@pytest.mark.parametrize("race", races.RACES)
def test_correct_version_passes_its_holds(race, on_mirror):
    options = {} if on_mirror else {"examples": 4, **stack_for(race)}
    stats = check_application(partial(race, is_correct=True), faults=["hold"], **options)
    assert stats.faults["hold"]


def test_hold_ends_when_another_client_polls_for_it():
    async def scenario(cluster):
        one, two = cluster.volumes

        async def wait():
            while not await two.exists("/d"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        async with cluster.faults(), asyncio.timeout(5):
            await asyncio.gather(one.mkdir("/d"), wait())

    assert check_application(scenario, replay="one@call:1 hold 100s", **ONE_SERVER).calls > application.POLLS_MAX


def test_held_worker_can_be_killed():
    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            with suppress(WorkerKilled):
                await cluster.worker(lambda vol: vol.mkdir("/d"), one)
        assert not await two.exists("/d")

    stats = check_application(scenario, replay="one@call:1 hold 5s; one@call:1 kill", **ONE_SERVER)
    assert stats.faults == {"hold": 1, "kill": 1}


def test_clients_that_only_share_reads_are_not_held():
    async def client(vol, path):
        await vol.exists("/shared")
        await vol.mkdir(path)

    async def scenario(cluster):
        async with cluster.faults():
            await asyncio.gather(*map(client, cluster.volumes, ("/a", "/b"), strict=True))

    with pytest.raises(ValueError, match="share a path"):
        check_application(scenario, faults=["hold"], **ONE_SERVER)


# --- kills and the budget ---


def make_directories(count, reached):
    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            with suppress(WorkerKilled):
                await cluster.worker(lambda vol: [vol.mkdir(f"/{number}") for number in range(count)], one)
        reached.add(len(await two.listdir("/")))

    return scenario


def test_default_search_grows_with_the_application_and_kills_at_every_moment(capsys):
    runs = []
    for count in (1, 4):
        stats = check_application(make_directories(count, reached := set()), faults=["kill"], **ONE_SERVER)
        assert (reached, stats.left_out) == (set(range(count + 1)), {})
        runs.append(stats.runs)
    assert runs[1] - runs[0] == 2 * 3, "before and after each further change"
    assert not capsys.readouterr().out


def test_pass_reports_what_exceeded_the_budget(monkeypatch, capsys):
    monkeypatch.setattr(application, "RUNS_MIN", 2)
    monkeypatch.setattr(application, "REQUESTS_MAX", 1)
    stats = check_application(make_directories(4, set()), faults=["kill"], **ONE_SERVER)
    assert stats.runs == 2
    assert f"{stats.left_out['kills']} kills" in capsys.readouterr().out


def test_passing_replay_has_a_timeline_and_counts_the_calls_in_the_block():
    def work(vol):
        list(vol.scandir("/"))
        with vol.open("/x", "wb") as file:
            file.write(b"x")

    async def scenario(cluster):
        one, _ = cluster.volumes
        await one.mkdir("/before")
        async with cluster.faults():
            with suppress(FileNotFoundError):
                await one.stat("/absent")
            await cluster.worker(work, one)

    def replay(number):
        return check_application(scenario, replay=f"seed 1; one@call:{number} hold 1s", **ONE_SERVER)

    results = [replay(number) for number in range(1, 6)]
    held = [re.search(r"is held before (?:/x: )?(\w+)", each.timeline)[1] for each in results]
    assert held == ["stat", "open", "write", "close", "exit"]
    assert str(results[0]) == "1 run passed, with 1 fault; 1 of 7 calls raised an error"


def test_code_that_only_runs_after_a_kill_is_killed_too():
    def work(vol):
        if vol.exists("/started"):
            vol.rmdir("/data")
            vol.mkdir("/data")
        else:
            vol.mkdir("/started")

    async def scenario(cluster):
        one, two = cluster.volumes
        await one.mkdir("/data")
        async with cluster.faults():
            with suppress(FileNotFoundError):
                await supervise(cluster, work, one)
        assert await two.exists("/data")

    assert failure_of(scenario, faults=["kill"], **ONE_SERVER).replay.count("kill") == 2


# --- reports ---


def call_through_helper(call, *args):
    return call(*args)


def test_long_run_has_a_short_report_with_lines_and_marks():
    lines = []

    def work(vol):
        lines.append(sys._getframe().f_lineno + 1)
        call_through_helper(vol.write_bytes, "/draft", b"wrong")
        vol.rename("/draft", "/result")
        for number in range(40):
            vol.mkdir(f"/{number}")

    async def scenario(cluster):
        async with cluster.faults():
            await cluster.blocking(work, cluster.volumes[0])
        assert await cluster.volumes[1].read_bytes("/result") == b"right", "wrong result"

    failure = failure_of(scenario, replay="seed 1", **ONE_SERVER)
    rows = failure.report.splitlines()
    assert len(rows) < 25
    marked = re.findall(r"^>.* test_application_search.py:(\d+) +\w+ +(\w+)", failure.report, re.MULTILINE)
    assert [name for _, name in marked] == ["write_bytes", "rename", "read_bytes"]
    assert int(marked[0][0]) == lines[0]
    assert failure.__cause__.__notes__[-1].count("mkdir") == 40


def test_row_of_a_file_system_has_the_line_of_the_application():
    async def scenario(cluster):
        async with cluster.faults():
            await cluster.blocking(lambda vol: cluster.filesystem(vol).find("/"), cluster.volumes[0])

    timeline = check_application(scenario, replay="seed 1", **ONE_SERVER).timeline
    assert f"test_application_search.py:{scenario.__code__.co_firstlineno + 2} " in timeline


def test_lost_race_has_a_known_outcome_and_only_ellipsis_is_shown_as_dots():
    async def scenario(cluster):
        one, two = cluster.volumes
        await one.put("/x", iter([bytes(100)]), if_version=...)
        async with cluster.faults():
            await asyncio.gather(one.rename("/x", "/a"), two.rename("/x", "/b"), return_exceptions=True)

    timeline = check_application(scenario, replay="seed 1").timeline
    assert "put('/x', <list_iterator>, if_version=...)" in timeline
    assert timeline.count("...") == 1
    assert "-> ENOENT\n" in timeline
