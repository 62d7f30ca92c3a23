"""Handles lead from a gfid to its object, laid out as in GlusterFS below `.glusterfs`.

The handle of gfid `abcd...` is `ab/cd/<gfid as text>`. For a directory it is a symlink to the parent's handle and the
directory's name; for any other object it is a hard link.
"""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections import OrderedDict, deque
from contextlib import suppress
from functools import lru_cache

from volgraph.graph import ROOT_GFID, Gfid, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field

from ..name_rules import check_name
from .places import READ_DIRECTORY, Place
from .watched_paths import WatchedPaths

NEW = b"volgraph.new"
"""The folder of objects that are being made. The next start removes leftovers of a crash."""
STAGED = b".handle"
"""Suffix of a staged handle in `NEW`."""

DIRECTORIES_MAX = 256
"""How many directories are kept open."""
GIVEN_UP_MAX = 16
"""How many directories stay open after they were given up. One fop gives up fewer."""
NAMES_MAX = 8192
"""How many names of handles are cached."""
DEPTH_MAX = 4096
"""How many levels are followed from a directory's handle up to the root."""


@lru_cache(maxsize=NAMES_MAX)
def handle_name(gfid: Gfid) -> bytes:
    """The path below `.glusterfs`. It consists of hexadecimal digits, dashes and slashes, whatever gfid a peer sent."""
    h = gfid.hex()
    return f"{h[:2]}/{h[2:4]}/{h[:8]}-{h[8:12]}-{h[12:16]}-{h[16:20]}-{h[20:]}".encode()


def _target(place: Place) -> bytes:
    parent, name = place
    return b"../../" + handle_name(parent) + b"/" + name


