"""`SimCluster.blocking` and `filesystem`: unmodified blocking code runs repeatably, under virtual time."""

import asyncio
import errno
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import suppress
from time import sleep as real_sleep

import anyio
import pytest

from volgraph import VolumeSync
from volgraph.testing import CheckFailed, check_application
from volgraph.testing.simulation import blocking

NO_FAULTS = "seed 1"


@pytest.fixture(autouse=True)
def leaves_nothing_behind():
    functions = dict(vars(time))
    yield
    assert vars(time) == functions
    assert [each for each in threading.enumerate() if each.name == "volgraph-blocking"] == []


def running(*functions):
    async def scenario(cluster):
        async with cluster.faults():
            await asyncio.gather(*map(cluster.blocking, functions, cluster.volumes, strict=False))

    return scenario


def calls_of(scenario, replay=NO_FAULTS):
    return re.findall(r"  one +(.*)", check_application(scenario, replay=replay).timeline)


def failure_of(scenario, **options):
    with pytest.raises(CheckFailed) as caught:
        check_application(scenario, **options)
    return caught.value


def test_function_gets_a_blocking_volume_and_its_arguments_and_returns_its_result():
    def store(vol, path, data):
        assert isinstance(vol, VolumeSync)
        return vol.write_bytes(path, data)

    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            assert await cluster.blocking(store, one, "/x", b"abc") == 3
            with pytest.raises(FileNotFoundError):
                await cluster.blocking(store, one, "/missing/x", b"")
        assert await two.read_bytes("/x") == b"abc"

    check_application(scenario, replay=NO_FAULTS)


def test_timeline_shows_each_call_once():
    def work(vol):
        vol.put("/x", iter([b"a\n", b"b\n"]))
        vol.mkdir("/d")
        with vol.open("/x", "r+") as file, file.lock():
            assert next(file) == b"a\n"

    assert [call.partition(" -> ")[0] for call in calls_of(running(work))] == [
        r"put('/x', [b'a\n', b'b\n'])",
        "mkdir('/d')",
        "open('/x', 'r+')",
        "/x: lock",
        "/x: readline()",
        "/x: unlock",
        "/x: close()",
    ]


def test_failure_shrinks_and_replays_with_the_same_report():
    def increment(vol):
        while True:
            try:
                with vol.open("/count") as file:
                    return vol.put("/count", b"%d" % (int(file.read()) + 1), if_version=file.version)
            except OSError:  # the put may have happened
                time.sleep(5)

    async def scenario(cluster):
        await cluster.volumes[0].put("/count", b"0")
        await running(increment, increment)(cluster)
        assert int(await cluster.volumes[0].read_bytes("/count")) <= 2, "counted twice"

    failure = failure_of(scenario)
    assert "counted twice" in failure.report
    assert failure.replay.count("@") == 1
    assert {failure_of(scenario, replay=failure.replay).report for _ in range(3)} == {failure.report}


def test_object_keeps_its_volume_from_one_function_to_the_next():
    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            write = await cluster.blocking(lambda vol: vol.write_text, one)
            assert await cluster.blocking(lambda vol: write("/x", "a") and vol.read_text("/x"), two) == "a"
            with pytest.raises(OSError, match=r"cluster\.blocking") as caught:
                write("/x", "b")
            assert caught.value.errno == errno.EDEADLK

    check_application(scenario, replay=NO_FAULTS)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_buffer_of_a_dropped_file_is_written():
    def careless(vol):
        vol.open("/x", "wt").write("first")
        assert vol.read_text("/x") == "first"
        vol.open("/x", "wt").write("second")

    async def scenario(cluster):
        await running(careless)(cluster)
        assert await cluster.volumes[1].read_text("/x") == "second"

    check_application(scenario, replay=NO_FAULTS)


def test_watch_sees_the_change_of_another_function():
    def consumer(vol):
        with vol.watch("/") as changes:
            assert changes.get(timeout=60)

    def producer(vol):
        time.sleep(10)
        vol.mkdir("/d")

    check_application(running(consumer, producer), replay=NO_FAULTS)


# --- time ---


