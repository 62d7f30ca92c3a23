"""pandas, pyarrow, zarr and dask work on a mirror of servers, and continue when one is lost."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import dask
import dask.dataframe
import fsspec
import numpy
import pandas
import pyarrow
import pyarrow.dataset
import pytest
import zarr
import zarr.api.asynchronous
import zarr.storage

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import MirrorKind, on_recommended
from tests.support.paths import ROOT
from tests.support.scenarios.serving import BRICK, ServerProcess
from volgraph.fsspec.filesystem import _volumes

FRAME = pandas.DataFrame({"name": [f"n{number}" for number in range(1000)], "size": range(1000)})


class Mirror:
    """A served mirror whose root is at `url`. To save time, only the server that tests kill has its own process."""

    def __init__(self, directory: Path, kind: MirrorKind, stack: ExitStack) -> None:
        self.directory = directory
        kind.make_directories(directory)
        self._server_b = stack.enter_context(ServerProcess.brick(directory / "b"))
        text = ""
        for name in kind.replicas:
            if name == "b":
                port = self._server_b.port
            else:
                server = volgraph.open_sync(BRICK.format(directory=directory / name, port=0))
                port = stack.enter_context(server).graph.top.port
            text += volume(name, "protocol/client", {"remote-host": f"127.0.0.1:{port}", "remote-subvolume": "brick"})
        spec = directory / "mirror.vol"
        spec.write_text(text + volume("mirror", "cluster/afr", kind.options(), *kind.replicas))
        self.url = f"volgraph://{spec}:"

    def kill_replica(self) -> None:
        """Kill the server of b, if it is still running."""
        self._server_b.kill()


@pytest.fixture
def mirror(tmp_path: Path, mirror_kind: MirrorKind) -> Iterator[Mirror]:
    with ExitStack() as stack:
        yield Mirror(tmp_path, mirror_kind, stack)
        for each in _volumes.get().values():
            each.close()


def test_pandas_reads_and_writes_survive_replica_loss(mirror: Mirror) -> None:
    FRAME.to_parquet(f"{mirror.url}/tables/one.parquet")
    FRAME.to_csv(f"{mirror.url}/tables/one.csv.gz", index=False)
    rows = pandas.read_csv(f"{mirror.url}/tables/one.csv.gz", chunksize=300)
    chunks = [next(rows)]
    mirror.kill_replica()
    chunks += list(rows)
    FRAME.to_parquet(f"{mirror.url}/tables/two.parquet")

    assert pandas.concat(chunks).equals(FRAME)
    for name in ("one", "two"):
        assert pandas.read_parquet(f"{mirror.url}/tables/{name}.parquet", columns=["size"]).equals(FRAME[["size"]])
    assert sorted(path.name for path in (mirror.directory / "b/tables").iterdir()) == ["one.csv.gz", "one.parquet"]


@on_recommended
def test_pyarrow_dataset_scan_survives_replica_loss(mirror: Mirror) -> None:
    fs, root = fsspec.url_to_fs(f"{mirror.url}/set")
    table = pyarrow.table({"part": [number % 4 for number in range(1000)], "size": list(range(1000))})
    partitioning = pyarrow.dataset.partitioning(pyarrow.schema([("part", pyarrow.int64())]), flavor="hive")
    pyarrow.dataset.write_dataset(table, root, filesystem=fs, format="parquet", partitioning=partitioning)
    found = pyarrow.dataset.dataset(root, filesystem=fs, partitioning=partitioning)
    batches = found.to_batches()
    first = next(batches).num_rows
    mirror.kill_replica()

    assert first + sum(batch.num_rows for batch in batches) == 1000
    assert found.to_table(filter=pyarrow.dataset.field("part") == 3)["size"].to_pylist() == list(range(3, 1000, 4))


@on_recommended
def test_zarr_array_write_survives_replica_loss(mirror: Mirror) -> None:
    numbers = numpy.arange(40_000).reshape(200, 200)
    array = zarr.create_array(f"{mirror.url}/array", shape=numbers.shape, chunks=(50, 50), dtype=numbers.dtype)
    array[:100] = numbers[:100]
    mirror.kill_replica()
    array[100:] = numbers[100:]

    assert (zarr.open_array(f"{mirror.url}/array", mode="r")[:] == numbers).all()


def test_async_zarr_on_own_loop_survives_replica_loss(mirror: Mirror) -> None:
    async def use() -> None:
        fs = fsspec.filesystem("volgraph", spec=str(mirror.directory / "mirror.vol"), asynchronous=True)
        store = zarr.storage.FsspecStore(fs, path="/array")
        array = await zarr.api.asynchronous.create(shape=(100,), chunks=(10,), dtype="i8", store=store)
        await array.setitem(slice(0, 50), numpy.arange(50))
        mirror.kill_replica()
        await array.setitem(slice(50, 100), numpy.arange(50, 100))
        assert (await array.getitem(slice(None)) == numpy.arange(100)).all()

    asyncio.run(use())


@on_recommended
def test_dask_worker_processes_survive_replica_loss(mirror: Mirror) -> None:
    """Each worker opens the volume itself, from the spec in the URL."""
    frame = dask.dataframe.from_pandas(FRAME, npartitions=4)
    processes = ProcessPoolExecutor(2, get_context("spawn"))
    with processes, dask.config.set(scheduler="processes", pool=processes):
        frame.to_parquet(f"{mirror.url}/frame")
        found = dask.dataframe.read_parquet(f"{mirror.url}/frame")
        assert found["size"].sum().compute() == FRAME["size"].sum()
        mirror.kill_replica()
        assert found["size"].sum().compute() == FRAME["size"].sum()
        frame.to_csv(f"{mirror.url}/csv/*.csv")

    assert len(fsspec.open_files(f"{mirror.url}/csv/*.csv")) == 4


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # pyarrow leaves the files of simplecache open
def test_dask_cannot_overwrite_the_table_that_it_reads(tmp_path: Path) -> None:
    (tmp_path / "m.vol").write_text("volume a\n  type storage/memory\nend-volume\n")
    url = f"volgraph://{tmp_path}/m.vol:"
    fs, _ = fsspec.url_to_fs(f"{url}/")
    read = dask.dataframe.read_parquet
    try:
        dask.dataframe.from_pandas(FRAME, npartitions=2).to_parquet(f"{url}/t")
        fs.volume.symlink("t", "/link")
        for frame in (
            read(f"{url}/t"),
            read(f"{url}/t")[["size"]].assign(more=1).optimize(),
            read(f"{url}/link"),
            read(f"{url}/t*/*.parquet"),
            read([f"{url}/t/part.1.parquet"]),
            read("/t", filesystem=fs),
            read(f"simplecache::{url}/t"),
        ):
            with pytest.raises((OSError, ValueError), match="Cannot overwrite a"):
                frame.to_parquet(f"{url}/t", overwrite=True)
        for _ in range(2):
            read(f"{url}/t").to_parquet(f"{url}/t2", overwrite=True)
        assert [len(pandas.read_parquet(f"{url}/{name}")) for name in ("t", "t2")] == [len(FRAME)] * 2
    finally:
        fs.close()


@on_recommended
def test_forked_process_reopens_served_volume(mirror: Mirror) -> None:
    code = f"""
