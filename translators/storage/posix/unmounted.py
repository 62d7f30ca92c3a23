"""Detection of the empty mount point of an unmounted disk: it is in /etc/fstab but not in the mount table.

A new brick there would write its files to the system disk, and mounting the right disk would hide them.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from volgraph.graph.disk import Disk

from ..name_rules import RESERVED_IN_ROOT
from .inner_copy import check_no_copy_inside
from .mounts import types_by_mount_point, unescaped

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
        check_no_copy_inside(disk, directory, root_fd)
    finally:
        disk.close(root_fd)
    raise OSError(errno.ENODEV, NO_COPY, directory)


def may_be_made(disk: Disk, directory: str) -> bool:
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
