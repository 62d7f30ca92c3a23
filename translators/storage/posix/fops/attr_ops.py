"""The fops of storage/posix that read and set attributes, or change a file's size or allocation."""

import errno
import os
import stat as mode_bits
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from attrs import define

from volgraph.graph import (
    NOW_NS,
    NULL_GFID,
    Acknowledged,
    Attributes,
    Call,
    Changed,
    Copied,
    Fd,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    ReadyReply,
    ReplyFuture,
    Space,
    Target,
    fail,
)
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.syscalls import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, Disk
from volgraph.graph.xdata import BASELINE_KEY
from volgraph.translators.storage import permissions
from volgraph.translators.storage.base import OFFSET_MAX, check_attributes, check_offset
from volgraph.translators.storage.permissions import WRITE

from ..disk import access_checks
from ..disk.brick import Brick
from ..disk.paths import Found, Where
from ..fds import O_SYNC, WRITING, OpenDirectory, OpenFile
from ..lifecycle import PosixLifecycle
from .context import INLINE_MAX, ObjectResolver, XdataReplies

log = get_logger("posix")

# --- size and allocation ----------------------------------------------------------------------------------------------

type Span = tuple[int, int]
"""The start and the end of the range that a fop changes."""


@define(eq=False)
class SpaceFops:
    """The fops of `Posix` that truncate, allocate, deallocate and copy ranges."""

    node: PosixLifecycle
    objects: ObjectResolver

    def truncate(self, call: Call, loc: Loc, size: int, inline: bool = False) -> Awaitable[Changed]:
        if not call.uid:
            gfid = loc.gfid if loc.gfid != NULL_GFID else self.objects.found(loc).gfid
            return self.ftruncate(call, Fd(gfid), size, inline)
        found = self.objects.found(loc)
        if not found.is_dir:
            access_checks.check_access(self.node.brick, call, found, WRITE)
        return self.ftruncate(call, Fd(found.gfid), size, inline)

    def ftruncate(self, call: Call, fd: Fd, size: int, inline: bool = False) -> Awaitable[Changed]:
        """With `inline`, the change is complete on return even if a large file has to be rescued first."""
        check_offset(size)
        node = self.node
        if not (size or node.brick.rescue.is_idle) and (found := self._to_rescue(call, fd)):
            if not inline:
                return self.objects.rescue_then(found, self.ftruncate, call, fd, size)
            self.objects.rescue(found)
        with self._writable(call, fd) as slot, node.brick.stamps.writing(call, slot.gfid, slot.fd, empties=not size):
            with node.brick.watches.changing(slot.gfid, slot.fd, size):
                changed = _changed(slot.fd, node.brick, slot, call.attributes, node.disk.ftruncate, size)
            if not size and node.brick.failed_syncs.files:
                node.brick.failed_syncs.discard(slot.gfid)
            return ReadyReply(changed)

    def _to_rescue(self, call: Call, fd: Fd) -> Found | None:
        """Return the file if it must be rescued before it is emptied."""
        brick, gfid = self.node.brick, self.objects.gfid_of(fd)
        if not brick.rescue.protects(call, gfid) or not brick.has(gfid):
            return None
        with self._writable(call, fd):
            found = brick.find(gfid)
        return found if self.objects.needs_rescue(call, found) else None

    def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Awaitable[Changed]:
        """Preallocate a range. Raises EOPNOTSUPP for flags other than `KEEP_SIZE`, or without file system support."""
        if flags & ~KEEP_SIZE:
            raise fail(errno.EOPNOTSUPP, f"fallocate flags {flags}")
        self.node.brick.reserve.check(call)
        return self._in_range(call, fd, offset, length, self.node.disk.fallocate, flags, offset, length)

    def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        """Punch a hole. Raises EOPNOTSUPP if the file system does not support holes."""
        mode = PUNCH_HOLE | KEEP_SIZE
        return self._in_range(call, fd, offset, length, self.node.disk.fallocate, mode, offset, length)

    def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        self.node.brick.reserve.check(call)
        return self._in_range(call, fd, offset, length, _zero, self.node.disk, offset, length)

    def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Awaitable[Copied]:
        """Copy a range. Like copy_file_range(2), this may copy less than requested, and nothing at end of file.

        Raises EINVAL if the ranges overlap, EBADF if the target is open for appending, and EOPNOTSUPP if the file
        system cannot copy.
        """
        if flags or min(offset_in, offset_out, length) < 0:
            raise fail(errno.EINVAL, f"{length} bytes from {offset_in} to {offset_out}, flags {flags}")
        if max(offset_in, offset_out) + length > OFFSET_MAX:
            raise fail(errno.EFBIG, offset_out)
        self.node.brick.reserve.check(call)
        span = offset_out, offset_out + length
        with self._readable(call, fd_in) as source, self._writable(call, fd_out) as target:
            args = (self.node.brick, target, call.attributes, offset_in, offset_out, length)
            if length <= INLINE_MAX and not target.flags & O_SYNC:
                return self._inline(call, target, span, _copied, source.fd, *args)
            return self._on_thread(call, target, span, _copied, *args, others=(source,))

    def _in_range(
        self, call: Call, fd: Fd, offset: int, length: int, change: Callable[..., object], *args: object
    ) -> Awaitable[Changed]:
        """Run `change(descriptor, ...)`, on a thread if it may be slow. Raises EINVAL or EFBIG for a bad range."""
        if offset < 0 or length <= 0:
            raise fail(errno.EINVAL, f"{length} bytes at {offset}")
        if offset + length > OFFSET_MAX:
            raise fail(errno.EFBIG, offset)
        span = offset, offset + length
        with self._writable(call, fd) as slot:
            if slot.flags & O_SYNC:
                change, args = _change_and_sync, (self.node.brick, slot.gfid, change, *args)
            elif length <= INLINE_MAX:
                return self._inline(call, slot, span, _changed, self.node.brick, slot, call.attributes, change, *args)
            return self._on_thread(call, slot, span, _changed, self.node.brick, slot, call.attributes, change, *args)

    def _inline[R](
        self, call: Call, slot: OpenFile, span: Span, change: Callable[..., R], *args: object
    ) -> ReadyReply[R]:
        """Run `change(descriptor, ...)` and stamp the file."""
        brick = self.node.brick
        with brick.stamps.writing(call, slot.gfid, slot.fd), brick.watches.changing(slot.gfid, slot.fd, *span):
            return ReadyReply(change(slot.fd, *args))

    def _on_thread[R](
        self,
        call: Call,
        slot: OpenFile,
        span: Span,
        change: Callable[..., R],
        *args: object,
        others: Sequence[OpenFile] = (),
    ) -> Awaitable[R]:
        """Run `change(descriptor, ...)` on a thread, and stamp the file before the caller gets the reply."""
        node, disk = self.node, self.node.disk
        if node.uses_worker:
            return self._inline(call, slot, span, change, *(other.fd for other in others), *args)
        descriptor = disk.dup(slot.fd)  # the slot may be closed before the change ends
        stamp = node.brick.stamps.writing_in_background(call, slot.gfid, descriptor)
        record = node.brick.watches.begin_change(slot.gfid, descriptor, *span)

        def finish() -> None:
            record()
            stamp()
            with best_effort(log):
                disk.close(descriptor)

        answer: Awaitable[R] | None = None
        try:
            answer = node.in_background([slot, *others], change, *args)
            return answer
        finally:
            if isinstance(answer, ReplyFuture):
                answer.when_settled(finish)
                node.running_changes.track(answer, (call, *(Fd(each.gfid) for each in (slot, *others))))
            else:
                finish()

    @contextmanager
    def _writable(self, call: Call, fd: Fd) -> Iterator[OpenFile]:
        """Yield the fd's open file for writing. Raises EISDIR, or EBADF if it was opened read-only."""
        slot = fd.slots.get(self.node)
        if slot is None:
            with self.objects.anonymous(call, fd, os.O_WRONLY | fd.flags & O_SYNC) as slot:
                if call.uid:
                    access_checks.drop_set_id(self.node.brick, call, slot.fd)
                yield slot
            return
        if isinstance(slot, OpenDirectory):
            raise fail(errno.EISDIR, slot.gfid.text)
        if not slot.flags & WRITING:
            raise fail(errno.EBADF, slot.gfid.text)
        if call.uid:
            access_checks.drop_set_id(self.node.brick, call, slot.fd)
        yield slot

    @contextmanager
    def _readable(self, call: Call, fd: Fd) -> Iterator[OpenFile]:
        slot = fd.slots.get(self.node)
        if slot is None:
            with self.objects.anonymous(call, fd, os.O_RDONLY) as slot:
                yield slot
            return
        yield slot


