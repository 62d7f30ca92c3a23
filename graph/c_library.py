"""System calls that Python does not offer, or not in every build: the C library makes them.

conda's Python is built for old systems, and has no `os.copy_file_range`.
"""

from __future__ import annotations

import errno
import os
from functools import cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import ctypes


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """fallocate(2). Python has only posix_fallocate: without modes, and it may write zeros instead."""
    import ctypes  # here and below: few programs need it

    call = _function("fallocate64", "fallocate")
    if call is None:
        raise _error(errno.EOPNOTSUPP)
    while call(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length)):
        code = ctypes.get_errno()
        if code != errno.EINTR:
            raise _error(errno.EOPNOTSUPP if code == errno.ENOSYS else code)


def syncfs(fd: int) -> None:
    """syncfs(2)."""
    import ctypes

    call = _function("syncfs")
    if call is None:
        os.sync()
    elif call(fd):
        raise _error(ctypes.get_errno())


def copy_file_range(
    src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
) -> int:
    """copy_file_range(2), with the arguments of `os.copy_file_range`."""
    import ctypes

    call = _function("copy_file_range")
    if call is None:
        raise _error(errno.ENOSYS)
    call.restype = ctypes.c_ssize_t
    places = [None if offset is None else ctypes.byref(ctypes.c_int64(offset)) for offset in (offset_src, offset_dst)]
    copied: int = call(src, places[0], dst, places[1], ctypes.c_size_t(count), 0)
    if copied < 0:
        raise _error(ctypes.get_errno())
    return copied


def inotify_init() -> int:
    """inotify_init1(2). A read of the descriptor never waits."""
    return _checked("inotify_init1", os.O_NONBLOCK | os.O_CLOEXEC)


def inotify_add_watch(fd: int, path: bytes, mask: int) -> int:
    """inotify_add_watch(2)."""
    return _checked("inotify_add_watch", fd, path, mask)


def inotify_rm_watch(fd: int, watch: int) -> None:
    """inotify_rm_watch(2). It is no error if the watch has ended with its object."""
    _function("inotify_rm_watch")(fd, watch)


def _checked(name: str, *args: int | bytes) -> int:
    try:
        import ctypes
    except ImportError:  # a Python that was built without libffi
        raise _error(errno.ENOSYS) from None

    call = _function(name)
    if call is None:
        raise _error(errno.ENOSYS)
    result: int = call(*args)
    if result < 0:
        raise _error(ctypes.get_errno())
    return result


@cache
def _library() -> ctypes.CDLL:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


def _function(*names: str) -> Any:
    """The first of these functions that the C library has. None: it has none of them."""
    return next((found for name in names if (found := getattr(_library(), name, None)) is not None), None)


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))
