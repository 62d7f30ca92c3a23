"""The system calls of a brick. Tests replace this object by one that records the calls, or makes them fail."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, ClassVar

from . import c_library

if TYPE_CHECKING:
    import sqlite3

KEEP_SIZE = 0x01
PUNCH_HOLE = 0x02
ZERO_RANGE = 0x10
"""Modes of `Disk.fallocate`, as Linux names them."""


class Disk:
    """The calls are attributes, not wrapped in methods: each costs one attribute look-up more than `os` itself."""

    open = staticmethod(os.open)
    close = staticmethod(os.close)
    dup = staticmethod(os.dup)
    pread = staticmethod(os.pread)
    preadv = staticmethod(os.preadv)
    pwrite = staticmethod(os.pwrite)
    fsync = staticmethod(os.fsync)
    fdatasync = staticmethod(os.fdatasync)
    ftruncate = staticmethod(os.ftruncate)
    truncate = staticmethod(os.truncate)
    copy_file_range: ClassVar[staticmethod[..., int]] = staticmethod(
        getattr(os, "copy_file_range", c_library.copy_file_range)
    )
    lseek = staticmethod(os.lseek)
    stat = staticmethod(os.stat)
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
        """The names in an open directory."""
        return os.listdir(fd)

    def scandir(self, fd: int) -> AbstractContextManager[Iterator[os.DirEntry[str]]]:
        """The names in an open directory, with their types."""
        return os.scandir(fd)

    def fallocate(self, fd: int, mode: int, offset: int, length: int) -> None:
        """fallocate(2): reserve, punch or zero a range, by the bits of `mode`. The range must end below 2**63.
        EOPNOTSUPP the file system cannot do it."""
        c_library.fallocate(fd, mode, offset, length)

    def mounts(self) -> bytes:
        """The mount table, as proc(5) describes `mountinfo`. It tells the type even of a file system that hangs."""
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
        c_library.syncfs(fd)

    def database(self, path: str) -> sqlite3.Connection:
        """Open a database that begins no transaction by itself. Of its work, this seam sees the commits, and the fsync
        of its log."""
        import sqlite3  # here: few programs need it

        return sqlite3.connect(path, isolation_level=None)

    def mounting_id(self, fd: int) -> str:
        """Changes when the disk of an open file is plugged in again; for ext4, XFS and F2FS whenever it is mounted.
        "" if the kernel does not tell, as for btrfs and tmpfs."""
        try:
            device = os.fstat(fd).st_dev
            disk = f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"
            name = os.path.basename(os.readlink(disk))
            mounted = [path for kind in ("ext4", "xfs", "f2fs") if os.path.exists(path := f"/sys/fs/{kind}/{name}")]
            return str(os.stat([*mounted, disk][0]).st_ino)  # each new folder there gets a new number
        except OSError:
            return ""

    def boot_id(self) -> str:
        """Changes with each boot of the machine. So a killed process can be told from a machine that went down."""
        fd = self.open("/proc/sys/kernel/random/boot_id", os.O_RDONLY)
        try:
            return self.pread(fd, 64, 0).decode().strip()
        finally:
            self.close(fd)
