"""Diagnosis of a brick's disk: from an error to a `Problem`; misplaced, blank and read-only directories.

A new brick in the wrong directory would write to the wrong disk or adopt another brick's files. The checks here refuse
such a directory. Their errors carry a problem code and remedies, and `problem_of` supplies both for the errors of
system calls.
"""

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn
lazy import tempfile

from volgraph.graph import ROOT_GFID
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.mounts import mount_point_of, types_by_mount_point
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import SPEC, Code, Impact, Problem, Remedy, cause_of, refusal, remedies_of
from volgraph.translators.common.mountpoints import check_mounted, diagnose_missing
from volgraph.translators.storage.base import RESERVED_IN_ROOT

from .handles import handle_name

log = get_logger("posix")

SUBDIRECTORIES_MAX = 1000
"""The maximum number of subdirectories examined. A brick that is down is checked every second."""
FAILED = Code.DISK_FAILED
"""The problem code for an error that has no better one."""
HUNG = "disk-hung"
"""The problem code for a system call or a health check that has timed out."""
LOWER_LAYER = "lower-layer"
"""The problem code for a brick in a lower layer of an overlay. Remounting does not make it writable."""


def problem_of(error: OSError, node: str, directory: str, disk: Disk | None) -> Problem:
    """Return the problem of a brick that is down because of `error`.

    `disk` is used to refine the remedies. It is None if the disk may hang.
    """
    code, remedies = cause_of(error), remedies_of(error)
    message = f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)
    if code or remedies:
        return Problem(code or FAILED, node, message, remedies, Impact.OFFLINE)
    if error.errno == errno.ENOENT:
        message = f"{directory} not found" if error.filename == directory else message
        code, remedies = Code.UNMOUNTED, (Remedy(f"mount the disk at {directory}"),)
        if disk is not None:
            with best_effort(log):
                code, remedies = diagnose_missing(disk, directory)
    elif error.errno == errno.EROFS:
        code, remedies = Code.READ_ONLY, _remount(disk, directory)
    elif error.errno in (errno.ENOSPC, errno.EDQUOT):
        code, remedies = Code.FULL, (Remedy(f"free some space in {directory}: the brick cannot store its metadata"),)
    elif error.errno == errno.EACCES:
        remedies = (Remedy(f"give this user write access to {directory}"),)
    return Problem(code or FAILED, node, message, remedies, Impact.OFFLINE)


def _remount(disk: Disk | None, directory: str) -> tuple[Remedy, ...]:
    """Return the remedies for a read-only disk. The kernel remounts one with errors, and may refuse to undo that."""
    point = directory
    if disk is not None:
        with best_effort(log):
            point = mount_point_of(disk, directory)
    return (
        Remedy("to make the disk writable", ("mount", "-o", "remount,rw", point)),
        Remedy("if the disk has errors, unmount it and run fsck, or copy it to a new disk with cp -a"),
    )


# --- a directory that is not a brick but contains one -----------------------------------------------------------------
# Either its disk is mounted at the wrong place, or the spec names the wrong directory. If it became a brick, it would
# adopt all files of the inner brick as new ones, including those in `.glusterfs`.


def check_no_nested_brick(disk: Disk, directory: str, root_fd: int) -> None:
    """Raise ENODEV, with a remedy, if a subdirectory is a brick."""
    path = os.path.realpath(directory)
    for subdirectory in islice(_subdirectories(disk, path, root_fd), SUBDIRECTORIES_MAX):
        if _is_brick(disk, root_fd, subdirectory):
            raise _nested_brick(disk, directory, path, subdirectory)


def _subdirectories(disk: Disk, path: str, root_fd: int) -> Iterator[str]:
    """Yield the candidate subdirectories.

    Suffixes of `path` come first, because the disk may be mounted where its brick directory should be.
    """
    names = path.strip("/").split("/")
    for start in range(len(names) - 1, 0, -1):
        yield "/".join(names[start:])
    with best_effort(log):
        yield from disk.listdir(root_fd)


def _is_brick(disk: Disk, root_fd: int, subdirectory: str) -> bool:
    root = os.path.join(os.fsencode(subdirectory), RESERVED_IN_ROOT, handle_name(ROOT_GFID))
    try:
        disk.stat(root, dir_fd=root_fd, follow_symlinks=False)
        return True
    except OSError:
        return False


def _nested_brick(disk: Disk, directory: str, path: str, subdirectory: str) -> OSError:
    message = f"{directory} is not a brick, but its subdirectory {subdirectory} is"
    point = path.removesuffix(f"/{subdirectory}")
    if point != path and os.fsencode(path) in types_by_mount_point(disk.mounts()):
        unmount = Remedy("the disk is mounted at the wrong place; to unmount it", ("umount", path))
        return refusal(errno.ENODEV, message, unmount, Remedy(f"then mount it at {point}"), cause=Code.UNMOUNTED)
    correct = Remedy(f"set the directory to {os.path.join(path, subdirectory)} in {SPEC}")
    return refusal(errno.ENODEV, message, correct, cause=Code.MISCONFIGURED)


def brick_at(disk: Disk, directory: str) -> os.stat_result:
    """Stat `.glusterfs` in a brick's directory.

    Raises ENOENT if the directory is missing, and ENODEV if it is not a brick. The message is shown as the reason why
    the replica is offline, so it must be the same on every check.
    """
    try:
        return disk.stat(os.path.join(directory, os.fsdecode(RESERVED_IN_ROOT)))
    except FileNotFoundError, NotADirectoryError:
        root_fd = disk.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        check_mounted(disk, directory, root_fd)
        check_no_nested_brick(disk, directory, root_fd)
    finally:
        disk.close(root_fd)
    raise refusal(errno.ENODEV, f"{directory} is not a brick: a new disk, or an empty mount point", cause=Code.BLANK)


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
        self.__dict__.update(calls, open=self._open, database=self._database, syncfs=lambda fd: None)

    def _open(self, path: Any, flags: int, *args: Any, **more: Any) -> int:
        if flags & CHANGING_FLAGS:
            self._refuse()
        return self._disk.open(path, flags, *args, **more)

    def _database(self, path: str) -> sqlite3.Connection:
        self._disk.close(self._disk.open(path, os.O_RDONLY))  # SQLite's error would have no errno
        if not os.path.exists(f"{path}-wal") or not os.path.getsize(f"{path}-wal"):
            return _in_memory(f"{_file_uri(path)}?immutable=1")
        with tempfile.TemporaryDirectory() as scratch:
            for suffix in ("", "-wal"):
                shutil.copyfile(f"{path}{suffix}", f"{scratch}/copy{suffix}")
            return _in_memory(_file_uri(f"{scratch}/copy"))

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise OSError(errno.EROFS, self._reason)


def _file_uri(path: str) -> str:
    """Return a path as a URI for SQLite. `Path.as_uri` imports `urllib.request` on first use, which can fail late."""
    return "file://" + str(Path(path).absolute()).replace("%", "%25").replace("?", "%3F").replace("#", "%23")


def _in_memory(uri: str) -> sqlite3.Connection:
    copy = sqlite3.connect(":memory:", isolation_level=None)
    with closing(sqlite3.connect(uri, uri=True)) as database:
        database.backup(copy)
    return copy


class BlankDisk(ReadOnlyDisk):
    """A `ReadOnlyDisk` without xattrs. Those in a directory that is not a brick are left over from earlier use."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self.__dict__.update(getxattr=self._absent, listxattr=lambda *_, **__: [])

    def _absent(self, *_: object, **__: object) -> NoReturn:
        raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
