"""Files and blocking volumes that are dropped without `close`."""

import asyncio
import errno
import gc
import gzip
import os
import queue
import threading
import zipfile
from contextlib import closing, suppress
from unittest.mock import Mock

import fsspec
import pytest

import volgraph
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.scenarios.serving import served_mirror
from tests.support.scripts import run_script
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.translators import DelayGen, Memory, Posix, WriteBehind

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture
def spec(tmp_path):
    RECOMMENDED.make_directories(tmp_path)
    (tmp_path / "m.vol").write_text(RECOMMENDED.disk_volfile())
    return tmp_path / "m.vol"


@pytest.fixture
def fs(spec):
    with closing(fsspec.filesystem("volgraph", spec=spec)) as fs:
        yield fs


TEXT_FILES = {
    "blocking": (lambda fs: fs.volume.open("/f", "wt"), bytes),
    "fsspec": (lambda fs: fs.open("/f", "w"), bytes),
    "gzip": (lambda fs: fs.open("/f", "w", compression="gzip"), gzip.decompress),
}
each_text_file = pytest.mark.parametrize(("open_file", "decode"), TEXT_FILES.values(), ids=TEXT_FILES)


@each_text_file
def test_dropped_file_is_on_the_bricks_immediately(fs, tmp_path, open_file, decode):
    open_file(fs).write("held")
    assert decode((tmp_path / "a/f").read_bytes()) == b"held"


@each_text_file
def test_file_in_a_cycle_is_written_when_the_event_loop_collects_it(fs, open_file, decode):
    cycle = [open_file(fs)]
    cycle[0].write("held")
    cycle.append(cycle)
    del cycle
    fs.volume._portal.call(gc.collect)
    assert decode(fs.cat("/f")) == b"held"


FAILURES = {
    "cat": lambda fs: fs.cat_file("/none"),
    "open": lambda fs: fs.open("/none"),
    "stat": lambda fs: fs.volume.stat("/none"),
    "rmdir": lambda fs: (fs.pipe("/d/f", b""), fs.volume.rmdir("/d")),
    "getxattr": lambda fs: fs.volume.getxattr("/", "user.none"),
}


@pytest.mark.parametrize("fail", FAILURES.values(), ids=FAILURES)
def test_caught_error_does_not_keep_its_callers_file_alive(fs, tmp_path, fail):
    def task():
        file = fs.open("/f", "w")
        file.write("held")
        with suppress(OSError):
            fail(fs)
            pytest.fail("no error")

    task()
    assert (tmp_path / "a/f").read_text() == "held"


def test_dropped_unbuffered_file_completes_its_deferred_writes(tmp_path):
    slow = DelayGen("slow", [Posix("a", directory=tmp_path)], delay_percentage=100, enable=["writev"])
    with volgraph.open_sync(WriteBehind("behind", [slow], active=True)) as vol:
        vol.open("/f", "w").writelines([b"first", b" deferred"])
        assert (tmp_path / "f").read_bytes() == b"first deferred"


def test_finalizer_stops_waiting_for_a_blocked_loop(fs, monkeypatch):
    monkeypatch.setattr("volgraph.vfs.portal.FINALIZER_SECONDS", 0.01)
    files, resume, in_time = [fs.open("/f", "a") for _ in range(2)], threading.Event(), []
    fs.loop.call_soon_threadsafe(lambda: in_time.append(resume.wait(HANG_SECONDS)))
    for text in "ab":
        files.pop().write(text)
    resume.set()
    assert (fs.cat("/f"), in_time) == (b"ab", [True])


def test_failed_write_of_a_dropped_file_is_logged_and_not_committed(fs, caplog):
    fs.pipe("/f", b"old")
    fs.volume.graph.top.writev = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    with pytest.raises(OSError, match="full"), fs.transaction:
        fs.open("/f", "w").write("new")
    assert "unclosed file held is lost" in caplog.text
    assert fs.cat("/*") == {"/f": b"old"}


