"""`SimCluster.worker`: a killed worker does nothing more, its locks end, and the scenario can start another."""

import asyncio
import re
import sys
import threading
import time
from contextlib import suppress
from functools import partial

import pytest

from volgraph import Volume
from volgraph.testing import CheckFailed, WorkerKilled, check_application
from volgraph.translators import Afr


@pytest.fixture(autouse=True)
def leaves_no_thread():
    yield
    assert [each for each in threading.enumerate() if each.name == "volgraph-blocking"] == []


def until_killed(function, check):
    async def scenario(cluster):
        async with cluster.faults():
            with pytest.raises(WorkerKilled):
                await cluster.worker(function, cluster.volumes[0])
            await asyncio.sleep(100)
        await check(cluster.volumes[0])

    return scenario


def blocking_worker(vol):
    try:
        with vol.open("/log", "wt") as file:
            file.write("buffered")
            vol.mkdir("/first")
            vol.mkdir("/second")
    finally:
        vol.mkdir("/finally")


async def async_worker(vol):
    async def heartbeat():
        while True:
            await asyncio.sleep(1)
            with suppress(OSError):
                await vol.write_text("/heartbeat", "alive")

    task = asyncio.create_task(heartbeat())
    try:
        async with vol.open("/log", "wb"):
            await vol.mkdir("/first")
            await vol.mkdir("/second")
    finally:
        await vol.mkdir("/finally")
        task.cancel()


@pytest.mark.parametrize("kind", ["kill", "vanish"])
@pytest.mark.parametrize("function", [blocking_worker, async_worker])
def test_nothing_of_a_killed_worker_reaches_the_volume(function, kind):
    async def check(vol):
        assert sorted(await vol.listdir("/")) == ["first", "log"]
        assert await vol.read_bytes("/log") == b""

    stats = check_application(until_killed(function, check), replay=f"one@call:3 {kind}")
    assert stats.faults == {kind: 1}
    assert re.search(r"mkdir\('/second'\) -> no reply\n.*worker of one is killed.*\n.*faults end", stats.timeline)


@pytest.mark.parametrize("function", [blocking_worker, async_worker])
def test_worker_can_die_at_any_packet(function):
    outcomes = set()

    async def scenario(cluster):
        async with cluster.faults():
            with suppress(WorkerKilled):
                await cluster.worker(function, cluster.volumes[0])
        outcomes.add(" ".join(sorted(await cluster.volumes[1].listdir("/"))))

    for packet in range(1, 220, 7):
        check_application(scenario, replay=f"seed {packet}; one@{packet} kill; one@999999 power a 1s")
    assert outcomes == {"", "log", "first log", "first log second", "finally first log second"}


def test_kill_inside_a_call_can_leave_its_change():
    async def check(vol):
        assert await vol.isdir("/first")

    stats = check_application(until_killed(blocking_worker, check), replay="one@mkdir:3 kill")
    assert "mkdir('/first') -> no reply" in stats.timeline


def test_killed_transaction_is_not_rolled_back():
    async def scenario(cluster):
        def replace(vol):
            fs = cluster.filesystem(vol)
            with fs.transaction:
                fs.rm("/old")
                fs.pipe("/new", b"new")

        async def check(vol):
            (name,) = await vol.listdir("/")
            assert name.endswith(".removed")

        await cluster.volumes[0].put("/old", b"old")
        await until_killed(replace, check)(cluster)

    check_application(scenario, replay="one@call:2 kill")


def hold_lock(vol):
    with vol.open("/lock", "ab") as file, file.lock():
        vol.exists("/")


def seconds_until_the_lock_is_free(replay):
    waits = []

    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            with pytest.raises(WorkerKilled):
                await cluster.worker(hold_lock, one)
            died = asyncio.get_running_loop().time()
            async with two.open("/lock", "ab") as file, file.lock():
                waits.append(asyncio.get_running_loop().time() - died)

    check_application(scenario, replay=replay)
    return waits[0]


def test_lock_ends_later_if_the_servers_are_not_notified():
    notified = seconds_until_the_lock_is_free("one@call:3 kill")
    silent = seconds_until_the_lock_is_free("one@call:3 vanish")
    assert notified < 1
    assert 50 < silent < 100


@pytest.mark.parametrize("factory", [None, lambda disks: Afr.recommended("m", disks, quorum_wait=300)])
def test_successor_gets_a_new_volume_once_there_is_a_quorum(factory):
    async def scenario(cluster):
        volumes, deaths = [], 0

        async def work(vol, path):
            volumes.append(vol)
            assert isinstance(vol, Volume)
            return await vol.write_bytes(path, b"abc")

        async with cluster.faults():
            while True:
                try:
                    assert await cluster.worker(work, cluster.volumes[0], "/x") == 3
                    break
                except WorkerKilled:
                    deaths += 1
        assert (deaths, len({*volumes, *cluster.volumes})) == (2, 5)
        with pytest.raises(OSError):
            await volumes[0].mkdir("/late")

    check_application(scenario, factory, replay="one@call:1 crash ab 20s; one@call:1 kill; one@call:2 vanish")


async def sleeps_in_cleanup(vol):
    try:
        await vol.mkdir("/d")
    finally:
        await asyncio.sleep(30)


async def retries_everything(vol):
    while True:
        try:
            return await vol.mkdir("/d")
        except BaseException:
            await asyncio.sleep(5)


async def has_a_slow_task(vol):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(sleeps_in_cleanup(vol))


