"""The messages of Linux's FUSE protocol: their numbers and layouts, as `linux/fuse.h` declares them.

A request is a header and a body. The answer is a header, and what `entry`, `attributes` and the others here build.
"""

from __future__ import annotations

import os
import stat
from enum import IntEnum
from struct import Struct

from volgraph.graph import Iatt, Space

from ..directories import PREFERRED_BYTES

MAJOR, MINOR = 7, 38
ROOT = 1
"""The node number of the root."""


class Request(IntEnum):
    """What the kernel asks for."""

    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    SETATTR = 4
    READLINK = 5
    SYMLINK = 6
    MKNOD = 8
    MKDIR = 9
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    LINK = 13
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    SETXATTR = 21
    GETXATTR = 22
    LISTXATTR = 23
    REMOVEXATTR = 24
    FLUSH = 25
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    FSYNCDIR = 30
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    CREATE = 35
    INTERRUPT = 36
    DESTROY = 38
    BATCH_FORGET = 42
    FALLOCATE = 43
    READDIRPLUS = 44
    RENAME2 = 45
    LSEEK = 46
    COPY_FILE_RANGE = 47


# --- headers ---------------------------------------------------------------------------------------------------------

REQUEST = Struct("=IIQQIIIHH")
"""Length, request, its number, node, uid, gid, pid, length of the extensions, padding."""
ANSWER = Struct("=IiQ")
"""Length, errno below zero, number of the request."""

# --- the beginning of a connection -----------------------------------------------------------------------------------

INIT = Struct("=IIII")
"""Major and minor version, the most to read ahead, features."""
INIT_ANSWER = Struct("=IIIIHHIIHH8I")
"""The same four; how many requests of the kernel's own may wait, and from how many on it holds back; the most bytes of
one write; the grain of times in ns; the most pages of one request; and fields that stay 0."""

WRITE_BYTES_MAX = 1 << 20
"""The most that one read or write moves."""
PAGES_MAX = 256
WAITING_MAX, HOLD_BACK_FROM = 64, 48

ASYNC_READ = 1 << 0
POSIX_LOCKS = 1 << 1
BIG_WRITES = 1 << 5
DONT_MASK = 1 << 6
FLOCK_LOCKS = 1 << 10
AUTO_INVAL_DATA = 1 << 12
DO_READDIRPLUS = 1 << 13
ASYNC_DIO = 1 << 15
PARALLEL_DIROPS = 1 << 18
HANDLE_KILLPRIV = 1 << 19
POSIX_ACL = 1 << 20
MAX_PAGES = 1 << 22
CACHE_SYMLINKS = 1 << 23
HANDLE_KILLPRIV_V2 = 1 << 28

FEATURES = (
    ASYNC_READ
    | POSIX_LOCKS  # the fops hold the locks: so they count for all machines
    | FLOCK_LOCKS
    | BIG_WRITES
    | AUTO_INVAL_DATA  # cached pages go when size or time of a file have changed
    | POSIX_ACL  # it judges by access control lists, too
    | DONT_MASK  # the brick applies the umask, as the default list of a directory takes its place
    | DO_READDIRPLUS  # names come with attributes, and so with their inode numbers, which `find -inum` looks at
    | ASYNC_DIO
    | PARALLEL_DIROPS
    | MAX_PAGES
    | CACHE_SYMLINKS
)
"""What is asked for, where the kernel has it."""


def init_answer(minor: int, read_ahead: int, offered: int) -> bytes:
    """Reply to INIT.

    With KILLPRIV the bricks and `Attributes.setattr` clear set-id bits. Without it the kernel would send a chmod in the
    writer's name, which only the owner may do, and would ask for the file's capabilities before every write.
    """
    killpriv = HANDLE_KILLPRIV_V2 if offered & HANDLE_KILLPRIV_V2 else HANDLE_KILLPRIV
    features = (FEATURES | killpriv) & offered
    limits = (WAITING_MAX, HOLD_BACK_FROM, WRITE_BYTES_MAX, 1, PAGES_MAX)
    return INIT_ANSWER.pack(MAJOR, min(minor, MINOR), read_ahead, features, *limits, *[0] * 9)


# --- bodies of requests ----------------------------------------------------------------------------------------------

