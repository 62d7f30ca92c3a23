"""`check_crash_safety` explains a program's durability bug, and passes a correct program."""

import errno
import io
import itertools
import logging
import mmap
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import nullcontext
from os import fsync

import numpy
import pandas
import pytest

from tests.support.kit import applications, recipes
from tests.support.paths import ROOT
from volgraph.testing import CheckFailed, check_crash_safety
from volgraph.testing.crash import interception
from volgraph.testing.crash.calls import WATCHED


def failure_of(work, check, **options):
    with pytest.raises(CheckFailed) as caught:
        check_crash_safety(work, check, **options)
    return caught.value


# --- programs ---------------------------------------------------------------------------------------------------------


def test_correct_journal_is_crash_safe():
    stats = check_crash_safety(*applications.journal())

    assert (stats.calls, stats.promises, stats.failures) == (15, 3, 30)
    assert stats.losses > 15


def test_report_names_lost_call_and_missing_fsync():
    error = failure_of(*applications.journal(without="fsync of the directory"))

    report = re.sub(r" *applications\.py:\d+$", "", error.report, flags=re.MULTILINE)
    _, _, report = report.partition("\n")  # the first line is pytest's rendering of the assert
    assert report[report.index("when") :] == (
        "when the power fails after call 4:\n"
        "  1  create journal.new\n"
        "  2  write journal.new, 4 bytes at 0  on the disk\n"
        "  3  fsync journal.new\n"
        "  4  rename journal.new -> journal    LOST\n"
        "         promised: 'one'\n"
        "after the restart: journal.new = b'one\\n'\n"
        "to keep call 4: fsync the directory after it\n"
        "to fsync a directory: fd = os.open(directory, os.O_RDONLY); os.fsync(fd); os.close(fd)"
    )
    assert str(error) == f"{error.report}\nreplay: check_crash_safety(..., replay='power 4 without 4')"


@pytest.mark.parametrize(
    ("without", "expected"),
    [
        ("fsync of the new file", "to keep call 2: fsync journal.new after it"),
        ("new file", "when the program is killed after call"),
        ("new file", "to keep the file whole: write a new file, then rename it over the old one"),
    ],
)
def test_report_explains_missing_file_fsync_and_in_place_write(without, expected):
    assert expected in failure_of(*applications.journal(without=without)).report


def test_retrying_failed_fsync_is_detected():
    def work(directory):
        with open(directory / "a", "w") as file:
            file.write("text")
            file.flush()
            try:
                os.fsync(file.fileno())
            except OSError:
                os.fsync(file.fileno())
        applications.fsync(directory)

    def check(directory, promised):
        assert not promised or (directory / "a").read_text() == "text"

    error = failure_of(work, check)

    assert error.replay == "fail 3 power 5 without 2:data"
    assert "to keep call 2: its fsync failed, and a later one does not save it" in error.report


def test_ignored_short_write_on_full_disk_is_detected():
    def work(directory):
        fd = os.open(directory / "a", os.O_CREAT | os.O_WRONLY)
        os.write(fd, b"text")
        os.fsync(fd)
        os.close(fd)
        applications.fsync(directory)

    def check(directory, promised):
        assert not promised or (directory / "a").read_text() == "text"

    error = failure_of(work, check)

    assert error.replay == "full 2 kill 4"
    assert "write a, 2 bytes at 0, then the disk is full" in error.report


@pytest.mark.parametrize("renames_first", [False, True])
def test_ext4_rename_does_not_recover_data_of_failed_fsync(renames_first):
    def recipe(path, text):
        with open(f"{path}.new", "wb", buffering=0) as file:
            file.write(text.encode())
            if renames_first:
                os.replace(file.name, path)
            try:
                os.fsync(file)
            except OSError:
                os.fsync(file)
        if not renames_first:
            os.replace(file.name, path)
        applications.fsync(path.parent)

    def check(directory, promised):
        assert len(promised) < 2 or b"\0" not in (directory / "settings").read_bytes()

    error = failure_of(recipes.saving(recipe), check, disk="ext4")

    assert "its fsync failed" in error.report
    assert "ext4 does not" not in failure_of(recipes.saving(recipe), check, replay=error.replay).report


