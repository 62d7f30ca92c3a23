"""Resolution of a loc or an fd to the object that a fop acts on."""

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
"""The internal call that reopens a file. Permissions were checked at the first open, and the mode may have changed."""


class Reached:
    """A context that provides access to an object's xattrs, and on exit closes any `descriptor` opened for that."""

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
    """Finds and opens the objects of a brick. `open_slots` holds the files and directories that callers have open."""

    node: PosixLife
    open_slots: set[Slot]

    def found(self, loc: Loc) -> Found:
        """Resolve a loc by gfid, or by name if it has no gfid. Raises ESTALE, ENOENT, or EINVAL if it has neither."""
        brick = self.node.brick
        if loc.gfid != NULL_GFID or not loc.name:
            return brick.find(loc.gfid)
        dir_fd = brick.directory(loc.parent)
        check_name(loc.parent, loc.name)
        return brick.find_and_repair(loc.parent, dir_fd, loc.name)

    # --- open files --------------------------------------------------------------------------------------------------

    def keep(self, fd: Fd, slot: Slot) -> None:
        """Register `slot` as this node's state for `fd`."""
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
        """Open a regular file. Other types are never opened.

        Raises EISDIR for a directory, ELOOP for a symlink, ENXIO for any other type, or EACCES.
        """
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
        """Reopen a file or directory after its disk has returned. Raises EBADF if it no longer exists."""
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

    # --- anonymous fds -----------------------------------------------------------------------------------------------

    def unopened(self, fd: Fd) -> Found:
        """Resolve an fd that was never opened here, which may refer to an unlinked open file. May raise ESTALE."""
        return self.still_open(fd.gfid) or self.node.brick.find(fd.gfid)

    def still_open(self, gfid: Gfid) -> Found | None:
        """Return an unlinked file that a caller still has open, or None."""
        brick = self.node.brick
        if gfid not in brick.unlinked:
            return None
        name = unlinked_name(gfid)
        try:
            st = self.node.disk.stat(name, dir_fd=brick.fd, follow_symlinks=False)
        except FileNotFoundError:  # it never had a handle, so only its own fds can reach it
            return None
        return Found(gfid, brick.fd, name, st, 1)

    @contextmanager
    def anonymous(self, call: Call, fd: Fd, flags: int) -> Iterator[OpenFile]:
        """Open the object of an fd that was never opened here, for the duration of one fop."""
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
        """Return the cheapest access to several xattrs of an object.

        That is a descriptor, because each access by path costs more than opening the file. A path is used for a file
        that this user may not read, and for a directory that is not open yet.
        """
        brick, kind = self.node.brick, S_IFMT(found.st.st_mode)
        if kind == S_IFREG and not brick.metadata.apart:
            try:
                descriptor = brick.disk.open(found.name, READ_FILE, dir_fd=found.dir_fd)
            except OSError:
                return Reached(brick.disk, found.where)
            return Reached(brick.disk, descriptor, descriptor)
        known = brick.directories.known(found.gfid) if kind == S_IFDIR else None
        return Reached(brick.disk, known if known is not None and brick.directories.readable(known) else found.where)