def test_clocks_agree_with_sleep_and_with_file_times():
    def work(vol):
        vol.write_bytes("/x", b"a")
        clocks = (time.time, time.monotonic, time.perf_counter)
        fine_clocks = (time.time_ns, time.monotonic_ns, time.perf_counter_ns)
        before = [clock() for clock in clocks] + [clock() / 1e9 for clock in fine_clocks]
        time.sleep(600)
        after = [clock() for clock in clocks] + [clock() / 1e9 for clock in fine_clocks]
        assert [end - start for start, end in zip(before, after, strict=True)] == pytest.approx([600] * 6)
        assert time.time() - vol.stat("/x").st_mtime == pytest.approx(600, abs=1)

    check_application(running(work), replay=NO_FAULTS)


def test_loop_that_sleeps_until_a_deadline_ends():
    def work(vol):
        for seconds in (1e-9, 0.1, 1 / 3):
            deadline = time.time() + seconds
            while (left := deadline - time.time()) > 0:
                time.sleep(left)
        with pytest.raises(ValueError):
            time.sleep(-1)

    check_application(running(work), replay=NO_FAULTS)


def test_scenario_shares_the_virtual_time_and_other_threads_keep_the_real_one():
    began, seen = time.time(), []

    def work(vol):
        time.sleep(500)
        with ThreadPoolExecutor() as pool:
            seen.append(pool.submit(lambda: time.sleep(0.001) or time.time()).result())
        return time.time()

    async def scenario(cluster):
        before = time.time()
        async with cluster.faults():
            assert await cluster.blocking(work, cluster.volumes[0]) == time.time() == pytest.approx(before + 500, abs=1)

    check_application(scenario, replay=NO_FAULTS)
    assert began < seen[0] < time.time()


def own_event_loop():
    asyncio.run(asyncio.wait_for(asyncio.Event().wait(), 0.01))


def unfinished_future():
    next(as_completed([Future()], timeout=0.01))


def child_process():
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", "open(0).read()"], stdin=subprocess.PIPE) as child:
        child.wait(0.01)


@pytest.mark.parametrize("wait", [own_event_loop, unfinished_future, child_process])
def test_wait_of_the_standard_library_times_out_in_real_time(wait):
    def work(vol):
        began = time.monotonic()
        with pytest.raises((TimeoutError, subprocess.TimeoutExpired)):
            wait()
        assert time.monotonic() == began

    check_application(running(work), replay=NO_FAULTS)


def test_failure_beside_a_heartbeat_thread_gets_a_hint():
    def work(vol):
        stop = threading.Event()
        threading.Thread(target=stop.wait).start()
        time.sleep(60)
        stop.set()
        assert vol.exists("/heartbeat")

    assert "never beats" in failure_of(running(work), replay=NO_FAULTS).report


def test_thread_that_wakes_by_the_real_clock_delays_no_other_client():
    wake, has_woken = threading.Event(), threading.Event()

    def cut_off(vol):
        def heartbeat():
            wake.wait()
            has_woken.set()
            with suppress(OSError):
                vol.exists("/")

        (thread := threading.Thread(target=heartbeat)).start()
        with suppress(OSError):
            vol.exists("/")
        thread.join()

    def other(vol):
        time.sleep(1)
        wake.set()
        has_woken.wait()
        began = time.monotonic()
        vol.exists("/")
        time.sleep(0.1)
        assert time.monotonic() - began < 1

    check_application(running(cut_off, other), replay="one@call:1 partition abc 5s")


def test_name_imported_during_a_run_works_afterwards():
    class Module:
        pass

    def work(vol):
        Module.clock = time.monotonic
        assert Module().clock() < 10

    check_application(running(work), replay=NO_FAULTS)
    assert Module().clock() == pytest.approx(time.monotonic(), abs=1)


# --- ending a function ---


def poll(vol):
    while True:
        with suppress(Exception):
            vol.listdir("/")
        time.sleep(5)


@pytest.mark.parametrize("deadline", [asyncio.timeout, anyio.fail_after])
def test_cancelled_function_cleans_up(deadline):
    def holder(vol):
        with vol.open("/x", "wb") as file, file.lock():
            try:
                poll(vol)
            finally:
                vol.mkdir("/cleaned")

    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            with pytest.raises(TimeoutError):
                if deadline is asyncio.timeout:
                    async with deadline(12):
                        await cluster.blocking(holder, one)
                else:
                    with deadline(12):
                        await cluster.blocking(holder, one)
        async with two.open("/x", "wb") as file, file.lock(wait=False):
            assert await two.isdir("/cleaned")

    check_application(scenario, replay=NO_FAULTS)


def test_failed_assert_names_its_line_and_ends_the_other_functions():
    def wrong(vol):
        assert vol.exists("/x"), "missing"

    line = wrong.__code__.co_firstlineno + 1
    assert f"missing (test_blocking_application.py:{line})" in failure_of(running(wrong, poll), examples=1).report


