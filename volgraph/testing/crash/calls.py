"""Number the calls with which a program modifies a directory, and inject failures into them."""

import errno
import os
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import walk_stack
from typing import Any, NamedTuple

import attrs

from volgraph.graph.logs import best_effort, get_logger

from .._common import innermost, line_of
from .model import Log

log = get_logger()

# --- detecting unobserved changes -------------------------------------------------------------------------------------
# mtimes reveal changes that the recorder did not observe, even if the contents end up the same.


class Stamps:
    """Remembers each file's mtime after its last observed change."""

    def __init__(self, utime: Callable[..., None]) -> None:
        self._utime = utime
        self._times: dict[int, int] = {}

    def stamp(self, path: Any, dir_fd: int | None = None, keep_mtime: bool = False) -> None:
        """Set the file's mtime back by one nanosecond, and remember it.

        A file system's clock may not advance for milliseconds, so the next change could otherwise get the same mtime.
        `keep_mtime` leaves the mtime alone, for one that the program set itself.
        """
        st = os.stat(path, dir_fd=dir_fd)
        if not keep_mtime:
            self._utime(path, ns=(st.st_atime_ns, st.st_mtime_ns - 1), dir_fd=dir_fd)
            st = os.stat(path, dir_fd=dir_fd)
        self._times[st.st_ino] = st.st_mtime_ns

    def has(self, st: os.stat_result) -> bool:
        """Return whether the file still has the remembered mtime."""
        return self._times.get(st.st_ino) == st.st_mtime_ns


# --- numbering calls and injecting failures ---------------------------------------------------------------------------

type Place = tuple[int, bytes]
"""A directory entry: the parent directory's object number, and the name."""

WATCHED = (
    *("open", "mkdir", "mkfifo", "mknod", "symlink", "link", "unlink", "remove", "rmdir", "rename", "replace"),
    *("write", "pwrite", "writev", "pwritev", "truncate", "ftruncate", "posix_fallocate"),
    *("sendfile", "copy_file_range", "splice"),
    *("chmod", "fchmod", "setxattr", "removexattr", "utime"),
    *("fsync", "fdatasync", "sync"),
)
"""The functions of `os` that are intercepted."""


class Call(NamedTuple):
    """One change that the program requested."""

    verb: str
    """The kind of change, such as `write` or `fsync`."""
    operands: str
    subject: str
    """The file or directory whose fsync makes the change durable."""
    line: str
    """The call's location in the program, such as `journal.py:12`."""
    refused: int = 0
    """The injected errno, or 0."""

    @property
    def text(self) -> str:
        return f"{self.verb} {self.operands}" if self.operands else self.verb

    def is_fsync_of(self, subject: str) -> bool:
        return self.verb in ("fsync", "fdatasync") and self.subject == subject


@attrs.frozen
class Refusal:
    """An injected fault. With EIO, only this call fails. With ENOSPC, the disk is full from this call on."""

    call: int
    error: int


class EndlessRetry(BaseException):
    """Aborts a program that retries a failed call forever."""


