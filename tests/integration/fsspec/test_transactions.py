"""Transactions of the fsspec filesystem: their scope, unclosed files, failed rollbacks and moves."""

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

from tests.support.listings import raw_listdir_sync
from volgraph import Volume
from volgraph.fsspec.files import PendingWrite
from volgraph.fsspec.filesystem import VolumeFileSystem
from volgraph.graph.staging import is_staged

MEMORY = "volume a\n  type storage/memory\nend-volume\n"
FLAKY = """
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
def flaky(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VolumeFileSystem]:
    """A filesystem that is unreachable while the file `outage` exists."""
    monkeypatch.chdir(tmp_path)
    os.mkdir("a")
    Path("a spec.vol").write_text(FLAKY)
    found = fsspec.filesystem("volgraph", spec="a spec.vol", params={"folder": str(tmp_path)})
    yield found
    found.close()


def contents(fs: VolumeFileSystem) -> dict[str, bytes]:
    """Return the files. Outside a transaction, that includes any staged file that is left."""
    directories = [] if fs._intrans else [top for top, _, _ in fs.volume.walk("/")]
    entries = [f"{top.rstrip('/')}/{name}" for top in directories for name in raw_listdir_sync(fs.volume, top)]
    staged = [path for path in entries if is_staged(os.fsencode(os.path.basename(path)))]
    return {path: fs.cat(path) for path in [*fs.find("/"), *staged]}


def in_a_thread(work: Callable[..., object], *args: object) -> object:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *args).result()


# --- scope ------------------------------------------------------------------------------------------------------------


def test_rollback_keeps_writes_of_another_thread(fs: VolumeFileSystem) -> None:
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
def test_each_task_has_its_own_transaction(fs: VolumeFileSystem, backend: str, inside: bool) -> None:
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


def test_dask_threads_join_callers_transaction(fs: VolumeFileSystem) -> None:
    def write(path: str) -> None:
        fsspec.filesystem("volgraph", spec=MEMORY).pipe(path, b"")

    with fs.transaction:
        dask.compute([dask.delayed(write)(path) for path in ("/a", "/b")], scheduler="threads")
        assert not fs.exists("/a")
    assert fs.find("/") == ["/a", "/b"]


@pytest.mark.parametrize("wrapped", [False, True])
def test_pyarrow_threads_join_only_their_callers_transaction(fs: VolumeFileSystem, wrapped: bool) -> None:
    own = pyarrow.fs.SubTreeFileSystem("/", pyarrow.fs.PyFileSystem(pyarrow.fs.FSSpecHandler(fs))) if wrapped else fs

    def write(path: str, number: int) -> None:
        table = pyarrow.table({"part": [1, 2], "n": [number] * 2})
        options = {"format": "ipc", "partitioning": ["part"], "existing_data_behavior": "delete_matching"}
        pyarrow.dataset.write_dataset(table, path, filesystem=own, **options)

    write("table", 1)
    old = contents(fs)
    with suppress(KeyError), fs.transaction:
        write("table", 2)
        in_a_thread(write, "other", 1)
        raise KeyError
    assert contents(fs) == old | {path.replace("table", "other"): data for path, data in old.items()}


def test_pyarrow_replaces_part_twice_in_one_transaction(fs: VolumeFileSystem) -> None:
    options = {"format": "ipc", "filesystem": fs}
    with fs.transaction:
        for number in (1, 2):
            named = {"basename_template": f"{number}-{{i}}", "existing_data_behavior": "delete_matching"}
            pyarrow.dataset.write_dataset(pyarrow.table({"n": [number]}), "table", **options, **named)
    assert fs.find("/") == ["/table/2-0"]


def test_pending_file_missing_from_listing_is_not_overwritten(fs: VolumeFileSystem) -> None:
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


def test_zarr_joins_transaction_and_reads_its_own_writes(fs: VolumeFileSystem) -> None:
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


def test_work_outliving_failed_transaction_raises_ecanceled(fs: VolumeFileSystem) -> None:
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


def test_commit_waits_for_write_in_flight(fs: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_explicit_transaction_can_end_in_another_thread(fs: VolumeFileSystem) -> None:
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


def test_inner_rollback_of_removal_keeps_outer_writes(fs: VolumeFileSystem) -> None:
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


def test_forked_process_does_not_join_parent_transaction(flaky: VolumeFileSystem) -> None:
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", FORKS], capture_output=True, text=True, timeout=60)

    assert (done.stdout, done.stderr) == ("['/child', '/own', '/parent']\n", "")


# --- files that are left open ----------------------------------------------------------------------------------------


def test_commit_flushes_and_closes_open_files(fs: VolumeFileSystem) -> None:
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


# --- failed rollbacks -------------------------------------------------------------------------------------------------

OLD = {"/set/a": b"old", "/set/b": b"old", "/table": b"old"}


def fail_during_outage(fs: VolumeFileSystem) -> str:
    """Interrupt a transaction with an outage, and return the note on its error."""
    fs.pipe(OLD)
    with pytest.raises(OSError, match="not connected") as caught, fs.transaction:
        fs.rm(["/table", "/set/a"])
        fs.rm("/set", recursive=True)
        fs.pipe("/set/new", b"new")
        Path("outage").touch()
        fs.pipe("/table", b"new")
    return caught.value.__notes__[-1]


def run_suggested_commands(note: str) -> None:
    """Run the suggested commands, in one process for speed."""
    commands = [shlex.split(line) for line in re.findall(r": volgraph (.*)", note)]
    code = f"from volgraph.cli.main import main\nfor words in {commands}: assert not main(words), words"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_next_call_completes_rollback_interrupted_by_outage(
    flaky: VolumeFileSystem, caplog: pytest.LogCaptureFixture
) -> None:
    note = fail_during_outage(flaky)
    assert all(f"{path} stays hidden" in note for path in ("/table", "/set", "/set/a"))
    assert note in caplog.messages
    with pytest.raises(OSError, match="not connected"):
        flaky.exists("/table")
    os.unlink("outage")
    assert contents(flaky) == OLD


def test_retried_transactions_do_not_get_slower_during_an_outage(flaky: VolumeFileSystem) -> None:
    fail_during_outage(flaky)
    fops = []
    for _ in range(12):
        with flaky.volume.profile() as profile, pytest.raises(OSError, match="not connected"), flaky.transaction:
            flaky.open("/table", "wb")
        top = profile.snapshot()[flaky.volume.graph.top.name]
        fops.append(sum(top[fop].calls for fop in top))
    assert 0 < max(fops[6:]) <= max(fops[:6])
    os.unlink("outage")
    assert contents(flaky) == OLD


def test_blocked_rollback_does_not_delay_another_that_restores_files(
    flaky: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An offline disk of a pool blocks only some rollbacks."""
    discard = PendingWrite.discard

    def discard_unless_offline(write: PendingWrite) -> None:
        if write.path.startswith("/offline"):
            raise OSError(errno.ENOTCONN, "not connected")
        discard(write)

    monkeypatch.setattr(PendingWrite, "discard", discard_unless_offline)
    for number in range(5):
        with pytest.raises(KeyError), flaky.transaction:
            flaky.pipe(f"/offline-{number}", b"new")
            raise KeyError
    fail_during_outage(flaky)
    os.unlink("outage")
    assert flaky.cat_file("/table") == b"old"


