"""The fops of storage/posix that change a file's size or allocation."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TypeVar

from volgraph.graph import NULL_GFID, Call, Changed, Copied, Fd, Iatt, Loc, ReadyReply, ReplyFuture, fail
from volgraph.graph.disk import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, Disk
from volgraph.graph.lazy_attrs import define

from ..permission import WRITE
from ..ranges import OFFSET_MAX, check_offset
from . import access_checks
from .life import PosixLife
from .objects import Objects
from .open_files import O_SYNC, WRITING, OpenDirectory, OpenFile

R = TypeVar("R")

INLINE_MAX = 1 << 20
"""The longest range, in bytes, that is changed inline. Longer ones may be slow and run on a thread."""


@define(eq=False)
class SpaceFops:
    """The fops of `Posix` that truncate, allocate, deallocate and copy ranges."""

    node: PosixLife
    objects: Objects

    def truncate(self, call: Call, loc: Loc, size: int) -> ReadyReply[Changed]:
        if not call.uid:
            return self.ftruncate(call, Fd(loc.gfid if loc.gfid != NULL_GFID else self.objects.found(loc).gfid), size)
        found = self.objects.found(loc)
        if not found.is_dir:
            access_checks.check_access(self.node.brick, call, found, WRITE)
        return self.ftruncate(call, Fd(found.gfid), size)

    def ftruncate(self, call: Call, fd: Fd, size: int) -> ReadyReply[Changed]:
        check_offset(size)
        node = self.node
        with self._writable(call, fd) as slot, node.brick.stamps.writing(call, slot.gfid, slot.fd, empties=not size):
            return ReadyReply(_changed(slot.fd, node.disk, slot, call.attributes, node.disk.ftruncate, size))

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
        with self._readable(call, fd_in) as source, self._writable(call, fd_out) as target:
            args = (self.node.disk, target, call.attributes, offset_in, offset_out, length)
            if length <= INLINE_MAX and not target.flags & O_SYNC:
                return self._inline(call, target, _copied, source.fd, *args)
            return self._on_thread(call, target, _copied, *args, others=(source,))

    def _in_range(
        self, call: Call, fd: Fd, offset: int, length: int, change: Callable[..., object], *args: object
    ) -> Awaitable[Changed]:
        """Run `change(descriptor, ...)`, on a thread if it may be slow. Raises EINVAL or EFBIG for a bad range."""
        if offset < 0 or length <= 0:
            raise fail(errno.EINVAL, f"{length} bytes at {offset}")
        if offset + length > OFFSET_MAX:
            raise fail(errno.EFBIG, offset)
        with self._writable(call, fd) as slot:
            if slot.flags & O_SYNC:
                change, args = _to_disk, (self.node.disk, change, *args)
            elif length <= INLINE_MAX:
                return self._inline(call, slot, _changed, self.node.disk, slot, call.attributes, change, *args)
            return self._on_thread(call, slot, _changed, self.node.disk, slot, call.attributes, change, *args)

    def _inline(self, call: Call, slot: OpenFile, change: Callable[..., R], *args: object) -> ReadyReply[R]:
        """Run `change(descriptor, ...)` and stamp the file."""
        with self.node.brick.stamps.writing(call, slot.gfid, slot.fd):
            return ReadyReply(change(slot.fd, *args))

    def _on_thread(
        self, call: Call, slot: OpenFile, change: Callable[..., R], *args: object, others: Sequence[OpenFile] = ()
    ) -> Awaitable[R]:
        """Run `change(descriptor, ...)` on a thread, and stamp the file before the caller gets the reply."""
        node, disk = self.node, self.node.disk
        if node.works_apart:
            return self._inline(call, slot, change, *(other.fd for other in others), *args)
        descriptor = disk.dup(slot.fd)  # the slot may be closed before the change ends
        stamp = node.brick.stamps.writing_in_background(call, slot.gfid, descriptor)

        def finish() -> None:
            stamp()
            with suppress(OSError):
                disk.close(descriptor)

        answer: Awaitable[R] | None = None
        try:
            answer = node.on_thread(slot, change, *args, others=others)
            return answer
        finally:
            if isinstance(answer, ReplyFuture):
                answer.when_settled(finish)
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
    descriptor: int, disk: Disk, slot: OpenFile, attributes: bool, change: Callable[..., object], *args: object
) -> Changed:
    pre = disk.fstat(descriptor) if attributes else None
    change(descriptor, *args)
    if pre is None:
        return Changed()
    gfid, hidden = slot.gfid, slot.hidden
    return Changed(Iatt(gfid, pre, hidden), Iatt(gfid, disk.fstat(descriptor), hidden))


def _to_disk(descriptor: int, disk: Disk, change: Callable[..., object], *args: object) -> None:
    """Apply a change to a file that was opened with O_SYNC, and sync it."""
    change(descriptor, *args)
    disk.fsync(descriptor)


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
    descriptor: int, source: int, disk: Disk, slot: OpenFile, attributes: bool, start: int, goal: int, length: int
) -> Copied:
    pre = disk.fstat(descriptor) if attributes else None
    try:
        count = disk.copy_file_range(source, descriptor, length, start, goal)
    except OSError as error:
        raise fail(errno.EOPNOTSUPP, "copy_file_range") if error.errno == errno.ENOSYS else error from error
    if slot.flags & O_SYNC:
        disk.fsync(descriptor)
    if pre is None:
        return Copied(count)
    gfid, hidden = slot.gfid, slot.hidden
    post = Iatt(gfid, disk.fstat(descriptor), hidden)
    return Copied(count, post, Iatt(gfid, pre, hidden), post)