@pytest.mark.parametrize("quorum_wait", [0, 300])
@pytest.mark.parametrize("function", [sleeps_in_cleanup, retries_everything, has_a_slow_task, blocking_worker])
def test_scenario_learns_of_a_death_immediately(function, quorum_wait):
    async def scenario(cluster):
        async with cluster.faults():
            began = time.monotonic()
            with pytest.raises(WorkerKilled):
                await cluster.worker(function, cluster.volumes[0])
            assert time.monotonic() - began < 0.1

    factory = partial(Afr.recommended, "m", quorum_wait=quorum_wait)
    assert not check_application(scenario, factory, replay="one@mkdir:1 vanish").errors


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_threads_of_a_dead_worker_end_at_their_next_call():
    threads, wake = [], threading.Event()

    def work(vol):
        def heartbeat():
            while wake.wait():
                with suppress(Exception):
                    vol.mkdir("/heartbeat")

        threads.append(threading.Thread(target=heartbeat, daemon=True))
        threads[0].start()
        vol.mkdir("/d")

    async def check(vol):
        wake.set()
        threads[0].join(10)
        assert not threads[0].is_alive()

    assert "heartbeat" not in check_application(until_killed(work, check), replay="one@call:1 kill").timeline


def test_async_worker_that_exits_takes_its_tasks_along():
    tasks = []

    async def poll(vol):
        while True:
            await asyncio.sleep(1)
            with suppress(OSError):
                await vol.listdir("/")

    async def work(vol):
        tasks.append(asyncio.create_task(poll(vol)))
        sys.exit(0)

    async def scenario(cluster):
        async with cluster.faults():
            assert await cluster.worker(work, cluster.volumes[0]) is None
        assert tasks[0].cancelled()

    assert check_application(scenario, replay="seed 1").calls == 0


def test_kill_spares_the_other_clients_and_the_volume_of_its_own_host():
    def slow(vol):
        vol.exists("/")
        time.sleep(5)
        return vol.exists("/")

    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults(), one.open("/lock", "ab") as file, file.lock():
            calls = cluster.worker(slow, one), cluster.worker(slow, two), cluster.blocking(slow, one)
            dead, *others = await asyncio.gather(*calls, return_exceptions=True)
            assert (type(dead), others) == (WorkerKilled, [True, True])
            await file.write(b"still locked")

    assert not check_application(scenario, replay="one@call:4 kill").errors


def test_async_worker_reads_the_virtual_time():
    async def work(vol):
        began = time.time()
        await asyncio.sleep(100)
        await vol.write_bytes("/x", b"")
        assert time.time() - began == pytest.approx(100, abs=1)
        assert time.time() == pytest.approx((await vol.stat("/x")).st_mtime, abs=1)

    async def scenario(cluster):
        async with cluster.faults():
            await cluster.worker(work, cluster.volumes[0])

    check_application(scenario, examples=1)


def test_worker_that_returns_writes_its_open_buffers():
    files = []

    def careless(vol):
        files.append(vol.open("/x", "wt"))
        files[0].write("buffered")

    async def scenario(cluster):
        async with cluster.faults():
            await cluster.worker(careless, cluster.volumes[0])
        assert await cluster.volumes[1].read_text("/x") == "buffered"

    check_application(scenario, examples=1)


def test_unhandled_death_gets_a_hint():
    async def scenario(cluster):
        async with cluster.faults():
            await cluster.worker(lambda vol: vol.mkdir("/d"), cluster.volumes[0])

    with pytest.raises(CheckFailed, match=r"(?s)WorkerKilled.*hint: .*catch testing.WorkerKilled") as caught:
        check_application(scenario, faults=["kill", "vanish"])
    assert re.fullmatch(r"seed \d+; one@\S+ kill", caught.value.replay)


def test_scenario_without_workers_is_never_killed():
    async def scenario(cluster):
        async with cluster.faults():
            with suppress(OSError):
                await cluster.blocking(lambda vol: vol.mkdir("/d"), cluster.volumes[0])

    assert set(check_application(scenario, examples=12).faults) == {"reset", "partition", "crash", "power"}
    with pytest.warns(UserWarning, match="no fault"):
        check_application(scenario, replay="one@1 kill")
    with pytest.raises(ValueError, match="only hit workers"):
        check_application(scenario, faults=["kill"])


def test_search_kills_a_worker_between_each_two_changes():
    reached = set()

    def work(vol):
        for number in range(10):
            for _ in range(3):
                vol.listdir("/")
            vol.mkdir(f"/{number}")

    async def scenario(cluster):
        async with cluster.faults():
            with suppress(WorkerKilled):
                await cluster.worker(work, cluster.volumes[0])
        reached.add(len(await cluster.volumes[1].listdir("/")))

    check_application(scenario, faults=["kill"], examples=41)
    assert reached == set(range(11))


def writes(vol):
    vol.write_bytes("/result", b"data")


def writes_and_closes(vol):
    with vol:
        writes(vol)


async def writes_and_closes_async(vol):
    await vol.write_bytes("/result", b"data")
    await vol.aclose()


def check_with_final_power_loss(function):
    async def scenario(cluster):
        async with cluster.faults():
            await cluster.worker(function, cluster.volumes[0])
        assert await cluster.volumes[1].read_bytes("/result") == b"data"

    return check_application(scenario, replay="seed 1; one@999999 power abc 1s")


@pytest.mark.parametrize("function", [writes_and_closes, writes_and_closes_async])
def test_changes_of_a_worker_that_closes_its_volume_are_durable(function):
    assert check_with_final_power_loss(function).faults == {"power": 1}


def test_worker_that_only_returns_syncs_nothing():
    with pytest.raises(CheckFailed, match=r"one +exit -> ok"):
        check_with_final_power_loss(writes)
