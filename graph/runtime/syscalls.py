"""System calls: the `Disk` seam of bricks, and C library fallbacks.

Tests replace `Disk` with an object that records calls or injects failures.
"""

import errno
import os
import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import cache
from typing import Any, ClassVar
lazy import ctypes
lazy import sqlite3
lazy import uuid

from volgraph.volspec.durability import fsync

from ..host import IS_LINUX

if IS_LINUX:
    import fcntl


# --- calls through the C library --------------------------------------------------------------------------------------
# Python lacks these, at least in some builds. conda's Python targets old systems and has no `os.copy_file_range`.


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """fallocate(2). Python has only posix_fallocate, which takes no mode and may write zeros instead."""
    call = _function("fallocate64", "fallocate")
    if call is None:
        raise _error(errno.EOPNOTSUPP)
    while call(fd, mode, ctypes.c_int64(offset), ctypes.c_int64(length)):
        code = ctypes.get_errno()
        if code != errno.EINTR:
            raise _error(errno.EOPNOTSUPP if code == errno.ENOSYS else code)


def syncfs(fd: int) -> None:
    """syncfs(2)."""
    call = _function("syncfs")
    if call is None:
        os.sync()
    elif call(fd):
        raise _error(ctypes.get_errno())


def copy_file_range(
    src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
) -> int:
    """copy_file_range(2), with the arguments of `os.copy_file_range`."""
    call = _function("copy_file_range")
    if call is None:
        raise _error(errno.ENOSYS)
    call.restype = ctypes.c_ssize_t
    places = [None if offset is None else ctypes.byref(ctypes.c_int64(offset)) for offset in (offset_src, offset_dst)]
    copied: int = call(src, places[0], dst, places[1], ctypes.c_size_t(count), 0)
    if copied < 0:
        raise _error(ctypes.get_errno())
    return copied


_BTRFS_MAGIC, _TMPFS_MAGIC = 0x9123683E, 0x01021994


def is_ordinary_directory(path: str) -> bool:
    """Return whether a directory is on one of Linux's own file systems, without `casefold`. False if unknown."""
    ext4, xfs, f2fs, overlay = 0xEF53, 0x58465342, 0xF2F52010, 0x794C7630
    fs_ioc_getflags, fs_casefold_fl = 0x80006601 | struct.calcsize("l") << 16, 0x40000000
    call, result = _function("statfs64", "statfs"), ctypes.create_string_buffer(256)
    if call is None or call(os.fsencode(path), result):
        return False
    if struct.unpack_from("L", result)[0] not in (ext4, xfs, _BTRFS_MAGIC, f2fs, _TMPFS_MAGIC, overlay):
        return False
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            return not struct.unpack_from("I", fcntl.ioctl(fd, fs_ioc_getflags, bytes(8)))[0] & fs_casefold_fl
        finally:
            os.close(fd)
    except OSError:
        return False


def _anonymous_mounting_id(fd: int) -> str:
    """Like `Disk.mounting_id`, for a file system whose device number is not that of a block device."""
    btrfs_ioc_fs_info = 0x8400941F
    call, result = _function("fstatfs64", "fstatfs"), ctypes.create_string_buffer(256)
    if call is None or call(fd, result):
        return ""
    (magic,) = struct.unpack_from("L", result)
    if magic == _TMPFS_MAGIC:  # its files do not outlast the mount
        return "tmpfs"
    if magic == _BTRFS_MAGIC:
        fsid = uuid.UUID(bytes=fcntl.ioctl(fd, btrfs_ioc_fs_info, bytes(1024))[16:32])
        return str(os.stat(f"/sys/fs/btrfs/{fsid}").st_ino)
    return ""


def birth_time_ns(fd: int) -> int:
    """Return when an open file was created, by statx(2). Return 0 if the system or file system does not record it."""
    at_empty_path, statx_btime = 0x1000, 0x800
    call, result = _function("statx"), ctypes.create_string_buffer(256)
    if call is not None and call(fd, b"", at_empty_path, statx_btime, result):
        code = ctypes.get_errno()
        if code not in (errno.ENOSYS, errno.EPERM):  # an old seccomp filter returns EPERM
            raise _error(code)
    mask, seconds, nanoseconds = struct.unpack_from("=I76xqI", result)
    return seconds * 10**9 + nanoseconds if mask & statx_btime else 0


@cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _function(*names: str) -> Any:
    """Return the first of these functions that the C library has, or None."""
    return next((found for name in names if (found := getattr(_library(), name, None)) is not None), None)


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


# --- the disk seam ----------------------------------------------------------------------------------------------------

KEEP_SIZE = 0x01
PUNCH_HOLE = 0x02
ZERO_RANGE = 0x10
"""Modes of `Disk.fallocate`, as Linux names them."""