GETATTR = Struct("=IIQ")
"""Flags, padding, file."""
SETATTR = Struct("=IIQQQqqqIIIIIIII")
"""What is set, padding, file, size, lock owner, atime, mtime, ctime, their ns, mode, unused, uid, gid, unused."""
MKNOD = Struct("=IIII")
"""Mode, device, umask, padding."""
MKDIR = Struct("=II")
"""Mode, umask."""
NODE = Struct("=Q")
"""The new directory of a rename; the object of a link."""
RENAME2 = Struct("=QII")
"""New directory, flags, padding."""
OPEN = Struct("=II")
"""Flags of open(2), flags of the kernel."""
CREATE = Struct("=IIII")
"""Flags of open(2), mode, umask, flags of the kernel."""
IO = Struct("=QQIIQII")
"""A read or a write: file, offset, size, flags of the kernel, lock owner, flags of the file, padding."""
RELEASE = Struct("=QIIQ")
"""File, flags of the file, flags of the kernel, lock owner."""
FLUSH = Struct("=QIIQ")
"""File, unused, padding, lock owner."""
FSYNC = Struct("=QII")
"""File, flags, padding."""
SETXATTR = Struct("=II")
"""Size, flags."""
GETXATTR = Struct("=II")
"""Size, padding. The answer has the same layout if the caller asks for the size."""
LOCK = Struct("=QQQQIIII")
"""File, owner, first and last byte, type, pid, flags, padding."""
LOCK_ANSWER = Struct("=QQII")
"""First and last byte, type, pid."""
INTERRUPT = Struct("=Q")
"""The number of the request that is not wanted any more."""
FORGET = Struct("=Q")
"""How many lookups are forgotten."""
BATCH_FORGET = Struct("=II")
"""How many nodes follow, padding."""
FORGET_ONE = Struct("=QQ")
"""Node, lookups."""
FALLOCATE = Struct("=QQQII")
"""File, offset, length, mode, padding."""
LSEEK = Struct("=QQII")
"""File, offset, whence, padding."""
COPY_FILE_RANGE = Struct("=QQQQQQQ")
"""File and offset to read from, node, file and offset to write to, length, flags."""

GETATTR_BY_FILE = 1 << 0
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME, SET_BY_FILE, SET_ATIME_NOW, SET_MTIME_NOW = (
    1 << bit for bit in range(9)
)
SET_KILL_SUIDGID = 1 << 11
"""Clear the set-id bits: this is a chown, or a truncate by a process without CAP_FSETID."""
WRITE_FROM_CACHE = 1 << 0
"""The kernel writes pages that were changed through mmap, by any file that is open."""
RELEASE_FLOCK = 1 << 1
"""The file was locked by flock(2)."""
LOCK_BY_FLOCK = 1 << 0
FSYNC_DATA = 1 << 0
RENAME_NOREPLACE = 1 << 0
OFFSET_MAX = (1 << 63) - 1
"""The last byte of a lock that goes to the end."""

# --- answers ---------------------------------------------------------------------------------------------------------

_ATTRIBUTES = "QQQqqqIIIIIIIIII"
"""Number, size, blocks, atime, mtime, ctime, their ns, mode, links, uid, gid, device, block size, flags."""
ENTRY = Struct("=QQQQII" + _ATTRIBUTES)
"""Node, generation, how long name and attributes may be cached (seconds, then ns), attributes."""
ATTRIBUTES = Struct("=QII" + _ATTRIBUTES)
"""How long they may be cached (seconds, ns), padding, attributes."""
OPENED = Struct("=QII")
"""File, flags, padding."""
DIRECT_IO, KEEP_CACHE = 1 << 0, 1 << 1
"""In the flags of an opened file: the kernel caches nothing of it; what it has cached is still right."""
WRITTEN = Struct("=II")
"""Bytes, padding."""
SOUGHT = Struct("=Q")
SPACE = Struct("=QQQQQIIII24x")
"""Blocks, free, available, files, free files, block size, the longest name, fragment size, padding."""
DIRENT = Struct("=QQII")
"""Inode number, offset, length of the name, type. The name follows, filled up to 8 bytes."""

SECOND = 10**9


