"""Errors of fops. They are `OSError` with an errno, so callers catch `FileNotFoundError` or test `error.errno`."""

import errno
from collections.abc import Mapping
from io import UnsupportedOperation

from . import host


class ProtocolError(Exception):
    """A peer violated the protocol, and the connection is closed. This has no errno."""


def fail(code: int, subject: object = None) -> OSError:
    """Return the OSError for an errno: `raise fail(errno.ENOENT, name)`."""
    if code in host.SYNONYMS:
        code = host.SYNONYMS[code]
    if subject is None:
        return OSError(code, host.strerror(code))
    return OSError(code, host.strerror(code), subject)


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


ABSENT = (errno.ENOENT, errno.ESTALE)
"""The errors by which a query reports that an object is not there. After any other error, that is unknown."""

DAMAGED = frozenset((host.EUCLEAN, errno.EBADMSG))
"""The errors by which a file system reports a corrupt object.

The object cannot be read, replaced or removed until the file system is repaired. It is neither missing nor good.
"""

UNUSABLE: Mapping[int | None, str] = {
    errno.EXDEV: "it is a mount point or a Btrfs subvolume, which a brick does not enter",
    errno.E2BIG: "its extended attributes leave no space for a gfid: remove the largest on the brick",
    errno.EPERM: "it cannot be given a gfid: clear its immutable or append-only flag on the brick (chattr -ia)",
    errno.EACCES: "it belongs to another user and is not readable: change its owner or mode on the brick",
}
"""The errors of a lookup that concern one intact directory entry, with their causes. A listing or a heal reports that
entry and continues. It must not treat the entry as missing."""


def errno_of(error: OSError) -> int:
    """Return the errno of an error. If it has none, return that of its class, or EIO for a plain OSError."""
    if error.errno is not None:
        return error.errno
    return next((ERRNO_OF_CLASS[cls] for cls in type(error).__mro__ if cls in ERRNO_OF_CLASS), errno.EIO)


def with_errno(error: OSError) -> OSError:
    """Fill in the errno of an error raised without one, such as `PermissionError("use /scratch")`, and return it."""
    if error.errno is None:
        text = str(error)
        error.errno = errno_of(error)
        error.strerror = text or host.strerror(error.errno)
    elif not host.IS_LINUX:
        normalize_errno(error)
    return error


def normalize_errno(error: Exception) -> None:
    """Replace a synonym such as ENOTSUP with the errno that callers test for, and the host's message with Linux's."""
    if host.IS_LINUX or not isinstance(error, OSError) or error.errno is None or error.errno not in host.errorcode:
        return
    if error.strerror == host.native_strerror(error.errno):
        error.strerror = host.strerror(error.errno)
    if error.errno in host.SYNONYMS:
        error.errno = host.SYNONYMS[error.errno]


class ReplicasDiffer(OSError):
    """EIO: no replica of an object is known to be good. `volgraph heal --info` shows the remedies.

    `why` is the explanation for the application, and `subject` identifies the object.
    """

    def __init__(self, subject: str, why: str = "the copies differ") -> None:
        super().__init__(errno.EIO, host.strerror(errno.EIO), subject)
        self.subject, self.why = subject, why

    def __reduce__(self) -> tuple[type[OSError], tuple[object, ...]]:
        """Pickle as a plain OSError, so that worker processes can send it to their parent."""
        return OSError, (self.errno, self.strerror, self.filename)


def outcome_unknown(error: OSError) -> OSError:
    """Mark an error to say that the failed change may have been applied on some replica, and return it.

    Marked errors never count as the same failure on several replicas, even if their errnos match.
    """
    error.outcome_unknown = True  # type: ignore[attr-defined]
    return error


def is_outcome_unknown(error: OSError) -> bool:
    """Return True for a marked error, and for ENOTCONN: the reply may have been lost after the change was applied."""
    return error.errno == errno.ENOTCONN or getattr(error, "outcome_unknown", False)
