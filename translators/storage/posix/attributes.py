"""The attribute fops of storage/posix."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from volgraph.graph import (
    NOW_NS,
    Acknowledged,
    Attributes,
    Call,
    Changed,
    Fd,
    Iatt,
    Loc,
    NewAttributes,
    ReadyReply,
    Space,
    Target,
    fail,
)
from volgraph.graph.last_equal import LAST_EQUAL_KEY
from volgraph.graph.lazy_attrs import define

from .. import permission
from ..ranges import check_attributes
from . import access_checks
from .life import PosixLife
from .objects import Objects
from .places import Found, Where
from .space import SpaceFops
from .xdata import XdataAnswers


@define(eq=False)
class AttributeFops:
    """The fops of `Posix` that read and set attributes."""

    node: PosixLife
    objects: Objects
    xdata: XdataAnswers
    space: SpaceFops

    def stat(self, call: Call, loc: Loc) -> ReadyReply[Attributes]:
        found = self.objects.found(loc)
        iatt = Iatt(found.gfid, found.st, found.hidden)
        return ReadyReply(Attributes(iatt, self.xdata.about(call, iatt, found.where) if call.xdata else None))

    def fstat(self, call: Call, fd: Fd) -> ReadyReply[Attributes]:
        node = self.node
        slot = fd.slots.get(node)
        if slot is None:
            found = self.objects.unopened(fd)
            return ReadyReply(Attributes(found.iatt, self.xdata.about(call, found.iatt, found.where)))
        iatt = Iatt(slot.gfid, node.disk.fstat(slot.fd), slot.hidden)
        return ReadyReply(Attributes(iatt, self.xdata.about(call, iatt, slot.fd) if call.xdata else None))

    def access(self, call: Call, loc: Loc, mask: int) -> ReadyReply[Acknowledged]:
        """Check the caller's credentials against the mode and the ACL. Raises EACCES or EROFS."""
        if not 0 <= mask <= 7:
            raise fail(errno.EINVAL, mask)
        found = self.objects.found(loc)
        if mask & os.W_OK and self.node.brick.read_only:
            raise fail(errno.EROFS, found.gfid.text)
        permission.check_access(call, access_checks.found_object(self.node.brick, found), mask)
        return ReadyReply(Acknowledged())

    def readlink(self, call: Call, loc: Loc, size: int) -> ReadyReply[Target]:
        found = self.objects.found(loc)
        if not found.is_symlink:
            raise fail(errno.EINVAL, found.gfid.text)
        target = self.node.disk.readlink(found.name, dir_fd=found.dir_fd)
        return ReadyReply(Target(target[: max(size, 0)], found.iatt))

    def statfs(self, call: Call, loc: Loc) -> ReadyReply[Space]:
        self.node.brick.find(loc.gfid)
        st = self.node.disk.fstatvfs(self.node.brick.root_fd)
        self.node.brick.reserve.learn(st)
        return ReadyReply(
            Space(
                st.f_bsize,
                st.f_frsize,
                st.f_blocks,
                st.f_bfree,
                st.f_bavail,
                st.f_files,
                st.f_ffree,
                st.f_favail,
                st.f_fsid,
                st.f_flag,
                st.f_namemax,
            )
        )

    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> ReadyReply[Changed]:
        """Set attributes. A ctime and the mode of a symlink cannot be set, and are ignored."""
        check_attributes(new)
        found = self.objects.found(loc)
        if call.uid:
            new = self._allowed(call, access_checks.found_object(self.node.brick, found), new, opened=False)
        if new.size is not None:
            self.space.truncate(call, Loc(found.gfid), new.size)
        with self._stamping(call, found.iatt, found.where, new):
            self._change(found.dir_fd, found.name, found.st, new)
        stays_equal = call.asked(LAST_EQUAL_KEY) is not None and permission.exempt(call)
        if not call.attributes and not stays_equal:
            return ReadyReply(Changed())
        st = self.node.disk.stat(found.name, dir_fd=found.dir_fd, follow_symlinks=False)
        if stays_equal:
            now = self.node.seams.clock.time_ns()
            self.node.brick.last_equal.attributes_changed(found.gfid, found.st, st, now)
        return ReadyReply(Changed(found.iatt, Iatt(found.gfid, st, found.hidden)))

    def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> ReadyReply[Changed]:
        slot = fd.slots.get(self.node)
        if slot is None:
            found: Found | None = self.objects.still_open(fd.gfid)
            return self.setattr(call, Loc(fd.gfid), new) if found is None else self._fsetattr(call, found, new)
        check_attributes(new)
        pre = self.objects.iatt_of(slot)
        if call.uid:
            new = self._allowed(call, access_checks.object_at(self.node.brick, slot.fd), new, opened=True)
        if new.size is not None:
            self.space.ftruncate(call, fd, new.size)
        with self._stamping(call, pre, slot.fd, new):
            self._fchange(slot.fd, pre, new)
        return ReadyReply(Changed(pre, self.objects.iatt_of(slot)) if call.attributes else Changed())

    def _stamping(self, call: Call, iatt: Iatt, at: Where, new: NewAttributes) -> AbstractContextManager[None]:
        """Return a context that stamps the file if its times change.

        Setting only the atime also writes the mtime, because one system call sets both.
        """
        if not iatt.is_file or (new.mtime_ns is None and new.atime_ns is None):
            return nullcontext()
        return self.node.brick.stamps.setting_mtime(call, iatt.gfid, at)

    def _allowed(self, call: Call, object: access_checks.Subject, new: NewAttributes, opened: bool) -> NewAttributes:
        return access_checks.check_attributes(
            self.node.brick, call, object, new, self.node.seams.clock.time_ns(), opened
        )

    def _fsetattr(self, call: Call, found: Found, new: NewAttributes) -> ReadyReply[Changed]:
        check_attributes(new)
        if call.uid:
            new = self._allowed(call, access_checks.found_object(self.node.brick, found), new, opened=True)
        with self._stamping(call, found.iatt, found.where, new):
            self._change(found.dir_fd, found.name, found.st, new)
        st = self.node.disk.stat(found.name, dir_fd=found.dir_fd, follow_symlinks=False)
        return ReadyReply(Changed(found.iatt, Iatt(found.gfid, st, found.hidden)))

    def _change(self, dir_fd: int, name: bytes, st: os.stat_result, new: NewAttributes) -> None:
        """Apply the new attributes. The owner is set before the mode, because chown clears set-user-id."""
        with _no_news(st, new):
            if new.uid is not None or new.gid is not None:
                self.node.disk.chown(name, *_owner(st, new), dir_fd=dir_fd, follow_symlinks=False)
        if new.mode is not None and not mode_bits.S_ISLNK(st.st_mode):
            self.node.brick.chmod(dir_fd, name, new.mode & 0o7777)
        times = self._new_times(st, new)
        if times is not None:
            self.node.disk.utime(name, ns=times, dir_fd=dir_fd, follow_symlinks=False)

    def _fchange(self, descriptor: int, pre: Iatt, new: NewAttributes) -> None:
        st = self.node.disk.fstat(descriptor)
        with _no_news(st, new):
            if new.uid is not None or new.gid is not None:
                self.node.disk.fchown(descriptor, *_owner(st, new))
        if new.mode is not None:
            self.node.disk.fchmod(descriptor, new.mode & 0o7777)
        times = self._new_times(st, new)
        if times is not None:
            self.node.disk.utime(descriptor, ns=times)

    def _new_times(self, st: os.stat_result, new: NewAttributes) -> tuple[int, int] | None:
        if new.atime_ns is None and new.mtime_ns is None:
            return None
        now = self.node.seams.clock.time_ns()
        atime = st.st_atime_ns if new.atime_ns is None else now if new.atime_ns == NOW_NS else new.atime_ns
        mtime = st.st_mtime_ns if new.mtime_ns is None else now if new.mtime_ns == NOW_NS else new.mtime_ns
        return atime, mtime


def _owner(st: os.stat_result, new: NewAttributes) -> tuple[int, int]:
    return st.st_uid if new.uid is None else new.uid, st.st_gid if new.gid is None else new.gid


@contextmanager
def _no_news(st: os.stat_result, new: NewAttributes) -> Iterator[None]:
    """Suppress a `PermissionError` from chown if the owner and group would not change.

    An unprivileged user may not chown another user's object, even to its current owner. The call is still made, because
    on the user's own object it clears set-user-id.
    """
    try:
        yield
    except PermissionError:
        if _owner(st, new) != (st.st_uid, st.st_gid):
            raise