def test_report_advises_fsync_before_rename():
    report = failure_of(recipes.saving(recipes.rename_and_fsync_the_file), recipes.check_atomic, disk="ext4").report

    assert "write a new file, and rename it only after its fsync" in report


def record(directory, sync=True, rename=False):
    """Write three pages in one call."""
    with open(directory / "a", "wb") as file:
        file.write(b"<" + b"a" * 10_000 + b">")
        file.flush()
        if sync:
            os.fsync(file)
    if rename:
        (directory / "b").touch()
        (directory / "a").replace(directory / "b")


def trusts_delimiters(name):
    def check(directory, promised):
        data = (directory / name).read_bytes() if (directory / name).exists() else b""
        if data.startswith(b"<") and data.endswith(b">"):
            assert (len(data), data.count(0)) == (10_002, 0)

    return check


def test_large_write_can_lose_middle_page():
    error = failure_of(record, trusts_delimiters("a"))

    assert error.replay == "power 2 without 2:page1"
    assert "(10002, 4096)" in error.report
    assert "write a, 10002 bytes at 0  PAGE AT 4096 LOST" in error.report
    assert failure_of(record, trusts_delimiters("a"), replay=error.replay).report == error.report
    with pytest.raises(ValueError, match="call 2 is now 'write a, 1 byte at 0'"):
        check_crash_safety(save, no_check, replay=error.replay)


def test_page_can_be_lost_until_write_is_durable():
    def unsynced(directory):
        record(directory, sync=False, rename=True)

    def synced(directory):
        record(directory, rename=True)

    assert "POSIX allows this loss, ext4 does not" in failure_of(unsynced, trusts_delimiters("b")).report
    check_crash_safety(unsynced, trusts_delimiters("b"), disk="ext4")
    check_crash_safety(synced, trusts_delimiters("b"))
    check_crash_safety(synced, trusts_delimiters("b"), replay="power 5 without 2:page1")


def test_cache_needs_atomic_rename_but_no_directory_fsync():
    def work(directory, **options):
        cache = applications.Cache(directory, **options)
        for value in ([1], [1, 2]):
            cache.put("key", value)

    def check(directory, promised):
        assert applications.Cache(directory).get("key") in (None, [1], [1, 2])

    check_crash_safety(work, check)

    assert "JSONDecodeError" in failure_of(lambda directory: work(directory, rename=False), check).report


def test_file_queue_needs_fsync_of_target_directory():
    def work(directory, **options):
        queue = applications.Queue(directory, **options)
        for name in ("a", "b"):
            queue.put(name)
            yield name
        queue.finish("a")

    def check(directory, promised):
        assert applications.Queue(directory).messages() >= set(promised)

    check_crash_safety(work, check)

    report = failure_of(lambda directory: work(directory, sync_both=False), check).report
    assert "link new/.a as new/a" in report
    assert "fsync new after it" in report


def test_sqlite_writes_are_rejected_as_untraceable():
    def work(directory):
        store = applications.Store(directory)
        store.put("a", 1)
        store.close()

    with pytest.raises(ValueError, match=r"^store.db: changed without Python's file functions"):
        check_crash_safety(work, lambda directory, promised: None)


def test_pandas_writes_are_traced_to_line_of_caller():
    table = pandas.DataFrame({"x": [1]})

    def check(directory, promised):
        assert not promised or list(directory.iterdir())

    with pytest.raises(ValueError, match="pass an open file: `with open") as refused:
        check_crash_safety(lambda directory: table.to_parquet(directory / "t.parquet"), check)

    def as_advised(directory):
        exec(re.search("`(.*)`", str(refused.value))[1], {"directory": directory, "table": table})

    for work in (as_advised, lambda directory: table.to_csv(directory / "t.csv")):
        with pytest.raises(CheckFailed) as caught:
            check_crash_safety(work, check)
        lines = re.findall(r"^ +\d .* (\S+:\d+)$", str(caught.value), re.MULTILINE)
        assert {line.partition(":")[0] for line in lines} == {"test_crash_safety.py"}


