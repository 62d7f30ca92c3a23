"""Mounts and btrfs subvolumes inside a brick. A brick does not enter them, so their files are not in the volume.

They are found without a walk: in the mount table, and by asking btrfs. The brick also remembers its mount points. One
that is *vacant*, with nothing mounted on it, would otherwise be set aside, as if it had been added out of band.
"""

import errno
import os
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid
from volgraph.graph.errors import ABSENT
from volgraph.graph.host import IS_LINUX
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.runtime.mounts import unescaped
from volgraph.graph.status import Code, Impact, Problem, Remedy
from volgraph.translators.common.mountpoints import NO_TABLE

from .brick import Brick
from .paths import READ_DIRECTORY, READ_FILE, Found, link_to, open_descriptor

if IS_LINUX:
    import fcntl

log = get_logger("posix")

MOUNT_POINTS = b"volgraph.mount-points"
"""A file in `.glusterfs`: `VERSION`, and then paths relative to the brick, each followed by a null byte."""
VERSION = b"1\0"
SHOWN_MAX = 10


class Nested(NamedTuple):
    """Paths relative to a brick's root."""

    mounts: Sequence[bytes]
    subvolumes: Sequence[bytes]
    vacant: Sequence[bytes]


def find_nested(brick: Brick) -> Nested:
    """Return what is nested in a brick, and remember its mount points."""
    table = b""
    with ignoring(log, *NO_TABLE):
        table = brick.disk.mounts()
    kind, mounts = mounts_below(_root_of(brick), table)
    remembered = _remembered(brick)
    vacant = [path for path in remembered if path not in mounts and _is_vacant(brick, path)]
    if (points := sorted([*mounts, *vacant])) != remembered:
        with best_effort(log):  # the disk may be full or read-only
            _remember(brick, points)
    subvolumes = sorted(subvolumes_below(brick.root_fd)) if kind == b"btrfs" else []
    return Nested(mounts, subvolumes, vacant)


def nested_problems(brick: Brick, node: str) -> list[Problem]:
    root, nested = _root_of(brick), find_nested(brick)

    def shown(paths: Sequence[bytes]) -> list[str]:
        return [os.fsdecode(os.path.join(root, path)) for path in paths[:SHOWN_MAX]]

    problems = list[Problem]()
    for path in shown(nested.mounts):
        fact = f"{node} has a mount at {path}, whose files are not in the volume"
        unmount = Remedy("copy what you need from it into the volume; then, to unmount it", ("umount", path))
        problems.append(Problem(Code.NESTED_MOUNT, node, fact, (unmount,)))
    for path in shown(nested.subvolumes):
        fact = f"{node} has a btrfs subvolume at {path}, whose files are not in the volume"
        move = Remedy(f"move {path} out of the brick, and copy what you need from it into the volume")
        problems.append(Problem(Code.NESTED_MOUNT, node, fact, (move,)))
    if more := sum(len(paths[SHOWN_MAX:]) for paths in (nested.mounts, nested.subvolumes)):
        problems.append(Problem(Code.NESTED_MOUNT, node, f"{node} has more mounts or subvolumes: {more:,}"))
    for path in shown(nested.vacant):
        fact = f"{node} has an unused mount point at {path}, which is not in the volume"
        remove = Remedy("if nothing is to be mounted there again", ("rmdir", path))
        problems.append(Problem("vacant-mount-point", node, fact, (remove,), Impact.NOTICE))
    return problems


def _root_of(brick: Brick) -> bytes:
    """Return the brick's directory as the mount table spells it."""
    return brick.disk.readlink(link_to(brick.root_fd))


# --- mounts -----------------------------------------------------------------------------------------------------------


class Mount(NamedTuple):
    number: bytes
    parent: bytes
    point: bytes
    """With a trailing slash."""
    kind: bytes


def mounts_below(directory: bytes, table: bytes) -> tuple[bytes, list[bytes]]:
    """Return the type of a directory's file system, and the relative paths of the mounts on it below the directory.

    The table also lists mounts that a later one hides. So this follows the mounts from the top, as the kernel does.
    """
    mounts, path = [*_parse(table)], os.path.join(directory, b"")
    numbers = {mount.number for mount in mounts}
    children = [mount for mount in mounts if mount.parent not in numbers or mount.parent == mount.number]
    kind = b""
    while on_path := [mount for mount in children if path.startswith(mount.point)]:
        entered = min(on_path, key=lambda mount: len(mount.point))
        kind = entered.kind
        children = [mount for mount in mounts if mount.parent == entered.number != mount.number]
    return kind, sorted({mount.point[len(path) : -1] for mount in children if mount.point.startswith(path)})


