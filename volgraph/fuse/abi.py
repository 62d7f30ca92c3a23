"""The opcodes and message layouts of the Linux FUSE protocol, as declared in `linux/fuse.h`.

A request is a header and a body. A reply is a header and a body built by `entry`, `attributes` or another function
here.
"""

import os
import stat
from enum import IntEnum
from struct import Struct

from volgraph.graph import Iatt, Space, host

from ..vfs.dirs import PREFERRED_BYTES

MAJOR, MINOR = 7, 38
ROOT = 1
"""The node ID of the root."""


class Request(IntEnum):
    """The FUSE opcodes."""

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
"""Length, opcode, request ID, node ID, uid, gid, pid, length of the extensions, padding."""
ANSWER = Struct("=IiQ")
"""Length, negated errno, request ID."""

# --- connection setup -------------------------------------------------------------------------------------------------

INIT = Struct("=IIII")
"""Major version, minor version, maximum readahead, feature flags."""
INIT_REPLY = Struct("=IIIIHHIIHH8I")
"""The four fields of `INIT`, followed by the limits.

These are the maximum number of background requests, the congestion threshold, the maximum write size, the time
granularity in ns and the maximum pages per request. After an unused field come the features from bit 32 on.
"""

WRITE_BYTES_MAX = 1 << 20
"""Maximum size of one read or write."""
PAGES_MAX = 256
WAITING_MAX, HOLD_BACK_FROM = 64, 48

ASYNC_READ = 1 << 0
POSIX_LOCKS = 1 << 1
EXPORT_SUPPORT = 1 << 4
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
INIT_EXT = 1 << 30
DIRECT_IO_ALLOW_MMAP = 1 << 36

FEATURES = (
    ASYNC_READ
    | POSIX_LOCKS  # the fops hold the locks, so they apply across machines
    | FLOCK_LOCKS
    | EXPORT_SUPPORT  # the kernel looks up `.` and `..` to decode a file handle
    | BIG_WRITES
    | AUTO_INVAL_DATA  # drop cached pages when a file's size or mtime changes
    | POSIX_ACL  # the kernel also checks ACLs
    | DONT_MASK  # the brick applies the umask, because a directory's default ACL overrides it
    | DO_READDIRPLUS  # entries come with attributes, and so with the inode numbers that `find -inum` needs
    | ASYNC_DIO
    | PARALLEL_DIROPS
    | MAX_PAGES
    | CACHE_SYMLINKS
    | INIT_EXT  # a second word of features
    | DIRECT_IO_ALLOW_MMAP
)
"""The features that are requested if the kernel offers them."""


def init_request(body: bytes) -> tuple[int, int, int]:
    """Return the kernel's minor version, maximum readahead and features."""
    _, minor, read_ahead, offered = INIT.unpack_from(body)
    if offered & INIT_EXT:
        offered |= Struct("=I").unpack_from(body, INIT.size)[0] << 32
    return minor, read_ahead, offered


def init_reply(minor: int, read_ahead: int, offered: int) -> bytes:
    """Reply to INIT.

    With KILLPRIV the bricks and `Attributes.setattr` clear set-id bits. Without it the kernel would send a chmod in the
    writer's name, which only the owner may do, and would ask for the file's capabilities before every write.
    """
    killpriv = HANDLE_KILLPRIV_V2 if offered & HANDLE_KILLPRIV_V2 else HANDLE_KILLPRIV
    high, low = divmod((FEATURES | killpriv) & offered, 1 << 32)
    limits = (WAITING_MAX, HOLD_BACK_FROM, WRITE_BYTES_MAX, 1, PAGES_MAX)
    return INIT_REPLY.pack(MAJOR, min(minor, MINOR), read_ahead, low, *limits, 0, high, *[0] * 7)


# --- request bodies ---------------------------------------------------------------------------------------------------

