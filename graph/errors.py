"""Errors are `OSError` with an errno: callers write `except FileNotFoundError`, or test `error.errno`."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from io import UnsupportedOperation


class ProtocolError(Exception):
    """A peer broke the protocol. The connection is closed. No errno stands for this."""


def fail(code: int, subject: object = None) -> OSError:
    """The OSError of an errno, to be raised: `raise fail(errno.ENOENT, name)`."""
    if subject is None:
        return OSError(code, os.strerror(code))
    return OSError(code, os.strerror(code), subject)


ERRNO_OF_CLASS: Mapping[type[BaseException], int] = {
    BlockingIOError: errno.EAGAIN,
    BrokenPipeError: errno.EPIPE,
    ChildProcessError: errno.ECHILD,
    ConnectionAbortedError: errno.ECONNABORTED,
    ConnectionRefusedError: errno.ECONNREFUSED,
    ConnectionResetError: errno.ECONNRESET,
    FileExistsError: errno.EEXIST,
    FileNotFoundError: errno.ENOENT,
    InterruptedError: errno.EINTR,
    IsADirectoryError: errno.EISDIR,
    NotADirectoryError: errno.ENOTDIR,
    PermissionError: errno.EACCES,
    ProcessLookupError: errno.ESRCH,
    TimeoutError: errno.ETIMEDOUT,
    UnsupportedOperation: errno.EOPNOTSUPP,
}


DAMAGED = frozenset((errno.EUCLEAN, errno.EBADMSG))
"""The errors of a file system that has found one object of its own damaged. The object cannot be read, replaced or
removed until a person repairs the file system. It is neither missing nor good."""

UNUSABLE: Mapping[int | None, str] = {
    errno.EXDEV: "it is a mount point or a Btrfs subvolume, which a brick does not enter",
    errno.E2BIG: "its extended attributes leave no space for a gfid: remove the largest on the brick",
    errno.EPERM: "it cannot be given a gfid: clear its immutable or append-only flag on the brick (chattr -ia)",
}
"""The errors of a lookup that concern one intact directory entry, with their causes. A listing or a heal reports that
entry and continues. It must not treat the entry as missing."""


def errno_of(error: OSError) -> int:
    """The errno of an error. One that was raised with a text alone has that of its class; a plain OSError, EIO."""
    if error.errno is not None:
        return error.errno
    return next((ERRNO_OF_CLASS[cls] for cls in type(error).__mro__ if cls in ERRNO_OF_CLASS), errno.EIO)


def with_errno(error: OSError) -> OSError:
    """The same error, with an errno also if it was raised with a text alone: `PermissionError("use /scratch")`."""
    if error.errno is None:
        text = str(error)
        error.errno = errno_of(error)
        error.strerror = text or os.strerror(error.errno)
    return error


class CopiesDiffer(OSError):
    """EIO: no copy of an object is known to be good. `volgraph heal --info` shows what a person can do. `why`: what the
    program is told. The subject names the object for those who look closer."""

    def __init__(self, subject: str, why: str = "the copies differ") -> None:
        super().__init__(errno.EIO, os.strerror(errno.EIO), subject)
        self.why = why

    def __reduce__(self) -> tuple[type[OSError], tuple[object, ...]]:
        """Worker processes send their errors to the program that waits for them."""
        return OSError, (self.errno, self.strerror, self.filename)


def outcome_unknown(error: OSError) -> OSError:
    """Mark an error: the change may have happened on some copy, though the fop failed. Errors with this mark never
    count as the same error of several copies, not even with the same errno."""
    error.outcome_unknown = True  # type: ignore[attr-defined]
    return error


def is_outcome_unknown(error: OSError) -> bool:
    """True for a marked error, and for ENOTCONN: the brick may have made the change before the reply was lost."""
    return error.errno == errno.ENOTCONN or getattr(error, "outcome_unknown", False)