def test_suggested_commands_complete_interrupted_rollback(flaky: VolumeFileSystem) -> None:
    note = fail_during_outage(flaky)
    flaky.close()
    os.unlink("outage")
    run_suggested_commands(note)
    assert contents(flaky) == OLD


def test_rollback_suggests_new_name_when_old_path_is_taken(flaky: VolumeFileSystem) -> None:
    flaky.pipe("/table", b"old")
    with pytest.raises(KeyError) as caught, flaky.transaction:
        flaky.rm("/table")
        in_a_thread(flaky.pipe, "/table", b"theirs")
        raise KeyError
    run_suggested_commands(caught.value.__notes__[-1])
    assert [(path[:10], data) for path, data in contents(flaky).items()] == [
        ("/table", b"theirs"),
        ("/table.old", b"old"),
    ]


def test_outage_after_commit_reports_leftover_files(flaky: VolumeFileSystem) -> None:
    flaky.pipe("/table", b"old")
    with pytest.raises(OSError, match=r"is committed.*\n.*volgraph rm .*\.removed"), flaky.transaction:
        flaky.rm("/table")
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
def populated(
    request: pytest.FixtureRequest, fs: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch
) -> VolumeFileSystem:
    if request.param == "no hard links":
        monkeypatch.setattr(Volume, "link", AsyncMock(side_effect=OSError(errno.EOPNOTSUPP, "no hard links")))
    fs.pipe(BEFORE_MOVES)
    return fs