def test_dropped_file_of_a_failed_transaction_is_discarded(fs):
    transaction = fs.start_transaction()
    fs.open("/f", "w").write("new")
    transaction.complete(commit=False)
    assert fs.ls("/") == []


def test_archive_that_is_left_open_is_complete_after_exit(spec, tmp_path):
    code = """
        import volgraph, zipfile
        archive = zipfile.ZipFile(volgraph.connect_sync("m.vol").open("/f", "w"), "w")
        archive.writestr("one", "1")
    """
    assert run_script(tmp_path, code) == ""
    with zipfile.ZipFile(tmp_path / "a/f") as archive:
        assert archive.read("one") == b"1"


FROZEN_FILES = {
    "buffer": ('fs.volume.open("/f", "w", buffering=-1), b"held"', bytes),
    "text": ('fs.volume.open("/f", "wt"), "held"', bytes),
    "fsspec": ('fs.open("/f", "w"), "held"', bytes),
    "gzip": ('fs.open("/f", "w", compression="gzip"), "held"', gzip.decompress),
}
FROZEN = """
    import fsspec, gc, io
    fs = fsspec.filesystem("volgraph", spec="m.vol")
    {begin}
    file, data = {opening}
    gc.freeze()
    file.write(data)
    {end}
"""


@pytest.mark.parametrize("end", ["fs.close()", ""], ids=["close", "exit"])
@pytest.mark.parametrize(("opening", "decode"), FROZEN_FILES.values(), ids=FROZEN_FILES)
def test_file_that_is_left_open_is_written_after_gc_freeze(spec, tmp_path, opening, decode, end):
    assert run_script(tmp_path, FROZEN.format(begin="", opening=opening, end=end)) == ""
    assert decode((tmp_path / "a/f").read_bytes()) == b"held"


def test_foreign_wrapper_that_is_left_open_is_written_at_exit_after_gc_freeze(spec, tmp_path):
    opening = 'fsspec.open("volgraph://m.vol:/f", "w").open(), "held"'
    assert run_script(tmp_path, FROZEN.format(begin="", opening=opening, end="")) == ""
    assert (tmp_path / "a/f").read_bytes() == b"held"


def test_transaction_commits_a_file_that_is_left_open_after_gc_freeze(spec, tmp_path):
    opening, _ = FROZEN_FILES["fsspec"]
    run_script(tmp_path, FROZEN.format(begin="fs.start_transaction()", opening=opening, end="fs.end_transaction()"))
    assert (tmp_path / "a/f").read_bytes() == b"held"


def test_new_wrapper_of_a_frozen_file_is_written(spec, tmp_path):
    end = "text = io.TextIOWrapper(file); text.write(' more')"
    assert run_script(tmp_path, FROZEN.format(begin="", opening=FROZEN_FILES["buffer"][0], end=end)) == ""
    assert (tmp_path / "a/f").read_bytes() == b"held more"


def test_close_skips_a_detached_layer(spec, tmp_path):
    with volgraph.open_sync(spec) as vol:
        text = vol.open("/f", "wt")
        buffer = text.detach()
        buffer.write(b"held")
    assert (tmp_path / "a/f").read_bytes() == b"held"


# --- reports while a dropped file waits for the quorum ----------------------------------------------------------------


@pytest.fixture
def waiting_spec(spec, monkeypatch):
    """A mirror whose calls wait for the quorum longer than any test."""
    monkeypatch.setattr("volgraph.vfs.portal.FINALIZER_SECONDS", 0.01)
    spec.write_text(spec.read_text().replace("type cluster/afr", "type cluster/afr\n option quorum-wait 3600"))
    return spec


def drop_in_outage(vol, directory, mode):
    vol.write_bytes("/f", b"old")
    file = vol.open("/f", mode)
    if file.writable():
        file.write(" held")
    for name in "bc":
        (directory / name).rename(directory / f"{name}.offline")
        vol._portal.call(vol.graph.node(name).check_now)
    del file


