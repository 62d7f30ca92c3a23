"""Object locations, and a cache of directory paths.

A location is a name below an open directory. Names are never joined into longer paths. The cached path of a directory
is valid until the kernel reports a rename or a change to the mount table.
"""

from __future__ import annotations

import os
import select
import stat as mode_bits
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import lru_cache
from typing import TypeAlias

from volgraph.graph import ROOT_GFID, Gfid, Iatt
from volgraph.graph._attrs import define, field
from volgraph.graph.runtime import syscalls
from volgraph.graph.runtime.mounts import may_hang
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.base import RESERVED_IN_ROOT

Place: TypeAlias = tuple[Gfid, bytes]
"""A directory entry as the volume sees it: the parent's gfid and one path component."""

NOWHERE: Place = (ROOT_GFID, RESERVED_IN_ROOT)
"""A location at which no object of the volume can be."""

READ_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
"""The flags for opening a directory. Even after a type check, the name may have been replaced by a symlink."""

READ_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
"""The flags for opening a file. Even after a type check, the name may be a fifo by now, whose open would block."""

Where: TypeAlias = bytes | int
"""The target of an xattr call: an open descriptor, or a path from `where`."""


def where(dir_fd: int, name: bytes) -> bytes:
    """Return a path to a name in an open directory, for calls without `dir_fd`. The name itself is not resolved."""
    return b"/proc/self/fd/%d/%s" % (dir_fd, name)


@lru_cache(maxsize=1024)
def itself(fd: int) -> bytes:
    """Return a path to an open directory. Unlike `.`, it needs no search permission on the directory."""
    return b"/proc/self/fd/%d/" % fd


@lru_cache(maxsize=1024)
def link_to(fd: int) -> bytes:
    """Return the /proc symlink whose target is the current path of an open directory."""
    return b"/proc/self/fd/%d" % fd


@define(eq=False)
class Found:
    """An object of the brick, which system calls reach as `name` relative to the open directory `dir_fd`.

    - `name`: the path from `itself` for a directory found by gfid; otherwise the handle or an entry name.
    - `gfid`: null if the object was added out of band and no lookup has assigned it a gfid.
    - `hidden`: 1 if the handle is a hard link, which is excluded from the link count that callers see.
    - `readable`: `dir_fd` is the object itself, open for reading.
    """

    gfid: Gfid
    dir_fd: int
    name: bytes
    st: os.stat_result
    hidden: int = 0
    readable: bool = False

    @property
    def where(self) -> Where:
        if self.readable:
            return self.dir_fd
        return self.name if self.name.startswith(b"/") else where(self.dir_fd, self.name)

    @property
    def iatt(self) -> Iatt:
        return Iatt(self.gfid, self.st, self.hidden)

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.st.st_mode)

    @property
    def is_file(self) -> bool:
        return mode_bits.S_ISREG(self.st.st_mode)

    @property
    def is_symlink(self) -> bool:
        return mode_bits.S_ISLNK(self.st.st_mode)

    @property
    def names_left(self) -> int:
        """The link count that callers see."""
        return self.st.st_nlink - self.hidden


# --- system calls that take effect but report an error ----------------------------------------------------------------
# A reply may be lost or a later step may fail. This can happen with EIO, and on NFS also with ENOENT and EEXIST when a
# request is retransmitted. A caller that trusted the error would roll back the rest of the operation and leave an
# incomplete object. The brick therefore checks whether the call took effect. If it did, the brick completes the
# operation and still reports the error.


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


# --- notification of directory renames and mount changes --------------------------------------------------------------
# An inotify(7) event is queued before the rename returns, and the same holds for the mount table. A caller that polls
# and finds no event therefore knows that nothing has moved up to this moment, without a background task or a delay.

IN_MOVE_SELF = 0x800


