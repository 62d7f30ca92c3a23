"""features/cipher below a real mount."""

import os
import random
import sqlite3
from contextlib import closing

from tests.support.gluster.mounts import MIRROR, mounted
from tests.support.gluster.volfiles import volume


def test_files_and_sqlite_work_on_encrypted_mount(tmp_path):
    (tmp_path / "key").write_text("11" * 32)
    spec = MIRROR + volume("cipher", "features/cipher", {"key-file": str(tmp_path / "key")}, "mirror")
    data = random.Random(0).randbytes(3_000_000)
    with mounted(tmp_path, spec=spec) as mount:
        with open(mount.path / "f", "w+b") as file:
            file.write(data)
            file.truncate(5_000_000)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with closing(sqlite3.connect(mount.path / "db")) as database:
            with database:
                database.execute("create table rows (text)")
                database.executemany("insert into rows values (?)", [("confidential",)] * 1000)
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]

        assert (mount.path / "f").read_bytes() == data.ljust(5_000_000, b"\0")
        assert sorted(os.listdir(mount.path)) == ["db", "f"]
    stored = [each.read_bytes() for each in tmp_path.glob("*/db")]  # not rglob: a gfid may begin with db
    assert len(stored) == 2
    assert not any(b"confidential" in each for each in stored)
