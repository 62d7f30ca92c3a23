"""The search for a directory that was moved out of band.

Its handle dangles until its new name is looked up. If the brick reported it as gone in the meantime, a mirror would
recreate it at the old path with the same files. Deletions and writes there would then affect the moved directory too.
The brick therefore searches its directories first, and repairs the handles of all that have moved.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid
from volgraph.graph.lazy_attrs import define, field

from ..name_rules import RESERVED_IN_ROOT
from .places import NOWHERE, READ_DIRECTORY, itself

if TYPE_CHECKING:
    from .brick import Brick

SECONDS_MAX = 5.0
"""The time limit of a search. The brick serves nothing else while it searches."""
DEPTH_MAX = 128
COARSE_NS = 10**9
"""The maximum amount by which a file's timestamp may lag the clock."""


@define(eq=False)
class MovedDirectories:
    """The search state of one brick. One search covers all dangling handles of a tree removed out of band."""

    brick: Brick
    _seen: set[Gfid] = field(init=False, factory=set)
    """The directories found by the last search."""
    _began_ns: int = field(init=False, default=0)
    _gone: set[Gfid] = field(init=False, factory=set)
    """The directories that a search failed to find."""
    _until: float | None = field(init=False, default=None)
    """The deadline of the current search, or None if there is none."""

    @property
    def follows_a_crash(self) -> bool:
        """Whether a search is running before crash recovery has finished.

        What it finds may then be the result of the crash rather than of an out-of-band move.
        """
        return self._until is not None and not self.brick.owner.swept

    def search_for(self, gfid: Gfid) -> bool:
        """Search for a directory whose handle dangles. Return True if it was found; its handle may then be repaired."""
        brick = self.brick
        if self._until is not None or gfid in self._gone or brick.metadata.apart:  # a sidecar relies on names
            return False
        handle = brick.handles.stat(gfid)
        if handle is None or (gfid not in self._seen and handle.st_ctime_ns < self._began_ns - COARSE_NS):
            return False
        self._seen, self._began_ns, self._until = set(), time.time_ns(), time.monotonic() + SECONDS_MAX
        try:
            self._visit(brick.root_fd, ROOT_GFID, ())
        finally:
            self._until = None
        if gfid not in self._seen:
            self._gone.add(gfid)
        return gfid in self._seen

    def _visit(self, fd: int, gfid: Gfid, way: tuple[bytes, ...]) -> None:
        """Search below a directory, whose path components from the root are `way`.

        `gfid` is null if the directory was created out of band.
        """
        brick = self.brick
        with brick.disk.scandir(fd) as entries:
            names = [os.fsencode(entry.name) for entry in entries if entry.is_dir(follow_symlinks=False)]
        for name in sorted(names):
            if self._until is None or time.monotonic() > self._until or len(way) == DEPTH_MAX:
                return
            if way or name != RESERVED_IN_ROOT:
                with suppress(OSError):  # no permission, or another process is changing the directory
                    self._enter(fd, gfid, (*way, name))

    def _enter(self, above: int, parent: Gfid, way: tuple[bytes, ...]) -> None:
        brick = self.brick
        fd = brick.disk.open(way[-1], READ_DIRECTORY, dir_fd=above)
        try:
            st = brick.disk.fstat(fd)
            if st.st_dev != brick.device:
                return
            gfid, _ = brick.metadata.claim(itself(fd), st, NOWHERE) or (NULL_GFID, False)
            if gfid != NULL_GFID:
                self._seen.add(gfid)
                if brick.handles.place(gfid) not in (None, (parent, way[-1])) and not brick.has(gfid):
                    self._mend(way)
            self._visit(fd, gfid, way)
        finally:
            brick.disk.close(fd)

    def _mend(self, way: tuple[bytes, ...]) -> None:
        """Repair the handles along a path by looking up each component.

        An ancestor that was created out of band is assigned a gfid, because a handle refers to its parent by gfid.
        """
        brick, parent = self.brick, ROOT_GFID
        for name in way:
            found = brick.find_and_repair(parent, brick.directory(parent), name)
            if found.gfid == NULL_GFID and not brick.adopt(found, parent, _any_gfid()):
                return
            parent = found.gfid


def _any_gfid() -> Gfid:
    import uuid  # imported lazily: rarely needed

    return Gfid(uuid.uuid4().bytes)
