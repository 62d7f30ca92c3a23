"""Diagnosis of a brick directory whose disk is unmounted, mounted at the wrong place, or read-only.

A new brick in the wrong directory would write to the wrong disk or adopt another brick's files. The checks here refuse
such a directory, and give the operator a remedy.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Any, NoReturn

from volgraph.graph import ROOT_GFID
from volgraph.graph.runtime.mounts import types_by_mount_point
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.translator import IN_SPEC
from volgraph.translators.common.mountpoints import EMPTY_DISK as EMPTY_DISK
from volgraph.translators.common.mountpoints import check_mounted
from volgraph.translators.storage.base import RESERVED_IN_ROOT

from .handles import handle_name

LOOKED_AT_MAX = 1000
"""The maximum number of subdirectories examined. A brick that is down is checked every second."""
NESTED_BRICK = "a copy is in its folder "
"""The prefix of the error message for such a directory."""


# --- a directory that is not a brick but contains one -----------------------------------------------------------------
# Either its disk is mounted at the wrong place, or the spec names the wrong directory. If it became a brick, it would
# adopt all files of the inner brick as new ones, including those in `.glusterfs`.


def check_no_nested_brick(disk: Disk, directory: str, root_fd: int) -> None:
    """Raise ENODEV, with a remedy, if a subdirectory is a brick."""
    path = os.path.realpath(directory)
    for folder in islice(_subdirectories(disk, path, root_fd), LOOKED_AT_MAX):
        if _is_brick(disk, root_fd, folder):
            raise OSError(errno.ENODEV, f"{NESTED_BRICK}{folder} ({_remedy(disk, path, folder)})", directory)


def _subdirectories(disk: Disk, path: str, root_fd: int) -> Iterator[str]:
    """Yield the candidate subdirectories.

    Suffixes of `path` come first, because the disk may be mounted where its brick directory should be.
    """
    names = path.strip("/").split("/")
    for start in range(len(names) - 1, 0, -1):
        yield "/".join(names[start:])
    with suppress(OSError):
        yield from disk.listdir(root_fd)


def _is_brick(disk: Disk, root_fd: int, folder: str) -> bool:
    root = os.path.join(os.fsencode(folder), RESERVED_IN_ROOT, handle_name(ROOT_GFID))
    try:
        disk.stat(root, dir_fd=root_fd, follow_symlinks=False)
        return True
    except OSError:
        return False


def _remedy(disk: Disk, path: str, folder: str) -> str:
    point = path.removesuffix(f"/{folder}")
    if point != path and os.fsencode(path) in types_by_mount_point(disk.mounts()):
        return f"to mount it right: umount {path}; then mount that disk at {point}"
    return f"name {os.path.join(path, folder)} {IN_SPEC}"


NO_COPY = "no copy is here: a new disk or an empty mount point?"
"""The down reason when a lost brick's directory exists but is not a brick."""


def brick_at(disk: Disk, directory: str) -> os.stat_result:
    """Stat `.glusterfs` in a brick's directory.

    Raises ENOENT if the directory is missing, and ENODEV if it is not a brick. The message is shown as the reason why
    the replica is offline, so it must be the same on every check.
    """
    try:
        return disk.stat(os.path.join(directory, os.fsdecode(RESERVED_IN_ROOT)))
    except (FileNotFoundError, NotADirectoryError):
        root_fd = disk.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        check_mounted(disk, directory, root_fd)
        check_no_nested_brick(disk, directory, root_fd)
    finally:
        disk.close(root_fd)
    raise OSError(errno.ENODEV, NO_COPY, directory)


# --- read-only bricks -------------------------------------------------------------------------------------------------
# A brick is read-only if its file system is mounted read-only or the user lacks write permission. It is opened without
# repairs, and every change fails with EROFS, as on a read-only file system.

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
        import tempfile  # slow to import, and rarely needed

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
