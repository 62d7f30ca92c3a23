"""Transactions of the fsspec filesystem: who takes part, files that are left open, and what cannot be taken back."""

import asyncio
import errno
import gzip
import os
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import copy_context
from pathlib import Path
from unittest.mock import AsyncMock

import anyio
import dask
import fsspec
import pyarrow
import pyarrow.dataset
import pyarrow.fs
import pytest
import zarr

from volgraph import Volume
from volgraph.fsspec.files import PendingWrite
from volgraph.fsspec.filesystem import VolumeFileSystem

MEMORY = "volume a\n  type storage/memory\nend-volume\n"
UNSURE = """
volume brick
  type storage/posix
  option directory a
end-volume
volume unsure
  type debug/error-gen
  option failure 100
  option error-no ENOTCONN
  option trigger-file ${folder}/outage
  subvolumes brick
end-volume
"""


@pytest.fixture
def fs() -> Iterator[VolumeFileSystem]:
    found = fsspec.filesystem("volgraph", spec=MEMORY)
    yield found
    found.close()


@pytest.fixture
def unsure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumeFileSystem]:
    """Out of reach while there is a file `outage`."""
    monkeypatch.chdir(tmp_path)
    os.mkdir("a")
    Path("a spec.vol").write_text(UNSURE)
    found = fsspec.filesystem("volgraph", spec="a spec.vol", params={"folder": str(tmp_path)})
    yield found
    found.close()


def contents(fs: VolumeFileSystem) -> dict[str, bytes]:
    return {path: fs.cat(path) for path in fs.find("/")}


def in_a_thread(work: Callable[..., object], *args: object) -> object:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *args).result()


# --- who takes part --------------------------------------------------------------------------------------------------


def test_another_thread_keeps_what_it_writes_through_the_same_filesystem(fs: VolumeFileSystem) -> None:
    def write() -> None:
        with fs.open("/log", "ab") as file:
            file.write(b" line")
        fs.rm("/gone")
        with fs.transaction:
            fs.pipe("/own", b"new")

    fs.pipe({"/log": b"old", "/gone": b""})
    with suppress(KeyError), fs.transaction:
        fs.pipe("/dropped", b"new")
        in_a_thread(write)
        raise KeyError
    assert contents(fs) == {"/log": b"old line", "/own": b"new"}


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("inside", [False, True])
def test_each_task_has_a_transaction_of_its_own(fs: VolumeFileSystem, backend: str, inside: bool) -> None:
    async def fails(begun: anyio.Event, written: anyio.Event) -> None:
        with suppress(KeyError), fs.transaction:
            fs.pipe("/dropped", b"")
            begun.set()
            await written.wait()
            raise KeyError

    async def succeeds(begun: anyio.Event, written: anyio.Event) -> None:
        await begun.wait()
        fs.pipe("/plain", b"")
        with fs.transaction:
            fs.pipe("/own", b"")
            written.set()
            await anyio.sleep(0.01)

    async def both() -> None:
        events = anyio.Event(), anyio.Event()
        with fs.transaction if inside else ExitStack():
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(fails, *events)
                tasks.start_soon(succeeds, *events)
            assert fs.exists("/own") is not inside

    anyio.run(both, backend=backend)
    assert fs.find("/") == ["/own", "/plain"]


def test_the_threads_of_dask_take_part(fs: VolumeFileSystem) -> None:
    def write(path: str) -> None:
        fsspec.filesystem("volgraph", spec=MEMORY).pipe(path, b"")

    with fs.transaction:
        dask.compute([dask.delayed(write)(path) for path in ("/a", "/b")], scheduler="threads")
        assert not fs.exists("/a")
    assert fs.find("/") == ["/a", "/b"]