GETATTR = Struct("=IIQ")
"""Flags, padding, file handle."""
SETATTR = Struct("=IIQQQqqqIIIIIIII")
"""Valid mask, padding, file handle, size, lock owner, atime, mtime, ctime, their ns, mode, unused, uid, gid, unused."""
MKNOD = Struct("=IIII")
"""Mode, device, umask, padding."""
MKDIR = Struct("=II")
"""Mode, umask."""
NODE = Struct("=Q")
"""The target directory of a rename, or the source node of a link."""
RENAME2 = Struct("=QII")
"""Target directory, flags, padding."""
OPEN = Struct("=II")
"""open(2) flags, FUSE flags."""
CREATE = Struct("=IIII")
"""open(2) flags, mode, umask, FUSE flags."""
IO = Struct("=QQIIQII")
"""A read or write: file handle, offset, size, FUSE flags, lock owner, open flags, padding."""
RELEASE = Struct("=QIIQ")
"""File handle, open flags, FUSE flags, lock owner."""
FLUSH = Struct("=QIIQ")
"""File handle, unused, padding, lock owner."""
FSYNC = Struct("=QII")
"""File handle, flags, padding."""
SETXATTR = Struct("=II")
"""Size, flags."""
GETXATTR = Struct("=II")
"""Size, padding. The reply to a size query has the same layout."""
LOCK = Struct("=QQQQIIII")
"""File handle, lock owner, first byte, last byte, type, pid, flags, padding."""
LOCK_REPLY = Struct("=QQII")
"""First and last byte, type, pid."""
INTERRUPT = Struct("=Q")
"""The ID of the request to interrupt."""
FORGET = Struct("=Q")
"""The number of lookups to forget."""
BATCH_FORGET = Struct("=II")
"""The number of nodes that follow, padding."""
FORGET_ONE = Struct("=QQ")
"""Node ID, number of lookups."""
FALLOCATE = Struct("=QQQII")
"""File handle, offset, length, mode, padding."""
LSEEK = Struct("=QQII")
"""File handle, offset, whence, padding."""
COPY_FILE_RANGE = Struct("=QQQQQQQ")
"""Source file handle and offset, target node ID, target file handle and offset, length, flags."""

OPEN_FOR_EXEC = 1 << 5
"""Among the open(2) flags: the kernel opens the file to execute it."""
GETATTR_BY_FILE = 1 << 0
SET_MODE, SET_UID, SET_GID, SET_SIZE, SET_ATIME, SET_MTIME, SET_BY_FILE, SET_ATIME_NOW, SET_MTIME_NOW = (
    1 << bit for bit in range(9)
)
WRITE_KILL_SUIDGID = 1 << 2
"""The writer lacks CAP_FSETID."""
SET_KILL_SUIDGID = 1 << 11
"""Clear the set-id bits: this is a chown, or a truncate by a process without CAP_FSETID."""
WRITE_FROM_CACHE = 1 << 0
"""The write is writeback of pages modified through mmap. The kernel may use any open file handle for it."""
RELEASE_FLOCK = 1 << 1
"""The file was locked with flock(2)."""
LOCK_BY_FLOCK = 1 << 0
FSYNC_DATA = 1 << 0
RENAME_NOREPLACE = 1 << 0
OFFSET_MAX = (1 << 63) - 1
"""The last byte of a lock that extends to the end of the file."""

# --- replies ----------------------------------------------------------------------------------------------------------

_ATTRIBUTES = "QQQqqqIIIIIIIIII"
"""Inode number, size, blocks, atime, mtime, ctime, their ns, mode, links, uid, gid, device, block size, flags."""
ENTRY = Struct("=QQQQII" + _ATTRIBUTES)
"""Node ID, generation, cache timeouts for the entry and the attributes (seconds, then ns), attributes."""
ATTRIBUTES = Struct("=QII" + _ATTRIBUTES)
"""Cache timeout (seconds, ns), padding, attributes."""
OPENED = Struct("=QII")
"""File handle, flags, padding."""
DIRECT_IO, KEEP_CACHE = 1 << 0, 1 << 1
"""Flags in an open reply: bypass the page cache; keep the pages that are already cached."""
WRITTEN = Struct("=II")
"""Bytes written, padding."""
SOUGHT = Struct("=Q")
SPACE = Struct("=QQQQQIIII24x")
"""Blocks, free blocks, available blocks, files, free files, block size, maximum name length, fragment size, padding."""
DIRENT = Struct("=QQII")
"""Inode number, offset, name length, type. The name follows, padded to a multiple of 8 bytes."""

SECOND = 10**9