def end_outage(directory):
    for name in "bc":
        (directory / f"{name}.offline").rename(directory / name)


def without_hanging(call):
    results = queue.SimpleQueue()
    threading.Thread(target=lambda: results.put(call()), daemon=True).start()
    return results.get(timeout=HANG_SECONDS)


@pytest.mark.parametrize("report", ["health", "status", "probe"])
def test_report_does_not_wait_for_a_dropped_file(waiting_spec, tmp_path, report):
    def report_of_another_volume():
        with volgraph.open_sync(waiting_spec) as other:
            return getattr(other, report)()

    with closing(fsspec.filesystem("volgraph", spec=waiting_spec)) as fs:
        drop_in_outage(fs.volume, tmp_path, "at")
        assert without_hanging(lambda: getattr(fs.volume, report)())
        assert without_hanging(report_of_another_volume)
        assert fs.volume._portal.cleanups
        end_outage(tmp_path)
        assert fs.cat("/f") == b"old held"


def test_report_after_a_spec_edit_does_not_wait_for_a_dropped_reader(waiting_spec, tmp_path):
    with closing(fsspec.filesystem("volgraph", spec=waiting_spec)) as fs:
        drop_in_outage(fs.volume, tmp_path, "r")
        waiting_spec.write_text("volume a\n type storage/posix\n option directory a\nend-volume\n")
        assert without_hanging(lambda: fs.volume.status()).name == "a"


def test_only_reports_overtake_a_dropped_file_of_an_earlier_spec(waiting_spec, tmp_path):
    with closing(fsspec.filesystem("volgraph", spec=waiting_spec)) as fs:
        drop_in_outage(fs.volume, tmp_path, "at")
        waiting_spec.write_text(RECOMMENDED.memory_volfile())
        assert without_hanging(lambda: fs.volume.health()).verdict == "healthy"
        end_outage(tmp_path)
        assert fs.ls("/") == []
        assert (tmp_path / "a/f").read_bytes() == b"old held"


# --- volumes ----------------------------------------------------------------------------------------------------------


def test_dropped_volume_releases_its_thread_and_sockets_after_its_files(tmp_path):
    def resources():
        gc.collect()
        return {*threading.enumerate(), *os.listdir("/proc/self/fd")}

    with served_mirror(tmp_path):
        before = resources()
        vol = volgraph.connect_sync(tmp_path / "data.vol")
        assert vol.health().verdict == "healthy"
        file = vol.open("/f", "wt")
        del vol
        assert len(resources()) > len(before)
        file.write("held")
        del file
        wait_until(lambda: len(resources()) <= len(before), "the volume to close")
    assert (tmp_path / "a/f").read_text() == "held"


def test_connect_succeeds_while_a_dropped_volume_is_closing(spec):
    for number in range(8):
        volgraph.connect_sync(spec).open("/f", "at").write(str(number))
    with volgraph.open_sync(spec) as vol:
        assert vol.read_text("/f") == "01234567"


def test_translator_objects_stay_open_for_the_next_connect():
    brick = Memory("m")
    volgraph.connect_sync(brick).write_text("/f", "kept")
    with volgraph.open_sync(brick) as vol:
        assert vol.read_text("/f") == "kept"


def test_owner_in_a_cycle_can_use_its_volume_while_it_is_finalized(spec, tmp_path):
    class Owner:
        def __del__(self):
            self.vol._portal.finish_cleanups()
            self.vol._portal.call(asyncio.sleep, 0.05)
            self.vol.write_text("/f", "saved")

    owner = Owner()
    owner.vol, owner.cycle = volgraph.connect_sync(spec), owner
    loop = owner.vol._portal.loop
    del owner
    wait_until(lambda: gc.collect() is not None and loop.is_closed(), "the volume to close")
    assert (tmp_path / "a/f").read_text() == "saved"