def _changed(
    descriptor: int, brick: Brick, slot: OpenFile, attributes: bool, change: Callable[..., object], *args: object
) -> Changed:
    pre = access_checks.original_stat(brick, descriptor) if attributes else None
    change(descriptor, *args)
    if pre is None:
        return Changed()
    gfid, hidden = slot.gfid, slot.hidden
    return Changed(Iatt(gfid, pre, hidden), Iatt(gfid, access_checks.original_stat(brick, descriptor), hidden))


def _change_and_sync(descriptor: int, brick: Brick, gfid: Gfid, change: Callable[..., object], *args: object) -> None:
    """Apply a change to a file that was opened with O_SYNC, and sync it."""
    change(descriptor, *args)
    brick.sync_file(descriptor, gfid)


def _zero(descriptor: int, disk: Disk, offset: int, length: int) -> None:
    """Zero a range. If the file system cannot do that in one call, punch a hole and reallocate it.

    Writing zeros would be wrong, because an O_APPEND descriptor would put them at the end of the file.
    """
    try:
        disk.fallocate(descriptor, ZERO_RANGE, offset, length)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        disk.fallocate(descriptor, PUNCH_HOLE | KEEP_SIZE, offset, length)
        disk.fallocate(descriptor, 0, offset, length)


def _copied(
    descriptor: int, source: int, brick: Brick, slot: OpenFile, attributes: bool, start: int, goal: int, length: int
) -> Copied:
    disk = brick.disk
    pre = access_checks.original_stat(brick, descriptor) if attributes else None
    try:
        count = disk.copy_file_range(source, descriptor, length, start, goal)
    except OSError as error:
        raise fail(errno.EOPNOTSUPP, "copy_file_range") if error.errno == errno.ENOSYS else error from error
    if slot.flags & O_SYNC:
        brick.sync_file(descriptor, slot.gfid)
    if pre is None:
        return Copied(count)
    gfid, hidden = slot.gfid, slot.hidden
    post = Iatt(gfid, access_checks.original_stat(brick, descriptor), hidden)
    return Copied(count, post, Iatt(gfid, pre, hidden), post)


