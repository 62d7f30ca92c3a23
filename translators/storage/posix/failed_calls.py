"""Handling of system calls that take effect but report an error, because the reply was lost or a later step failed.

This can happen with EIO, and on NFS also with ENOENT and EEXIST when a request is retransmitted. A caller that trusted
the error would roll back the rest of the operation and leave an incomplete object. The brick therefore checks whether
the call took effect. If it did, the brick completes the operation and still reports the error.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from volgraph.graph.disk import Disk


def attempt(call: Callable[[], object], happened: Callable[[], bool]) -> OSError | None:
    """Make a system call, and raise its error only if it had no effect.

    If the call fails but `happened()` is true, return the error. The caller raises it after completing the operation.
    """
    try:
        call()
    except OSError as error:
        if not happened():
            raise
        return error
    return None


def is_at(disk: Disk, dir_fd: int, name: bytes, st: os.stat_result) -> bool:
    """Return whether the name currently refers to the inode of `st`."""
    try:
        there = disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except OSError:
        return False
    return (there.st_dev, there.st_ino) == (st.st_dev, st.st_ino)


def is_gone(disk: Disk, dir_fd: int, name: bytes) -> bool:
    """Return whether the name is known not to exist."""
    try:
        disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return False