def test_endless_function_is_reported_as_a_hang():
    assert "has not returned" in failure_of(running(poll), timeout=30, replay=NO_FAULTS).report


def test_function_that_ignores_its_cancellation_is_ended():
    def stubborn(vol):
        while True:
            with suppress(asyncio.CancelledError):
                time.sleep(50)

    assert "has not returned" in failure_of(running(stubborn), timeout=30, replay=NO_FAULTS).report


def test_retry_loop_without_a_pause_is_reported():
    def hasty(vol):
        while True:
            with suppress(OSError):
                return vol.mkdir("/d")

    assert "never pauses" in failure_of(running(hasty), replay="one@1 crash abc 5s").report


def test_exit_is_a_return_or_a_failure():
    check_application(running(lambda vol: sys.exit(0)), replay=NO_FAULTS)
    assert "sys.exit(3)" in failure_of(running(lambda vol: sys.exit(3)), replay=NO_FAULTS).report


def spin_on_the_clock(vol):
    deadline = time.monotonic() + 1
    while time.monotonic() < deadline:
        pass


def sleep_in_real_time(vol):
    while not vol.exists("/x"):
        real_sleep(0.1)


@pytest.mark.parametrize("function", [spin_on_the_clock, sleep_in_real_time])
def test_stuck_function_fails_the_check_with_its_stack_even_if_the_scenario_goes_on(function, monkeypatch):
    monkeypatch.setattr(blocking, "REAL_SECONDS_MAX", 0.5)
    runs = []

    async def scenario(cluster):
        runs.append(cluster)
        async with cluster.faults():
            await asyncio.gather(cluster.blocking(function, cluster.volumes[0]), return_exceptions=True)

    report = failure_of(scenario).report
    assert re.search(rf"stuck after 0.5 real seconds:\n.*in {function.__name__}\n.*hint: .*real time", report, re.S)
    assert len(runs) == 1


def test_functions_that_share_a_lock_are_reported(monkeypatch):
    monkeypatch.setattr(blocking, "REAL_SECONDS_MAX", 0.5)
    lock = threading.Lock()

    def exclusive(vol):
        with lock:
            vol.exists("/x")

    assert "with lock:" in failure_of(running(exclusive, exclusive)).report
    for thread in [each for each in threading.enumerate() if each.name == "volgraph-blocking"]:
        thread.join(10)  # the holder has ended, so the other one continues to its abort


# --- misuse ---


def plain_with(cluster):
    with cluster.faults():
        pass


def plain_call(cluster):
    int(cluster.volumes[0].read_bytes("/x"))


@pytest.mark.parametrize("scenario", [plain_with, plain_call])
def test_plain_def_scenario_gets_one_line(scenario):
    with pytest.raises(TypeError, match=r"\A.*async def scenario.*cluster\.blocking.*\Z"):
        check_application(scenario)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda cluster, vol: cluster.blocking(asyncio.sleep, vol), "await it directly"),
        (lambda cluster, vol: cluster.blocking(vol, poll), "after the function"),
        (lambda cluster, vol: cluster.worker(poll, "one"), "after the function"),
        (lambda cluster, vol: cluster.worker(lambda vol: asyncio.sleep(1), vol), "function itself"),
        (lambda cluster, vol: cluster.filesystem("/"), "takes the volume"),
    ],
)
def test_misuse_is_explained_even_if_the_scenario_ignores_errors(call, message):
    async def scenario(cluster):
        async with cluster.faults():
            with suppress(Exception):
                await call(cluster, cluster.volumes[0])

    with pytest.raises(TypeError, match=message):
        check_application(scenario)


def test_thread_of_asyncio_gets_a_hint():
    async def scenario(cluster):
        await asyncio.to_thread(print)

    assert "cluster.blocking" in failure_of(scenario).report


# --- helper threads and fsspec ---


def with_filesystem(work, check=lambda fs: None):
    async def scenario(cluster):
        one, two = cluster.volumes
        async with cluster.faults():
            await cluster.blocking(lambda vol: work(cluster.filesystem(vol)), one)
        await cluster.blocking(lambda _: check(cluster.filesystem(two)), two)

    return scenario