class MoveWatch:
    """A watch on directory renames and mounts. Creating one raises EMFILE if this user has too many."""

    def __init__(self) -> None:
        with ExitStack() as opened:
            self._events = syscalls.inotify_init()
            opened.callback(os.close, self._events)
            mounts = os.open("/proc/self/mountinfo", os.O_RDONLY)
            opened.callback(os.close, mounts)
            # Unlike poll(2), epoll queries no file while nothing is pending.
            both = opened.enter_context(select.epoll())
            both.register(self._events, select.EPOLLIN)
            both.register(mounts, select.EPOLLPRI)
            self.close = opened.pop_all().close
        self.news = both.poll
        """`news(0, 2)` is empty if nothing has happened. After any other result, call `clear`."""
        self.watched: set[int] = set()

    def add(self, fd: int, levels: int) -> None:
        """Watch an open directory and its ancestors, `levels` directories in total.

        The deepest is watched first, because a watched directory cannot change its parent unnoticed. Raises EACCES, or
        ENOSPC if this user has too many watches.
        """
        for level in range(levels):
            path = b"/proc/self/fd/%d" % fd + b"/.." * level
            self.watched.add(syscalls.inotify_add_watch(self._events, path, IN_MOVE_SELF))

    def clear(self) -> None:
        """Remove all watches and discard pending events."""
        while self.watched:
            syscalls.inotify_rm_watch(self._events, self.watched.pop())
        with suppress(BlockingIOError):
            while os.read(self._events, 1 << 16):
                pass


# --- cached paths of frequently used directories ----------------------------------------------------------------------
# Asking the kernel for a directory's path takes four times as long as polling for events. Without a watch, as when the
# user's inotify limits are exhausted, the results are the same but slower.

USES_MIN = 200
"""The number of uses before a directory is watched. Closing a watch takes milliseconds, which short commands avoid."""
WATCHED_MAX = 256
"""The number of watches at which all are reset. The user's other processes share the same inotify limit."""


@define(eq=False)
class WatchedPaths:
    """The watched paths of one brick's open directories, relative to its root."""

    disk: Disk
    root_fd: int
    _known: dict[Gfid, tuple[bytes, int]] = field(init=False, factory=dict)
    """The path and the descriptor of each watched directory."""
    _uses: dict[Gfid, int] = field(init=False, factory=dict)
    _watch: MoveWatch | None = field(init=False, default=None)

    def fd_at(self, directory: Gfid, path: bytes) -> int | None:
        """Return a directory's descriptor if it is known to be at `path` now, or None.

        The directory may have been removed, because the kernel does not report that while it is open.
        """
        known = self._known.get(directory)
        if known is None or known[0] != path or self._watch is None:
            return None
        if self._watch.news(0, 2):
            self._restart_watch(self._watch)
            return None
        return known[1]

    def seen_at(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:
        """Count a use of a directory that the kernel has reported at `root + path`, and watch it after `USES_MIN`."""
        uses = self._uses[directory] = self._uses.get(directory, 0) + 1
        if uses == USES_MIN:
            with suppress(OSError):
                self._add(directory, fd, root, path)

    def _add(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:

        disk, whole = self.disk, root + path
        if self._watch is None:
            if may_hang(disk, os.fsdecode(root)):  # inotify does not report renames by other machines
                return
            self._watch = MoveWatch()
        if len(self._watch.watched) >= WATCHED_MAX or self._watch.news(0, 2):
            self._restart_watch(self._watch)
        self._watch.add(fd, whole.count(b"/"))
        is_uncovered = os.path.samestat(disk.stat(path, dir_fd=self.root_fd, follow_symlinks=False), disk.fstat(fd))
        if is_uncovered and disk.readlink(link_to(fd)) == whole:  # it may have moved before the watch began
            self._known[directory] = path, fd

    def _restart_watch(self, watch: MoveWatch) -> None:
        self._known.clear()
        self._uses.clear()
        watch.clear()

    def forget(self, directory: Gfid) -> None:
        """Drop a directory whose descriptor is about to be closed."""
        self._known.pop(directory, None)
        self._uses.pop(directory, None)

    def close(self) -> None:
        self._known.clear()
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()