def test_numpy_save_is_traceable_only_through_buffer():
    def work(directory):
        with open(directory / "a", "wb") as file:
            numpy.save(file, numpy.arange(9))

    def as_advised(directory):
        numpy.save(buffer := io.BytesIO(), numpy.arange(9))
        (directory / "a").write_bytes(buffer.getvalue())

    with pytest.raises(ValueError, match=r"as by numpy\.save, pass an io\.BytesIO"):
        check_crash_safety(work, no_check)
    assert check_crash_safety(as_advised, no_check).calls == 2


@pytest.mark.nightly
def test_documented_recipe_table_matches_crash_check():
    def verdict(recipe, check):
        for disk, word in (("posix", "yes"), ("ext4", "on ext4")):
            try:
                check_crash_safety(recipes.saving(recipe), check, disk=disk)
            except CheckFailed:
                continue
            return word
        return "no"

    rows = [
        f"| {name} | {verdict(recipe, recipes.check_atomic)} | {verdict(recipe, recipes.check_durable)} |"
        for name, recipe in recipes.RECIPES.items()
    ]

    assert "\n".join(rows) in (ROOT / "docs/reference/crash-testing.md").read_text()


def test_report_notes_loss_that_ext4_rules_out():
    report = failure_of(recipes.saving(recipes.rename), recipes.check_atomic).report

    assert "POSIX allows this loss, ext4 does not: pass disk='ext4'" in report


# --- promises ---------------------------------------------------------------------------------------------------------


class Note:
    """Equal only to itself."""

    def __init__(self, text):
        self.text = text


@pytest.mark.parametrize("token", [object(), Note("1")], ids=["sentinel", "object"])
def test_promise_compared_by_identity_reaches_check(token):
    def work(directory):
        save(directory)
        saved = [token]
        yield token
        yield saved
        saved.clear()

    def check(directory, promised):
        if promised == [token, [token]]:
            assert (directory / "a").exists()

    assert failure_of(work, check).replay == "power 2 without 1"


def test_mutated_promise_warns_and_keeps_original_value():
    def work(directory):
        save(directory)
        note = Note("then")
        yield note
        note.text = "later"

    seen = []
    with pytest.warns(UserWarning, match="changes a Note after it has promised it"):
        check_crash_safety(work, lambda directory, promised: seen.extend(promised), replay="kill 2")

    assert [note.text for note in seen] == ["then"]


def test_replay_reproduces_report():
    work, check = applications.journal(without="fsync of the new file")
    first = failure_of(work, check)

    assert failure_of(work, check, replay=first.replay).report == first.report
    assert check_crash_safety(*applications.journal(), replay="power 5 without 4").losses == 1


def test_replay_that_drops_an_fsync_is_rejected():
    with pytest.raises(ValueError, match=r"call 3 is now 'fsync journal\.new': run without the replay"):
        check_crash_safety(*applications.journal(without="fsync of the directory"), replay="power 3 without 3")


def test_truncated_search_reports_remaining_cases():
    assert "to try the remaining cases" in str(check_crash_safety(*applications.journal(), examples=10))
    assert "to try the remaining cases" not in str(check_crash_safety(*applications.journal()))


def test_program_that_retries_forever_is_stopped():
    def work(directory):
        while True:
            try:
                (directory / "a").write_text("1")
            except OSError:
                continue
            return

    assert check_crash_safety(work, no_check).failures == 4


def block():
    """Block forever, and make the check's alarm fire immediately, so that no test waits for it."""
    left, interval = signal.getitimer(signal.ITIMER_REAL)
    assert left, "nothing would end this wait"
    assert interval, "nothing would end the next one"
    signal.setitimer(signal.ITIMER_REAL, 0.001, interval)
    threading.Event().wait()


