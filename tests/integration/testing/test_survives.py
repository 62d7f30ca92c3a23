"""`survives` names what a program has done wrong, and is content with one that is right."""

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

from tests.support.kit import programs, recipes
from tests.support.paths import ROOT
from volgraph.testing import Broken, survives
from volgraph.testing.crash import interception
from volgraph.testing.crash.calls import WATCHED


def broken(work, check, **options):
    with pytest.raises(Broken) as caught:
        survives(work, check, **options)
    return caught.value


# --- programs ---------------------------------------------------------------------------------------------------------


def test_a_journal_that_is_right_survives():
    survived = survives(*programs.journal())

    assert (survived.calls, survived.promises, survived.failures) == (15, 3, 30)
    assert survived.losses > 15


def test_the_story_names_the_call_that_was_lost_and_what_would_have_kept_it():
    error = broken(*programs.journal(without="fsync of the folder"))

    story = re.sub(r" *programs\.py:\d+$", "", error.story, flags=re.MULTILINE)
    _, _, story = story.partition("\n")  # the first line is what pytest makes of the assert
    assert story[story.index("when") :] == (
        "when the power fails after call 4:\n"
        "  1  create journal.new\n"
        "  2  write journal.new, 4 bytes at 0  on the disk\n"
        "  3  fsync journal.new\n"
        "  4  rename journal.new -> journal    LOST\n"
        "         promised: 'one'\n"
        "after the restart: journal.new = b'one\\n'\n"
        "to keep call 4: fsync the folder after it\n"
        "to fsync a directory: fd = os.open(directory, os.O_RDONLY); os.fsync(fd); os.close(fd)"
    )
    assert str(error) == f"{error.story}\nreplay: survives(..., replay='power 4 without 4')"


@pytest.mark.parametrize(
    ("without", "told"),
    [
        ("fsync of the new file", "to keep call 2: fsync journal.new after it"),
        ("new file", "when the program is killed after call"),
        ("new file", "to keep the file whole: write a new file, then rename it over the old one"),
    ],
)
def test_other_defects_of_a_journal_are_named(without, told):
    assert told in broken(*programs.journal(without=without)).story


def test_a_program_that_only_tries_a_failed_fsync_again_is_caught():
    def work(folder):
        with open(folder / "a", "w") as file:
            file.write("text")
            file.flush()
            try:
                os.fsync(file.fileno())
            except OSError:
                os.fsync(file.fileno())
        programs.fsync(folder)

    def check(folder, promised):
        assert not promised or (folder / "a").read_text() == "text"

    error = broken(work, check)

    assert error.replay == "fail 3 power 5 without 2:data"
    assert "to keep call 2: its fsync failed, and a later one does not save it" in error.story


def test_a_program_that_does_not_look_how_much_was_written_is_caught_by_a_full_disk():
    def work(folder):
        fd = os.open(folder / "a", os.O_CREAT | os.O_WRONLY)
        os.write(fd, b"text")
        os.fsync(fd)
        os.close(fd)
        programs.fsync(folder)

    def check(folder, promised):
        assert not promised or (folder / "a").read_text() == "text"

    error = broken(work, check)

    assert error.replay == "full 2 kill 4"
    assert "write a, 2 bytes at 0, then the disk is full" in error.story


@pytest.mark.parametrize("renames_first", [False, True])
def test_a_rename_on_ext4_does_not_save_what_a_failed_fsync_has_lost(renames_first):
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
        programs.fsync(path.parent)

    def check(folder, promised):
        assert len(promised) < 2 or b"\0" not in (folder / "settings").read_bytes()

    error = broken(recipes.saving(recipe), check, disk="ext4")

    assert "its fsync failed" in error.story
    assert "ext4 does not" not in broken(recipes.saving(recipe), check, replay=error.replay).story


def test_an_fsync_that_fails_after_the_rename_comes_too_late():
    story = broken(recipes.saving(recipes.rename_and_fsync_the_file), recipes.is_whole, disk="ext4").story

    assert "write a new file, and rename it only after its fsync" in story


def record(folder, sync=True, rename=False):
    """Three pages in one write."""
    with open(folder / "a", "wb") as file:
        file.write(b"<" + b"a" * 10_000 + b">")
        file.flush()
        if sync:
            os.fsync(file)
    if rename:
        (folder / "b").touch()
        (folder / "a").replace(folder / "b")


def trusts_the_marks(name):
    def check(folder, promised):
        data = (folder / name).read_bytes() if (folder / name).exists() else b""
        if data.startswith(b"<") and data.endswith(b">"):
            assert (len(data), data.count(0)) == (10_002, 0)

    return check


