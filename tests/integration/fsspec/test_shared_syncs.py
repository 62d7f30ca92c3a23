"""The small files of one large `put` or `cp` share their syncs, and none gets its name before its data is synced."""

import errno
import os
from collections import Counter

import pytest

import volgraph
from tests.support.storage.crashes import RecordingDisk, seams_on
from volgraph.fsspec.filesystem import file_system_over
from volgraph.fsspec.names import SEPARATE_SYNCS_MAX
from volgraph.translators import Afr, Posix

MANY = 2 * SEPARATE_SYNCS_MAX


class WatchedDisk(RecordingDisk):
    """Records the inodes that each syncfs has covered, and for each staged file that is renamed, whether one has."""

    def __init__(self):
        super().__init__()
        self.synced, self.renamed = set(), []

    def syncfs(self, fd):
        brick = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
        with os.scandir(brick) as entries:
            present = {entry.inode() for entry in entries}
        super().syncfs(fd)
        self.synced |= present

    def rename(self, old, new, *, src_dir_fd=None, dst_dir_fd=None):
        if old.startswith(b".volgraph-put-"):
            self.renamed.append(os.stat(old, dir_fd=src_dir_fd).st_ino in self.synced)
        super().rename(old, new, src_dir_fd=src_dir_fd, dst_dir_fd=dst_dir_fd)


@pytest.fixture
def disk():
    return WatchedDisk()


@pytest.fixture(params=["a", "abc"])
def fs(request, tmp_path, disk):
    for name in request.param:
        (tmp_path / name).mkdir()
    bricks = [Posix(name, directory=tmp_path / name) for name in request.param]
    top = Afr("mirror", bricks) if len(bricks) > 1 else bricks[0]
    with volgraph.open_sync(top, seams=seams_on(disk)) as vol, file_system_over(vol, "/syncs") as fs:
        yield fs


def put(fs, directory, count):
    for number in range(count):
        (directory / str(number)).write_text(str(number))
    fs.put([str(directory / str(number)) for number in range(count)], "/")


def test_many_files_share_syncs_that_precede_their_renames(fs, disk, tmp_path):
    put(fs, tmp_path, MANY)
    fs.cp([f"/{number}" for number in range(MANY)], [f"/copy{number}" for number in range(MANY)])
    assert [fs.cat_file(f"/copy{number}") for number in range(MANY)] == [b"%d" % number for number in range(MANY)]
    assert set(disk.renamed) == {True}
    assert len(disk.renamed) > 2 * (Counter(disk.calls)["syncfs"] + Counter(disk.calls)["fsync"])


def test_few_files_are_synced_separately(fs, disk, tmp_path):
    disk.calls.clear()
    put(fs, tmp_path, 2)
    assert ("syncfs" in disk.calls, "fsync" in disk.calls) == (False, True)


def test_failed_shared_sync_gives_no_file_its_name(fs, disk, tmp_path):
    disk.refused = "syncfs"
    with pytest.raises(OSError) as caught:
        put(fs, tmp_path, MANY)
    assert (caught.value.errno, fs.ls("/")) == (errno.EIO, [])
    disk.refused = ""