@pytest.mark.parametrize("wrapped", [False, True])
def test_the_threads_of_pyarrow_work_for_the_thread_that_has_called_it(fs: VolumeFileSystem, wrapped: bool) -> None:
    own = pyarrow.fs.SubTreeFileSystem("/", pyarrow.fs.PyFileSystem(pyarrow.fs.FSSpecHandler(fs))) if wrapped else fs

    def write(path: str, number: int) -> None:
        table = pyarrow.table({"part": [1, 2], "n": [number] * 2})
        how = {"format": "ipc", "partitioning": ["part"], "existing_data_behavior": "delete_matching"}
        pyarrow.dataset.write_dataset(table, path, filesystem=own, **how)

    write("table", 1)
    old = contents(fs)
    with suppress(KeyError), fs.transaction:
        write("table", 2)
        in_a_thread(write, "other", 1)
        raise KeyError
    assert contents(fs) == old | {path.replace("table", "other"): data for path, data in old.items()}


def test_a_part_is_replaced_twice_by_pyarrow(fs: VolumeFileSystem) -> None:
    how = {"format": "ipc", "filesystem": fs}
    with fs.transaction:
        for number in (1, 2):
            named = {"basename_template": f"{number}-{{i}}", "existing_data_behavior": "delete_matching"}
            pyarrow.dataset.write_dataset(pyarrow.table({"n": [number]}), "table", **how, **named)
    assert fs.find("/") == ["/table/2-0"]


def test_a_new_file_is_not_written_over_because_a_listing_did_not_show_it(fs: VolumeFileSystem) -> None:
    def append(data: bytes) -> None:
        """As dask does."""
        number = len(fs.glob("/table/part.*"))
        fs.pipe(f"/table/part.{number}", data)
        fs.pipe("/table/summary", data)

    append(b"first")
    with fs.transaction:
        append(b"second")
        with pytest.raises(FileExistsError, match="use one transaction per step"):
            append(b"third")
        fs.pipe("/table/summary", b"again")
    assert contents(fs) == {"/table/part.0": b"first", "/table/part.1": b"second", "/table/summary": b"again"}


def test_zarr_takes_part_and_reads_what_it_has_written(fs: VolumeFileSystem) -> None:
    where = {"store": "volgraph:///z", "storage_options": {"spec": MEMORY}}

    def replace() -> None:
        array = zarr.create_group(**where, overwrite=True).create_array("a", shape=(4,), chunks=(2,), dtype="i4")
        for index, value in ((0, 7), (1, 8), (2, 9), (2, 0)):  # a chunk of zeros is removed
            array[index] = value
        assert [(name, each[:].tolist()) for name, each in zarr.open_group(**where).arrays()] == [("a", [7, 8, 0, 0])]

    zarr.create_group(**where).create_array("a", shape=(4,), chunks=(2,), dtype="i4")[:] = [1, 2, 3, 4]
    old, array = contents(fs), zarr.open_group(**where)["a"]
    with suppress(KeyError), fs.transaction:
        array[3] = 5
        replace()
        raise KeyError
    assert contents(fs) == old
    with fs.transaction:
        replace()
    assert array[:].tolist() == [7, 8, 0, 0]
    assert fs.find("/") == ["/z/a/c/0", "/z/a/zarr.json", "/z/zarr.json"]


def test_work_that_outlasts_a_failed_transaction_changes_nothing(fs: VolumeFileSystem) -> None:
    """As zarr's does after Ctrl-C."""

    def nested() -> None:
        with fs.transaction:
            fs.pipe("/a", b"new")

    fs.pipe("/a", b"old")
    with suppress(KeyError), fs.transaction:
        failed = copy_context()
        raise KeyError
    with fs.transaction:
        succeeded = copy_context()
    for late in (lambda: fs.pipe("/a", b""), lambda: fs.open("/a", "w"), lambda: fs.rm("/a"), nested):
        with pytest.raises(OSError, match="wait for the work inside the block") as caught:
            in_a_thread(failed.run, late)
        assert caught.value.errno == errno.ECANCELED
    in_a_thread(succeeded.run, fs.pipe, "/b", b"new")
    assert contents(fs) == {"/a": b"old", "/b": b"new"}