def test_blocked_work_times_out_and_names_failed_call():
    def work(directory):
        saved = threading.Event()
        writer = threading.Thread(target=lambda: (save(directory), saved.set()))
        writer.start()
        writer.join()
        if not saved.is_set():
            block()

    error = failure_of(work, no_check)

    assert re.match(r"work\(\) did not return: after .* s it is still at test_crash_safety.py:\d+\n", error.report)
    assert "when call 1 fails:\n  1  create a  FAILS" in error.report
    assert error.replay == "fail 1 kill 1"
    assert "after 99.0 s" in failure_of(work, no_check, replay=error.replay, timeout=99).report


def test_blocked_check_times_out():
    def check(directory, promised):
        if not promised:
            block()

    report = failure_of(save, check).report

    assert report.startswith("check() did not return")
    assert "when the program is killed after call 1" in report


def test_alarm_of_caller_stays_armed():
    before = signal.setitimer(signal.ITIMER_REAL, 1000)
    try:
        check_crash_safety(save, no_check)
    finally:
        left, _ = signal.setitimer(signal.ITIMER_REAL, *before)

    assert left > 0


def test_damage_during_endless_retries_is_reported():
    def work(directory):
        (directory / "a").write_text("1")
        for tries in itertools.count():
            try:
                (directory / "b").write_text("1")
            except OSError:
                (directory / "a").chmod(0o644 if tries < 2 else 0o600)
            else:
                return

    def check(directory, promised):
        assert not (directory / "a").exists() or (directory / "a").stat().st_mode & 0o777 == 0o644

    report = failure_of(work, check).report

    assert "when the disk is full from call 3, and the program retries forever" in report
    assert len(report.splitlines()) < 50


def test_pytest_fail_in_check_counts_as_violation():
    def check(directory, promised):
        if promised and (directory / "a").read_bytes() != b"1":
            pytest.fail("it is gone")

    assert failure_of(save, check).report.startswith("Failed: it is gone (test_crash_safety.py:")


def test_exit_in_check_is_violation_with_escaped_message():
    def check(directory, promised):
        if promised and (text := (directory / "a").read_text()) != "1":
            sys.exit(f"corrupt file: {text}")

    assert failure_of(save, check).report.startswith("SystemExit: corrupt file: \\x00 (test_crash_safety.py:")


def test_thread_still_writing_after_work_is_reported(monkeypatch):
    ends = threading.Event()

    def work(directory):
        save(directory)
        threading.Thread(target=ends.wait, daemon=True).start()

    def rmtree(path):
        monkeypatch.undo()
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)  # as if it had just written another file

    monkeypatch.setattr(shutil, "rmtree", rmtree)
    try:
        with pytest.raises(RuntimeError, match=r"a thread of work\(\) is still writing"):
            check_crash_safety(work, no_check)
    finally:
        ends.set()


def test_cross_directory_rename_needs_fsync_of_target():
    def work(directory, synced):
        for name in ("new", "doing"):
            (directory / name).mkdir()
        (directory / "new/job").touch()
        applications.fsync(directory / "new")
        applications.fsync(directory)
        os.rename(directory / "new/job", directory / "doing/job")
        applications.fsync(directory / synced)

    def check(directory, promised):
        assert not promised or (directory / "doing/job").exists()

    error = failure_of(lambda directory: work(directory, "new"), check)

    assert "to keep call 6: fsync doing after it" in error.report
    check_crash_safety(lambda directory: work(directory, "new"), check, disk="ext4")
    check_crash_safety(lambda directory: work(directory, "doing"), check)


def test_report_advises_flush_before_fsync():
    def work(directory):
        with open(directory / "a", "w") as file:
            file.write("text")
            os.fsync(file.fileno())
        applications.fsync(directory)

    def check(directory, promised):
        assert not promised or (directory / "a").read_text() == "text"

    assert "to keep call 3: call flush() before the fsync in call 2" in failure_of(work, check).report


