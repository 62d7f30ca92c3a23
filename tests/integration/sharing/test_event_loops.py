"""One process uses local bricks from async code, blocking volumes and fsspec, on several loops and threads."""

import asyncio
import errno
import gc
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import anyio
import fsspec
import pandas as pd
import pytest
from anyio.to_thread import run_sync

import volgraph
from tests.support.forked.process import start_python
from tests.support.sharing.specs import on_recommended
from tests.support.sharing.specs import spec as spec
from tests.support.waiting import HANG_SECONDS
from volgraph.reloading import reloadable
from volgraph.sharing import owners, successor

pytestmark = pytest.mark.anyio


def fails_with(code, match=None):
    return pytest.raises(OSError, match=match, check=lambda error: error.errno == code)


def deadlocks():
    return fails_with(errno.EDEADLK, r"would block the event loop .*\nhint: .*asyncio\.to_thread")


@pytest.fixture
def fs(spec):
    with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
        yield fs


@pytest.fixture(autouse=True)
def no_daemon(monkeypatch):
    monkeypatch.setattr(successor.Successor, "_spawn", lambda *args: pytest.fail("volgraph keep was started"))


def read_table(spec):
    return list(pd.read_csv(f"volgraph://{spec}:/table.csv")["n"])


@pytest.mark.both_loops
@on_recommended
async def test_notebook_reads_with_pandas_before_and_during_an_async_volume(spec, fs):
    fs.pipe("/table.csv", b"n\n1\n")
    assert read_table(spec) == [1]
    async with volgraph.open(spec) as vol:
        await vol.put("/table.csv", b"n\n2\n")
        assert read_table(spec) == [2]
        pd.DataFrame({"n": [3]}).to_parquet(f"volgraph://{spec}:/table.parquet")
        assert list(pd.read_parquet(f"volgraph://{spec}:/table.parquet")["n"]) == [3]
        assert await vol.exists("/table.parquet")
    assert read_table(spec) == [2]


@pytest.mark.both_loops
@on_recommended
async def test_notebook_that_opens_an_async_volume_first_must_read_in_a_thread(spec, fs):
    async with volgraph.open(spec) as vol:
        await vol.put("/table.csv", b"n\n1\n")
        with deadlocks():
            read_table(spec)
        assert await run_sync(read_table, spec) == [1]
        for call in partial(read_table, spec), partial(fs.find, "/"), partial(fs.rm, "/table.csv"), fs.close:
            with deadlocks():
                call()
        await vol.put("/table.csv", b"n\n2\n")
    assert read_table(spec) == [2]


async def test_coroutines_of_fsspec_run_on_the_loop_of_the_owner(spec, fs):
    async with volgraph.open(spec) as vol:
        await fs._pipe_file("/f", b"text")
        assert await vol.read_bytes("/f") == b"text"


@pytest.mark.both_loops
async def test_second_volume_on_the_same_loop_attaches(spec):
    async with volgraph.open(spec) as first, volgraph.open(spec) as second:
        await second.put("/f", b"text")
        assert await first.read_bytes("/f") == b"text"


async def test_open_file_of_a_blocking_volume_outlives_the_owner(spec):
    async with volgraph.open(spec):
        vol = await run_sync(volgraph.connect_sync, spec)
        file = await run_sync(vol.open, "/f", "w")
        await run_sync(file.write, b"one")
        with deadlocks():
            vol.close()
    with vol, file:
        file.write(b"two")
        assert vol.read_bytes("/f") == b"onetwo"
    assert b"clean 1" in Path(spec).with_name("a").joinpath(".glusterfs/volgraph.owner").read_bytes()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_file_dropped_on_the_loop_of_the_owner_is_written_later(spec, monkeypatch):
    monkeypatch.setattr("volgraph.vfs.portal.FINALIZER_SECONDS", 10 * HANG_SECONDS)
    async with volgraph.open(spec) as owner:
        vol = await run_sync(volgraph.connect_sync, spec)
        file = await run_sync(partial(vol.open, "/f", "w", buffering=-1))
        file.write(b"text")
        del file
        gc.collect()
        await run_sync(vol.close)
        assert await owner.read_bytes("/f") == b"text"


