"""Fast path resolution for storage/posix: two system calls at any depth.

Other processes may change a brick directory at any time, so cached state is always verified. The kernel is asked:

- for the current path of the open parent directory, which may have been moved, replaced or removed. For a frequently
  used directory it is enough to ask whether anything has moved (see `WatchedPaths`).
- for a stat of the path relative to the brick root, which also checks the permissions of the brick's user. Root needs
  no such check, and stats the name directly in a watched directory.

A file's gfid is the one that an earlier lookup cached for its inode. A directory is the one that the caller expects at
the path if their inodes match.

`glance` reads no xattrs and repairs nothing; any mismatch is left to a full lookup. `glances` also reads the changelog
counters, because other clients set them, and looks up whatever is not cached.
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
    """The implementation of `Translator.glance` and `Translator.glances`."""

    node: PosixLife
    times: ClientTimes
    _brick: Brick | None = field(init=False, default=None)
    """The brick to which `_root` belongs."""
    _root: bytes = field(init=False, default=b"")
    """The path of the brick root as the kernel reports it, with a trailing slash."""

    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        """See `Translator.glance`. Always returns None in worker mode, where system calls may hang."""
        brick = self.node.brick
        try:
            if brick is not self._brick and not self._knows(brick):
                return None
            if call.uid and not access_checks.exempt(brick, call):
                return None  # a lookup checks the caller's permissions on each ancestor
            if not path:
                return self.times.shown(Iatt(ROOT_GFID, brick.disk.fstat(brick.root_fd)))
            above = path[: -len(loc.name) - 1]
            start = brick.root_fd
            if not above:
                if loc.name == RESERVED_IN_ROOT or loc.parent != ROOT_GFID:
                    return None
            elif brick.privileged and (fd := brick.directories.watched.fd_at(loc.parent, above)) is not None:
                start, path = fd, loc.name  # root may search any ancestor, and a removed directory has no entries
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
            # The inode number of an open directory cannot be reused, so an equal number proves identity.
            if loc.gfid == NULL_GFID or brick.disk.fstat(brick.directory(loc.gfid)).st_ino != st.st_ino:
                return None
            return self.times.shown(Iatt(loc.gfid, st))
        except OSError:
            return None

    def glances(self, call: Call, paths: Paths) -> ReadyReply[Seen]:
        """See `Translator.glances`. The path of each parent directory is verified only once."""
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
        """Return the attributes of the file at `path` if its gfid is cached and none of `marks` is set on it.

        Return `NO_OBJECT` if the name does not exist, and None if a lookup is needed.
        """
        try:
            st = brick.disk.stat(path, dir_fd=brick.root_fd, follow_symlinks=False)
        except FileNotFoundError:
            return NO_OBJECT if b"/" in path else None  # in the root, a lookup must check whether the brick is gone
        gfid = brick.remembered(st) if st.st_dev == brick.device else None
        if gfid is None or (marks and any_mark(brick.metadata.some(gfid, self._root + path, marks).values())):
            return None
        return self.times.shown(Iatt(gfid, st, 1))

    def _stands_at(self, brick: Brick, directory: Gfid, path: bytes) -> bool:
        """Return whether the directory is currently at `path`. The kernel's path is never stale and has no symlinks."""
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
        """Cache the root path of a newly opened brick, which may be on another disk.

        Return False in worker mode, or if a lookup must first determine whether the brick stores client timestamps.
        """
        if self.node.works_apart or not self.times.known_of(brick):
            return False
        self._brick, self._root = brick, brick.disk.readlink(link_to(brick.root_fd)).rstrip(b"/") + b"/"
        return True


@lru_cache(maxsize=64)
def _are_marks(keys: frozenset[str]) -> bool:
    """Return whether all keys are literal afr xattr names. Any other key needs the checks of a lookup."""
    return all(key.startswith(AFR_PREFIX) and key.isprintable() and not is_pattern(key) for key in keys)
