"""A cache of the paths of frequently used directories, valid until the kernel reports a move (see `MoveWatch`).

Asking the kernel for a directory's path takes four times as long as polling for events. Without a watch, as when the
user's inotify limits are exhausted, the results are the same but slower.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from volgraph.graph import Gfid
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from .mounts import may_hang
from .places import link_to

if TYPE_CHECKING:
    from .move_watch import MoveWatch

USES_MIN = 200
"""The number of uses before a directory is watched. Closing a watch takes milliseconds, which short commands avoid."""
WATCHED_MAX = 256
"""The number of watches at which all are reset. The user's other processes share the same inotify limit."""


@define(eq=False)
class WatchedPaths:
    """The watched paths of one brick's open directories, relative to its root."""

    disk: Disk
    root_fd: int
    _known: dict[Gfid, tuple[bytes, int]] = field(init=False, factory=dict)
    """The path and the descriptor of each watched directory."""
    _uses: dict[Gfid, int] = field(init=False, factory=dict)
    _watch: MoveWatch | None = field(init=False, default=None)

    def fd_at(self, directory: Gfid, path: bytes) -> int | None:
        """Return a directory's descriptor if it is known to be at `path` now, or None.

        The directory may have been removed, because the kernel does not report that while it is open.
        """
        known = self._known.get(directory)
        if known is None or known[0] != path or self._watch is None:
            return None
        if self._watch.news(0, 2):
            self._begin_anew(self._watch)
            return None
        return known[1]

    def seen_at(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:
        """Count a use of a directory that the kernel has reported at `root + path`, and watch it after `USES_MIN`."""
        uses = self._uses[directory] = self._uses.get(directory, 0) + 1
        if uses == USES_MIN:
            with suppress(OSError):
                self._add(directory, fd, root, path)

    def _add(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:
        from .move_watch import MoveWatch

        disk, whole = self.disk, root + path
        if self._watch is None:
            if may_hang(disk, os.fsdecode(root)):  # inotify does not report renames by other machines
                return
            self._watch = MoveWatch()
        if len(self._watch.watched) >= WATCHED_MAX or self._watch.news(0, 2):
            self._begin_anew(self._watch)
        self._watch.add(fd, whole.count(b"/"))
        is_uncovered = os.path.samestat(disk.stat(path, dir_fd=self.root_fd, follow_symlinks=False), disk.fstat(fd))
        if is_uncovered and disk.readlink(link_to(fd)) == whole:  # it may have moved before the watch began
            self._known[directory] = path, fd

    def _begin_anew(self, watch: MoveWatch) -> None:
        self._known.clear()
        self._uses.clear()
        watch.clear()

    def forget(self, directory: Gfid) -> None:
        """Drop a directory whose descriptor is about to be closed."""
        self._known.pop(directory, None)
        self._uses.pop(directory, None)

    def close(self) -> None:
        self._known.clear()
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()
