"""Support for read-only bricks: the file system is mounted read-only, or the user lacks write permission.

Such a brick is opened without repairs, and every change fails with EROFS, as on a read-only file system.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
import tempfile
from contextlib import closing, suppress
from typing import Any, NoReturn

from volgraph.graph.disk import Disk

CHANGING_CALLS = (
    *("pwrite", "ftruncate", "truncate", "copy_file_range", "fallocate", "mkdir", "mknod", "rmdir", "unlink", "rename"),
    *("link", "symlink", "chmod", "fchmod", "chown", "fchown", "utime", "setxattr", "removexattr"),
)
"""The `Disk` methods that modify the file system. The only other one that can is `open`."""
CHANGING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class ReadOnlyDisk(Disk):
    """A `Disk` that rejects every change with EROFS and the message `reason`.

    Databases are opened as in-memory copies, because SQLite needs write access even to read one that has a write-ahead
    log.
    """

    def __init__(self, disk: Disk, reason: str = os.strerror(errno.EROFS)) -> None:
        self._disk = disk
        self._reason = reason
        calls = {name: getattr(disk, name) for name in dir(Disk) if not name.startswith("_")}
        calls |= dict.fromkeys(CHANGING_CALLS, self._refuse)
        self.__dict__.update(calls, open=self._open, database=self._database)

    def _open(self, path: Any, flags: int, *args: Any, **more: Any) -> int:
        if flags & CHANGING_FLAGS:
            self._refuse()
        return self._disk.open(path, flags, *args, **more)

    def _database(self, path: str) -> sqlite3.Connection:
        with tempfile.TemporaryDirectory() as folder:
            copy = f"{folder}/copy"
            shutil.copyfile(path, copy)
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{path}-wal", f"{copy}-wal")
            in_memory = sqlite3.connect(":memory:", isolation_level=None)
            with closing(sqlite3.connect(copy)) as database:
                database.backup(in_memory)
        return in_memory

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise OSError(errno.EROFS, self._reason)