def test_write_after_fsync_needs_another_fsync():
    def work(directory):
        with open(directory / "a", "wb", buffering=0) as file:
            file.write(b"one")
            os.fsync(file)
            applications.fsync(directory)
            file.write(b"two")

    def check(directory, promised):
        assert not promised or (directory / "a").read_bytes() == b"onetwo"

    assert "to keep call 5: fsync a after it" in failure_of(work, check).report


def writing(write):
    """Return `work` and `check` for a program in which `write` must make b"text" durable."""

    def work(directory):
        with open(directory / "a", "w+b", buffering=0) as file:
            applications.fsync(directory)
            write(file)

    def check(directory, promised):
        assert not promised or (directory / "a").read_bytes() == b"text"

    return work, check


def write_whole(file, data, offset, flags):
    if os.pwritev(file.fileno(), [data], offset, flags) < len(data):
        raise OSError("the disk is full")


RWF_DSYNC, RWF_SYNC, RWF_APPEND = 2, 4, 16  # Linux's numbers, which some builds of Python lack


@pytest.mark.parametrize("flag", [RWF_DSYNC, RWF_SYNC])
@pytest.mark.parametrize(("offset", "append"), [(2, False), (-1, False), (0, True)])
def test_synchronous_write_persists_only_its_own_bytes(flag, offset, append, monkeypatch):
    monkeypatch.setattr("volgraph.testing.crash.interception.RWF_SYNCS", RWF_DSYNC | RWF_SYNC)
    monkeypatch.setattr("volgraph.testing.crash.interception.RWF_APPEND", RWF_APPEND)
    more = RWF_APPEND if append else 0

    def write(file, first=flag):
        write_whole(file, b"te", -1, first)
        write_whole(file, b"xt", offset, flag | more)

    check_crash_safety(*writing(write))

    assert failure_of(*writing(lambda file: write(file, first=0))).replay == "power 4 without 3:data"


def flush_a_map(file):
    with mmap.mmap(file.fileno(), 0) as memory:
        memory.flush()


@pytest.mark.parametrize(
    ("sync", "expected"),
    [
        (flush_a_map, ["mmap.flush()"]),
        (lambda file: subprocess.run(["sync", file.name], check=True), ["a child process"]),
        (lambda file: None, []),
    ],
)
def test_report_mentions_untraced_sync(sync, expected):
    report = failure_of(*writing(lambda file: (file.write(b"text"), sync(file)))).report

    assert re.findall("a sync by (.*) is not seen: ", report) == expected


def test_injected_errors_in_threads_and_logging_are_not_printed(capfd):
    def work(directory):
        handler = logging.FileHandler(directory / "log")
        handler.emit(logging.makeLogRecord({"msg": "hello"}))
        handler.close()
        thread = threading.Thread(target=save, args=(directory,))
        thread.start()
        thread.join()

    check_crash_safety(work, no_check)

    assert "Error" not in capfd.readouterr().err


def test_report_elides_irrelevant_calls():
    def work(directory):
        for number in range(40):
            (directory / "a").write_text("1")
            if number == 5:
                (directory / "b").write_text("text")
        yield

    def check(directory, promised):
        assert not promised or (directory / "b").read_bytes() == b"text"

    report = failure_of(work, check).report

    assert len(report.splitlines()) < 30
    assert re.search(r"^ +\.\.\.\n +\d+  write b, 4 bytes at 0 +BYTES LOST .*\n +\.\.\.\n", report, re.MULTILINE)


# --- usage errors -----------------------------------------------------------------------------------------------------


def save(directory):
    (directory / "a").write_text("1")


def no_check(directory, promised):
    pass


async def wait(*_):
    pass


async def wait_and_promise(directory):
    yield


