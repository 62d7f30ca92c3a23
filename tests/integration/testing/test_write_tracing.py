"""`check_crash_safety` traces each common way to write a file, or reports that it cannot."""

import errno
import itertools
import os
import pickle
import signal
from contextlib import contextmanager

import pytest

from tests.support.cases import nightly_except
from tests.support.kit import write_patterns
from volgraph.testing import check_crash_safety
from volgraph.testing.crash.images import contents_of_directory, contents_of_image, differences
from volgraph.testing.crash.interception import Watch, patched_globally
from volgraph.testing.crash.model import ROOT, Image, InitialState, Log


class SelfKillingWatch(Watch):
    """Reports the expected directory contents after call number `last`, then kills its own process."""

    last = 0
    pipe = -1

    @contextmanager
    def _change(self, *args, **kwargs):
        with self._lock:  # keeps other threads from making further calls
            with super()._change(*args, **kwargs):
                yield
            if self.log.calls == self.last:
                self.die(at_the_end=False)

    def die(self, at_the_end):
        expected = contents_of_image(self.log.image(range(len(self.log.effects))))
        with open(self.pipe, "wb") as pipe:
            pickle.dump((expected, at_the_end), pipe)
        os.kill(os.getpid(), signal.SIGKILL)


def run_until_killed(watch, way, directory, last):
    """Run `way` in a process that is killed after `last` calls.

    Return the contents that the log predicts, and whether `way` finished before that.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            watch.last, watch.pipe = last, writer
            st = os.stat(directory)
            with watch.following(str(directory), Log(Image({ROOT: InitialState(st.st_mode)})), {st.st_ino: ROOT}):
                way(directory)
                watch.die(at_the_end=True)
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader, "rb") as pipe:
        result = pickle.load(pipe)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == -signal.SIGKILL
    return result


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # a worker of pytest-xdist has a second thread
@pytest.mark.parametrize(
    "way",
    nightly_except(
        write_patterns.INTERCEPTED, ci=[write_patterns.text, write_patterns.links, write_patterns.descriptors]
    ),
    ids=lambda way: way.__name__,
)
def test_call_log_predicts_disk_state_after_each_kill(way, tmp_path):
    watch = SelfKillingWatch()
    with patched_globally(watch.replacements()):
        for last in itertools.count(1):
            directory = tmp_path / str(last)
            directory.mkdir()
            expected, at_the_end = run_until_killed(watch, way, directory, last)
            assert differences(expected, contents_of_directory(str(directory))) == []
            if at_the_end:
                break
    assert last > 2


def timestamps_only(directory):
    (directory / "a").write_bytes(b"")
    (directory / "a").write_bytes(b"1")
    with open(directory / "a", "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, 1)
    os.utime(directory / "a", ns=(5, 7))
    assert (directory / "a").stat().st_mtime_ns == 7


@pytest.mark.parametrize("way", [*write_patterns.INTERCEPTED, timestamps_only], ids=lambda way: way.__name__)
def test_traced_write_is_not_reported_as_untraced(way):
    assert check_crash_safety(way, lambda directory, promised: None, replay="kill 1").calls > 1


@pytest.mark.parametrize("way", write_patterns.BYPASSING, ids=lambda way: way.__name__)
def test_write_that_bypasses_python_is_detected(way):
    with pytest.raises(ValueError, match=r"^a: changed without Python's file functions"):
        check_crash_safety(way, lambda directory, promised: None)


def test_rename_from_outside_directory_fails_with_exdev(tmp_path):
    outside = tmp_path / "outside"
    outside.write_text("1")

    with pytest.raises(OSError) as caught:
        check_crash_safety(lambda directory: outside.rename(directory / "a"), lambda directory, promised: None)

    assert caught.value.errno == errno.EXDEV
    assert "Write the new file beside the old one" in caught.value.__notes__[0]
    assert outside.exists()