def test_a_large_write_may_lose_a_page_in_its_middle():
    error = broken(record, trusts_the_marks("a"))

    assert error.replay == "power 2 without 2:page1"
    assert "(10002, 4096)" in error.story
    assert "write a, 10002 bytes at 0  PAGE AT 4096 LOST" in error.story
    assert broken(record, trusts_the_marks("a"), replay=error.replay).story == error.story
    with pytest.raises(ValueError, match="call 2 is now 'write a, 1 byte at 0'"):
        survives(save, nothing, replay=error.replay)


def test_a_page_may_be_lost_until_the_write_is_saved():
    def hasty(folder):
        record(folder, sync=False, rename=True)

    def careful(folder):
        record(folder, rename=True)

    assert "POSIX allows this loss, ext4 does not" in broken(hasty, trusts_the_marks("b")).story
    survives(hasty, trusts_the_marks("b"), disk="ext4")
    survives(careful, trusts_the_marks("b"))
    survives(careful, trusts_the_marks("b"), replay="power 5 without 2:page1")


def test_a_cache_needs_no_fsync_of_its_folder_but_a_new_file():
    def work(folder, **options):
        cache = programs.Cache(folder, **options)
        for value in ([1], [1, 2]):
            cache.put("key", value)

    def check(folder, promised):
        assert programs.Cache(folder).get("key") in (None, [1], [1, 2])

    survives(work, check)

    assert "JSONDecodeError" in broken(lambda folder: work(folder, rename=False), check).story


def test_a_queue_in_files_must_fsync_the_folder_in_which_it_puts_a_message():
    def work(folder, **options):
        queue = programs.Queue(folder, **options)
        for name in ("a", "b"):
            queue.put(name)
            yield name
        queue.finish("a")

    def check(folder, promised):
        assert programs.Queue(folder).messages() >= set(promised)

    survives(work, check)

    story = broken(lambda folder: work(folder, sync_both=False), check).story
    assert "link new/.a as new/a" in story
    assert "fsync new after it" in story


def test_a_store_in_sqlite_is_told_that_it_cannot_be_followed():
    def work(folder):
        store = programs.Store(folder)
        store.put("a", 1)
        store.close()

    with pytest.raises(ValueError, match=r"^store.db: changed without Python's file functions"):
        survives(work, lambda folder, promised: None)


def test_a_table_is_followed_through_an_open_file_and_the_line_is_that_of_the_program():
    table = pandas.DataFrame({"x": [1]})

    def check(folder, promised):
        assert not promised or list(folder.iterdir())

    with pytest.raises(ValueError, match="pass an open file: `with open") as refused:
        survives(lambda folder: table.to_parquet(folder / "t.parquet"), check)

    def as_told(folder):
        exec(re.search("`(.*)`", str(refused.value))[1], {"directory": folder, "table": table})

    for work in (as_told, lambda folder: table.to_csv(folder / "t.csv")):
        with pytest.raises(Broken) as caught:
            survives(work, check)
        lines = re.findall(r"^ +\d .* (\S+:\d+)$", str(caught.value), re.MULTILINE)
        assert {line.partition(":")[0] for line in lines} == {"test_survives.py"}


def test_a_library_that_writes_past_an_open_file_is_followed_through_a_buffer():
    def work(folder):
        with open(folder / "a", "wb") as file:
            numpy.save(file, numpy.arange(9))

    def as_told(folder):
        numpy.save(buffer := io.BytesIO(), numpy.arange(9))
        (folder / "a").write_bytes(buffer.getvalue())

    with pytest.raises(ValueError, match=r"as by numpy\.save, pass an io\.BytesIO"):
        survives(work, nothing)
    assert survives(as_told, nothing).calls == 2


def test_the_table_of_recipes_says_what_survives_finds():
    def verdict(recipe, check):
        for disk, word in (("posix", "yes"), ("ext4", "on ext4")):
            try:
                survives(recipes.saving(recipe), check, disk=disk)
            except Broken:
                continue
            return word
        return "no"

    rows = [
        f"| {name} | {verdict(recipe, recipes.is_whole)} | {verdict(recipe, recipes.is_kept)} |"
        for name, recipe in recipes.RECIPES.items()
    ]

    assert "\n".join(rows) in (ROOT / "docs/guide/crash-testing.md").read_text()