# --- attributes -------------------------------------------------------------------------------------------------------


@define(eq=False)
class AttributeFops:
    """The fops of `Posix` that read and set attributes."""

    node: PosixLifecycle
    objects: ObjectResolver
    xdata: XdataReplies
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
            reply = Attributes(found.iatt, self.xdata.about(call, found.iatt, found.where))
        else:
            iatt = Iatt(slot.gfid, node.disk.fstat(slot.fd), slot.hidden)
            reply = Attributes(iatt, self.xdata.about(call, iatt, slot.fd) if call.xdata else None)
        return ReadyReply(node.brick.watches.poll(call, reply) if call.xdata else reply)

    def access(self, call: Call, loc: Loc, mask: int) -> ReadyReply[Acknowledged]:
        """Check the caller's credentials against the mode and the ACL. Raises EACCES or EROFS."""
        if not 0 <= mask <= 7:
            raise fail(errno.EINVAL, mask)
        found = self.objects.found(loc)
        if mask & os.W_OK and self.node.brick.read_only:
            raise fail(errno.EROFS, found.gfid.text)
        permissions.check_access(call, access_checks.found_object(self.node.brick, found), mask)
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
                st.f_fsid or self.node.brick.device,  # FUSE and NFS report none
                st.f_flag,
                st.f_namemax,
            )
        )

    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> ReadyReply[Changed]:
        """Set attributes. A ctime and the mode of a symlink cannot be set, and are ignored."""
        check_attributes(new)
        found = self.objects.found(loc)
        new = access_checks.without_host_owned(self.node.brick, call, found.iatt, new)
        if call.uid:
            new = self._allowed(call, access_checks.found_object(self.node.brick, found), new, opened=False)
        if new.size is not None:
            self.space.truncate(call, Loc(found.gfid), new.size, inline=True)
        with self._stamping(call, found.iatt, found.where, new):
            self._change(found.dir_fd, found.name, found.st, new)
        stays_equal = call.asked(BASELINE_KEY) is not None and permissions.exempt(call)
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
        new = access_checks.without_host_owned(self.node.brick, call, pre, new)
        if call.uid:
            new = self._allowed(call, access_checks.object_at(self.node.brick, slot.fd), new, opened=True)
        if new.size is not None:
            self.space.ftruncate(call, fd, new.size, inline=True)
        with self._stamping(call, pre, slot.fd, new):
            self._fchange(slot.fd, pre, new)
        return ReadyReply(Changed(pre, self.objects.iatt_of(slot)) if call.attributes else Changed())

    def _stamping(self, call: Call, iatt: Iatt, at: Where, new: NewAttributes) -> AbstractContextManager[None]:
        """Return a context that stamps the file if its times change.

        Setting only the atime also writes the mtime, because one system call sets both.
        """
        if not iatt.is_file or (new.mtime_ns is None and new.atime_ns is None):
            return nullcontext()
        return self._setting_mtime(call, iatt.gfid, at)

    @contextmanager
    def _setting_mtime(self, call: Call, gfid: Gfid, at: Where) -> Iterator[None]:
        brick = self.node.brick
        with brick.stamps.setting_mtime(call, gfid, at), brick.watches.changing(gfid, at, 0, 0):
            yield

    def _allowed(self, call: Call, object: access_checks.Subject, new: NewAttributes, opened: bool) -> NewAttributes:
        return access_checks.check_attributes(
            self.node.brick, call, object, new, self.node.seams.clock.time_ns(), opened
        )

    def _fsetattr(self, call: Call, found: Found, new: NewAttributes) -> ReadyReply[Changed]:
        check_attributes(new)
        new = access_checks.without_host_owned(self.node.brick, call, found.iatt, new)
        if call.uid:
            new = self._allowed(call, access_checks.found_object(self.node.brick, found), new, opened=True)
        with self._stamping(call, found.iatt, found.where, new):
            self._change(found.dir_fd, found.name, found.st, new)
        st = self.node.disk.stat(found.name, dir_fd=found.dir_fd, follow_symlinks=False)
        return ReadyReply(Changed(found.iatt, Iatt(found.gfid, st, found.hidden)))

    def _change(self, dir_fd: int, name: bytes, st: os.stat_result, new: NewAttributes) -> None:
        """Apply the new attributes. The owner is set before the mode, because chown clears set-user-id."""
        with _ignore_noop_chown(st, new):
            if new.uid is not None or new.gid is not None:
                self.node.disk.chown(name, *_owner(st, new), dir_fd=dir_fd, follow_symlinks=False)
        if new.mode is not None and not mode_bits.S_ISLNK(st.st_mode):
            self.node.brick.chmod(dir_fd, name, new.mode & 0o7777)
        times = self._new_times(st, new)
        if times is not None:
            self.node.disk.utime(name, ns=times, dir_fd=dir_fd, follow_symlinks=False)

    def _fchange(self, descriptor: int, pre: Iatt, new: NewAttributes) -> None:
        st = self.node.disk.fstat(descriptor)
        with _ignore_noop_chown(st, new):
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
def _ignore_noop_chown(st: os.stat_result, new: NewAttributes) -> Iterator[None]:
    """Suppress a `PermissionError` from chown if the owner and group would not change.

    An unprivileged user may not chown another user's object, even to its current owner. The call is still made, because
    on the user's own object it clears set-user-id.
    """
    try:
        yield
    except PermissionError:
        if _owner(st, new) != (st.st_uid, st.st_gid):
            raise
