"""The stamp table of storage/posix: sparse files below `.glusterfs`, indexed by inode number.

An extended attribute would cost a block per file on ext4, and `cp -a` of an old version would restore its stamp too.
Removing a file leaves its record in place; the next file with that inode number overwrites it.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Container
from contextlib import suppress

from volgraph.graph import Gfid, fail
from volgraph.graph.disk import Disk

from ..drift import MirrorClients, Stamp, Stamps
from .places import Where

DIRECTORY = b"volgraph.stamps"
RECORDS_PER_SEGMENT = 4096
OPEN_SEGMENTS_MAX = 16

_EXACT, _OPEN = 1, 2
_RECORD = struct.Struct(">B15sQq")
"""Kind, the last 15 bytes of the gfid, size, mtime. At 32 bytes, a record never spans two sectors."""


class StampTable(Stamps[Where, os.stat_result]):
    """The on-disk stamps of one brick. `fd` is the brick's `.glusterfs` directory."""

    def __init__(
        self, disk: Disk, fd: int, mirrors: MirrorClients, time_ns: Callable[[], int], open_files: Container[Gfid]
    ) -> None:
        super().__init__(mirrors, time_ns, open_files)
        self._disk, self._fd = disk, fd
        self._segments: dict[int, int] = {}
        """Open descriptors by segment number, oldest first."""

    def _stat(self, file: Where) -> os.stat_result:
        return self._disk.fstat(file) if isinstance(file, int) else self._disk.stat(file, follow_symlinks=False)

    def _load(self, gfid: Gfid, state: os.stat_result) -> Stamp | None:
        number, index = divmod(state.st_ino, RECORDS_PER_SEGMENT)
        try:
            segment = self._segment(number, create=False)
        except FileNotFoundError:
            return None
        record = self._disk.pread(segment, _RECORD.size, index * _RECORD.size)
        if len(record) < _RECORD.size:
            return None
        kind, owner, size, mtime_ns = _RECORD.unpack(record)
        return Stamp(size, mtime_ns, kind == _OPEN) if owner == gfid[1:] and kind in (_EXACT, _OPEN) else None

    def _store(self, gfid: Gfid, state: os.stat_result, stamp: Stamp) -> None:
        number, index = divmod(state.st_ino, RECORDS_PER_SEGMENT)
        try:
            record = _RECORD.pack(_OPEN if stamp.is_open else _EXACT, gfid[1:], stamp.size, stamp.mtime_ns)
        except struct.error:  # an mtime after the year 2262
            raise fail(errno.EOVERFLOW, gfid.text) from None
        self._disk.pwrite(self._segment(number, create=True), record, index * _RECORD.size)

    def _segment(self, number: int, create: bool) -> int:
        segment = self._segments.get(number)
        if segment is None:
            if self._fd < 0:
                raise fail(errno.EBADF, "the brick is closed")
            if len(self._segments) >= OPEN_SEGMENTS_MAX:
                self._disk.close(self._segments.pop(next(iter(self._segments))))
            name = b"%s/%x" % (DIRECTORY, number)
            segment = self._segments[number] = self._create(name) if create else self._open(name)
        return segment

    def _open(self, name: bytes) -> int:
        try:
            return self._disk.open(name, os.O_RDWR | os.O_NOFOLLOW, dir_fd=self._fd)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
        return self._disk.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=self._fd)

    def _create(self, name: bytes) -> int:
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
        try:
            return self._disk.open(name, flags, 0o600, dir_fd=self._fd)
        except FileNotFoundError:
            self._disk.mkdir(DIRECTORY, 0o700, dir_fd=self._fd)
        return self._disk.open(name, flags, 0o600, dir_fd=self._fd)

    def close(self) -> None:
        self._fd = -1
        while self._segments:
            with suppress(OSError):
                self._disk.close(self._segments.popitem()[1])