def test_timeline_shows_the_calls_of_a_file_system():
    def work(fs):
        fs.pipe("/d/x", b"a")
        fs.close()
        assert fs.ls("/d", detail=False) == ["/d/x"]

    assert calls_of(with_filesystem(work)) == [
        "fs.pipe('/d/x', b'a') -> [None]",
        "fs.ls('/d', detail=False) -> ['/d/x']",
    ]


def test_timeline_shows_the_commit_of_a_transaction():
    def work(fs):
        with fs.transaction:
            fs.pipe("/x", b"a")

    assert calls_of(with_filesystem(work))[-1].startswith("/x: commit(")


def test_error_of_a_compiled_library_names_the_line_of_the_application():
    def work(fs):
        import pyarrow.parquet as pq

        fs.pipe("/x.parquet", b"torn")
        pq.read_table("/x.parquet", filesystem=fs)

    assert "(test_blocking_application.py:" in failure_of(with_filesystem(work), replay=NO_FAULTS).report


def thread_pool(fs):
    def store(number):
        with fs.open(f"/{number}", "wb") as file:
            file.write(b"%d" % number)
        return fs.cat(f"/{number}")

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(store, range(6))) == [b"%d" % number for number in range(6)]


def transaction(fs):
    fs.pipe("/old", b"old")
    with fs.transaction:
        fs.pipe("/new", b"new")
        fs.rm("/old")
    assert fs.get_mapper("/")["new"] == b"new"
    assert fs.ls("/", detail=False) == ["/new"]


def wrapped_file_systems(fs):
    import fsspec

    below = fsspec.filesystem("dir", path="/d", fs=fs, skip_instance_cache=True)
    below.pipe("x", b"a")
    assert below.cat("x") == b"a"
    assert [*fs.walk("/d")] == [("/d", [], ["x"])]
    with fsspec.open(fs.unstrip_protocol("/d/x"), "rt") as file:
        assert file.read() == "a"


def searches(fs):
    paths = [f"/t/{one}/{two}/f" for one in range(3) for two in range(3)]
    fs.pipe(dict.fromkeys(paths, b"ab"))
    assert (fs.find("/t"), fs.glob("/t/*/*/f"), fs.du("/t")) == (paths, paths, 18)


def pandas_files(fs):
    import pandas as pd

    frame = pd.DataFrame({"day": ["mon", "tue", "mon"], "rain": [1, 2, 3]})
    frame.to_parquet("/rain.parquet", filesystem=fs)
    assert pd.read_parquet("/rain.parquet", filesystem=fs).equals(frame)
    with fs.open("/rain.csv", "w") as file:
        frame.to_csv(file, index=False)
    assert pd.read_csv(fs.unstrip_protocol("/rain.csv")).equals(frame)


def pyarrow_dataset(fs):
    import pyarrow as pa
    import pyarrow.parquet as pq

    table = pa.table({"day": ["mon", "tue", "wed"], "rain": [1, 2, 3]})
    pq.write_to_dataset(table, "/rain", ["day"], filesystem=fs, basename_template="part-{i}.parquet")
    assert sorted(pq.read_table("/rain", filesystem=fs)["rain"].to_pylist()) == [1, 2, 3]


def zarr_array(fs):
    import zarr

    array = zarr.create_array(fs.unstrip_protocol("/array"), shape=(6,), chunks=(2,), dtype="i4")
    array[:] = range(6)
    assert list(zarr.open_array(fs.get_mapper("/array"))[:]) == list(range(6))


def dask_table(fs):
    import dask.dataframe as dd
    import pandas as pd

    dd.from_pandas(pd.DataFrame({"rain": [1, 2, 3]}), npartitions=2).to_parquet("/rain", filesystem=fs)
    assert dd.read_parquet("/rain", filesystem=fs).rain.sum().compute() == 6


def duckdb_query(fs):
    import duckdb

    fs.pipe("/rain.csv", b"rain\n1\n2\n")
    with duckdb.connect() as database:
        database.register_filesystem(fs)
        assert database.sql("select sum(rain) from 'volgraph:///rain.csv'").fetchall() == [(3,)]


@pytest.mark.parametrize(
    "work",
    [
        thread_pool,
        transaction,
        wrapped_file_systems,
        searches,
        pandas_files,
        pyarrow_dataset,
        zarr_array,
        dask_table,
        duckdb_query,
    ],
)
def test_library_works_and_repeats_its_calls(work):
    timelines = [check_application(with_filesystem(work), replay=NO_FAULTS).timeline for _ in range(3)]
    assert timelines[1:] == timelines[:-1]
    assert "one " in timelines[0]
