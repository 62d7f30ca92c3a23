"""Files of a volume are Python files: libraries read and write through them, and buffers lose nothing."""

import asyncio
import csv
import ctypes
import errno
import gc
import io
import json
import operator
import os
import random
import signal
import subprocess
import sys
import tarfile
import threading
import tracemalloc
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

import fsspec
import pytest

import volgraph
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind, on_both_kinds, on_recommended
from tests.support.waiting import HANG_SECONDS
from volgraph import VolumeSync
from volgraph.sync.file import BUFFER_BYTES, LINE_BYTES

ROWS = [["name", "size"], ["ä", "1"], ["two\nlines", "2"]]


@pytest.fixture
def vol(mirror_kind: MirrorKind) -> Iterator[VolumeSync]:
    with volgraph.open_sync(mirror_kind.in_memory()) as volume:
        yield volume


# --- libraries -------------------------------------------------------------------------------------------------------


@on_recommended
def test_csv_and_json_write_text_and_read_it_back(vol: VolumeSync) -> None:
    with vol.open("/rows.csv", "wt", newline="") as file:
        csv.writer(file).writerows(ROWS)
    with vol.open("/rows.csv", encoding="utf-8", newline="") as file:
        assert list(csv.reader(file)) == ROWS
    with vol.open("/rows.json", "w", encoding="utf-16") as file:
        json.dump(ROWS, file, ensure_ascii=False)
    with vol.open("/rows.json", "rt", encoding="utf-16") as file:
        assert json.load(file) == ROWS


