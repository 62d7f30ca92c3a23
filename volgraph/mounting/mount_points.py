"""Queries of the mount table. They never access a mount point, whose server may be dead or be this process."""

from __future__ import annotations

import os
from collections.abc import Iterator

from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.storage.posix.mounts import unescaped

TYPE = "fuse.volgraph"


@frozen
class MountPoint:
    device: str
    """The device number, such as `0:41`."""
    directory: str
    type: str
    source: str


def mount_points() -> Iterator[MountPoint]:
    """Yield the mounts that are visible to this process, in the order in which they were mounted."""
    with open("/proc/self/mountinfo", "rb") as table:
        for line in table:
            left, _, right = line.partition(b" - ")
            kind, source, *_ = right.split(b" ")
            _, _, device, _, directory, *_ = left.split(b" ")
            yield MountPoint(*(os.fsdecode(unescaped(field)) for field in (device, directory, kind, source)))


def mounted_at(directory: str) -> MountPoint | None:
    """Return the topmost mount at exactly this directory, or None."""
    found = None
    for point in mount_points():
        if point.directory == directory:
            found = point
    return found


def is_mount(directory: str) -> bool:
    """Return whether a volgraph volume is mounted at this directory."""
    point = mounted_at(real_path(directory))
    return point is not None and point.type == TYPE


def real_path(directory: str) -> str:
    """Resolve the symlinks in a path, without accessing the directory itself if it is a mount point."""
    path = os.path.abspath(directory)
    parent, name = os.path.split(path)
    path = os.path.join(os.path.realpath(parent), name)
    return path if mounted_at(path) else os.path.realpath(path)