@pytest.mark.both_loops
async def test_call_that_the_loop_of_the_owner_waits_for_fails_and_changes_nothing(spec, monkeypatch):
    async with volgraph.open(spec) as owner:
        await owner.mkdir("/d")
        vol = await run_sync(volgraph.connect_sync, spec)
        with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
            patch.setattr(owners, "BLOCKED_SECONDS", 0)
            with fails_with(errno.EDEADLK, "blocked or stopped"):
                pool.submit(vol.rmdir, "/d").result(HANG_SECONDS)
        await anyio.wait_all_tasks_blocked()
        assert await run_sync(vol.listdir, "/") == ["d"]
        await run_sync(vol.close)


def test_owner_on_a_stopped_loop_refuses_its_thread_until_it_is_closed(spec):
    async def read():
        async with volgraph.open(spec) as vol:
            return await vol.read_bytes("/f")

    with asyncio.Runner() as runner:
        owner = runner.run(volgraph.connect(spec))
        runner.run(owner.put("/f", b"text"))
        for call in partial(volgraph.connect_sync, spec), lambda: asyncio.run(read()):
            with deadlocks():
                call()
    assert asyncio.run(read()) == b"text"


async def test_reload_keeps_its_bricks_from_another_volume_of_the_process(spec, monkeypatch):
    start, original = reloadable.Generation.start, Path(spec).read_text()

    async def claim_and_start(*args, **kwargs):
        with fails_with(errno.EBUSY):
            volgraph.link(volgraph.load(spec)).claim()
        await start(*args, **kwargs)

    async with volgraph.open(spec, reloadable=True) as vol:
        monkeypatch.setattr(reloadable.Generation, "start", claim_and_start)
        Path(spec).write_text(original.replace("  subvolumes", "  option read-subvolume b\n  subvolumes"))
        await vol.reconfigure(spec)
        assert vol.graph.top.read_subvolume == "b"


ABANDONED = """
import asyncio, sys, volgraph
spec, loop = sys.argv[1], asyncio.new_event_loop()
owner = loop.run_until_complete(volgraph.connect(spec))
vol = loop.run_until_complete(asyncio.to_thread(volgraph.connect_sync, spec))
loop.run_until_complete(asyncio.to_thread(vol.put, "/f", b"text"))
{end}
for call in lambda: vol.listdir("/"), lambda: volgraph.connect_sync(spec):
    try:
        call()
    except OSError as error:
        print(error.errno)
"""

AFTER_THE_LOOP = """
import asyncio, os, sys, volgraph
async def main():
    await volgraph.connect(sys.argv[1])
    vol = await asyncio.to_thread(volgraph.connect_sync, sys.argv[1])
    if (pid := os.fork()) == 0:
        print(vol.listdir("/"), flush=True)
        os._exit(0)
    await asyncio.to_thread(os.waitpid, pid, 0)
    return await asyncio.to_thread(vol.open, "/f", "w", buffering=-1)
file = asyncio.run(main())
file.write(b"text")
"""


@pytest.mark.parametrize(
    ("script", "output"),
    [
        pytest.param(ABANDONED.format(end=""), [str(errno.EDEADLK)] * 2, id="stopped-loop"),
        pytest.param(ABANDONED.format(end="loop.close()"), [str(errno.EBUSY)] * 2, id="closed-loop"),
        pytest.param(AFTER_THE_LOOP, ["[]"], id="fork-and-unwritten-buffer"),
    ],
)
def test_process_exits_with_volumes_of_both_kinds_open(spec, script, output):
    process = start_python([sys.executable, "-c", script, spec], stdout=subprocess.PIPE, text=True)
    try:
        assert (process.communicate(timeout=HANG_SECONDS)[0].split(), process.returncode) == (output, 0)
    finally:
        process.kill()
    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/f") == b"text"
