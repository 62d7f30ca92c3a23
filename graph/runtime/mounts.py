"""Queries of the mount table.

They avoid accessing a network file system, which may hang if its server is gone.
"""

import errno
import os
import re
from collections.abc import Iterable

from .syscalls import Disk

MAY_HANG = frozenset(
    ("9p", "afs", "autofs", "ceph", "cifs", "davfs", "glusterfs", "lustre", "ncpfs", "nfs", "nfs4", "ocfs2")
) | frozenset(("orangefs", "smb3", "smbfs", "virtiofs"))
"""File system types that depend on a server. Most types that begin with `fuse` count as well."""

DISKS = "/sys/dev/block"
"""The directory in which the kernel lists block devices by number."""

LINKS_MAX = 40
"""The maximum number of symlinks that Linux follows in one path."""

_OCTAL = re.compile(rb"\\([0-7]{3})")


def may_hang(disk: Disk, directory: str) -> bool:
    """Return whether a directory is on a file system that depends on a server, or False if unknown."""
    try:
        kinds = types_by_mount_point(disk.mounts())
        return any(_waits(kind) for kind in _met(disk, os.fsencode(directory), kinds))
    except OSError:
        return False


def kind_of(disk: Disk, directory: str) -> str:
    """Return the type of a directory's file system as the mount table names it, or "" if unknown."""
    try:
        return _met(disk, os.fsencode(directory), types_by_mount_point(disk.mounts()))[-1]
    except OSError:
        return ""


def splits_hard_links(disk: Disk, directory: str) -> bool:
    """Return whether a directory is on an overlay that copies up each hard link of a lower file separately."""
    if kind_of(disk, directory) != "overlay":
        return False
    point, options = os.fsencode(mount_point_of(disk, directory)), b""
    for line in disk.mounts().splitlines():
        if [unescaped(field) for field in line.split(b" ")[4:5]] == [point]:
            options = line.rpartition(b" ")[2]
    return b"index=on" not in options.split(b",")


def is_unplugged(disk: Disk, device: int) -> bool:
    """Return whether the disk with the `st_dev` `device` has been unplugged, or False if unknown.

    Such a disk may still be mounted, and its cached data stays readable for a while.
    """
    major, minor = os.major(device), os.minor(device)
    if not major:  # an anonymous device, as for tmpfs and btrfs
        return False
    try:
        disk.stat(DISKS)
    except OSError:
        return False
    try:
        disk.stat(f"{DISKS}/{major}:{minor}")
    except FileNotFoundError:
        return True
    return False


def _waits(kind: str) -> bool:
    return kind in MAY_HANG or (kind.startswith("fuse") and kind not in ("fuseblk", "fusectl"))


def unescaped(field: bytes) -> bytes:
    r"""Decode a path from the mount table or fstab(5), where a space is written as `\040`."""
    return _OCTAL.sub(lambda octal: bytes((int(octal[1], 8) & 0xFF,)), field)


def types_by_mount_point(table: bytes) -> dict[bytes, str]:
    """Return file system types by mount point. Of several mounts at one point, the last is the visible one."""
    kinds: dict[bytes, str] = {}
    for line in table.splitlines():
        left, _, right = line.partition(b" - ")
        fields, kind = left.split(b" "), right.partition(b" ")[0]
        if len(fields) > 4:
            kinds[unescaped(fields[4])] = kind.decode(errors="replace")
    return kinds


def mount_point_of(disk: Disk, directory: str) -> str:
    """Return the mount point of a directory's file system."""
    here, points = os.fsencode(os.path.realpath(directory)), types_by_mount_point(disk.mounts())
    while here != b"/" and here not in points:
        here = os.path.dirname(here)
    return os.fsdecode(here)


def real_paths(disk: Disk, paths: Iterable[bytes]) -> dict[bytes, bytes]:
    """Resolve the symlinks in absolute paths, as far as that is possible without a file system that may hang."""
    try:
        kinds = types_by_mount_point(disk.mounts())
    except OSError:
        return {path: path for path in paths}
    return {path: _resolve(disk, path, kinds)[1] for path in paths}


def _met(disk: Disk, directory: bytes, kinds: dict[bytes, str]) -> list[str]:
    return _resolve(disk, directory, kinds)[0]


def _resolve(disk: Disk, directory: bytes, kinds: dict[bytes, str]) -> tuple[list[str], bytes]:
    """Return the types of the file systems along a path, and the path to which it leads.

    Resolution stops at the first one that may hang, and accesses nothing beyond it.
    """
    met = [kinds.get(b"/", "")]
    here, rest, links = b"", directory.split(b"/")[::-1], 0
    while rest and not _waits(met[-1]):
        name = rest.pop()
        if name in (b"", b"."):
            continue
        if name == b"..":
            here = here.rpartition(b"/")[0]
            continue
        path = here + b"/" + name
        if path in kinds:
            met.append(kinds[path])
            here = path
            continue
        try:
            target = disk.readlink(path)
        except OSError as error:
            if error.errno != errno.EINVAL:  # missing or inaccessible: opening the directory will report it
                here = path
                break
            here = path
            continue
        links += 1
        if links > LINKS_MAX:
            break
        if target.startswith(b"/"):
            here = b""
        rest += target.split(b"/")[::-1]
    return met, os.path.normpath(b"/".join((here, *reversed(rest))) or b"/")