class WatchedDirectory:
    """Tracks the objects below a directory by inode number, and counts the calls that modify them."""

    def __init__(self) -> None:
        self._real: dict[str, Callable[..., Any]] = {name: getattr(os, name) for name in WATCHED if hasattr(os, name)}
        self._open_file = open
        self._lock = threading.RLock()
        self._device = 0
        self._objects: dict[int, int] = {}
        self._places: dict[int, Place] = {}
        self._refusal: Refusal | None = None
        self._is_full = False
        self._calls_max = 0
        self.log: Log
        self.calls: list[Call] = []
        self._stamps = Stamps(self._real["utime"])
        self.unseen: set[str] = set()
        """The files that were modified without going through the intercepted functions."""

    @contextmanager
    def following(
        self,
        directory: str,
        log: Log,
        objects: dict[int, int],
        refusal: Refusal | None = None,
        calls_max: int = sys.maxsize,
    ) -> Iterator[None]:
        """Record changes below `directory` in `log` for the duration of the block.

        `objects` maps each inode number to the log's object. The program is aborted after `calls_max` calls.
        """
        self._device = os.stat(directory).st_dev
        self._refusal, self._is_full, self._calls_max = refusal, False, calls_max
        self.log, self.calls, self._places = log, [], {}
        self._stamps, self.unseen = Stamps(self._real["utime"]), set()
        self._objects = objects
        try:
            yield
        finally:
            self._objects = {}  # stop recording anything that the program still does

    @contextmanager
    def _change(
        self, verb: str, operands: str, obj: int, path: Any = None, needs_space: bool = False
    ) -> Iterator[None]:
        """Record one numbered call, which an fsync of `obj` makes durable.

        `needs_space` means that the call fails on a full disk. If the real call fails on its own, it has changed
        nothing and is not counted.
        """
        with self._lock:
            if self.log.calls == self._calls_max:
                raise EndlessRetry
            self.log.begin()
            number = self.log.calls
            error = self._error(number, needs_space)
            self.calls.append(Call(verb, operands, self._display_name(obj), _user_line(), error))
            if error:
                raise OSError(error, os.strerror(error), path)
            try:
                yield
            except OSError:
                self.log.calls -= 1
                self.calls.pop()
                raise

    @contextmanager
    def _touching(self, path: Any, dir_fd: int | None = None, keep_mtime: bool = False) -> Iterator[None]:
        """Wrap a real call that may update a file's mtime, which would hide an earlier unobserved change."""
        st = found(path, dir_fd, follow_symlinks=True)
        obj = self._known(st) if st and stat.S_ISREG(st.st_mode) else None
        if obj is None:
            yield
            return
        with self._lock:
            self.check_stamp(self._display_name(obj), found(path, dir_fd, follow_symlinks=True))
            yield
            with best_effort(log):  # for example, another process removed the file
                self._stamps.stamp(path, dir_fd, keep_mtime)

    def check_stamp(self, name: str, st: os.stat_result | None) -> None:
        """Add the file to `unseen` if it was created or modified unobserved.

        Unlinked files are ignored, since they do not survive a crash.
        """
        if st and stat.S_ISREG(st.st_mode) and st.st_nlink and not self._stamps.has(st):
            self.unseen.add(name)

    def _error(self, number: int, needs_space: bool) -> int:
        refusal = self._refusal
        if refusal is None:
            return 0
        if refusal.error == errno.ENOSPC:
            return errno.ENOSPC if needs_space and number >= refusal.call else 0
        return refusal.error if number == refusal.call else 0

    def _fills_up(self) -> bool:
        """Return whether the next write is the first to run out of space, and if so mark the disk as full."""
        first = self._error(self.log.calls + 1, needs_space=True) == errno.ENOSPC and not self._is_full
        self._is_full = self._is_full or first
        return first

    def _known(self, st: os.stat_result) -> int | None:
        return self._objects.get(st.st_ino) if st.st_dev == self._device else None

    def _of(self, fd: int) -> int | None:
        return self._known(os.fstat(fd)) if self._objects else None

    def _at(self, path: Any, dir_fd: int | None = None, follow_symlinks: bool = True) -> int | None:
        st = found(path, dir_fd, follow_symlinks)
        return st and self._known(st)

    def _place(self, path: Any, dir_fd: int | None = None) -> Place | None:
        """Return the directory entry for `path`, or None if its parent is not a directory that the log knows."""
        above, name = os.path.split(os.fsencode(path).rstrip(b"/"))
        directory = self._at(above or b".", dir_fd) if self._objects else None
        return None if directory is None else (directory, name)

    def _is_inside(self, file: Any) -> bool:
        if isinstance(file, int):
            return self._of(file) is not None
        return self._at(file) is not None or self._place(os.path.realpath(file)) is not None

    def _path(self, at: Place) -> str:
        directory, name = at
        return os.path.join(self._display_name(directory) if directory in self._places else "", os.fsdecode(name))

    def _display_name(self, obj: int) -> str:
        return self._path(self._places[obj]) if obj in self._places else "the directory"


def found(path: Any, dir_fd: int | None, follow_symlinks: bool = False) -> os.stat_result | None:
    try:
        if isinstance(path, int):
            return os.fstat(path)
        return os.stat(path, dir_fd=dir_fd, follow_symlinks=follow_symlinks)
    except OSError:
        return None


def _user_line() -> str:
    here = sys._getframe(2)
    return line_of(innermost(frame for frame, _ in walk_stack(here)) or here)
