"""`survives` sees all usual ways to write a file: it follows them, or notices that it cannot."""

import errno
import itertools
import os
import pickle
import signal
from contextlib import contextmanager

import pytest

from tests.support.kit import ways
from volgraph.testing import survives
from volgraph.testing.crash.images import contents_of_folder, contents_of_image, differences
from volgraph.testing.crash.interception import Watch, standing_in
from volgraph.testing.crash.model import ROOT, Born, Image, Log


class Mortal(Watch):
    """Kills its own process after a call, and tells before what should be in the folder."""

    last = 0
    pipe = -1

    @contextmanager
    def _change(self, *args, **kwargs):
        with self._lock:  # another thread does nothing more
            with super()._change(*args, **kwargs):
                yield
            if self.log.calls == self.last:
                self.die(at_the_end=False)

    def die(self, at_the_end):
        expected = contents_of_image(self.log.image(range(len(self.log.effects))))
        with open(self.pipe, "wb") as pipe:
            pickle.dump((expected, at_the_end), pipe)
        os.kill(os.getpid(), signal.SIGKILL)


def killed(watch, way, folder, last):
    """Run it in a process that is killed after so many calls. What the log expects, and whether it made fewer calls."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        try:
            watch.last, watch.pipe = last, writer
            st = os.stat(folder)
            with watch.following(str(folder), Log(Image({ROOT: Born(st.st_mode)})), {st.st_ino: ROOT}):
                way(folder)
                watch.die(at_the_end=True)
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader, "rb") as pipe:
        answer = pickle.load(pipe)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == -signal.SIGKILL
    return answer


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # a worker of pytest-xdist has a second thread
@pytest.mark.parametrize("way", ways.FOLLOWED, ids=lambda way: way.__name__)
def test_after_each_call_a_killed_process_leaves_what_the_log_says(way, tmp_path):
    watch = Mortal()
    with standing_in(watch.stand_ins()):
        for last in itertools.count(1):
            folder = tmp_path / str(last)
            folder.mkdir()
            expected, at_the_end = killed(watch, way, folder, last)
            assert differences(expected, contents_of_folder(str(folder))) == []
            if at_the_end:
                break
    assert last > 2


def times_alone(folder):
    (folder / "a").write_bytes(b"")
    (folder / "a").write_bytes(b"1")
    with open(folder / "a", "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, 1)
    os.utime(folder / "a", ns=(5, 7))
    assert (folder / "a").stat().st_mtime_ns == 7


@pytest.mark.parametrize("way", [*ways.FOLLOWED, times_alone], ids=lambda way: way.__name__)
def test_a_change_that_is_followed_is_not_taken_for_an_unseen_one(way):
    assert survives(way, lambda folder, promised: None, replay="kill 1").calls > 1


@pytest.mark.parametrize("way", ways.NOTICED, ids=lambda way: way.__name__)
def test_a_change_past_the_functions_of_python_is_noticed(way):
    with pytest.raises(ValueError, match=r"^a: changed without Python's file functions"):
        survives(way, lambda folder, promised: None)


def test_a_file_comes_from_another_disk_only_as_a_copy(tmp_path):
    outside = tmp_path / "outside"
    outside.write_text("1")

    with pytest.raises(OSError) as caught:
        survives(lambda folder: outside.rename(folder / "a"), lambda folder, promised: None)

    assert caught.value.errno == errno.EXDEV
    assert "Write the new file beside the old one" in caught.value.__notes__[0]
    assert outside.exists()
