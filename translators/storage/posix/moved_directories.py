"""Finding a directory again that a person has moved on the disk itself.

Its handle leads nowhere until its new name is looked up. If the brick said meanwhile that it is gone, a mirror would
make it again at the old place, with the same files in it. What is removed or written there would then change the moved
directory, too. So the brick first searches its directories, and mends the handles of all that have moved.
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
"""The brick does nothing else while it searches."""
DEPTH_MAX = 128
COARSE_NS = 10**9
"""By so much the time of a file may be behind the clock."""


@define(eq=False)
class MovedDirectories:
    """One search serves a whole tree that was removed by hand, though each of its handles leads nowhere."""

    brick: Brick
    _seen: set[Gfid] = field(init=False, factory=set)
    """The directories that the last search has found."""
    _began_ns: int = field(init=False, default=0)
    _gone: set[Gfid] = field(init=False, factory=set)
    """The directories that were searched for in vain."""
    _until: float | None = field(init=False, default=None)
    """When the search must end; None: there is none under way."""

    @property
    def follows_a_crash(self) -> bool:
        """A search is under way on a brick that has not ended well. It may find what a crash has left, and no move by
        a person."""
        return self._until is not None and not self.brick.owner.swept

    def search_for(self, gfid: Gfid) -> bool:
        """The handle of this directory leads nowhere. True: the directory was found, and the handle may be mended."""
        brick = self.brick
        if self._until is not None or gfid in self._gone or brick.metadata.apart:  # a sidecar goes by names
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
        """Search below a directory. Its `gfid` is null if a person has made it. `way`: its names from the root."""
        brick = self.brick
        with brick.disk.scandir(fd) as entries:
            names = [os.fsencode(entry.name) for entry in entries if entry.is_dir(follow_symlinks=False)]
        for name in sorted(names):
            if self._until is None or time.monotonic() > self._until or len(way) == DEPTH_MAX:
                return
            if way or name != RESERVED_IN_ROOT:
                with suppress(OSError):  # this user may not look, or another program is changing the directory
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
        """Look up each name. A directory that a person has made on the way gets a gfid: a handle names its parent."""
        brick, parent = self.brick, ROOT_GFID
        for name in way:
            found = brick.find_and_repair(parent, brick.directory(parent), name)
            if found.gfid == NULL_GFID and not brick.adopt(found, parent, _any_gfid()):
                return
            parent = found.gfid


def _any_gfid() -> Gfid:
    import uuid  # here: few programs need it

    return Gfid(uuid.uuid4().bytes)
