"""storage/posix: what stands at a path, told at once, by two system calls at any depth.

Other programs may change the directory of a brick at any time. So nothing is taken from memory without a look at the
disk. The kernel is asked:

- where the open parent directory is now: it may have been moved, replaced or removed. Of a directory that is used
  often it is only asked whether anything has moved since (see `watched_paths`);
- what stands at the path, from the root of the brick down: so it also checks the rights of the brick's user.
  Root needs no such check, and looks into a watched directory directly.

The gfid of a file is the one that a lookup has learnt for its inode. A directory is the one that was remembered at the
path, if it has the same inode.

A `glance` reads no extended attribute, and repairs nothing. Whatever does not fit is left to a lookup. `glances` also
reads the marks, as other clients set them, and looks up what it does not remember.
"""

from __future__ import annotations

from functools import lru_cache

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Iatt, Loc, ReadyReply
from volgraph.graph.glances import NO_OBJECT, Paths, Seen, any_mark, by_lookup, by_lookups
from volgraph.graph.lazy_attrs import define, field

from ..heal_index import AFR_PREFIX
from ..leaf import is_pattern
from ..name_rules import RESERVED_IN_ROOT
from . import access_checks
from .brick import Brick
from .client_times import ClientTimes
from .life import PosixLife
from .places import link_to


@define(eq=False)
class Glancing:
    """See `Translator.glance`."""

    node: PosixLife
    times: ClientTimes
    _brick: Brick | None = field(init=False, default=None)
    """The brick that `_root` is about."""
    _root: bytes = field(init=False, default=b"")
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
            start = brick.root_fd
            if not above:
                if loc.name == RESERVED_IN_ROOT or loc.parent != ROOT_GFID:
                    return None
            elif brick.privileged and (fd := brick.directories.watched.fd_at(loc.parent, above)) is not None:
                start, path = fd, loc.name  # root needs no rights on the way, and a removed directory has no names
            elif not self._stands_at(brick, loc.parent, above):
                return None
            try:
                st = brick.disk.stat(path, dir_fd=start, follow_symlinks=False)
            except FileNotFoundError:
                is_there = start == brick.root_fd or brick.disk.fstat(start).st_nlink
                return NO_OBJECT if is_there or self._stands_at(brick, loc.parent, above) else None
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

    def glances(self, call: Call, paths: Paths) -> ReadyReply[Seen]:
        """See `Translator.glances`. The place of each directory is checked once."""
        brick, marks = self.node.brick, frozenset(call.xdata or ())
        if self.node.works_apart:
            return ReadyReply([None] * len(paths))
        is_plain = _are_marks(marks) and (not call.uid or access_checks.exempt(brick, call))
        if not is_plain or (brick is not self._brick and not self._knows(brick)):
            return by_lookups(self.node.lookup, call, paths)
        seen: list[Iatt | None] = []
        checked = {(ROOT_GFID, b"")}
        for parent, path in paths:
            above, _, name = path.rpartition(b"/")
            try:
                if (parent, above) not in checked and not (above and self._stands_at(brick, parent, above)):
                    seen.append(None)
                    continue
                checked.add((parent, above))
                seen.append(self._known_file(brick, path, marks) or by_lookup(self.node.lookup, call, parent, name))
            except OSError:
                seen.append(None)
        return ReadyReply(seen)

    def _known_file(self, brick: Brick, path: bytes, marks: frozenset[str]) -> Iatt | None:
        """The file at a path, if its gfid is remembered and it bears none of these marks; or `NO_OBJECT`."""
        try:
            st = brick.disk.stat(path, dir_fd=brick.root_fd, follow_symlinks=False)
        except FileNotFoundError:
            return NO_OBJECT if b"/" in path else None  # in the root, a lookup finds out whether the brick is gone
        gfid = brick.remembered(st) if st.st_dev == brick.device else None
        if gfid is None or (marks and any_mark(brick.metadata.some(gfid, self._root + path, marks).values())):
            return None
        return self.times.shown(Iatt(gfid, st, 1))

    def _stands_at(self, brick: Brick, directory: Gfid, path: bytes) -> bool:
        """Is the directory at this path now? The kernel names no symlink, and no place where it was once."""
        fd, watched = brick.directory(directory), brick.directories.watched
        if watched.fd_at(directory, path) is not None and brick.disk.fstat(fd).st_nlink:
            return True
        place = brick.disk.readlink(link_to(fd))
        if place != self._root + path:
            if not place.startswith(self._root):
                brick.when_astray()
            return False
        watched.seen_at(directory, fd, self._root, path)
        return True

    def _knows(self, brick: Brick) -> bool:
        """The brick was opened anew, perhaps on another disk. False: a lookup has to find its times first."""
        if self.node.works_apart or not self.times.known_of(brick):
            return False
        self._brick, self._root = brick, brick.disk.readlink(link_to(brick.root_fd)).rstrip(b"/") + b"/"
        return True


@lru_cache(maxsize=64)
def _are_marks(keys: frozenset[str]) -> bool:
    """Other keys need the checks of a lookup."""
    return all(key.startswith(AFR_PREFIX) and key.isprintable() and not is_pattern(key) for key in keys)