@define(eq=False)
class Handles:
    """The handles of one brick; `fd` is its `.glusterfs` directory."""

    disk: Disk
    fd: int
    _prepared: bytearray = field(factory=lambda: bytearray(1 << 16), init=False)
    """1 for each folder of handles that exists or existed, indexed by the first two bytes of its gfids."""
    _before_repair: dict[bytes, int] = field(factory=dict, init=False)
    """By these two bytes, the ctime of a folder."""

    def stat(self, gfid: Gfid) -> os.stat_result | None:
        """Attributes of the handle itself: of the object, unless that is a directory. None if there is no handle."""
        try:
            return self.disk.stat(handle_name(gfid), dir_fd=self.fd, follow_symlinks=False)
        except FileNotFoundError:
            return None

    def folder_time_ns(self, gfid: Gfid) -> int:
        """The ctime of the folder of a handle, from before this program has repaired one in it. ENODATA: there is
        none."""
        if gfid[:2] in self._before_repair:
            return self._before_repair[gfid[:2]]
        try:
            return self.disk.stat(handle_name(gfid)[:5], dir_fd=self.fd, follow_symlinks=False).st_ctime_ns
        except FileNotFoundError:
            raise fail(errno.ENODATA, gfid.text) from None

    def about_to_repair(self, gfid: Gfid) -> None:
        """A person has changed the disk itself. The time of the folder tells which files on a restored one were
        edited, too, and the repair would hide that."""
        with suppress(OSError):
            self._before_repair[gfid[:2]] = self.folder_time_ns(gfid)

    def place(self, gfid: Gfid) -> Place | None:
        """The parent and name that the handle of a directory says. None if there is no such handle."""
        return self.place_in(handle_name(gfid))

    def path(self, gfid: Gfid) -> bytes | None:
        """Where a directory is, from the root of the brick. None for anything else."""
        names: list[bytes] = []
        while gfid != ROOT_GFID:
            place = self.place(gfid)
            if place is None or len(names) == DEPTH_MAX:
                return None
            gfid, name = place
            names.append(name)
        return b"/" + b"/".join(reversed(names))

    def place_in(self, path: bytes) -> Place | None:
        """As `place`, for a handle at this path, which may be staged."""
        try:
            target = self.disk.readlink(path, dir_fd=self.fd)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EINVAL):
                raise
            return None
        above, _, name = target.rpartition(b"/")
        try:
            parent = Gfid.from_text(above[-36:].decode())
            check_name(parent, name)
        except (ValueError, OSError):
            return None
        place = (parent, name)
        return place if _target(place) == target else None

    def prepare(self, gfid: Gfid) -> bytes:
        """Make the folders of a handle if they are missing, and return the handle's name.

        GlusterFS makes all 256 outer folders when a brick starts, and accepts that some are missing.
        """
        name = handle_name(gfid)
        with suppress(FileExistsError):
            try:
                self.disk.mkdir(name[:5], 0o700, dir_fd=self.fd)
            except FileNotFoundError:
                self.disk.mkdir(name[:2], 0o700, dir_fd=self.fd)
                self.disk.mkdir(name[:5], 0o700, dir_fd=self.fd)
        self._prepared[gfid[0] << 8 | gfid[1]] = 1
        return name

    def prepare_once(self, gfid: Gfid) -> bytes:
        """As `prepare`, but trusts folders that existed before. They may have been removed since."""
        return handle_name(gfid) if self._prepared[gfid[0] << 8 | gfid[1]] else self.prepare(gfid)

    def link(self, gfid: Gfid, dir_fd: int, name: bytes) -> None:
        """Make the handle of an object that has a name. EEXIST; EPERM and others where hard links are refused."""
        handle = handle_name(gfid)
        try:
            self.disk.link(name, handle, src_dir_fd=dir_fd, dst_dir_fd=self.fd, follow_symlinks=False)
        except FileNotFoundError:
            self.prepare(gfid)
            self.disk.link(name, handle, src_dir_fd=dir_fd, dst_dir_fd=self.fd, follow_symlinks=False)

    def stage(self, gfid: Gfid, place: Place) -> bytes:
        """Make a directory's new handle in `NEW`. `commit` then replaces the old one in a single step, so that there
        always is one."""
        self.prepare(gfid)
        staged = NEW + b"/" + gfid.text.encode() + STAGED
        with suppress(FileNotFoundError):
            self.disk.unlink(staged, dir_fd=self.fd)
        self.disk.symlink(_target(place), staged, dir_fd=self.fd)
        return staged

    def commit(self, gfid: Gfid, staged: bytes) -> None:
        self.disk.rename(staged, handle_name(gfid), src_dir_fd=self.fd, dst_dir_fd=self.fd)

    def point(self, gfid: Gfid, place: Place) -> None:
        """Make the handle of a directory, or change where it leads."""
        name = self.prepare(gfid)
        try:
            self.disk.symlink(_target(place), name, dir_fd=self.fd)
        except FileExistsError:
            self.commit(gfid, self.stage(gfid, place))

    def remove(self, gfid: Gfid) -> None:
        try:
            self.disk.unlink(handle_name(gfid), dir_fd=self.fd)
        except FileNotFoundError:
            return