def test_rollback_undoes_moves_and_restores_replaced_files(populated: VolumeFileSystem) -> None:
    with suppress(KeyError), populated.transaction:
        move_around(populated)
        raise KeyError
    assert contents(populated) == BEFORE_MOVES


def test_committed_moves_leave_no_hidden_files(populated: VolumeFileSystem) -> None:
    with populated.transaction:
        move_around(populated)
    assert contents(populated) == {"/a": b"new", "/new/dir/f": b"a"}


@pytest.mark.parametrize("commit", [True, False])
def test_refused_move_in_transaction_changes_nothing(
    populated: VolumeFileSystem, monkeypatch: pytest.MonkeyPatch, commit: bool
) -> None:
    async def rename(vol: Volume, old: str, new: str, original=Volume.rename) -> None:
        if old == "/a":
            raise PermissionError(errno.EACCES, "refused")
        await original(vol, old, new)

    monkeypatch.setattr(Volume, "rename", rename)
    with suppress(KeyError), populated.transaction:
        with pytest.raises(PermissionError):
            populated.mv("/a", "/b")
        if not commit:
            raise KeyError
    assert contents(populated) == BEFORE_MOVES


def test_move_onto_pending_write_is_refused(fs: VolumeFileSystem) -> None:
    """The commit would overwrite the moved file."""
    fs.pipe("/a", b"a")
    with fs.transaction:
        fs.pipe("/b", b"b")
        with pytest.raises(OSError, match="move or copy it afterwards"):
            fs.mv("/a", "/b")
    assert contents(fs) == {"/a": b"a", "/b": b"b"}


def test_move_rollback_does_not_overwrite_new_file_at_source(fs: VolumeFileSystem) -> None:
    fs.pipe({"/a": b"a", "/b": b"b"})
    with pytest.raises(KeyError) as caught, fs.transaction:
        fs.mv("/a", "/b")
        in_a_thread(fs.pipe, "/a", b"other")
        raise KeyError
    assert sorted(contents(fs).values()) == [b"a", b"b", b"other"]
    assert "the old /a stays moved, because its path is taken" in caught.value.__notes__[0]


def test_move_is_rolled_back_after_outage(flaky: VolumeFileSystem) -> None:
    flaky.pipe(BEFORE_MOVES)
    with pytest.raises(KeyError) as caught, flaky.transaction:
        flaky.mv("/a", "/b")
        Path("outage").touch()
        raise KeyError
    assert "/a stays moved; to restore it" in caught.value.__notes__[0]
    Path("outage").unlink()
    assert contents(flaky) == BEFORE_MOVES


@pytest.mark.parametrize(("mode", "expected"), [("wb", b"new"), ("xb", b"new"), ("ab", b"oldnew")])
def test_committed_file_survives_power_loss(fs: VolumeFileSystem, mode: str, expected: bytes) -> None:
    if mode != "xb":
        fs.pipe("/new/directory/table", b"old")
    with fs.transaction, fs.open("/new/directory/table", mode) as file:
        file.write(b"new")

    disk = fs.volume.graph.node("a")
    fs.volume._portal.call(disk.crash, "synced")
    fs.volume._portal.call(disk.restart)

    assert fs.cat("/new", recursive=True, on_error="omit") == {"/new/directory/table": expected}


def test_replaced_file_keeps_its_mode_and_is_private_until_the_commit(fs: VolumeFileSystem) -> None:
    fs.pipe("/table", b"old")
    fs.chmod("/table", 0o640)
    with fs.transaction, fs.open("/table", "wb") as file:
        assert fs.volume.stat(file.temp).st_mode & 0o777 == 0o600

    assert fs.volume.stat("/table").st_mode & 0o777 == 0o640