def test_a_loss_that_only_ext4_rules_out_is_told_as_such():
    story = broken(recipes.saving(recipes.rename), recipes.is_whole).story

    assert "POSIX allows this loss, ext4 does not: pass disk='ext4'" in story


# --- what it promises -------------------------------------------------------------------------------------------------


class Note:
    """Equal only to itself."""

    def __init__(self, text):
        self.text = text


@pytest.mark.parametrize("token", [object(), Note("1")], ids=["sentinel", "object"])
def test_a_promise_that_is_equal_only_to_itself_reaches_the_check(token):
    def work(folder):
        save(folder)
        saved = [token]
        yield token
        yield saved
        saved.clear()

    def check(folder, promised):
        if promised == [token, [token]]:
            assert (folder / "a").exists()

    assert broken(work, check).replay == "power 2 without 1"


def test_an_object_that_changes_after_its_promise_reaches_the_check_as_it_was_with_a_warning():
    def work(folder):
        save(folder)
        note = Note("then")
        yield note
        note.text = "later"

    seen = []
    with pytest.warns(UserWarning, match="changes a Note after it has promised it"):
        survives(work, lambda folder, promised: seen.extend(promised), replay="kill 2")

    assert [note.text for note in seen] == ["then"]


def test_a_replay_shows_the_same_again():
    work, check = programs.journal(without="fsync of the new file")
    first = broken(work, check)

    assert broken(work, check, replay=first.replay).story == first.story
    assert survives(*programs.journal(), replay="power 5 without 4").losses == 1


def test_a_replay_of_a_call_that_is_now_an_fsync_is_refused():
    with pytest.raises(ValueError, match=r"call 3 is now 'fsync journal\.new': run without the replay"):
        survives(*programs.journal(without="fsync of the folder"), replay="power 3 without 3")


def test_a_search_that_was_cut_short_says_so():
    assert "to try the remaining cases" in str(survives(*programs.journal(), most=10))
    assert "to try the remaining cases" not in str(survives(*programs.journal()))


def test_a_program_that_tries_for_ever_is_ended():
    def work(folder):
        while True:
            try:
                (folder / "a").write_text("1")
            except OSError:
                continue
            return

    assert survives(work, nothing).failures == 4


def block():
    """Wait for ever, and bring the alarm of `survives` forward, so that no test waits for it."""
    left, again = signal.getitimer(signal.ITIMER_REAL)
    assert left, "nothing would end this wait"
    assert again, "nothing would end the next one"
    signal.setitimer(signal.ITIMER_REAL, 0.001, again)
    threading.Event().wait()


def test_a_program_that_a_failing_call_blocks_is_ended_with_that_call():
    def work(folder):
        saved = threading.Event()
        writer = threading.Thread(target=lambda: (save(folder), saved.set()))
        writer.start()
        writer.join()
        if not saved.is_set():
            block()

    error = broken(work, nothing)

    assert re.match(r"work\(\) did not return: after .* s it is still at test_survives.py:\d+\n", error.story)
    assert "when call 1 fails:\n  1  create a  FAILS" in error.story
    assert error.replay == "fail 1 kill 1"
    assert "after 99.0 s" in broken(work, nothing, replay=error.replay, timeout=99).story


def test_a_check_that_a_loss_blocks_is_ended():
    def check(folder, promised):
        if not promised:
            block()

    story = broken(save, check).story

    assert story.startswith("check() did not return")
    assert "when the program is killed after call 1" in story


def test_an_alarm_of_the_caller_goes_on():
    before = signal.setitimer(signal.ITIMER_REAL, 1000)
    try:
        survives(save, nothing)
    finally:
        left, _ = signal.setitimer(signal.ITIMER_REAL, *before)

    assert left > 0


def test_what_a_program_did_before_it_was_ended_is_told():
    def work(folder):
        (folder / "a").write_text("1")
        for tries in itertools.count():
            try:
                (folder / "b").write_text("1")
            except OSError:
                (folder / "a").chmod(0o644 if tries < 2 else 0o600)
            else:
                return

    def check(folder, promised):
        assert not (folder / "a").exists() or (folder / "a").stat().st_mode & 0o777 == 0o644

    story = broken(work, check).story

    assert "when the disk is full from call 3, and the program retries forever" in story
    assert len(story.splitlines()) < 50


def test_a_fail_of_pytest_is_a_broken_promise_too():
    def check(folder, promised):
        if promised and (folder / "a").read_bytes() != b"1":
            pytest.fail("it is gone")

    assert broken(save, check).story.startswith("Failed: it is gone (test_survives.py:")


