"""Object locations. A location is a name below an open directory: names are never joined into longer paths."""

import errno
import os
import stat as mode_bits
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache

from attrs import define

from volgraph.graph import ROOT_GFID, Gfid, Iatt, fail, host
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.base import RESERVED_IN_ROOT

type Place = tuple[Gfid, bytes]
"""A directory entry as the volume sees it: the parent's gfid and one path component."""

NOWHERE: Place = (ROOT_GFID, RESERVED_IN_ROOT)
"""A location at which no object of the volume can be."""

READ_DIRECTORY = os.O_RDONLY | host.O_DIRECTORY | host.O_NOFOLLOW
"""The flags for opening a directory. Even after a type check, the name may have been replaced by a symlink."""

READ_FILE = os.O_RDONLY | host.O_NOFOLLOW | host.O_NONBLOCK
"""The flags for opening a file. Even after a type check, the name may be a fifo by now, whose open would block."""

type Where = bytes | int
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


@contextmanager
def open_descriptor(disk: Disk, path: bytes | str, flags: int, *mode: int, dir_fd: int | None = None) -> Iterator[int]:
    """Open a file for the duration of a block. Hot paths use `try`, which is faster."""
    fd = disk.open(path, flags, *mode, dir_fd=dir_fd)
    try:
        yield fd
    finally:
        disk.close(fd)


def touch(disk: Disk, name: bytes, dir_fd: int) -> None:
    """Create an empty, private file, unless it exists."""
    disk.close(disk.open(name, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600, dir_fd=dir_fd))


def list_directory(disk: Disk, dir_fd: int | None, path: bytes = b".") -> list[bytes]:
    """Return the names in a directory. It is opened again, so the position of `dir_fd` does not change."""
    with open_descriptor(disk, path, READ_DIRECTORY, dir_fd=dir_fd) as fd:
        return [os.fsencode(name) for name in disk.listdir(fd)]


@define(eq=False)
class Found:
    """An object of the brick, which system calls reach as `name` relative to the open directory `dir_fd`.

    - `name`: the path from `itself` for a directory found by gfid; otherwise the handle or an entry name.
    - `gfid`: null if the object was added out of band and no lookup has assigned it a gfid.
    - `hidden`: 1 if the handle is a hard link, which is excluded from the link count that callers see. 2 if that
      file is parked.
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


def attempt_if_empty(name: bytes, call: Callable[[], None], happened: Callable[[], bool]) -> OSError | None:
    """Like `attempt`, for a call that needs an empty directory.

    Some file systems return EEXIST for a non-empty one, which is raised as ENOTEMPTY.
    """
    try:
        return attempt(call, happened)
    except FileExistsError as error:
        raise fail(errno.ENOTEMPTY, os.fsdecode(name)) from error


def is_at(disk: Disk, dir_fd: int, name: bytes, st: os.stat_result) -> bool:
    """Return whether the name currently refers to the inode of `st`."""
    try:
        there = disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except OSError:
        return False
    return (there.st_dev, there.st_ino) == (st.st_dev, st.st_ino)


def close_all(disk: Disk, descriptors: Sequence[int]) -> None:
    """Close each descriptor, even if closing another fails."""
    for position, descriptor in enumerate(descriptors):
        try:
            disk.close(descriptor)
        except BaseException:
            close_all(disk, descriptors[position + 1 :])
            raise


def exists(disk: Disk, name: bytes, dir_fd: int) -> bool:
    """Return whether the name exists. Raises any error other than ENOENT."""
    try:
        disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True


def is_gone(disk: Disk, dir_fd: int, name: bytes) -> bool:
    """Return whether the name is known not to exist."""
    try:
        disk.stat(name, dir_fd=dir_fd, follow_symlinks=False)
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return False
