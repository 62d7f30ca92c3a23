"""Detection of a directory that is not a brick but contains one.

Either its disk is mounted at the wrong place, or the spec names the wrong directory. If it became a brick, it would
adopt all files of the inner brick as new ones, including those in `.glusterfs`.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from volgraph.graph import ROOT_GFID
from volgraph.graph.disk import Disk
from volgraph.graph.translator import IN_SPEC

from ..name_rules import RESERVED_IN_ROOT
from .handles import handle_name
from .mounts import types_by_mount_point

LOOKED_AT_MAX = 1000
"""The maximum number of subdirectories examined. A brick that is down is checked every second."""
INNER_COPY = "a copy is in its folder "
"""The prefix of the error message for such a directory."""


def check_no_copy_inside(disk: Disk, directory: str, root_fd: int) -> None:
    """Raise ENODEV, with a remedy, if a subdirectory is a brick."""
    path = os.path.realpath(directory)
    for folder in islice(_folders(disk, path, root_fd), LOOKED_AT_MAX):
        if _is_brick(disk, root_fd, folder):
            raise OSError(errno.ENODEV, f"{INNER_COPY}{folder} ({_remedy(disk, path, folder)})", directory)


def _folders(disk: Disk, path: str, root_fd: int) -> Iterator[str]:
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