def test_a_check_that_exits_has_failed_and_its_words_are_printable():
    def check(folder, promised):
        if promised and (text := (folder / "a").read_text()) != "1":
            sys.exit(f"corrupt file: {text}")

    assert broken(save, check).story.startswith("SystemExit: corrupt file: \\x00 (test_survives.py:")


def test_a_thread_that_goes_on_writing_is_named(monkeypatch):
    ends = threading.Event()

    def work(folder):
        save(folder)
        threading.Thread(target=ends.wait, daemon=True).start()

    def rmtree(path):
        monkeypatch.undo()
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)  # as if it had just written another file

    monkeypatch.setattr(shutil, "rmtree", rmtree)
    try:
        with pytest.raises(RuntimeError, match=r"a thread of work\(\) is still writing"):
            survives(work, nothing)
    finally:
        ends.set()


def test_a_rename_to_another_folder_is_kept_by_an_fsync_of_that_one():
    def work(folder, synced):
        for name in ("new", "doing"):
            (folder / name).mkdir()
        (folder / "new/job").touch()
        programs.fsync(folder / "new")
        programs.fsync(folder)
        os.rename(folder / "new/job", folder / "doing/job")
        programs.fsync(folder / synced)

    def check(folder, promised):
        assert not promised or (folder / "doing/job").exists()

    error = broken(lambda folder: work(folder, "new"), check)

    assert "to keep call 6: fsync doing after it" in error.story
    survives(lambda folder: work(folder, "new"), check, disk="ext4")
    survives(lambda folder: work(folder, "doing"), check)


def test_an_fsync_before_the_flush_is_named():
    def work(folder):
        with open(folder / "a", "w") as file:
            file.write("text")
            os.fsync(file.fileno())
        programs.fsync(folder)

    def check(folder, promised):
        assert not promised or (folder / "a").read_text() == "text"

    assert "to keep call 3: call flush() before the fsync in call 2" in broken(work, check).story


def test_a_later_write_needs_an_fsync_of_its_own():
    def work(folder):
        with open(folder / "a", "wb", buffering=0) as file:
            file.write(b"one")
            os.fsync(file)
            programs.fsync(folder)
            file.write(b"two")

    def check(folder, promised):
        assert not promised or (folder / "a").read_bytes() == b"onetwo"

    assert "to keep call 5: fsync a after it" in broken(work, check).story


def writing(write):
    """`work` and `check` of a program that has `write` put b"text" on the disk."""

    def work(folder):
        with open(folder / "a", "w+b", buffering=0) as file:
            programs.fsync(folder)
            write(file)

    def check(folder, promised):
        assert not promised or (folder / "a").read_bytes() == b"text"

    return work, check


def write_whole(file, data, offset, flags):
    if os.pwritev(file.fileno(), [data], offset, flags) < len(data):
        raise OSError("the disk is full")


@pytest.mark.skipif(not hasattr(os, "RWF_APPEND"), reason="this build of Python has no pwritev2")
@pytest.mark.parametrize("sync", ["RWF_DSYNC", "RWF_SYNC"])
@pytest.mark.parametrize(("offset", "append"), [(2, False), (-1, False), (0, True)])
def test_a_write_that_syncs_saves_its_own_bytes_and_no_others(sync, offset, append):
    flag, more = getattr(os, sync), os.RWF_APPEND if append else 0

    def write(file, first=flag):
        write_whole(file, b"te", -1, first)
        write_whole(file, b"xt", offset, flag | more)

    survives(*writing(write))

    assert broken(*writing(lambda file: write(file, first=0))).replay == "power 4 without 3:data"


def flush_a_map(file):
    with mmap.mmap(file.fileno(), 0) as memory:
        memory.flush()


@pytest.mark.parametrize(
    ("sync", "told"),
    [
        (flush_a_map, ["mmap.flush()"]),
        (lambda file: subprocess.run(["sync", file.name], check=True), ["a child process"]),
        (lambda file: None, []),
    ],
)
def test_a_sync_that_is_not_seen_is_named(sync, told):
    story = broken(*writing(lambda file: (file.write(b"text"), sync(file)))).story

    assert re.findall("a sync by (.*) is not seen: ", story) == told


def test_errors_that_a_failing_call_causes_elsewhere_are_not_printed(capfd):
    def work(folder):
        handler = logging.FileHandler(folder / "log")
        handler.emit(logging.makeLogRecord({"msg": "hello"}))
        handler.close()
        thread = threading.Thread(target=save, args=(folder,))
        thread.start()
        thread.join()

    survives(work, nothing)

    assert "Error" not in capfd.readouterr().err