def test_a_transaction_waits_for_a_write_that_is_under_way(
    fs: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(held: PendingWrite) -> None:
        begun.set()
        await asyncio.sleep(0.05)

    begun = threading.Event()
    monkeypatch.setattr(PendingWrite, "check", check)
    with ThreadPoolExecutor(1) as pool, fs.transaction:
        writing = pool.submit(copy_context().run, fs.pipe, "/a", b"new")
        assert begun.wait(30)
    writing.result()
    assert contents(fs) == {"/a": b"new"}


def test_a_transaction_may_be_begun_by_hand_and_ended_in_another_thread(fs: VolumeFileSystem) -> None:
    fs.start_transaction()
    fs.pipe("/a", b"")
    assert not fs.exists("/a")
    in_a_thread(fs.end_transaction)
    fs.pipe("/b", b"")
    fs.transaction.start()
    fs.pipe("/dropped", b"")
    fs.transaction.complete(commit=False)
    fs.open("/c", "wb", autocommit=False).close()
    fs.end_transaction()
    assert fs.find("/") == ["/a", "/b", "/c"]


def test_a_removal_that_is_taken_back_leaves_what_the_outer_block_has_written(fs: VolumeFileSystem) -> None:
    def fail() -> None:
        with suppress(KeyError), fs.transaction:
            fs.rm("/d", recursive=True)
            raise KeyError

    with fs.transaction:
        fs.pipe("/d/a", b"new")
        fail()
    assert contents(fs) == {"/d/a": b"new"}


FORKS = """
import fsspec, os, sys
fs = fsspec.filesystem("volgraph", spec="a spec.vol", params={"folder": os.getcwd()})
with fs.transaction:
    fs.pipe("/parent", b"")
    if not (pid := os.fork()):
        fs.pipe("/child", b"")
        with fs.transaction:
            fs.pipe("/own", b"")
        sys.exit()
    os.waitpid(pid, 0)
print(fs.find("/"))
"""


def test_a_forked_process_writes_for_itself(unsure: VolumeFileSystem) -> None:
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", FORKS], capture_output=True, text=True, timeout=60)

    assert (done.stdout, done.stderr) == ("['/child', '/own', '/parent']\n", "")


# --- files that are left open ----------------------------------------------------------------------------------------


def test_a_file_that_is_still_open_at_the_end_is_whole(fs: VolumeFileSystem) -> None:
    with fs.transaction:
        files = [
            fs.open("/text", "w"),
            fs.open("/packed", "w", compression="gzip"),
            fsspec.open("volgraph:///by-url", "w", spec=MEMORY).open(),
        ]
        for file in files:
            file.write("new")
    for file in files:
        with pytest.raises(ValueError, match="closed file"):
            file.write("more")
        file.close()
    assert [fs.cat("/text"), gzip.decompress(fs.cat("/packed")), fs.cat("/by-url")] == [b"new"] * 3


# --- what cannot be taken back ---------------------------------------------------------------------------------------

OLD = {"/set/a": b"old", "/set/b": b"old", "/table": b"old"}


def break_off(fs: VolumeFileSystem) -> str:
    """Returns what is told."""
    fs.pipe(OLD)
    with pytest.raises(OSError, match="not connected") as caught, fs.transaction:
        fs.rm(["/table", "/set/a"])
        fs.rm("/set", recursive=True)
        fs.pipe("/set/new", b"new")
        Path("outage").touch()
        fs.pipe("/table", b"new")
    return caught.value.__notes__[-1]


def type_commands(told: str) -> None:
    """All in one process, which is quicker."""
    commands = [shlex.split(line) for line in re.findall(r": volgraph (.*)", told)]
    code = f"from volgraph.command import main\nfor words in {commands}: assert not main(words), words"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_what_an_outage_leaves_hidden_is_put_back_by_the_next_call(
    unsure: VolumeFileSystem, caplog: pytest.LogCaptureFixture
) -> None:
    told = break_off(unsure)
    assert all(f"{path} stays hidden" in told for path in ("/table", "/set", "/set/a"))
    assert told in caplog.messages
    with pytest.raises(OSError, match="not connected"):
        unsure.exists("/table")
    os.unlink("outage")
    assert contents(unsure) == OLD


def test_the_commands_bring_back_what_an_outage_leaves_hidden(unsure: VolumeFileSystem) -> None:
    told = break_off(unsure)
    unsure.close()
    os.unlink("outage")
    type_commands(told)
    assert contents(unsure) == OLD


def test_a_removed_file_whose_name_is_taken_is_named(unsure: VolumeFileSystem) -> None:
    unsure.pipe("/table", b"old")
    with pytest.raises(KeyError) as caught, unsure.transaction:
        unsure.rm("/table")
        in_a_thread(unsure.pipe, "/table", b"theirs")
        raise KeyError
    type_commands(caught.value.__notes__[-1])
    assert [(path[:10], data) for path, data in contents(unsure).items()] == [
        ("/table", b"theirs"),
        ("/table.old", b"old"),
    ]


def test_an_outage_after_the_commit_names_what_only_takes_room(unsure: VolumeFileSystem) -> None:
    unsure.pipe("/table", b"old")
    with pytest.raises(OSError, match=r"is committed.*\n.*volgraph rm .*\.removed"), unsure.transaction:
        unsure.rm("/table")
        Path("outage").touch()


# --- moves -----------------------------------------------------------------------------------------------------------

BEFORE_MOVES = {"/a": b"a", "/b": b"b", "/c": b"c", "/dir/f": b"f"}


def move_around(fs: VolumeFileSystem) -> None:
    fs.mv("/a", "/b")
    with fs.transaction:
        fs.mv("/b", "/c")
    fs.mv("/dir", "/new/dir")
    fs.mv("/c", "/new/dir/f")
    fs.pipe("/a", b"new")


@pytest.fixture(params=["hard links", "no hard links"])
def filled(request: pytest.FixtureRequest, fs: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch) -> VolumeFileSystem:
    if request.param == "no hard links":
        monkeypatch.setattr(Volume, "link", AsyncMock(side_effect=OSError(errno.EOPNOTSUPP, "no hard links")))
    fs.pipe(BEFORE_MOVES)
    return fs


def test_a_failed_transaction_undoes_moves_and_restores_what_they_replaced(filled: VolumeFileSystem) -> None:
    with suppress(KeyError), filled.transaction:
        move_around(filled)
        raise KeyError
    assert contents(filled) == BEFORE_MOVES


def test_a_committed_move_leaves_nothing_hidden(filled: VolumeFileSystem) -> None:
    with filled.transaction:
        move_around(filled)
    assert contents(filled) == {"/a": b"new", "/new/dir/f": b"a"}


@pytest.mark.parametrize("commit", [True, False])
def test_a_refused_move_changes_nothing(
    filled: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch, commit: bool
) -> None:
    async def rename(vol: Volume, old: str, new: str, usual=Volume.rename) -> None:
        if old == "/a":
            raise PermissionError(errno.EACCES, "refused")
        await usual(vol, old, new)

    monkeypatch.setattr(Volume, "rename", rename)
    with suppress(KeyError), filled.transaction:
        with pytest.raises(PermissionError):
            filled.mv("/a", "/b")
        if not commit:
            raise KeyError
    assert contents(filled) == BEFORE_MOVES


def test_a_move_onto_a_pending_write_is_refused(fs: VolumeFileSystem) -> None:
    """The commit would overwrite the moved file."""
    fs.pipe("/a", b"a")
    with fs.transaction:
        fs.pipe("/b", b"b")
        with pytest.raises(OSError, match="move or copy it afterwards"):
            fs.mv("/a", "/b")
    assert contents(fs) == {"/a": b"a", "/b": b"b"}


def test_a_rollback_overwrites_no_file_that_took_the_name_of_a_moved_one(fs: VolumeFileSystem) -> None:
    fs.pipe({"/a": b"a", "/b": b"b"})
    with pytest.raises(KeyError) as caught, fs.transaction:
        fs.mv("/a", "/b")
        in_a_thread(fs.pipe, "/a", b"other")
        raise KeyError
    assert sorted(contents(fs).values()) == [b"a", b"b", b"other"]
    assert "the old /a stays moved, because its path is taken" in caught.value.__notes__[0]


def test_a_move_is_undone_after_an_outage(unsure: VolumeFileSystem) -> None:
    unsure.pipe(BEFORE_MOVES)
    with pytest.raises(KeyError) as caught, unsure.transaction:
        unsure.mv("/a", "/b")
        Path("outage").touch()
        raise KeyError
    assert "/a stays moved; to restore it" in caught.value.__notes__[0]
    Path("outage").unlink()
    assert contents(unsure) == BEFORE_MOVES
