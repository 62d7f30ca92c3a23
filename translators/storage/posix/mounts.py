"""Finds out the type of the file system that a directory is on without touching that file system, which may hang if its
server is gone."""

from __future__ import annotations

import errno
import os
import re
from contextlib import suppress

from volgraph.graph.disk import Disk

MAY_HANG = frozenset(
    ("9p", "afs", "autofs", "ceph", "cifs", "davfs", "glusterfs", "lustre", "ncpfs", "nfs", "nfs4", "ocfs2")
) | frozenset(("orangefs", "smb3", "smbfs", "virtiofs"))
"""File systems that wait for a server, by type. Types that begin with `fuse` count too."""

DISKS = "/sys/dev/block"
"""Where the kernel lists all disks, by number."""

LINKS_MAX = 40
"""As many symlinks as Linux follows in one path."""

_OCTAL = re.compile(rb"\\([0-7]{3})")


def may_hang(disk: Disk, directory: str) -> bool:
    """Whether a directory is on a file system that waits for a server. False if that cannot be found out."""
    try:
        kinds = types_by_mount_point(disk.mounts())
        return any(_waits(kind) for kind in _met(disk, os.fsencode(directory), kinds))
    except OSError:
        return False


def kind_of(disk: Disk, directory: str) -> str:
    """The type of the file system that a directory is on, as the mount table names it; "" if unknown."""
    with suppress(OSError):
        return _met(disk, os.fsencode(directory), types_by_mount_point(disk.mounts()))[-1]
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


def is_pulled_out(disk: Disk, device: int) -> bool:
    """Whether a disk is gone, though it is still mounted: what the kernel remembers of it can be read for a while.
    `device`: the `st_dev` of its files. False if that cannot be found out."""
    major, minor = os.major(device), os.minor(device)
    if not major:  # no disk of its own, as for tmpfs and btrfs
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
    r"""A path of the mount table or of fstab(5), where a space is written as `\040`."""
    return _OCTAL.sub(lambda octal: bytes((int(octal[1], 8) & 0xFF,)), field)


def types_by_mount_point(table: bytes) -> dict[bytes, str]:
    """File system types by mount point. If several are mounted at one point, the last one is visible."""
    kinds: dict[bytes, str] = {}
    for line in table.splitlines():
        left, _, right = line.partition(b" - ")
        fields, kind = left.split(b" "), right.partition(b" ")[0]
        if len(fields) > 4:
            kinds[unescaped(fields[4])] = kind.decode(errors="replace")
    return kinds


def mount_point_of(disk: Disk, directory: str) -> str:
    """Where the file system of a directory is mounted."""
    here, points = os.fsencode(os.path.realpath(directory)), types_by_mount_point(disk.mounts())
    while here != b"/" and here not in points:
        here = os.path.dirname(here)
    return os.fsdecode(here)


def _met(disk: Disk, directory: bytes, kinds: dict[bytes, str]) -> list[str]:
    """The types of the file systems on the way to a directory, up to the first that may hang: nothing beyond that is
    touched."""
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
            if error.errno != errno.EINVAL:  # missing, or not visible: opening the directory will say so
                break
            here = path
            continue
        links += 1
        if links > LINKS_MAX:
            break
        if target.startswith(b"/"):
            here = b""
        rest += target.split(b"/")[::-1]
    return met