@on_recommended
@pytest.mark.parametrize("buffering", [0, -1, 100])
def test_zip_and_tar_archives_round_trip(vol: VolumeSync, buffering: int) -> None:
    data = os.urandom(3 * BUFFER_BYTES // 2)
    with vol.open("/a.zip", "w+", buffering=buffering) as file:
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("one", data)
        with zipfile.ZipFile(file, "a") as archive:
            archive.writestr("two", b"2")
    with vol.open("/a.zip", buffering=buffering) as file, zipfile.ZipFile(file) as archive:
        assert (archive.read("one"), archive.read("two"), archive.testzip()) == (data, b"2", None)
    with vol.open("/a.tar.gz", "w", buffering=buffering) as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
        member = tarfile.TarInfo("one")
        member.size = len(data)
        archive.addfile(member, io.BytesIO(data))
    with vol.open("/a.tar.gz", buffering=buffering) as file, tarfile.open(fileobj=file) as archive:
        found = archive.extractfile("one")
        assert found is not None
        assert found.read() == data


def test_io_wrappers_accept_volume_files(vol: VolumeSync) -> None:
    with io.TextIOWrapper(io.BufferedWriter(vol.open("/f", "wb")), encoding="utf-8") as text:
        text.write("ä\n" * 3)
    with io.TextIOWrapper(io.BufferedReader(vol.open("/f")), encoding="utf-8") as text:
        assert list(text) == ["ä\n"] * 3


# --- as a Python file ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["rb", "r+b", "wb", "w+b", "xb", "x+b", "ab", "a+b"])
@pytest.mark.parametrize(("buffering", "mirror_kind"), [(0, RECOMMENDED), (-1, PAIR)], ids=str)
def test_file_behaves_like_builtin_file_in_every_mode(
    vol: VolumeSync, tmp_path: Path, mode: str, buffering: int
) -> None:
    if "x" not in mode:
        vol.write_bytes("/f", b"one\ntwo\nthree")
        (tmp_path / "f").write_bytes(b"one\ntwo\nthree")

    def exercise(file: io.IOBase) -> list[object]:
        results: list[object] = [
            file.tell(),
            file.readable(),
            file.writable(),
            file.seekable(),
            file.isatty(),
            file.mode,
        ]  # type: ignore[attr-defined]
        results += [
            isinstance(file, kind) for kind in (io.RawIOBase, io.BufferedReader, io.BufferedWriter, io.BufferedRandom)
        ]
        if file.writable():
            file.seek(2)
            file.writelines([b"x\n", b"y"])
            results.append(file.tell())
            file.flush()
        if file.readable():
            file.seek(1)
            results += [file.readline(), file.readline(1), file.tell(), file.readlines(), file.readline()]
            file.seek(-3, os.SEEK_END)
            results += [file.read(2), file.read(), file.read()]  # type: ignore[attr-defined]
        return results

    with vol.open("/f", mode, buffering=buffering) as ours, open(tmp_path / "f", mode, buffering) as theirs:
        assert exercise(ours) == exercise(theirs)
        with pytest.raises(io.UnsupportedOperation):
            ours.fileno()
    assert vol.read_bytes("/f") == (tmp_path / "f").read_bytes()
    for use in (lambda: ours.seek(0), ours.tell, ours.flush, ours.__enter__, *([] if buffering else [ours.readable])):
        with pytest.raises(ValueError, match="closed file"):
            use()


def count_writes_after_seeks(vol, opened, whence=os.SEEK_SET):
    """Write as h5py does, and return the number of writev fops."""
    vol.graph.top.writev = writev = mock.Mock(wraps=vol.graph.top.writev)
    chunks = [b"%04d" % number * 256 for number in range(4 * BUFFER_BYTES // 1024)]
    with opened as file:
        for number, chunk in enumerate(chunks):
            assert file.seek(number * 1024 if whence == os.SEEK_SET else 0, whence) == number * 1024
            file.write(chunk)
    assert vol.read_bytes(file.raw.name) == b"".join(chunks)
    return writev.call_count


@pytest.mark.parametrize("whence", [os.SEEK_SET, os.SEEK_CUR], ids=["absolute", "relative"])
@pytest.mark.parametrize("mode", ["wb", "w+b", "xb"])
def test_seek_to_current_position_does_not_flush(vol: VolumeSync, mode: str, whence: int) -> None:
    assert count_writes_after_seeks(vol, vol.open("/f", mode, buffering=-1), whence) == 4


@pytest.mark.parametrize(("mode", "in_transaction"), [("wb", False), ("w+b", False), ("wb", True)])
def test_seek_to_current_position_does_not_flush_fsspec_file(mode: str, in_transaction: bool) -> None:
    fs = fsspec.filesystem("volgraph", spec=PAIR.memory_volfile())
    with closing(fs), fs.transaction if in_transaction else nullcontext():
        assert count_writes_after_seeks(fs.volume, fs.open("/f", mode)) == 4


@pytest.mark.parametrize("mode", ["wb", "r+b", "w+b", "ab", "a+b"])
def test_random_calls_between_seeks_match_builtin_file(vol: VolumeSync, tmp_path: Path, mode: str) -> None:
    """Each call follows a seek, as C requires between a write and a read."""

    def exercise(file):
        rng, results = random.Random(1), []
        calls = [lambda size: file.write(rng.randbytes(size))] * 4 + [lambda size: file.truncate()]
        if file.readable():
            calls += [file.read, file.readline, lambda size: file.read1(1), lambda size: file.peek()[:1]]
        for _ in range(400):
            seeks = [(file.tell(), os.SEEK_SET), (0, os.SEEK_CUR), (rng.randrange(40), os.SEEK_SET), (0, os.SEEK_END)]
            results += [file.seek(*rng.choices(seeks, (3, 3, 2, 1))[0]), rng.choice(calls)(rng.randrange(20))]
        return results

    vol.write_bytes("/f", b"one\ntwo\n" * 8)
    (tmp_path / "f").write_bytes(b"one\ntwo\n" * 8)
    with vol.open("/f", mode, buffering=16) as ours, open(tmp_path / "f", mode, 16) as theirs:
        assert exercise(ours) == exercise(theirs)
    assert vol.read_bytes("/f") == (tmp_path / "f").read_bytes()


def test_seek_to_current_position_rejects_floats(vol: VolumeSync) -> None:
    with vol.open("/f", "wb", buffering=-1) as file, pytest.raises(TypeError):
        file.seek(0.0)


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_file_dropped_after_seek_to_current_position_is_written(vol: VolumeSync, mode: str) -> None:
    file = vol.open("/f", mode, buffering=-1)
    file.seek(file.write(b"data"))
    with pytest.warns(ResourceWarning):
        del file
    assert vol.read_bytes("/f") == b"data"


@on_recommended
def test_line_iteration_works_across_read_boundaries(vol: VolumeSync) -> None:
    lines = [b"x" * size + b"\n" for size in (0, 1, LINE_BYTES - 1, LINE_BYTES, 3 * LINE_BYTES + 5)] + [b"no end"]
    vol.write_bytes("/f", b"".join(lines))
    with vol.open("/f") as raw, vol.open("/f", buffering=100) as buffered:
        assert list(raw) == list(buffered) == lines


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"mode": "rbt"}, "omit the b"),
        ({"mode": "rb", "encoding": "utf-8"}, "omit the b"),
        ({"mode": "wt", "buffering": 0}, "text mode needs a buffer"),
        ({"mode": "w", "newline": ""}, "add a t to the mode"),
        ({"mode": "w", "buffering": -2}, "invalid buffering"),
        ({"mode": "wtt"}, "invalid mode"),
    ],
)
def test_invalid_open_arguments_leave_file_untouched(
    vol: VolumeSync, arguments: dict[str, object], message: str
) -> None:
    vol.write_bytes("/f", b"text")
    with pytest.raises(ValueError, match=message):
        vol.open("/f", **arguments)  # type: ignore[call-overload]
    for wrong in (
        {"encoding": "no-such"},
        {"encoding": "base64"},
        {"encoding": "utf-8", "errors": "no-such"},
        {"encoding": "utf-8", "newline": "no-such"},
        {"buffering": 1.5},
    ):
        with pytest.raises((LookupError, ValueError, TypeError)):
            vol.open("/f", "w", **wrong)  # type: ignore[call-overload]

    assert vol.read_bytes("/f") == b"text"


