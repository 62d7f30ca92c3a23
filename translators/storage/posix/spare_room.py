"""The ballast file: space held below `.glusterfs` so that changelog counters can be written on a full disk.

A heal also writes counters on its source. If that disk is too full for them, nothing can be copied from it, and a new
disk stays empty. A brick therefore allocates the ballast while space remains, and releases it piece by piece when a
counter does not fit.

New counters may use only the first half. The rest is for clearing counters, which may also need a block but frees space
overall.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

R = TypeVar("R")

FILE = b"volgraph.spare-room"
BYTES_MAX = 64 << 20
SMALL_BYTES, SMALL_SHARE = 4 << 20, 50
"""The ballast is at least 4 MiB or 1/50 of the disk, whichever is less. A sidecar needs several megabytes."""
SCARCE_SHARE = 20
"""The ballast is allocated once free space falls below 1/20 of the disk or below four times `BYTES_MAX`."""
PIECES = 8
FULL = frozenset((errno.ENOSPC, errno.EDQUOT))


@define(eq=False)
class SpareRoom:
    """The ballast file of one brick. `fd` is the brick's `.glusterfs` directory."""

    disk: Disk
    fd: int
    give_back: Callable[[], None]
    """Frees space that is only in temporary use elsewhere."""
    held: int = field(init=False, default=0)
    """The current size of the ballast file."""
    short: bool = field(init=False, default=False)
    """Whether a write has found the disk full. Until the ballast is refilled, counters use minimal space."""
    _wanted: int = field(init=False, default=0)

    def hold(self, wanted: int, free: int, total: int) -> None:
        """Allocate the ballast if `free` space is getting low but is still sufficient.

        The target size is `wanted`, or more on a small disk. A `wanted` of 0 disables the ballast.
        """
        self._wanted = min(max(wanted, min(total // SMALL_SHARE, SMALL_BYTES)), BYTES_MAX) if wanted else 0
        if free >= max(total // SCARCE_SHARE, 4 * BYTES_MAX) or not self._wanted:
            return
        with suppress(OSError):  # for example, the file system cannot preallocate
            self.held = self.held or self._size()
            if self.held < self._wanted and free > 2 * self._wanted:
                self._resize(self._wanted)
            self.short = self.short and self.held < self._wanted

    def lend(self, change: Callable[[], R], is_new: bool = False) -> R:
        """Run `change`, releasing ballast and retrying while the disk is full.

        `is_new` marks the write of a counter that must be cleared later, which may use only half of the ballast.
        """
        tries = 0
        while True:
            try:
                return change()
            except OSError as error:
                if error.errno not in FULL:
                    raise
                tries, self.short = tries + 1, True
                if not self._give(is_new) and tries > 1:
                    raise
                self.give_back()

    def _give(self, is_new: bool) -> bool:
        """Release one piece of the ballast. Return False if none is available for this kind of write."""
        least = self._wanted // 2 if is_new else 0
        if self.held <= least:
            return False
        with suppress(OSError):
            self._resize(max(self.held - max(self._wanted // PIECES, 1), least))
            return True
        return False

    def _size(self) -> int:
        with suppress(FileNotFoundError):
            return self.disk.stat(FILE, dir_fd=self.fd, follow_symlinks=False).st_size
        return 0

    def _resize(self, size: int) -> None:
        file = self.disk.open(FILE, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600, dir_fd=self.fd)
        try:
            if size > self.held:
                self.disk.fallocate(file, 0, 0, size)
            else:
                self.disk.ftruncate(file, size)
                self.disk.fsync(file)  # some file systems free the blocks only on a sync
        finally:
            self.held = self.disk.fstat(file).st_size  # a failed call may have allocated part of the space
            self.disk.close(file)