@define(eq=False)
class Directories:
    """Caches open directories by gfid. Beyond `DIRECTORIES_MAX` the least recently used one is closed; the root stays
    open.

    A directory that this user may not read is opened with O_PATH, which is enough to reach the names in it.
    """

    disk: Disk
    root_fd: int
    _open: OrderedDict[Gfid, int] = field(factory=OrderedDict, init=False)
    _places: dict[Gfid, Place] = field(factory=dict, init=False)
    _standing: dict[Place, tuple[int, Gfid]] = field(factory=dict, init=False)
    """The inode number and gfid of each open directory whose handle is known to lead to this place."""
    _unreadable: set[int] = field(factory=set, init=False)
    paths: dict[Gfid, bytes] = field(factory=dict, init=False)
    """Where the kernel had each open directory when its handle was last found to lead there."""
    _given_up: deque[int] = field(factory=deque, init=False)
    watched: WatchedPaths = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.watched = WatchedPaths(self.disk, self.root_fd)

    def readable(self, fd: int) -> bool:
        """Whether extended attributes can be read through the descriptor; through a path they cost several times as
        much."""
        return fd not in self._unreadable

    def known(self, gfid: Gfid) -> int | None:
        """The descriptor of a directory if it is open. It stays valid until the next but one directory is added."""
        fd = self._open.get(gfid)
        if fd is not None:
            self._open.move_to_end(gfid)
            return fd
        return self.root_fd if gfid == ROOT_GFID else None

    def add(self, gfid: Gfid, fd: int) -> None:
        self.drop(gfid)
        self._open[gfid] = fd
        if len(self._open) > DIRECTORIES_MAX:
            self.drop(next(iter(self._open)))

    def drop(self, gfid: Gfid) -> None:
        self.moves(gfid)
        fd = self._open.pop(gfid, None)
        if fd is not None:
            self.watched.forget(gfid)
            self.disk.close(fd)

    def give_up(self, gfid: Gfid) -> None:
        """The open directory is not the one of this gfid any more: a person has taken it away. It is closed later, as
        the present fop may hold its descriptor."""
        self.moves(gfid)
        self.watched.forget(gfid)
        self._given_up.append(self._open.pop(gfid))
        if len(self._given_up) > GIVEN_UP_MAX:
            self.disk.close(self._given_up.popleft())

    def stands(self, gfid: Gfid, place: Place, st: os.stat_result) -> None:
        """The handle of a directory leads to this place, and the directory is there. Remembered while it is open: for
        so long no other directory gets its inode number."""
        if gfid in self._open:
            self.moves(gfid)
            self._places[gfid], self._standing[place] = place, (st.st_ino, gfid)

    def standing(self, place: Place, st: os.stat_result) -> Gfid | None:
        """The gfid of the directory that was found at this place, if it is remembered."""
        ino, gfid = self._standing.get(place, (None, None))
        return gfid if ino == st.st_ino else None

    def moves(self, gfid: Gfid) -> None:
        """The handle of a directory is about to lead to another place."""
        self.paths.pop(gfid, None)
        place = self._places.pop(gfid, None)
        if place is not None:
            self._standing.pop(place, None)

    def close(self) -> None:
        self.watched.close()
        while self._open:
            self.disk.close(self._open.popitem()[1])
        while self._given_up:
            self.disk.close(self._given_up.pop())

    def enter(self, handles: Handles, gfid: Gfid) -> int:
        """Open a directory by its handle, name by name from the nearest open directory above it. ESTALE.

        The caller closes the descriptor, or adds it to this cache. The links are read here because the kernel gives up
        after 40 of them. Each name is opened without following it.
        """
        names: list[bytes] = []
        above = gfid
        while (start := self.known(above)) is None:
            place = handles.place(above)
            if place is None or len(names) == DEPTH_MAX:
                raise fail(errno.ESTALE, gfid.text)
            above, name = place
            names.append(name)
        fd = start
        try:
            for name in reversed(names):
                below = self._open_below(fd, name)
                if fd != start:
                    self.disk.close(fd)
                fd = below
        except OSError as error:
            if fd != start:
                self.disk.close(fd)
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                raise fail(errno.ESTALE, gfid.text) from error
            raise
        return fd

    def _open_below(self, above: int, name: bytes) -> int:
        try:
            fd = self.disk.open(name, READ_DIRECTORY, dir_fd=above)
        except PermissionError:
            fd = self.disk.open(name, READ_DIRECTORY | os.O_PATH, dir_fd=above)
            self._unreadable.add(fd)
        else:
            self._unreadable.discard(fd)
        return fd


def is_symlink_alone(st: os.stat_result) -> bool:
    """Whether this can be the handle of a directory: a symlink with a single name."""
    return mode_bits.S_ISLNK(st.st_mode) and st.st_nlink == 1