@on_recommended
def test_appending_text_writes_no_second_byte_order_mark(vol: VolumeSync) -> None:
    for _ in range(2):
        with vol.open("/f", "a", encoding="utf-16") as file:
            file.write("x")

    assert vol.read_bytes("/f").decode("utf-16") == "xx"


def test_writing_str_to_binary_file_suggests_text_mode(vol: VolumeSync) -> None:
    with vol.open("/f", "w") as file:
        for write in (lambda: json.dump({}, file), lambda: file.pwrite("text", 0)):  # type: ignore[arg-type]
            with pytest.raises(TypeError, match='open it with "wt"'):
                write()


@on_both_kinds
def test_reusing_write_buffer_does_not_change_written_data(vol: VolumeSync) -> None:
    buffer = bytearray(b"first")
    with vol.open("/f", "wb") as file:
        file.write(buffer)
        file.pwrite(memoryview(buffer), 5)
        buffer[:] = b"other"

    assert vol.read_bytes("/f") == b"firstfirst"


@on_recommended
@pytest.mark.parametrize("mode", ["wb", "ab"])
def test_writelines_of_a_list_takes_few_writes(vol: VolumeSync, mode: str) -> None:
    short = [b"%d\n" % number for number in range(500)]
    lines = [*short, bytes(BUFFER_BYTES), *short, memoryview(b"view"), b"last"]
    with vol.profile() as profile, vol.open("/f", mode) as file:
        file.writelines(lines)
        assert (vol.read_bytes("/f"), file.tell()) == (b"".join(lines), file.size)
    assert profile.snapshot()["mirror"]["writev"].calls == 5


def test_writelines_stores_the_lines_before_an_invalid_one(vol: VolumeSync) -> None:
    with vol.open("/f", "wb") as file, pytest.raises(TypeError):
        file.writelines([b"one", b"two", "text", b"never"])
    assert vol.read_bytes("/f") == b"onetwo"


def test_writelines_stores_each_line_of_a_generator_before_it_asks_for_the_next(vol: VolumeSync) -> None:
    with vol.open("/f", "wb") as file:
        file.writelines(b"%d" % vol.stat("/f").st_size for _ in range(3))
    assert vol.read_bytes("/f") == b"012"


@on_recommended
def test_closing_a_buffered_reader_sends_no_flush(vol: VolumeSync) -> None:
    vol.write_text("/f", "text")
    with vol.profile() as profile, vol.open("/f", "rt") as file:
        assert file.read() == "text"
        raw = file.buffer.raw
    assert "flush" not in profile.snapshot()["mirror"]
    with pytest.raises(ValueError, match="closed file"):
        raw.flush()


# --- closing and finalization -----------------------------------------------------------------------------------------


def test_closing_volume_flushes_buffered_files() -> None:
    spec = "volume m\n  type storage/memory\nend-volume\n"
    with volgraph.open_sync(spec) as vol:
        brick = vol.graph.top
        binary, text = vol.open("/binary", "wb", buffering=-1), vol.open("/text", "wt")
        binary.write(b"held")
        text.write("held")
        assert vol.stat("/binary").st_size == 0

    assert binary.closed
    assert text.closed
    assert {path: item[4] for path, item in brick.image().items() if path != "/"} == {  # type: ignore[attr-defined]
        "/binary": b"held",
        "/text": b"held",
    }


