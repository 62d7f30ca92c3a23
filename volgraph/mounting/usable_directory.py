"""Validation of mount points."""

from __future__ import annotations

import errno
import os

from volgraph.graph import Graph

from ..overlaps import bricks_of
from .mount_points import TYPE, mounted_at, real_path


def usable(graph: Graph, directory: str) -> str:
    """Check that a volume can be mounted at `directory`, and return its real path. The graph need not be open.

    Raise ENOENT, ENOTDIR, ENOTEMPTY, EBUSY or EINVAL if it cannot.
    """
    place = real_path(directory)
    there = mounted_at(place)
    if there is not None and there.type == TYPE:
        hint = f"{there.source} is mounted here: first type `volgraph unmount {directory}`"
        raise OSError(errno.EBUSY, hint, directory)
    for name, brick in bricks_of(graph).items():
        _refuse_overlap(place, directory, name, os.path.realpath(brick))
    if not os.path.lexists(place):
        raise OSError(errno.ENOENT, f"no such directory: first type `mkdir {directory}`", directory)
    if not os.path.isdir(place):
        raise OSError(errno.ENOTDIR, "this is no directory: name an empty one", directory)
    if os.listdir(place):
        raise OSError(errno.ENOTEMPTY, "the mount would hide the files in it: name an empty directory", directory)
    return place


def _refuse_overlap(place: str, directory: str, name: str, brick: str) -> None:
    """Raise EINVAL if the brick is inside the mount point or vice versa, because the mount would deadlock."""
    shared = os.path.commonpath([place, brick])
    if shared == brick:
        raise OSError(errno.EINVAL, f"it lies in the brick '{name}': mount at a directory outside", directory)
    if shared == place:
        raise OSError(errno.EINVAL, f"the mount would hide the brick '{name}': name another directory", directory)
