"""Syncs of local files and directories on every system. They are in this lowest layer for `Spec.save`."""

import errno
import os
import sys
lazy import fcntl


def fsync(fd: int) -> None:
    """fsync(2). XFS acknowledges that of a directory even after it has shut down and dropped the changes."""
    os.fsync(fd)
    os.fstat(fd)  # which then fails with EIO


def sync_file(fd: int) -> None:
    """Make a file that is open for writing survive a power loss. On macOS, fsync leaves it in the drive's cache."""
    fsync(fd)
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, getattr(fcntl, "F_FULLFSYNC", 51))
        except OSError as error:  # network file systems have only fsync
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
                raise


def sync_directory(path: str | bytes | os.PathLike[str]) -> None:
    """Make a directory's entries survive a power loss. Windows has no such call: `sync_file` covers the file's name."""
    if sys.platform != "win32":
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(fd)
        finally:
            os.close(fd)