@on_recommended
@pytest.mark.parametrize("text", [False, True])
def test_dropped_buffered_file_is_written_before_the_next_call(vol: VolumeSync, text: bool) -> None:
    """The finalizer must not block: here it runs on the event loop's thread, which would deadlock."""
    file = vol.open("/f", "wt") if text else vol.open("/f", "wb", buffering=-1)
    file.write("held" if text else b"held")  # type: ignore[arg-type]
    holder = [file]
    del file

    async def drop() -> None:
        with pytest.warns(ResourceWarning, match="unclosed <open FileSync '/f'>"):
            holder.clear()

    vol._wait(drop)

    assert vol.read_bytes("/f") == b"held"


DROPS_FILE = """
import volgraph
from volgraph.translators import Memory
with volgraph.open_sync(Memory("brick")) as vol:
    vol.open("/text", "wt").write("held")
    print(vol.read_text("/text"))
"""


def test_dropped_file_is_closed_only_once() -> None:
    """`io` closes a buffer again if it still appears open, and then reports a spurious error."""
    ran = subprocess.run([sys.executable, "-X", "dev", "-c", DROPS_FILE], capture_output=True, text=True, check=True)
    assert ran.stdout == "held\n"
    assert "Exception ignored" not in ran.stderr


@pytest.mark.parametrize("mode", ["r", "w"])
def test_interrupt_during_file_io_raises_keyboard_interrupt(vol: VolumeSync, mode: str) -> None:
    """`io` checks `closed`, and treats an exception in that check as true."""
    vol.write_bytes("/f", b"text")
    with vol.open("/f", mode, buffering=-1) as file:
        work = partial(file.read, 1) if mode == "r" else partial(file.write, b"x")
        interrupt = partial(getattr(ctypes.CDLL(None), "raise"), signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            list(map(operator.call, [interrupt, work]))  # no Python function runs between the two


@on_recommended
def test_interrupted_close_still_closes_file(vol: VolumeSync, monkeypatch: pytest.MonkeyPatch) -> None:
    """The interrupt may come before the event loop has started the close.

    The buffer must see the file as closed immediately, or a second `close` would hide the interrupt with a ValueError.
    """
    file = vol.open("/f", "wb", buffering=-1)

    def interrupt(call: object) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(vol._portal, "_soon", interrupt)
    with pytest.raises(KeyboardInterrupt):
        file.close()
    file.close()
    vol.exists("/")

    assert not [each for each in vol._wrapped._files if not each.closed]


def test_interrupt_during_submission_cancels_the_work(vol: VolumeSync, monkeypatch: pytest.MonkeyPatch) -> None:
    submit, ended = vol._portal._soon, threading.Event()

    async def work() -> None:
        try:
            await asyncio.sleep(3600)
        finally:
            ended.set()

    def interrupted(call: Callable[[], object]) -> None:
        monkeypatch.undo()
        submit(call)
        vol.exists("/")  # the work has begun
        raise KeyboardInterrupt

    monkeypatch.setattr(vol._portal, "_soon", interrupted)
    with pytest.raises(KeyboardInterrupt):
        vol._wait(work)

    assert ended.wait(HANG_SECONDS)


@on_recommended
def test_dropped_reader_is_released_with_warning(vol: VolumeSync) -> None:
    vol.write_bytes("/f", b"text")
    for buffering in (0, -1):
        with pytest.warns(ResourceWarning, match="unclosed <open File"):
            vol.open("/f", buffering=buffering)
    vol.exists("/")

    assert not vol._wrapped._files


def test_reader_in_reference_cycle_is_released_without_logging(
    vol: VolumeSync, caplog: pytest.LogCaptureFixture
) -> None:
    vol.write_bytes("/f", b"text")
    cycle: list[object] = [vol.open("/f", buffering=-1)]
    cycle.append(cycle)
    del cycle
    with pytest.warns(ResourceWarning, match="unclosed"):
        gc.collect()
    vol.exists("/")

    assert (len(vol._wrapped._files), caplog.messages) == (0, [])


def test_refused_reentrant_call_does_not_lose_dropped_buffer(vol: VolumeSync) -> None:
    file = vol.open("/f", "wb", buffering=-1)
    file.write(b"held")

    async def use_from_a_callback() -> None:
        nonlocal file
        with pytest.warns(ResourceWarning, match="unclosed"):
            del file
        with pytest.raises(OSError, match="cannot use its own volume"):
            vol.exists("/f")

    vol._wait(use_from_a_callback)

    assert vol.read_bytes("/f") == b"held"


def test_callback_using_its_own_volume_raises_edeadlk(vol: VolumeSync, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"text")
    with pytest.raises(OSError, match="cannot use its own volume") as caught:
        vol.copy_in(tmp_path, "/copy", choose=lambda path: vol.exists(path))

    assert caught.value.errno == errno.EDEADLK


@on_recommended
def test_several_threads_can_share_one_volume(vol: VolumeSync) -> None:
    def work(name: str) -> None:
        with vol.open(f"/{name}", "w+", buffering=16) as file:
            for number in range(50):
                file.write(b"%d\n" % number)
            file.seek(0)
            assert [int(line) for line in file] == list(range(50))

    threads = [threading.Thread(target=work, args=(str(number),)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len({vol.read_bytes(f"/{number}") for number in range(4)}) == 1


# --- large reads, lines and sizes -------------------------------------------------------------------------------------

LARGE = 32 << 20
LARGE_READS = {
    "read": lambda vol, file: file.read(LARGE),
    "read all": lambda vol, file: file.read(),
    "readinto": lambda vol, file: file.readinto(bytearray(LARGE)),
    "async readinto": lambda vol, file: vol._wait(file._wrapped.readinto, bytearray(LARGE)),
}


@pytest.mark.parametrize("read", LARGE_READS.values(), ids=LARGE_READS)
def test_large_read_needs_no_second_copy(vol: VolumeSync, read) -> None:
    with vol.open("/f", "w+") as file:
        file.truncate(LARGE)
        tracemalloc.start()
        try:
            read(vol, file)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert file.tell() == LARGE
    assert peak < 1.4 * LARGE


@pytest.mark.parametrize("read", LARGE_READS.values(), ids=LARGE_READS)
def test_failed_large_read_keeps_the_position(vol: VolumeSync, read) -> None:
    vol.graph.top.readv = mock.Mock(
        wraps=vol.graph.top.readv, side_effect=[mock.DEFAULT, OSError(errno.EIO, "bad block")]
    )
    with vol.open("/f", "w+") as file:
        file.truncate(LARGE)
        file.seek(5)
        with pytest.raises(OSError, match="bad block"):
            read(vol, file)
        assert file.tell() == 5


@on_recommended
def test_lines_share_a_read_until_the_file_is_locked(vol: VolumeSync) -> None:
    vol.write_bytes("/f", b"old\n" * 1000)
    vol.graph.top.readv = readv = mock.Mock(wraps=vol.graph.top.readv)
    with vol.open("/f", "r+") as file:
        assert ([next(file) for _ in range(999)], readv.call_count) == ([b"old\n"] * 999, 1)
        vol.write_bytes("/f", b"new\n" * 1000)
        with file.lock():
            assert next(file) == b"new\n"


@pytest.mark.parametrize(("kind", "buffering"), [("b", 0), ("b", -1), ("t", -1)])
@pytest.mark.parametrize("mode", ["w", "w+"])
def test_size_is_current_and_includes_buffered_data(vol: VolumeSync, mode, kind, buffering) -> None:
    """Django's `File` prefers it to the size of the local file with the same name."""
    with (
        vol.open("/f", mode + kind, buffering=buffering) as file,
        vol.open("/f", "r" + kind, buffering=buffering) as reader,
    ):
        file.write("hello" if kind == "t" else b"hello")
        assert (file.size, reader.size) == (5, 5)
        file.size = 7
        assert file.size == 7


def test_close_waits_for_all_chunks_of_another_threads_write(vol: VolumeSync) -> None:
    begun = threading.Event()
    vol.graph.top.writev = mock.Mock(wraps=vol.graph.top.writev, side_effect=lambda *_: begun.set() or mock.DEFAULT)
    with ThreadPoolExecutor() as threads, vol.open("/f", "w") as file:
        written = threads.submit(file.write, bytearray(8 << 20))
        assert begun.wait(HANG_SECONDS)
    assert written.result() == vol.stat("/f").st_size == 8 << 20
