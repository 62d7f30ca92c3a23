"""Disks that inject faults: one fails a chosen system call, and one hangs until it is resumed.

Both replace the disk of the blocking seam: `seams.blocking.disk = FailingDisk()`.
"""

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from volgraph.graph.runtime.syscalls import Disk

NOT_INTERCEPTED = frozenset(("mounts", "boot_id", "mounting_id", "file_id"))
"""Calls of a `Disk` that consist of other calls, or do not touch the disk."""
RETURNS_FD = frozenset(("open", "dup"))
"""Calls that return a descriptor."""
MAY_BE_SHORT = frozenset(("pread", "preadv", "pwrite", "copy_file_range"))
SHORT = 0
"""Pass this instead of an errno for a short read or write of half the requested length."""


class InterceptingDisk(Disk):
    """A disk that routes every system call through `intercept`."""

    def intercept[R](self, name: str, call: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        return call(*args, **kwargs)

    def __getattribute__(self, name: str) -> Any:
        attribute = object.__getattribute__(self, name)
        if name.startswith("_") or name in NOT_INTERCEPTED or not hasattr(Disk, name):
            return attribute
        return lambda *args, **kwargs: self.intercept(name, attribute, args, kwargs)


class FailingDisk(InterceptingDisk):
    """Fails one call. Also tracks open descriptors, so that a test can detect leaks.

    disk.arm(7, errno.EIO)      # the eighth call from now fails
    ...
    assert disk.failed == "rename" and disk.open_fds == before

    disk.arm(7, errno.EIO, done=True)   # the call takes effect and still fails, as if its reply was lost
    """

    def __init__(self) -> None:
        self._remaining = -1
        self._code = 0
        self._done = False
        self.failed = ""
        """The name of the call that failed, or "" if none has."""
        self.open_fds: set[int] = set()
        """The descriptors that were opened and not closed through this disk."""

    def arm(self, number: int, code: int, done: bool = False) -> None:
        """Fail the call with this index, counted from now.

        With `SHORT`, only calls that can be short are counted. With `done`, the call takes effect before it fails.
        """
        self._remaining, self._code, self._done, self.failed = number, code, done, ""

    def disarm(self) -> None:
        self._remaining = -1

    def intercept[R](self, name: str, call: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        if self._remaining < 0 or (self._code == SHORT and not _can_be_short(name, args)):
            return self._track_fds(name, call(*args, **kwargs), args)
        self._remaining -= 1
        if self._remaining >= 0:
            return self._track_fds(name, call(*args, **kwargs), args)
        self.failed = name
        if self._code == SHORT:
            return call(*_halved(name, args), **kwargs)
        if name == "close":
            self._track_fds(name, call(*args, **kwargs), args)  # Linux closes a descriptor even if it reports an error
        elif self._done:
            result = call(*args, **kwargs)
            if name in RETURNS_FD:
                os.close(result)  # type: ignore[arg-type]  # keep the file, but do not leak its descriptor
            elif name in ("database", "scandir"):
                result.close()  # type: ignore[attr-defined]
        raise OSError(self._code, os.strerror(self._code))

    def _track_fds[R](self, name: str, result: R, args: tuple[Any, ...]) -> R:
        if name in RETURNS_FD:
            assert isinstance(result, int)
            self.open_fds.add(result)
        elif name == "close":
            self.open_fds.discard(args[0])
        return result


def _can_be_short(name: str, args: tuple[Any, ...]) -> bool:
    return name in MAY_BE_SHORT and _length(name, args) > 1


def _length(name: str, args: tuple[Any, ...]) -> int:
    if name == "pread":
        return int(args[1])
    if name == "copy_file_range":
        return int(args[2])
    return len(args[1][0] if name == "preadv" else args[1])


def _halved(name: str, args: tuple[Any, ...]) -> tuple[Any, ...]:
    half = _length(name, args) // 2
    if name == "pread":
        return (args[0], half, *args[2:])
    if name == "preadv":
        return (args[0], (memoryview(args[1][0])[:half],), *args[2:])
    if name == "pwrite":
        return (args[0], memoryview(args[1])[:half], *args[2:])
    return (*args[:2], half, *args[3:])


class HangingDisk(InterceptingDisk):
    """A disk that can block the calls below `directory`. Other calls are unaffected."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._directory = os.fsencode(os.path.realpath(directory))
        self._names: frozenset[str] | None = None
        self._running = threading.Event()
        self._running.set()
        self._waiting_changed = threading.Condition()
        self._waiting = 0

    @contextmanager
    def hanging(self, *names: str) -> Iterator[None]:
        """Block the named calls, or all calls if none is given, until the context exits."""
        self._names = frozenset(names) or None
        self._running.clear()
        try:
            yield
        finally:
            self.resume()

    def resume(self) -> None:
        self._running.set()

    def wait_for(self, count: int, seconds: float = 10.0) -> bool:
        """Block until `count` calls are hung. Return False on timeout. Do not call this on the event loop."""
        with self._waiting_changed:
            return self._waiting_changed.wait_for(lambda: self._waiting >= count, seconds)

    def intercept[R](self, name: str, call: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        if not self._running.is_set() and (self._names is None or name in self._names) and self._is_below(args, kwargs):
            self._count(1)
            self._running.wait()
            self._count(-1)
        return call(*args, **kwargs)

    def _count(self, change: int) -> None:
        with self._waiting_changed:
            self._waiting += change
            self._waiting_changed.notify_all()

    def _is_below(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        for value in (*args[:1], kwargs.get("dir_fd"), kwargs.get("src_dir_fd"), kwargs.get("dst_dir_fd")):
            path = _path(value)
            if path == self._directory or path.startswith(self._directory + b"/"):
                return True
        return False


def _path(value: object) -> bytes:
    if isinstance(value, int) and value >= 0:
        try:
            return os.fsencode(os.readlink(f"/proc/self/fd/{value}"))
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EBADF):
                raise
            return b""
    if not isinstance(value, str | bytes):
        return b""
    path = os.fsencode(value)
    if path.startswith(b"/proc/self/fd/"):
        descriptor, _, rest = path.removeprefix(b"/proc/self/fd/").partition(b"/")
        return _path(int(descriptor)) + (b"/" + rest if rest else b"")
    return path
