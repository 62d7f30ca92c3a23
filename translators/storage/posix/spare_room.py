"""Room that a brick holds for the marks of replication, in a file below `.glusterfs`.

A heal copies from a good disk, and writes marks there, too. If that disk is full and takes no mark, nothing can be
copied from it, and a new disk stays empty. So a brick takes this room while the disk has some left, and gives it up bit
by bit when a mark finds no other.

A new mark gets only the first half of it. The rest is for marks that are taken back: that may need a block, too, and
ends with more room than before.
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
"""So many bytes at least, but no more than a fiftieth of the disk: a database of metadata needs some megabytes."""
SCARCE_SHARE = 20
"""The room is taken once less than a twentieth of the disk is free, or less than four times `BYTES_MAX`."""
PIECES = 8
FULL = frozenset((errno.ENOSPC, errno.EDQUOT))


@define(eq=False)
class SpareRoom:
    """`fd` is the brick's `.glusterfs` directory."""

    disk: Disk
    fd: int
    give_back: Callable[[], None]
    """Gives back room that is taken for a while only."""
    held: int = field(init=False, default=0)
    """How many bytes the file holds."""
    short: bool = field(init=False, default=False)
    """A mark has found no room. Until there is some again, marks take as little as possible."""
    _wanted: int = field(init=False, default=0)

    def hold(self, wanted: int, free: int, total: int) -> None:
        """The disk has so much room: take what is `wanted`, or more on a small disk, if room gets scarce and there is
        enough for that. 0: nothing is taken."""
        self._wanted = min(max(wanted, min(total // SMALL_SHARE, SMALL_BYTES)), BYTES_MAX) if wanted else 0
        if free >= max(total // SCARCE_SHARE, 4 * BYTES_MAX) or not self._wanted:
            return
        with suppress(OSError):  # such as a file system that cannot reserve room
            self.held = self.held or self._size()
            if self.held < self._wanted and free > 2 * self._wanted:
                self._resize(self._wanted)
            self.short = self.short and self.held < self._wanted

    def lend(self, change: Callable[[], R], is_new: bool = False) -> R:
        """Write something for which there is always to be room. `is_new`: a mark that will be taken back later."""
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
        """Give up a bit of the room. False: there is none for this."""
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
                self.disk.fsync(file)  # some file systems free the blocks only then
        finally:
            self.held = self.disk.fstat(file).st_size  # a part may have been taken before an error
            self.disk.close(file)
