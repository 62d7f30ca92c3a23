"""Diagnosis of a directory that is missing, or whose disk is not mounted."""

import errno
import os
import re

from attrs import frozen

from volgraph.graph import host
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.net.base import name_of_user
from volgraph.graph.runtime.mounts import types_by_mount_point, unescaped
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import SPEC, Code, Remedy, refusal

log = get_logger()

# --- unmounted disks --------------------------------------------------------------------------------------------------
# The mount point of an unmounted disk is in /etc/fstab but not in the mount table. A new brick there would write its
# files to the system disk, and mounting the right disk would hide them.

FSTAB = "/etc/fstab"
FSTAB_BYTES_MAX = 1 << 20

NO_TABLE = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ESPIPE, errno.EACCES, errno.EPERM)
"""The errors by which a system, such as a container, shows that it offers no `/etc/fstab` or no `/proc`."""


def check_mounted(disk: Disk, directory: str, root_fd: int) -> None:
    """Raise ENODEV if the open directory is at or below a mount point whose disk is not mounted."""
    point = ""
    with ignoring(log, *NO_TABLE, errno.ENAMETOOLONG):
        here = disk.readlink(b"/proc/self/fd/%d" % root_fd)  # with symlinks resolved, as in the mount table
        point = missing_by_fstab(disk, host.fsdecode(here))
    if point:
        brick = "" if point == directory else f"brick {directory}: "
        raise refusal(errno.ENODEV, f"{brick}{point} is not mounted", _mount(point), cause=Code.UNMOUNTED)


def _mount(point: str) -> Remedy:
    """Return the remedy for an unmounted entry of /etc/fstab."""
    return Remedy("to bring the disk back", ("mount", point))


def may_create(disk: Disk, directory: str) -> bool:
    """Return whether a missing directory is safe to create.

    It is not if its disk may merely be unmounted, that is, if the parent is also missing, is an empty directory with
    nothing mounted on it, or is at or below an unmounted fstab entry.
    """
    above = os.path.dirname(os.path.abspath(directory))
    try:
        fd = disk.open(above, os.O_RDONLY | host.O_DIRECTORY)
        try:
            check_mounted(disk, directory, fd)
            return bool(disk.listdir(fd)) or host.fsencode(above) in types_by_mount_point(disk.mounts())
        finally:
            disk.close(fd)
    except OSError as error:
        log_ignored(log, error)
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
    """Like `missing_mount`, using this system's tables. Also returns "" if the system has none."""
    with ignoring(log, *NO_TABLE):
        return host.fsdecode(missing_mount(host.fsencode(directory), _fstab(disk), disk.mounts()))
    return ""


def _points(fstab: bytes) -> set[bytes]:
    """Return the mount points in an fstab(5). Swap entries, which have `none` or `swap` there, are skipped."""
    lines = [line.split() for line in fstab.splitlines() if not line.lstrip().startswith(b"#")]
    points = [unescaped(fields[1]) for fields in lines if len(fields) > 2]
    return {os.path.normpath(point) for point in points if point.startswith(b"/")}


def _fstab(disk: Disk) -> bytes:
    file = disk.open(FSTAB, os.O_RDONLY | host.O_NONBLOCK)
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

IF_MOVED = Remedy(f"if it has moved, correct its directory in {SPEC}")
FINISH_INIT = Remedy.run("to finish creating the volume", "init", "--resume")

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
                fd = disk.open(above, os.O_RDONLY | host.O_DIRECTORY)
                break
            except FileNotFoundError:
                above = os.path.dirname(above)
            except OSError:
                return None
        try:
            is_empty = NO_FILES.issuperset(map(host.fsencode, disk.listdir(fd)))
            is_disk = above != "/" and host.fsencode(above) in types_by_mount_point(disk.mounts())
        except OSError:
            return None
        finally:
            disk.close(fd)
        return None if above == path else cls(path, above, is_disk, is_empty)

    @property
    def has_empty_disk(self) -> bool:
        return self.is_disk and self.is_empty

    @property
    def is_one_name(self) -> bool:
        return os.path.dirname(self.path) == self.above


def diagnose_missing(disk: Disk, directory: str) -> tuple[Code, tuple[Remedy, ...]]:
    """Return the likely cause of a missing directory, and the remedies.

    The cause is `BLANK` if an empty disk is mounted above it. Accepting the brick then creates the directory.
    """
    gap, mount_here = MissingPath.at(disk, directory), Remedy(f"mount the disk at {directory}")
    if gap is None:
        return Code.UNMOUNTED, (mount_here,)
    if gap.has_empty_disk:
        return Code.BLANK, (Remedy(f"the disk at {gap.above} is empty: if it is the wrong one, mount the right one"),)
    with best_effort(log):  # it only refines the remedy
        if point := missing_by_fstab(disk, gap.path):
            return Code.UNMOUNTED, (_mount(point),)
    if point := _desktop_mount(gap.path):
        return Code.UNMOUNTED, (_mount_at(point, gap.path), IF_MOVED)
    if gap.is_empty:
        return Code.UNMOUNTED, (_mount_at(gap.above, gap.path),)
    if not gap.is_one_name:
        return Code.UNMOUNTED, (Remedy(f"mount the disk so that {directory} exists"), IF_MOVED)
    if gap.is_disk:
        return Code.UNMOUNTED, (mount_here, Remedy(f"if {gap.above} is its new disk", ("mkdir", directory)))
    return Code.UNMOUNTED, (mount_here,)


def _mount_at(point: str, path: str) -> Remedy:
    inside = os.path.relpath(path, point)
    return Remedy(f"mount the disk {'' if inside == '.' else f'that holds the directory {inside} '}at {point}")


def _desktop_mount(path: str) -> str:
    """Return the mount point of `path` if a desktop environment manages it, or ""."""
    found = _DESKTOP_MOUNT.match(path)
    return found[1] if found and (path.startswith("/run/") or host.account(found[2])) else ""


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
        create = Remedy("as root", ("install", "-d", "-o", name_of_user(host.geteuid()), directory))
        raise refusal(errno.EACCES, f"only root can create {directory}", create) from None
