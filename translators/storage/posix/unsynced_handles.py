"""Tracking of the handles that an fsyncdir must sync together with the directory.

After a power loss, a name alone is enough for a lookup, which recreates the handle. But a client that holds a gfid
needs the handle, and so does a healer that reads the gfid from the heal index. The brick therefore tracks the objects
that got a name in each directory since its last fsyncdir, and the next one also syncs their handle directories.
Creating an object needs no fsync.
"""

from __future__ import annotations

import os
from contextlib import suppress

from volgraph.graph import Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from .handles import handle_name

NAMES_MAX = 4096
"""The maximum number of tracked objects. Beyond it fsyncdir uses syncfs, which is cheaper than that many fsyncs."""


@define(eq=False)
class HandlesToSync:
    """The handles to sync with one directory. `all` is nonzero if tracking overflowed, which requires a syncfs."""

    parent: Gfid
    named: dict[Gfid, int]
    all: int = 0
    synced: bool = False

    def sync(self, disk: Disk, glusterfs_fd: int) -> None:
        if self.all:
            disk.syncfs(glusterfs_fd)
        else:
            inner = {handle_name(gfid)[:5] for gfid in self.named}
            for folder in (*sorted(inner), *sorted({name[:2] for name in inner})):
                with suppress(FileNotFoundError):  # the object has no handle: the file system lacks hard links
                    _sync_folder(disk, glusterfs_fd, folder)
            disk.fsync(glusterfs_fd)
        self.synced = True


def _sync_folder(disk: Disk, glusterfs_fd: int, folder: bytes) -> None:
    fd = disk.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=glusterfs_fd)
    try:
        disk.fsync(fd)
    finally:
        disk.close(fd)


@define(eq=False)
class UnsyncedHandles:
    """The objects that got a name since the last fsyncdir, by directory."""

    _named: dict[Gfid, dict[Gfid, int]] = field(factory=dict, init=False)
    _count: int = field(init=False, default=0)
    _number: int = field(init=False, default=0)
    _overflow: int = field(init=False, default=0)

    def named(self, parent: Gfid, gfid: Gfid) -> None:
        """Record that an object gets a name in `parent`, or a new handle."""
        self._number += 1
        there = self._named.get(parent)
        if there is None:
            there = self._named[parent] = {}
        if gfid not in there:
            self._count += 1
        there[gfid] = self._number
        if self._count > NAMES_MAX:
            self._named.clear()
            self._count, self._overflow = 0, self._number

    def of(self, parent: Gfid) -> HandlesToSync | None:
        """Return the handles that a sync of the directory must include if it starts now, or None."""
        there = self._named.get(parent)
        return (
            None if there is None and not self._overflow else HandlesToSync(parent, dict(there or ()), self._overflow)
        )

    def synced(self, done: HandlesToSync) -> None:
        """Forget the handles that a finished sync covered, except those of objects that were named again meanwhile.

        If the sync failed, nothing is forgotten.
        """
        if not done.synced:
            return
        if self._overflow == done.all:
            self._overflow = 0
        there = self._named.get(done.parent, {})
        for gfid, number in done.named.items():
            if there.get(gfid) == number:
                del there[gfid]
                self._count -= 1
        if not there:
            self._named.pop(done.parent, None)
