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

import stat as mode_bits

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
        try:
            if self.node.brick is not self._brick and not self._knows(self.node.brick):
                return None
            found = self._found(self.node.brick, call, loc, path)
        except OSError:
            return None
        return found if found is None or found is NO_OBJECT else self.times.shown(found)

    def _knows(self, brick: Brick) -> bool:
        """The brick was opened anew, perhaps on another disk. False: a lookup has to find its times first."""
        if self.node.works_apart or not self.times.known_of(brick):
            return False
        self._brick, self._root = brick, _place_of(brick, brick.root_fd).rstrip(b"/") + b"/"
        return True

    def _found(self, brick: Brick, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        if call.uid and not access_checks.exempt(brick, call):
            return None  # a lookup checks the caller's rights at each directory on the way
        if not path:
            return Iatt(ROOT_GFID, brick.disk.fstat(brick.root_fd))
        above = path[: -len(loc.name) - 1]
        if above:
            # The kernel names no symlink here, and no place where the directory was once.
            place = _place_of(brick, brick.directory(loc.parent))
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
        if not mode_bits.S_ISDIR(st.st_mode):
            gfid = brick.remembered(st)
            return None if gfid is None else Iatt(gfid, st, 1)
        # An open directory keeps its inode number. So an equal number proves that it is this one.
        if loc.gfid == NULL_GFID or brick.disk.fstat(brick.directory(loc.gfid)).st_ino != st.st_ino:
            return None
        return Iatt(loc.gfid, st)


def _place_of(brick: Brick, fd: int) -> bytes:
    """Where an open directory is now."""
    return brick.disk.readlink(b"/proc/self/fd/%d" % fd)
