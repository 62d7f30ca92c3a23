"""storage/posix: what stands at a path, told at once, by two system calls at any depth.

Other programs may change the directory of a brick at any time. So nothing is taken from memory without a look at the
disk. The kernel is asked:

- where the open parent directory is now: it may have been moved, replaced or removed;
- what stands at the path, from the root of the brick down: so it also checks the rights of the brick's user.

The gfid of a file is the one that a lookup has learnt for its inode. A directory is the one that was remembered at the
path, if it has the same inode.

No extended attribute is read, and nothing is repaired. Whatever does not fit is left to a lookup.
"""

from __future__ import annotations

from functools import lru_cache

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Iatt, Loc
from volgraph.graph.lazy_attrs import define
from volgraph.graph.translator import NO_OBJECT

from ..name_rules import RESERVED_IN_ROOT
from . import access_checks
from .brick import Brick
from .client_times import ClientTimes
from .life import PosixLife


@define(eq=False)
class Glancing:
    """See `Translator.glance`."""

    node: PosixLife
    times: ClientTimes
    _brick: Brick | None = attrs.field(init=False, default=None)
    """The brick that `_root` is about."""
    _root: bytes = attrs.field(init=False, default=b"")
    """Where the kernel says that the root of the brick is, with a slash behind it."""

    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        """On a worker thread system calls may hang, so none is made here."""
        brick = self.node.brick
        try:
            if brick is not self._brick and not self._knows(brick):
                return None
            if call.uid and not access_checks.exempt(brick, call):
                return None  # a lookup checks the caller's rights at each directory on the way
            if not path:
                return self.times.shown(Iatt(ROOT_GFID, brick.disk.fstat(brick.root_fd)))
            above = path[: -len(loc.name) - 1]
            if above:
                # The kernel names no symlink here, and no place where the directory was once.
                place = brick.disk.readlink(_link_to(brick.directory(loc.parent)))
                if place != self._root + above:
                    if not place.startswith(self._root):
                        brick.when_astray()
                    return None
            elif loc.name == RESERVED_IN_ROOT or loc.parent != ROOT_GFID:
                return None
            try:
                st = brick.disk.stat(path, dir_fd=brick.root_fd, follow_symlinks=False)
            except FileNotFoundError:
                return NO_OBJECT
            if st.st_dev != brick.device:
                return None
            gfid = brick.remembered(st)
            if gfid is not None:
                return self.times.shown(Iatt(gfid, st, 1))
            # An open directory keeps its inode number. So an equal number proves that it is this one.
            if loc.gfid == NULL_GFID or brick.disk.fstat(brick.directory(loc.gfid)).st_ino != st.st_ino:
                return None
            return self.times.shown(Iatt(loc.gfid, st))
        except OSError:
            return None

    def _knows(self, brick: Brick) -> bool:
        """The brick was opened anew, perhaps on another disk. False: a lookup has to find its times first."""
        if self.node.works_apart or not self.times.known_of(brick):
            return False
        self._brick, self._root = brick, brick.disk.readlink(_link_to(brick.root_fd)).rstrip(b"/") + b"/"
        return True


@lru_cache(maxsize=1024)
def _link_to(fd: int) -> bytes:
    """The symlink by which the kernel tells where an open directory is now."""
    return b"/proc/self/fd/%d" % fd