def _packed(number: int, iatt: Iatt, ctime_ns: int) -> tuple[int, ...]:
    """Return the fields of `fuse_attr`.

    A non-empty file has at least one block. `tar -S` takes a file without blocks for one hole and never reads it, but
    its data may be in dirty pages. This cannot depend on open files, as the kernel keeps attributes across an open.
    """
    st = iatt.st
    atime, atime_ns = divmod(st.st_atime_ns, SECOND)  # seconds are rounded down, also before 1970
    mtime, mtime_ns = divmod(st.st_mtime_ns, SECOND)
    ctime, ctime_ns = divmod(ctime_ns, SECOND)
    return (
        number,
        st.st_size,
        st.st_blocks or int(st.st_size > 0 and stat.S_ISREG(st.st_mode)),
        atime,
        mtime,
        ctime,
        atime_ns,
        mtime_ns,
        ctime_ns,
        st.st_mode,
        st.st_nlink - iatt.links_hidden,
        st.st_uid,
        st.st_gid,
        st.st_rdev & 0xFFFFFFFF,
        PREFERRED_BYTES,
        0,
    )


def has_set_id(iatt: Iatt) -> bool:
    """Whether this is a regular file with a set-user-id or set-group-id bit."""
    mode = iatt.st.st_mode
    return bool(mode & (stat.S_ISUID | stat.S_ISGID)) and stat.S_ISREG(mode)


class Answers:
    """Replies with attributes, which the kernel may cache for `seconds`.

    The attributes of a set-id file are never cached: a write clears those bits on the bricks, and its reply cannot
    carry the new mode.
    """

    def __init__(self, seconds: float) -> None:
        self._cached = divmod(round(seconds * SECOND), SECOND)

    def entry(self, number: int, iatt: Iatt, ctime_ns: int) -> bytes:
        """An object that was found or made."""
        seconds, ns = self._cached
        attr_seconds, attr_ns = (0, 0) if has_set_id(iatt) else self._cached
        return ENTRY.pack(number, 0, seconds, attr_seconds, ns, attr_ns, *_packed(number, iatt, ctime_ns))

    def attributes(self, number: int, iatt: Iatt, ctime_ns: int) -> bytes:
        seconds, ns = (0, 0) if has_set_id(iatt) else self._cached
        return ATTRIBUTES.pack(seconds, ns, 0, *_packed(number, iatt, ctime_ns))


NO_ENTRY = bytes(ENTRY.size)
"""Stands for the attributes of a listed name: the kernel has to look it up."""


def dirent(number: int, offset: int, kind: int, name: bytes) -> bytes:
    """One name of a listing."""
    return DIRENT.pack(number, offset, len(name), kind) + name + bytes(-len(name) % 8)


def space(found: Space) -> bytes:
    counts = (found.blocks, found.bfree, found.bavail, found.files, found.ffree)
    return SPACE.pack(*counts, found.bsize, found.namemax, found.frsize, 0)


# --- what the kernel is told without having asked --------------------------------------------------------------------

INODE_OUTDATED, NAME_OUTDATED = 2, 3
"""They stand in the place of the errno. The number of the request is 0."""
OUTDATED = Struct("=Qqq")
"""Node, and which bytes of its contents: from 0 on, 0 for all."""
OUTDATED_NAME = Struct("=QII")
"""Directory, length of the name, flags. The name follows, with a zero."""
ASK_AGAIN = 1 << 0
"""Keep the name, but ask before it is used again. Otherwise a program that works below it would lose its place. Linux
before 6.2 drops it."""


def outdated(number: int) -> bytes:
    """Forget attributes and contents of an object."""
    return ANSWER.pack(ANSWER.size + OUTDATED.size, INODE_OUTDATED, 0) + OUTDATED.pack(number, 0, 0)


def outdated_name(directory: int, name: bytes, flags: int = ASK_AGAIN) -> bytes:
    body = OUTDATED_NAME.pack(directory, len(name), flags) + name + b"\0"
    return ANSWER.pack(ANSWER.size + len(body), NAME_OUTDATED, 0) + body


# --- names -----------------------------------------------------------------------------------------------------------


def name_of(body: bytes, start: int = 0) -> bytes:
    """The text in a body that ends with a zero."""
    return body[start : body.index(0, start)]


def two_names(body: bytes, start: int = 0) -> tuple[bytes, bytes]:
    first = name_of(body, start)
    return first, name_of(body, start + len(first) + 1)


FLAGS_OF_FILES = os.O_ACCMODE | os.O_SYNC | os.O_DSYNC
"""The flags of open(2) that a file keeps below. O_APPEND is told with each write: a program may change it at any time,
and pages that were changed through mmap have their own place."""
FLAGS_OF_WRITES = os.O_APPEND | os.O_SYNC | os.O_DSYNC
