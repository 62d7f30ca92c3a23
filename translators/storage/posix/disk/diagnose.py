"""Diagnosis of a brick directory whose disk is unmounted, mounted at the wrong place, or read-only.

A new brick in the wrong directory would write to the wrong disk or adopt another brick's files. The checks here refuse
such a directory, and give the operator a remedy.
"""

from __future__ import annotations

import errno
import os
import pwd
import re
import shlex
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Any, NoReturn

from volgraph.graph import ROOT_GFID
from volgraph.graph._attrs import frozen
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.net.base import name_of_user
from volgraph.graph.runtime.mounts import types_by_mount_point, unescaped
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.translator import ELSEWHERE, IN_SPEC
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


# --- unmounted disks --------------------------------------------------------------------------------------------------
# The mount point of an unmounted disk is in /etc/fstab but not in the mount table. A new brick there would write its
# files to the system disk, and mounting the right disk would hide them.

FSTAB = "/etc/fstab"
FSTAB_BYTES_MAX = 1 << 20
NO_COPY = "no copy is here: a new disk or an empty mount point?"
"""The down reason when a lost brick's directory exists but is not a brick."""


def check_mounted(disk: Disk, directory: str, root_fd: int) -> None:
    """Raise ENODEV if the open directory is at or below a mount point whose disk is not mounted."""
    name = ""
    with suppress(OSError):
        here = disk.readlink(b"/proc/self/fd/%d" % root_fd)  # with symlinks resolved, as in the mount table
        name = missing_by_fstab(disk, os.fsdecode(here))
    if name:
        what = f"{name} is not mounted (to mount it: mount {name})"
        raise OSError(errno.ENODEV, what, None if name == directory else f"brick {directory}")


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


def may_create(disk: Disk, directory: str) -> bool:
    """Return whether a missing directory is safe to create.

    It is not if its disk may merely be unmounted, that is, if the parent is also missing, is an empty directory with
    nothing mounted on it, or is at or below an unmounted fstab entry.
    """
    above = os.path.dirname(os.path.abspath(directory))
    with suppress(OSError):
        fd = disk.open(above, os.O_RDONLY | os.O_DIRECTORY)
        try:
            check_mounted(disk, directory, fd)
            return bool(disk.listdir(fd)) or os.fsencode(above) in types_by_mount_point(disk.mounts())
        finally:
            disk.close(fd)
    return False


def missing_mount(directory: bytes, fstab: bytes, mountinfo: bytes) -> bytes:
    """Return the mount point at or above `directory` that is in `fstab` but not mounted, or b"".

    A file system that is mounted closer to the directory makes the mount points above it irrelevant.
    """
    wanted, mounted, here = _points(fstab), types_by_mount_point(mountinfo), directory
    while len(here) > 1 and here not in mounted:
        if here in wanted:
            return here
        here = os.path.dirname(here)
    return b""


def missing_by_fstab(disk: Disk, directory: str) -> str:
    """Like `missing_mount`, using this system's tables. Also returns "" if they are unavailable."""
    with suppress(OSError):  # no /etc/fstab, or no mount table
        return os.fsdecode(missing_mount(os.fsencode(directory), _fstab(disk), disk.mounts()))
    return ""


def _points(fstab: bytes) -> set[bytes]:
    """Return the mount points in an fstab(5). Swap entries, which have `none` or `swap` there, are skipped."""
    lines = [line.split() for line in fstab.splitlines() if not line.lstrip().startswith(b"#")]
    points = [unescaped(fields[1]) for fields in lines if len(fields) > 2]
    return {os.path.normpath(point) for point in points if point.startswith(b"/")}


def _fstab(disk: Disk) -> bytes:
    file = disk.open(FSTAB, os.O_RDONLY | os.O_NONBLOCK)
    try:
        return disk.pread(file, FSTAB_BYTES_MAX, 0)
    finally:
        disk.close(file)


# --- remedies for a missing brick directory ---------------------------------------------------------------------------
# The usual cause is a disk that is not mounted.
#
# On a removable disk a brick is a subdirectory, such as `photos` in `/mnt/b/photos`. If the operator mounts the disk at
# that path instead of `/mnt/b`, the subdirectory appears nested inside it, and a mirror would treat its files as new.
# The advice must therefore name the right mount point.

