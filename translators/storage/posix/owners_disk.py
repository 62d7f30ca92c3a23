"""Support for root using another user's brick: everything that root creates below `.glusterfs` is given to that user.

Otherwise the user could not access a handle directory created by root, or any file whose handle is in it. The brick
belongs to the owner of `.glusterfs`, because the owner of the brick directory itself can be changed through the volume.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from volgraph.graph.disk import Disk

from . import health, stamp_table
from .disk_index import FOLDER

if TYPE_CHECKING:
    import sqlite3


class OwnersDisk(Disk):
    """A `Disk` that chowns files and directories created below one open directory to that directory's owner."""

    def __init__(self, disk: Disk, fd: int, uid: int, gid: int) -> None:
        self._disk, self._fd, self._owner = disk, fd, (uid, gid)
        calls = {name: getattr(disk, name) for name in dir(Disk) if not name.startswith("_")}
        self.__dict__.update(calls, mkdir=self._mkdir, open=self._open, database=self._database)

    def _mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._disk.mkdir(path, mode, dir_fd=dir_fd)
        if dir_fd == self._fd:
            self._disk.chown(path, *self._owner, dir_fd=dir_fd, follow_symlinks=False)

    def _open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        fd = self._disk.open(path, flags, mode, dir_fd=dir_fd)
        if dir_fd == self._fd and flags & os.O_CREAT:
            self._disk.fchown(fd, *self._owner)
        return fd

    def _database(self, path: str) -> sqlite3.Connection:
        """Open a database and chown it. SQLite gives its auxiliary files the same owner."""
        fd = self._disk.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            self._disk.fchown(fd, *self._owner)
        finally:
            self._disk.close(fd)
        return self._disk.database(path)


def for_its_owner(disk: Disk, fd: int) -> Disk:
    """Return the `Disk` to use for the brick whose `.glusterfs` is open as `fd`.

    If root opens another user's brick, whatever root already owns there is also given to that user.
    """
    st = disk.fstat(fd)
    if os.geteuid() != 0 or st.st_uid == 0:
        return disk
    owner = (st.st_uid, st.st_gid)
    _give(disk, fd, owner)
    owners = OwnersDisk(disk, fd, *owner)
    owners.close(owners.open(health.FILE_NAME, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=fd))
    return owners


def _give(disk: Disk, fd: int, owner: tuple[int, int], above: str = "") -> None:
    """Chown the brick's internal files and directories from root to `owner`.

    Handles are links to the volume's files, and keep their owners.
    """
    with disk.scandir(fd) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                if entry.stat(follow_symlinks=False).st_uid == 0:
                    disk.chown(entry.name, *owner, dir_fd=fd, follow_symlinks=False)
                if (
                    os.fsencode(entry.name) in (FOLDER, stamp_table.DIRECTORY)
                    or above == FOLDER.decode()
                    or (not above and len(entry.name) == 2)
                ):
                    below = disk.open(entry.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
                    try:
                        _give(disk, below, owner, above=entry.name)
                    finally:
                        disk.close(below)