def _packed(number: int, iatt: Iatt, ctime_ns: int) -> tuple[int, ...]:
    """Return the fields of `fuse_attr`.

    A non-empty file has at least one block. `tar -S` takes a file without blocks for one hole and never reads it, but
    its data may be in dirty pages. This cannot depend on open files, as the kernel keeps attributes across an open.
    """
    st = iatt.st
    atime, atime_ns = divmod(st.st_atime_ns, SECOND)  # divmod rounds the seconds down, even before 1970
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
    """Return whether this is a regular file with a set-user-id or set-group-id bit."""
    mode = iatt.st.st_mode
    return bool(mode & (stat.S_ISUID | stat.S_ISGID)) and stat.S_ISREG(mode)


class Answers:
    """Builds replies with attributes, which the kernel may cache for `seconds`.

    The attributes of a set-id file are never cached: a write clears those bits on the bricks, and its reply cannot
    carry the new mode.
    """

    def __init__(self, seconds: float) -> None:
        self._cached = divmod(round(seconds * SECOND), SECOND)

    def entry(self, number: int, iatt: Iatt, ctime_ns: int) -> bytes:
        """Return the reply for an object that was looked up or created."""
        seconds, ns = self._cached
        attr_seconds, attr_ns = (0, 0) if has_set_id(iatt) else self._cached
        return ENTRY.pack(number, 0, seconds, attr_seconds, ns, attr_ns, *_packed(number, iatt, ctime_ns))

    def attributes(self, number: int, iatt: Iatt, ctime_ns: int) -> bytes:
        seconds, ns = (0, 0) if has_set_id(iatt) else self._cached
        return ATTRIBUTES.pack(seconds, ns, 0, *_packed(number, iatt, ctime_ns))


NO_ENTRY = bytes(ENTRY.size)
"""Placeholder for the attributes of a listed entry, which makes the kernel look the entry up."""


def dirent(number: int, offset: int, kind: int, name: bytes) -> bytes:
    """Encode one directory entry."""
    return DIRENT.pack(number, offset, len(name), kind) + name + bytes(-len(name) % 8)


def dirent_name(encoded: bytes) -> bytes:
    return encoded[DIRENT.size :].rstrip(b"\0")


def space(found: Space) -> bytes:
    counts = (found.blocks, found.bfree, found.bavail, found.files, found.ffree)
    return SPACE.pack(*counts, found.bsize, found.namemax, found.frsize, 0)


# --- notifications to the kernel --------------------------------------------------------------------------------------

NOTIFY_INVAL_INODE, NOTIFY_INVAL_ENTRY = 2, 3
"""Notification codes. They take the place of the errno in a message with request ID 0."""
OUTDATED = Struct("=Qqq")
"""Node ID, offset and length of the data to invalidate. Offset 0 with length 0 means all of it."""
INVAL_ENTRY = Struct("=QII")
"""Directory, name length, flags. The NUL-terminated name follows."""
EXPIRE_ONLY = 1 << 0
"""Expire the entry instead of dropping it, so that the kernel revalidates it before its next use.

Dropping it would detach the working directory of a process below it. Linux before 6.2 drops it regardless.
"""


def outdated(number: int, offset: int = 0, length: int = 0) -> bytes:
    """Return the notification that invalidates an object's cached attributes, and its data or a range of it."""
    return ANSWER.pack(ANSWER.size + OUTDATED.size, NOTIFY_INVAL_INODE, 0) + OUTDATED.pack(number, offset, length)


def invalidate_entry(directory: int, name: bytes, flags: int = EXPIRE_ONLY) -> bytes:
    body = INVAL_ENTRY.pack(directory, len(name), flags) + name + b"\0"
    return ANSWER.pack(ANSWER.size + len(body), NOTIFY_INVAL_ENTRY, 0) + body


# --- names -----------------------------------------------------------------------------------------------------------


def name_of(body: bytes, start: int = 0) -> bytes:
    """Return the NUL-terminated string at `start` in a request body."""
    return body[start : body.index(0, start)]


def two_names(body: bytes, start: int = 0) -> tuple[bytes, bytes]:
    first = name_of(body, start)
    return first, name_of(body, start + len(first) + 1)


TARGET_BYTES_MAX = 4096
"""The longest target of a symlink that the kernel accepts."""
FLAGS_OF_FILES = host.O_ACCMODE | host.O_SYNC | host.O_DSYNC
"""The open(2) flags that are passed down to the volume.

O_APPEND is passed with each write instead, because a process can change it at any time and pages modified through mmap
must be written at their own offsets.
"""
FLAGS_OF_WRITES = os.O_APPEND | host.O_SYNC | host.O_DSYNC