import fsspec, os
fs, _ = fsspec.url_to_fs("{mirror.url}/")
fs.pipe("/f", b"parent")
pid = os.fork()
if not pid:
    fs.pipe("/child", fs.cat("/f"))
    os._exit(0)
os.waitpid(pid, 0)
print(fs.cat("/child"))
"""

    assert python("-W", "ignore", "-c", code) == "b'parent'\n"


# --- examples ---------------------------------------------------------------------------------------------------------


def python(*command: str | Path, **options: Any) -> str:
    done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=120, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_pandas_mirror_example_heals_lost_disk(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    output = python(ROOT / "examples/pandas_mirror.py", tmp_path)

    assert "1  Rome       14" in output
    assert output.endswith("on both disks again: True\n")
    for name in ("monday", "tuesday"):
        assert (tmp_path / f"a/{name}.parquet").read_bytes() == (tmp_path / f"b/{name}.parquet").read_bytes()


@pytest.mark.nightly
def test_pandas_server_example_runs_with_one_server_lost(mirror: Mirror) -> None:
    """tests/interop runs it against GlusterFS."""
    for _ in range(2):
        output = python(ROOT / "examples/pandas_glusterfs.py", mirror.directory / "mirror.vol", input="\n\n\n")
        assert [f"1  Rome       14     {turn}" in output for turn in range(3)] == [True] * 3
        mirror.kill_replica()
