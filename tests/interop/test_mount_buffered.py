"""write-behind and read-ahead below a real mount."""

import errno
import os
import random

from tests.support.gluster.mounts import RECOMMENDED, errno_of, mounted
from tests.support.gluster.volfiles import volume


def buffered(spec, top):
    ahead = volume("ahead", "performance/read-ahead", {"active": "on"}, top)
    return spec + ahead + volume("behind", "performance/write-behind", {"active": "on"}, "ahead")


def test_large_file_round_trips_through_buffered_mount(tmp_path):
    data = random.Random(0).randbytes(5_000_000)
    with mounted(tmp_path, spec=buffered(RECOMMENDED, "mirror")) as mount:
        with open(mount.path / "f", "wb", buffering=0) as file:
            for at in range(0, len(data), 50_000):
                file.write(data[at : at + 50_000])
            assert os.stat(mount.path / "f").st_size == len(data)
        with open(mount.path / "f", "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert file.read() == data


def test_close_reports_a_deferred_error(tmp_path):
    spec = buffered(volume("small", "storage/memory", {"size-limit": "64KB"}), "small")
    with mounted(tmp_path, spec=spec) as mount:
        fd = os.open(mount.path / "f", os.O_CREAT | os.O_WRONLY)
        os.write(fd, b"fits")
        assert os.write(fd, b"x" * 100_000) == 100_000
        assert errno_of(os.close, fd) == errno.ENOSPC
