"""System calls that report an error although the disk did what was asked: the reply was lost, or a later step failed.

EIO can mean that, and on NFS also ENOENT and EEXIST, if a request was sent twice. A caller that believes such an error
would undo the rest of the operation, and leave half an object. So the brick looks whether the call took effect. If it
did, the brick completes the operation, and still reports the error.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from volgraph.graph.disk import Disk


def attempt(call: Callable[[], object], happened: Callable[[], bool]) -> OSError | None:
    """Make a system call. If it fails without effect, raise its error. If it fails and `happened()` says that it took
    effect, return the error: the caller raises it after the rest of the operation."""
    try:
        call()
    except OSError as error:
        if not happened():
            raise
        return error
    return None


def is_at(disk: Disk, dir_fd: int, name: bytes, st: os.stat_result) -> bool:
    """Whether this object stands at the name now."""
    try:
        there = disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except OSError:
        return False
    return (there.st_dev, there.st_ino) == (st.st_dev, st.st_ino)


def is_gone(disk: Disk, dir_fd: int, name: bytes) -> bool:
    """Whether the name no longer exists."""
    try:
        disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return False