def _rewound(fd: int) -> int:
    """Rewind a directory. Btrfs omits the entries that were created since it was opened or last rewound."""
    os.lseek(fd, 0, os.SEEK_SET)
    return fd


class Disk:
    """The system calls of a brick. Most are plain attributes, so they cost only one lookup more than `os`."""

    stat = staticmethod(os.stat)  # also for the trigger files of the debug translators, on any system
    if IS_LINUX:
        open = staticmethod(os.open)
        close = staticmethod(os.close)
        dup = staticmethod(os.dup)
        pread = staticmethod(os.pread)
        preadv = staticmethod(os.preadv)
        pwrite = staticmethod(os.pwrite)
        fsync = staticmethod(fsync)
        fdatasync = staticmethod(os.fdatasync)
        posix_fadvise = staticmethod(os.posix_fadvise)
        ftruncate = staticmethod(os.ftruncate)
        truncate = staticmethod(os.truncate)
        copy_file_range: ClassVar[staticmethod[..., int]] = staticmethod(
            getattr(os, "copy_file_range", copy_file_range)
        )
        lseek = staticmethod(os.lseek)
        fstat = staticmethod(os.fstat)
        fstatvfs = staticmethod(os.fstatvfs)
        mkdir = staticmethod(os.mkdir)
        mknod = staticmethod(os.mknod)
        rmdir = staticmethod(os.rmdir)
        unlink = staticmethod(os.unlink)
        rename = staticmethod(os.rename)
        link = staticmethod(os.link)
        symlink = staticmethod(os.symlink)
        readlink = staticmethod(os.readlink)
        chmod = staticmethod(os.chmod)
        fchmod = staticmethod(os.fchmod)
        chown = staticmethod(os.chown)
        fchown = staticmethod(os.fchown)
        utime = staticmethod(os.utime)
        getxattr = staticmethod(os.getxattr)
        setxattr = staticmethod(os.setxattr)
        listxattr = staticmethod(os.listxattr)
        removexattr = staticmethod(os.removexattr)
        flock = staticmethod(fcntl.flock)

    def listdir(self, fd: int) -> list[str]:
        """Return the names in an open directory."""
        return os.listdir(_rewound(fd))

    def scandir(self, fd: int) -> AbstractContextManager[Iterator[os.DirEntry[str]]]:
        """Iterate over the entries of an open directory, with their types."""
        return os.scandir(_rewound(fd))

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
        """fallocate(2): allocate, punch or zero a range, according to `mode`. The range must end below 2**63.

        Raise EOPNOTSUPP if the file system does not support it.
        """
        fallocate(fd, mode, offset, length)

    def mounts(self) -> bytes:
        """Return `mountinfo`, as described in proc(5). It gives the type even of a hung file system."""
        if not IS_LINUX:
            raise OSError(errno.ENOSYS, "this system has no mountinfo")
        fd = self.open("/proc/self/mountinfo", os.O_RDONLY)
        try:
            table, piece = b"", b"x"
            while piece:
                piece = self.pread(fd, 1 << 16, len(table))
                table += piece
            return table
        finally:
            self.close(fd)

    def syncfs(self, fd: int) -> None:
        """syncfs(2): write all changes of a file system to the disk. `fd` is any open file or directory on it."""
        syncfs(fd)

    def database(self, path: str) -> sqlite3.Connection:
        """Open a database in autocommit mode. This seam sees only its commits and the fsync of its log."""
        return sqlite3.connect(path, isolation_level=None)

    def mounting_id(self, fd: int) -> str:
        """Return an ID that changes whenever the file system of `fd` is mounted again, or its disk is reattached.

        Return "" if the kernel provides none, as for ZFS, overlays and FUSE.
        """
        try:
            device = os.fstat(fd).st_dev
            if not os.major(device):
                return _anonymous_mounting_id(fd)
            name = os.path.basename(os.readlink(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))
            mounted = [path for kind in ("ext4", "xfs", "f2fs") if os.path.exists(path := f"/sys/fs/{kind}/{name}")]
            return str(os.stat(mounted[0]).st_ino) if mounted else ""  # each new sysfs directory has a new number
        except OSError:
            return ""

    def file_id(self, fd: int) -> str:
        """Return an ID of an open file that survives renames, and differs in a copy or in a snapshot of a subvolume.

        A copy may reuse the inode number, but has its own birth time. A Btrfs snapshot keeps both, and may reuse the
        device number, but has its own fsid.
        """
        st = os.fstat(fd)
        return f"{os.fstatvfs(fd).f_fsid or st.st_dev}:{st.st_ino}:{birth_time_ns(fd)}"

    def boot_id(self) -> str:
        """Return an ID that changes on every boot, which distinguishes a killed process from a machine crash."""
        fd = self.open("/proc/sys/kernel/random/boot_id", os.O_RDONLY)
        try:
            return self.pread(fd, 64, 0).decode().strip()
        finally:
            self.close(fd)