EMPTY_DISK = "is empty: mount the right one, or accept this one if it is new"
"""The hint that a new disk may be mounted where the brick was. Accepting the replica creates the brick directory."""

_DESKTOP_MOUNT = re.compile(r"((?:/run)?/media/([^/]+)/[^/]+)(?:/|$)")
"""Matches the mount points that a desktop environment creates and removes automatically."""


@frozen
class MissingPath:
    """The missing part of a path."""

    path: str
    """The full path, with symlinks resolved."""
    above: str
    """The nearest existing ancestor."""
    is_disk: bool
    """Whether a file system other than the root is mounted at `above`."""
    is_empty: bool
    """Whether `above` is empty, ignoring the names in `NO_FILES`."""

    @classmethod
    def at(cls, disk: Disk, directory: str) -> MissingPath | None:
        """Examine a path. Return None if the directory exists or the path cannot be examined."""
        path = above = os.path.realpath(directory)
        while True:
            try:
                fd = disk.open(above, os.O_RDONLY | os.O_DIRECTORY)
                break
            except FileNotFoundError:
                above = os.path.dirname(above)
            except OSError:
                return None
        try:
            is_empty = NO_FILES.issuperset(map(os.fsencode, disk.listdir(fd)))
        except OSError:
            return None
        finally:
            disk.close(fd)
        is_disk = above != "/" and os.fsencode(above) in types_by_mount_point(disk.mounts())
        return None if above == path else cls(path, above, is_disk, is_empty)

    @property
    def has_empty_disk(self) -> bool:
        return self.is_disk and self.is_empty

    @property
    def is_one_name(self) -> bool:
        return os.path.dirname(self.path) == self.above


def remedy_for_missing(disk: Disk, directory: str, may_create: bool = False) -> str:
    """Return the remedy for a missing directory.

    `may_create` means that the brick may be new, and the operator may simply not have created its directory yet.
    """
    gap = MissingPath.at(disk, directory)
    if gap is None or may_create:
        return f"mount the disk at {directory}{', or mkdir it' if may_create else ''}"
    if gap.has_empty_disk:
        return f"the disk at {gap.above} {EMPTY_DISK}"
    if point := missing_by_fstab(disk, gap.path):
        return _mount_at(point, gap.path)
    if point := _desktop_mount(gap.path):
        return f"{_mount_at(point, gap.path)}; {ELSEWHERE}"
    if gap.is_empty:
        return _mount_at(gap.above, gap.path)
    if not gap.is_one_name:
        return f"mount the disk so that this path is there; {ELSEWHERE}"
    return f"mount the disk at {directory}{f', or mkdir it if {gap.above} is its new disk' if gap.is_disk else ''}"


def _mount_at(point: str, path: str) -> str:
    folder = os.path.relpath(path, point)
    return f"mount the disk {'' if folder == '.' else f'that holds the folder {folder} '}at {point}"


def _desktop_mount(path: str) -> str:
    """Return the mount point of `path` if a desktop environment manages it, or ""."""
    found = _DESKTOP_MOUNT.match(path)
    if found is not None:
        with suppress(KeyError):
            return found[1] if path.startswith("/run/") or pwd.getpwnam(found[2]) else ""
    return ""


def create_on_empty_disk(disk: Disk, directory: str) -> None:
    """Create the brick directory if an empty disk is mounted above it.

    Nothing is created in the mount point of an unmounted disk, because the files would go to the system disk. Raises
    EACCES with the command to run as root.
    """
    gap = MissingPath.at(disk, directory)
    if gap is None or not gap.has_empty_disk:
        return
    here = gap.above
    try:
        for name in os.path.relpath(gap.path, here).split("/"):
            here = os.path.join(here, name)
            disk.mkdir(here)
    except PermissionError:
        make = f"install -d -o {shlex.quote(name_of_user(os.geteuid()))} {shlex.quote(directory)}"
        raise OSError(errno.EACCES, f"only root can make this folder (as root: {make})", directory) from None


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
