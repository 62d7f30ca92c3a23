"""What a fop acts on: the object of a loc, or of an fd."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from stat import S_IFDIR, S_IFMT, S_IFREG

from volgraph.graph import NULL_GFID, Call, Fd, Gfid, Iatt, Loc, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define

from ..name_rules import check_name
from . import access_checks
from .brick import unlinked_name
from .life import PosixLife
from .open_files import OpenDirectory, OpenFile, Slot
from .owner_access import retry_with_owner_access
from .places import READ_DIRECTORY, READ_FILE, Found, Where

OPEN_AGAIN = Call(pid=-1)
"""Not the caller's: the rights were checked at the first open, and the mode of the file may have changed since."""


class Reached:
    """A way to the attributes of an object. A `descriptor` that was opened for it is closed at the end."""

    __slots__ = ("_descriptor", "_disk", "_where")

    def __init__(self, disk: Disk, where: Where, descriptor: int = -1) -> None:
        self._disk, self._where, self._descriptor = disk, where, descriptor

    def __enter__(self) -> Where:
        return self._where

    def __exit__(self, *error: object) -> None:
        if self._descriptor >= 0:
            self._disk.close(self._descriptor)


@define(eq=False)
class Objects:
    """Finds and opens the objects of a brick. `open_slots`: the files and directories that callers have open."""

    node: PosixLife
    open_slots: set[Slot]

    def found(self, loc: Loc) -> Found:
        """The object of a loc, by gfid, else by name. ESTALE; ENOENT; EINVAL the loc has neither."""
        brick = self.node.brick
        if loc.gfid != NULL_GFID or not loc.name:
            return brick.find(loc.gfid)
        dir_fd = brick.directory(loc.parent)
        check_name(loc.parent, loc.name)
        return brick.find_and_repair(loc.parent, dir_fd, loc.name)

    # --- open files --------------------------------------------------------------------------------------------------

    def keep(self, fd: Fd, slot: Slot) -> None:
        """Make `slot` what `fd` stands for at this node."""
        node = self.node
        fd.slots[node] = slot
        self.open_slots.add(slot)
        if isinstance(slot, OpenFile):
            node.brick.opened(slot.gfid)

    def check_unopened(self, fd: Fd) -> None:
        if self.node in fd.slots:
            raise fail(errno.EINVAL, "this fd is open already")

    def gfid_of(self, fd: Fd) -> Gfid:
        slot: Slot | None = fd.slots.get(self.node)
        return fd.gfid if slot is None else slot.gfid

    def iatt_of(self, slot: Slot) -> Iatt:
        return Iatt(slot.gfid, self.node.disk.fstat(slot.fd), slot.hidden)

    @retry_with_owner_access
    def open_file(self, call: Call, found: Found, flags: int) -> OpenFile:
        """Open a file. EISDIR; ELOOP ENXIO neither a file nor a directory, which is never opened; EACCES."""
        if not found.is_file:
            code = errno.EISDIR if found.is_dir else errno.ELOOP if found.is_symlink else errno.ENXIO
            raise fail(code, found.gfid.text)
        how = flags & ~os.O_SYNC | os.O_NOFOLLOW | os.O_NONBLOCK
        if not flags & os.O_TRUNC:
            return OpenFile(self.node.disk.open(found.name, how, dir_fd=found.dir_fd), found.gfid, flags, found.hidden)
        with self.node.brick.stamps.writing(call, found.gfid, found.where, empties=True):
            descriptor = self.node.disk.open(found.name, how, dir_fd=found.dir_fd)
        if call.uid:
            access_checks.drop_set_id(self.node.brick, call, descriptor)
        return OpenFile(descriptor, found.gfid, flags, found.hidden)

    def open_again(self, slot: Slot) -> int:
        """Open a file or directory whose disk was away. EBADF: it is no longer there."""
        brick = self.node.brick
        if isinstance(slot, OpenDirectory) and slot.index is not None:
            descriptor = self.node.disk.dup(brick.fd)
        else:
            try:
                found = self.still_open(slot.gfid) or brick.find(slot.gfid)
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.ESTALE):
                    raise fail(errno.EBADF, slot.gfid.text) from error
                raise
            if isinstance(slot, OpenDirectory):
                descriptor = self.node.disk.open(found.name, READ_DIRECTORY, dir_fd=found.dir_fd)
            else:
                descriptor = self.open_file(OPEN_AGAIN, found, slot.flags & ~os.O_TRUNC).fd
                brick.opened(slot.gfid)
        self.open_slots.add(slot)
        return descriptor

    # --- fds that were never opened here -----------------------------------------------------------------------------

    def unopened(self, fd: Fd) -> Found:
        """The object of an fd that was never opened here: also a file without a name that a caller has open. ESTALE."""
        return self.still_open(fd.gfid) or self.node.brick.find(fd.gfid)

    def still_open(self, gfid: Gfid) -> Found | None:
        """A file without a name that a caller still has open."""
        brick = self.node.brick
        if gfid not in brick.unlinked:
            return None
        name = unlinked_name(gfid)
        try:
            st = self.node.disk.stat(name, dir_fd=brick.fd, follow_symlinks=False)
        except FileNotFoundError:  # it never had a handle, so only its own fds reach it
            return None
        return Found(gfid, brick.fd, name, st, 1)

    @contextmanager
    def anonymous(self, call: Call, fd: Fd, flags: int) -> Iterator[OpenFile]:
        """Open the object by its gfid for one fop, for an fd that was never opened here."""
        found = self.unopened(fd)
        disk = self.node.disk
        if call.uid:
            access_checks.check_anonymous(self.node.brick, call, found, flags)
        if found.is_dir and not flags & (os.O_WRONLY | os.O_RDWR):
            slot = OpenFile(disk.open(found.name, READ_DIRECTORY, dir_fd=found.dir_fd), fd.gfid, flags)
        else:
            slot = self.open_file(call, found, flags)
        try:
            yield slot
        finally:
            self.node.disk.close(slot.fd)

    # --- attributes --------------------------------------------------------------------------------------------------

    def reached(self, found: Found) -> Reached:
        """The cheapest way to several attributes of an object: an open descriptor, because each access by a path costs
        more than the open of a file. A file that this user may not read is reached by its path, and so is a directory
        that is not open yet."""
        brick, kind = self.node.brick, S_IFMT(found.st.st_mode)
        if kind == S_IFREG and not brick.metadata.apart:
            try:
                descriptor = brick.disk.open(found.name, READ_FILE, dir_fd=found.dir_fd)
            except OSError:
                return Reached(brick.disk, found.where)
            return Reached(brick.disk, descriptor, descriptor)
        known = brick.directories.known(found.gfid) if kind == S_IFDIR else None
        return Reached(brick.disk, known if known is not None and brick.directories.readable(known) else found.where)
