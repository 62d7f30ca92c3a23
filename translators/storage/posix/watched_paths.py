"""The paths of directories that are used often. They count until the kernel tells of a move (see `move_watch`).

Asking the kernel where a directory is takes four times as long as asking it for news. Without a watch the answers are
the same, only slower: so it is if the user's limits of inotify are used up.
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
"""A directory is watched after so many uses. The end of a watch takes milliseconds, which a short command saves."""
WATCHED_MAX = 256
"""With so many directories the watch begins anew. The user's other programs draw on the same limit."""


@define(eq=False)
class WatchedPaths:
    """For the open directories of one brick. Paths begin below its root."""

    disk: Disk
    root_fd: int
    _known: dict[Gfid, tuple[bytes, int]] = field(init=False, factory=dict)
    """The path and the descriptor of each watched directory."""
    _uses: dict[Gfid, int] = field(init=False, factory=dict)
    _watch: MoveWatch | None = field(init=False, default=None)

    def fd_at(self, directory: Gfid, path: bytes) -> int | None:
        """The descriptor of a directory that is known to be at this path now, unless it was removed: the kernel does
        not tell that while it is open."""
        known = self._known.get(directory)
        if known is None or known[0] != path or self._watch is None:
            return None
        if self._watch.news(0, 2):
            self._begin_anew(self._watch)
            return None
        return known[1]

    def seen_at(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:
        """The kernel has said that the directory is at `root + path`."""
        uses = self._uses[directory] = self._uses.get(directory, 0) + 1
        if uses == USES_MIN:
            with suppress(OSError):
                self._add(directory, fd, root, path)

    def _add(self, directory: Gfid, fd: int, root: bytes, path: bytes) -> None:
        from .move_watch import MoveWatch

        disk, whole = self.disk, root + path
        if self._watch is None:
            if may_hang(disk, os.fsdecode(root)):  # this kernel does not hear what other machines move
                return
            self._watch = MoveWatch()
        if len(self._watch.watched) >= WATCHED_MAX or self._watch.news(0, 2):
            self._begin_anew(self._watch)
        self._watch.add(fd, whole.count(b"/"))
        is_uncovered = os.path.samestat(disk.stat(path, dir_fd=self.root_fd, follow_symlinks=False), disk.fstat(fd))
        if is_uncovered and disk.readlink(link_to(fd)) == whole:  # it may have moved before the watch
            self._known[directory] = path, fd

    def _begin_anew(self, watch: MoveWatch) -> None:
        self._known.clear()
        self._uses.clear()
        watch.clear()

    def forget(self, directory: Gfid) -> None:
        """Its descriptor is about to be closed."""
        self._known.pop(directory, None)
        self._uses.pop(directory, None)

    def close(self) -> None:
        self._known.clear()
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()