def test_of_many_calls_only_some_are_told():
    def work(folder):
        for number in range(40):
            (folder / "a").write_text("1")
            if number == 5:
                (folder / "b").write_text("text")
        yield

    def check(folder, promised):
        assert not promised or (folder / "b").read_bytes() == b"text"

    story = broken(work, check).story

    assert len(story.splitlines()) < 30
    assert re.search(r"^ +\.\.\.\n +\d+  write b, 4 bytes at 0 +BYTES LOST .*\n +\.\.\.\n", story, re.MULTILINE)


# --- mistakes of a caller ---------------------------------------------------------------------------------------------


def save(folder):
    (folder / "a").write_text("1")


def nothing(folder, promised):
    pass


async def wait(*_):
    pass


async def wait_and_promise(folder):
    yield


@pytest.mark.parametrize(
    ("work", "check", "options", "error", "told"),
    [
        (save, nothing, {"disk": "xfs"}, ValueError, "disk='xfs': choose one of 'posix', 'ext4'"),
        (save, nothing, {"replay": "power"}, ValueError, "'power': copy it from a failure, such as 'power 15 without"),
        (save, nothing, {"replay": "kill 7"}, ValueError, "'kill 7': this time the program made only 2 calls"),
        (save, nothing, {"replay": "power 2 without 1:half"}, ValueError, "call 1 is now 'create a': run without"),
        (save, nothing, {"replay": "power 1 without 2"}, ValueError, "call 2 comes after the power loss"),
        (save, nothing, {"most": 0}, ValueError, "most=0 would try nothing: choose 1 or more"),
        (save, nothing, {"timeout": 0}, ValueError, "timeout=0: choose more than 0 seconds"),
        (lambda folder: None, nothing, {}, ValueError, "work() has written nothing below its directory"),
        (wait, nothing, {}, TypeError, "work() is async: call asyncio.run() in it"),
        (wait_and_promise, nothing, {}, TypeError, "work() is async: make it a plain `def` that runs each step by"),
        (save, wait, {}, TypeError, "check() is async: call asyncio.run() in it"),
        (lambda folder: [threading.Lock()], nothing, {}, TypeError, "lock' object): promise plain data, such as"),
        (save, lambda *_: False, {}, TypeError, "check() must raise an error, such as by `assert`; it returned False"),
        (lambda folder: survives(save, nothing), nothing, {}, RuntimeError, "a crash test is already running"),
    ],
)
def test_a_mistake_of_the_caller_is_told(work, check, options, error, told):
    with pytest.raises(error, match=re.escape(told)):
        survives(work, check, **options)


def test_a_check_that_fails_without_any_fault_fails_as_it_is():
    def check(folder, promised):
        assert (folder / "b").exists()

    with pytest.raises(AssertionError) as caught:
        survives(save, check)

    assert not isinstance(caught.value, Broken)
    assert "failed without any fault" in caught.value.__notes__[0]


# --- all is put back --------------------------------------------------------------------------------------------------


def stood_in():
    """All that is replaced while a program runs."""
    methods = [method for kind in vars(tempfile).values() if isinstance(kind, type) for method in vars(kind).values()]
    return (
        *(open, io.open, mmap.mmap, fsync, *(getattr(os, name, None) for name in WATCHED)),
        *(getattr(method, "__defaults__", None) for method in methods),
        *(set(os.supports_dir_fd), set(os.supports_fd), set(os.supports_follow_symlinks)),
        *(sys.unraisablehook, threading.excepthook, logging.raiseExceptions, os.getcwd()),
        signal.getsignal(signal.SIGALRM),
    )


@pytest.mark.parametrize("error", [None, RuntimeError, KeyboardInterrupt, SystemExit])
def test_all_is_put_back(error):
    before = stood_in()

    def work(folder):
        assert stood_in() != before
        os.chdir(folder)
        save(folder)
        if error:
            raise error

    with pytest.raises(error) if error else nullcontext():
        survives(work, nothing)

    assert stood_in() == before


def test_all_is_put_back_if_ctrl_c_comes_meanwhile(monkeypatch):
    before = stood_in()
    exchange, rounds = interception._exchange, itertools.count(1)

    def interrupted(others):
        if next(rounds) == 2:
            raise KeyboardInterrupt
        exchange(others)

    monkeypatch.setattr(interception, "_exchange", interrupted)
    with pytest.raises(KeyboardInterrupt):
        survives(save, nothing)

    assert stood_in() == before