def _parse(table: bytes) -> Iterator[Mount]:
    for line in table.splitlines():
        left, _, right = line.partition(b" - ")
        fields = left.split(b" ")
        if len(fields) > 4:
            yield Mount(fields[0], fields[1], os.path.join(unescaped(fields[4]), b""), right.partition(b" ")[0])


# --- vacant mount points ----------------------------------------------------------------------------------------------


def is_vacant_mount_point(brick: Brick, parent: Gfid, found: Found) -> bool:
    """Return whether an entry without a gfid is an empty directory on which the brick has seen a mount."""
    if not found.is_dir or not (remembered := _remembered(brick)):
        return False
    path = os.path.join(brick.handles.path(parent) or b"", found.name).lstrip(b"/")
    return path in remembered and _is_empty(brick, found)


def _is_vacant(brick: Brick, path: bytes) -> bool:
    *above, name = path.split(b"/")
    with ignoring(log, *ABSENT, errno.ENOTDIR, errno.EXDEV, errno.EACCES, errno.EINVAL):  # EINVAL: a parent has no gfid
        parent = ROOT_GFID
        for each in above:
            parent = brick.find_and_repair(parent, brick.directory(parent), each).gfid
        found = brick.find_and_repair(parent, brick.directory(parent), name)
        return found.gfid == NULL_GFID and found.is_dir and _is_empty(brick, found)
    return False


def _is_empty(brick: Brick, found: Found) -> bool:
    disk = brick.disk
    with open_descriptor(disk, found.name, READ_DIRECTORY, dir_fd=found.dir_fd) as fd, disk.scandir(fd) as entries:
        return not any(True for _ in entries)


def _remembered(brick: Brick) -> list[bytes]:
    """Return the stored mount points. A file of another version has none."""
    disk, data = brick.disk, b""
    with (
        ignoring(log, errno.ENOENT, errno.EACCES),
        open_descriptor(disk, MOUNT_POINTS, READ_FILE, dir_fd=brick.fd) as fd,
    ):
        data = disk.pread(fd, disk.fstat(fd).st_size, 0)
    paths = data.removeprefix(VERSION).split(b"\0")[:-1] if data.startswith(VERSION) else []
    return [path for path in paths if {b"", b".", b".."}.isdisjoint(path.split(b"/"))]


def _remember(brick: Brick, points: Sequence[bytes]) -> None:
    """Replace the stored mount points, without a sync: losing one only lets a scrub set an empty directory aside."""
    disk = brick.disk
    with ignoring(log, errno.ENOENT):
        disk.unlink(MOUNT_POINTS, dir_fd=brick.fd)
    if points:
        with open_descriptor(disk, MOUNT_POINTS, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644, dir_fd=brick.fd) as fd:
            disk.pwrite(fd, VERSION + b"".join(path + b"\0" for path in points), 0)


# --- btrfs subvolumes -------------------------------------------------------------------------------------------------
# Neither ioctl needs a privilege. Each takes a structure of 4,096 bytes.

GET_SUBVOL_ROOTREF = 0xD000943D
"""Lists the subvolumes in that of a descriptor: the lowest id to list, 255 pairs of ids, and the number of pairs."""
INO_LOOKUP_USER = 0xD000943E
"""Takes such a pair, and returns the subvolume's name and the path of its directory below the descriptor."""
_ROOTREFS = struct.Struct("=8x4080sB7x")
_ROOTREF = struct.Struct("=QQ")
_LOOKUP = struct.Struct("=QQ256s3824s")


def subvolumes_below(directory_fd: int) -> Iterator[bytes]:
    """Yield the relative paths of the outermost subvolumes below a directory on btrfs."""
    for subvolume, parent in _subvolume_ids(directory_fd):
        request = bytearray(_LOOKUP.pack(parent, subvolume, b"", b""))
        with ignoring(log, errno.EACCES, errno.ENOENT):  # it is not below the directory, or has just been deleted
            fcntl.ioctl(directory_fd, INO_LOOKUP_USER, request)
            name, above = (text.partition(b"\0")[0] for text in _LOOKUP.unpack(request)[2:])
            yield above + name


def _subvolume_ids(fd: int) -> Iterator[tuple[int, int]]:
    """Yield the id of each subvolume, with the inode number of its directory."""
    request, is_complete = bytearray(_ROOTREFS.size), False
    while not is_complete:
        with ignoring(log, errno.EOVERFLOW):  # the reply is full, and has the id at which to continue
            fcntl.ioctl(fd, GET_SUBVOL_ROOTREF, request)
            is_complete = True
        pairs, count = _ROOTREFS.unpack(request)
        yield from _ROOTREF.iter_unpack(pairs[: count * _ROOTREF.size])
