"""The handles that an fsyncdir has to sync together with the directory.

After a power loss a name alone is enough for callers that look it up, because a lookup makes the handle again. But a
client that holds a gfid needs the handle, and so does a healer that reads the gfid in the heal index. So the brick
remembers which objects got a name in a directory since its last fsyncdir, and then syncs the folders of their handles
too. Making an object costs no fsync.
"""

from __future__ import annotations

import os
from contextlib import suppress

from volgraph.graph import Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from .handles import handle_name

NAMES_MAX = 4096
"""How many objects are remembered. Beyond that an fsyncdir syncs the whole file system, which is cheaper than so many
folders."""


@define(eq=False)
class HandlesToSync:
    """The handles to sync together with one directory. `all`: not 0 if more objects got a name than are remembered."""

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
                with suppress(FileNotFoundError):  # an object without a handle: this file system refuses hard links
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
        """An object gets a name in a directory, or another handle."""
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
        """The handles that a sync of the directory has to include if it begins now; None if there are none."""
        there = self._named.get(parent)
        return (
            None if there is None and not self._overflow else HandlesToSync(parent, dict(there or ()), self._overflow)
        )

    def synced(self, done: HandlesToSync) -> None:
        """The sync has ended. Forget what it included, but not objects that were named again meanwhile. If the sync
        failed, forget nothing."""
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