@pytest.mark.parametrize(
    ("work", "check", "options", "error", "expected"),
    [
        (save, no_check, {"disk": "xfs"}, ValueError, "disk='xfs': choose one of 'posix', 'ext4'"),
        (save, no_check, {"replay": "power"}, ValueError, "'power': copy it from a failure, such as 'power 15 without"),
        (save, no_check, {"replay": "kill 7"}, ValueError, "'kill 7': this time the program made only 2 calls"),
        (save, no_check, {"replay": "power 2 without 1:half"}, ValueError, "call 1 is now 'create a': run without"),
        (save, no_check, {"replay": "power 1 without 2"}, ValueError, "call 2 comes after the power loss"),
        (save, no_check, {"examples": 0}, ValueError, "examples=0 would try nothing: choose 1 or more"),
        (save, no_check, {"timeout": 0}, ValueError, "timeout=0: choose more than 0 seconds"),
        (lambda directory: None, no_check, {}, ValueError, "work() has written nothing below its directory"),
        (wait, no_check, {}, TypeError, "work() is async: call asyncio.run() in it"),
        (wait_and_promise, no_check, {}, TypeError, "work() is async: make it a plain `def` that runs each step by"),
        (save, wait, {}, TypeError, "check() is async: call asyncio.run() in it"),
        (lambda directory: [threading.Lock()], no_check, {}, TypeError, "lock' object): promise plain data, such as"),
        (save, lambda *_: False, {}, TypeError, "check() must raise an error, such as by `assert`; it returned False"),
        (
            lambda directory: check_crash_safety(save, no_check),
            no_check,
            {},
            RuntimeError,
            "a crash test is already running",
        ),
    ],
)
def test_invalid_arguments_raise_helpful_errors(work, check, options, error, expected):
    with pytest.raises(error, match=re.escape(expected)):
        check_crash_safety(work, check, **options)


def test_check_failing_without_faults_raises_original_error():
    def check(directory, promised):
        assert (directory / "b").exists()

    with pytest.raises(AssertionError) as caught:
        check_crash_safety(save, check)

    assert not isinstance(caught.value, CheckFailed)
    assert "failed without any fault" in caught.value.__notes__[0]


# --- cleanup ----------------------------------------------------------------------------------------------------------


def patched_state():
    """Return everything that the check patches while a program runs."""
    methods = [method for kind in vars(tempfile).values() if isinstance(kind, type) for method in vars(kind).values()]
    return (
        *(open, io.open, mmap.mmap, fsync, *(getattr(os, name, None) for name in WATCHED)),
        *(getattr(method, "__defaults__", None) for method in methods),
        *(set(os.supports_dir_fd), set(os.supports_fd), set(os.supports_follow_symlinks)),
        *(sys.unraisablehook, threading.excepthook, logging.raiseExceptions, os.getcwd()),
        signal.getsignal(signal.SIGALRM),
    )


@pytest.mark.parametrize("error", [None, RuntimeError, KeyboardInterrupt, SystemExit])
def test_patched_functions_are_restored(error):
    before = patched_state()

    def work(directory):
        assert patched_state() != before
        os.chdir(directory)
        save(directory)
        if error:
            raise error

    with pytest.raises(error) if error else nullcontext():
        check_crash_safety(work, no_check)

    assert patched_state() == before


def test_patched_functions_are_restored_despite_interrupt_during_cleanup(monkeypatch):
    before = patched_state()
    exchange, rounds = interception._exchange, itertools.count(1)

    def interrupted(others):
        if next(rounds) == 2:
            raise KeyboardInterrupt
        exchange(others)

    monkeypatch.setattr(interception, "_exchange", interrupted)
    with pytest.raises(KeyboardInterrupt):
        check_crash_safety(save, no_check)

    assert patched_state() == before


def test_hard_link_through_symlink_is_recorded():
    def work(directory):
        (directory / "file").touch()
        os.symlink("file", directory / "symlink")
        os.link(directory / "symlink", directory / "link")

    assert "3 calls" in str(check_crash_safety(work, lambda *_: None))
