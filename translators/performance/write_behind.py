"""performance/write-behind: acknowledge writes before the child does, so that several share a round trip."""

import errno
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import attrs

from volgraph.graph import (
    NULL_GFID,
    Acknowledged,
    Buffer,
    Call,
    Changed,
    Fd,
    Features,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    Locked,
    Made,
    ReplyFuture,
    StallGuard,
    Written,
    cluster_above,
    features_of,
    host,
    option,
    write_in_full,
)
from volgraph.graph.logs import get_logger
from volgraph.graph.options import Converted, size

from .pass_through import UNLESS_ACTIVE, OptIn

log = get_logger("write-behind")

IN_FLIGHT_MAX = 16
"""The number of concurrent writes per file. Later ones wait, and are merged if they are contiguous."""
PENDING_MAX = 256
"""The number of pending writes per node, however small they are."""
OFFSET_MAX = (1 << 63) - 1
SYNCHRONOUS = os.O_APPEND | host.O_SYNC | host.O_DIRECT
"""The flags of writes that are never deferred. An append needs the offset that only the child knows."""
INDEPENDENT_FOPS = frozenset(("getxattr", "fgetxattr", "access", "readlink", "statfs", "opendir", "readdir"))
"""The fops that neither see nor affect a pending write."""
TRANSACTION_FOPS = frozenset(("xattrop", "fxattrop", "finodelk"))
"""The fops with which a translator above brackets writes whose outcome it must know. A mirror would count a deferred
write as stored on this replica, and a cipher could not repair the last block after a failed one."""


@attrs.define(eq=False)
class _OpenFile:
    """The slot of an fd."""

    gfid: Gfid = NULL_GFID
    has_written: bool = False
    """The child has accepted a write. Until then none is deferred, so that EBADF and EROFS are raised immediately."""
    iatt: Iatt | None = None
    """The attributes for the reply to a deferred write. None once another fop may have changed them."""
    error: OSError | None = None
    """The first failure of a deferred write. It is never cleared, because any close of a duplicated fd flushes it."""
    reported: bool = False
    has_locked: bool = False
    """A lock was requested through the fd. It may protect other files, so its release waits for all pending writes."""


@attrs.define(eq=False)
class _Write:
    """A write that has been acknowledged to the caller, but not yet by the child."""

    call: Call
    fd: Fd
    offset: int
    data: bytearray
    sent: bool = False
    done: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


@attrs.define(eq=False)
class WriteBehind(OptIn):
    """Acknowledge writes immediately, and send them to the child in the background.

        volume buffered
          type performance/write-behind
          option active on
          option window 16MB
          subvolumes remote
        end-volume

    This keeps a link with long round trips busy during a large write. Place it above all clusters.

    Callers of this node always see their earlier writes, because other fops wait for them. Other clients see them
    shortly afterwards, and at the latest after `fsync`, `close` or a lock operation. Until then a crash of the process
    can lose them, in any order. If a deferred write fails, every later write, `fsync` and `close` of that open file
    raises the error, so check the result of `close`.

    The first write to an open file is not deferred, nor is one with O_APPEND, O_SYNC, O_DSYNC or O_DIRECT. Below a
    mirror or a cipher no write is deferred.
    """

    window: Converted[int] = option(
        size(low=4096, high=1 << 30),
        default=8 << 20,
        help="the most bytes that may be pending",
        no_effect=UNLESS_ACTIVE,
    )

    _pending: list[_Write] = attrs.field(init=False, factory=list, repr=False)
    """In the order of their acknowledgement."""
    _files: dict[Gfid, list[_OpenFile]] = attrs.field(init=False, factory=dict, repr=False)
    _callers_lock: bool = attrs.field(init=False, default=False, repr=False)
    """An fcntl lock has been requested. It may guard any file, so no write waits for a later session."""
    _writes_through: bool = attrs.field(init=False, default=False, repr=False)
    """One of the `TRANSACTION_FOPS` has arrived, so no write is deferred any more."""

    @cached_property
    def _stalls(self) -> StallGuard:
        return StallGuard(self)

    @property
    def defers_changes(self) -> bool:
        """Whether a write may still reach the child, or is lost. A call that fails then is not repeated."""
        return bool(self._pending) or any(file.error for files in self._files.values() for file in files)

    def features(self, inherited: Features) -> Features:
        if not self.active:
            return inherited
        return inherited.only("checked_lookup", "checked_create", "checked_rename", "inline_contents")

    def wrap_fops(self, fops: Mapping[str, Callable[..., Awaitable[Any]]]) -> dict[str, Callable[..., Awaitable[Any]]]:
        if not self.active:
            return {}
        own = ("open", "create", "writev", "flush", "fsync", "lk")
        waiting = {name: partial(self._after_writes, name) for name in fops.keys() - INDEPENDENT_FOPS}
        return {**waiting, **{name: getattr(self, f"_{name}") for name in own}}

    # --- fops that wait for pending writes ----------------------------------------------------------------------------

    async def _after_writes(self, fop: str, *args: Any, **kwargs: Any) -> Any:
        """Forward a fop once the writes that it could see or overtake are done. Later writes do not delay it."""
        self._writes_through |= fop in TRANSACTION_FOPS
        targets = [each for each in (*args, *kwargs.values()) if isinstance(each, Fd | Loc)]
        gfids = {each.gfid for each in targets}
        any_file = (
            fop in ("readdirp", "lk") or NULL_GFID in gfids or any(isinstance(t, Loc) and t.named for t in targets)
        )
        any_file |= fop == "flush" and any(file.has_locked for file in self._files.get(targets[0].gfid, ()))
        for done in [write.done for write in self._pending if any_file or write.fd.gfid in gfids]:
            await done
        try:
            return await getattr(self.child, fop)(*args, **kwargs)
        finally:
            for gfid in gfids:
                for file in self._files.get(gfid, ()):
                    file.iatt = None

    async def _open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Acknowledged:
        reply: Acknowledged = await self._after_writes("open", call, loc, flags, fd)
        self._track(fd, fd.gfid)
        return reply

    async def _create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        reply: Made = await self._after_writes("create", call, loc, flags, mode, umask, fd)
        self._track(fd, reply.iatt.gfid)
        return reply

    async def _flush(self, call: Call, fd: Fd) -> Acknowledged:
        reply: Acknowledged = await self._after_writes("flush", call, fd)  # it releases locks even after an error
        if self in fd.slots:
            _raise_deferred(fd.slots[self])
        return reply

    def _lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        self._callers_lock = True
        if self in fd.slots:
            fd.slots[self].has_locked = True
        return self._after_writes("lk", call, fd, command, flock)

    async def _fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Changed:
        reply: Changed = await self._after_writes("fsync", call, fd, datasync)
        for file in self._files.get(fd.gfid, ()):  # fsync covers the writes of every fd
            _raise_deferred(file)
        return reply

    # --- writes -------------------------------------------------------------------------------------------------------

    async def _writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
        file: _OpenFile = fd.slots.get(self) or _OpenFile()  # an anonymous fd is never flushed
        while self._pending and not self._has_space(len(data)):
            await self._pending[0].done
        _raise_deferred(file)
        is_plain = not ((flags | fd.flags) & SYNCHRONOUS or call.xdata or call.internal or self._writes_through)
        fits = 0 < len(data) <= self.window and 0 <= offset <= OFFSET_MAX - len(data)
        if is_plain and fits and file.has_written and (file.iatt is not None or not call.attributes):
            self._defer(call, fd, data, offset)
            return Written(len(data), *self._predict_attributes(fd, offset + len(data)))
        reply: Written = await self._after_writes("writev", call, fd, data, offset, flags)
        _raise_deferred(file)
        file.has_written, file.iatt = True, reply.post
        return reply

    def _has_space(self, count: int) -> bool:
        return len(self._pending) < PENDING_MAX and sum(len(each.data) for each in self._pending) + count <= self.window

    def _predict_attributes(self, fd: Fd, end: int) -> tuple[Iatt | None, Iatt | None]:
        """Return the attributes before and after a deferred write that ends at `end`."""
        pre, now = fd.slots[self].iatt, self.seams.clock.time_ns()
        post = pre and pre.replaced(size=max(pre.size, end), mtime_ns=now, ctime_ns=now)
        for file in self._files[fd.gfid]:
            file.iatt = post
        return pre, post

    def _defer(self, call: Call, fd: Fd, data: Buffer, offset: int) -> None:
        """Queue a copy of the data. Overlapping writes are sent in order, and all others concurrently."""
        earlier = [write for write in self._pending if write.fd.gfid == fd.gfid]
        overlapping = [write for write in earlier if write.offset < offset + len(data) and offset < write.end]
        if earlier and not overlapping:
            last = earlier[-1]
            is_next = last.fd is fd and last.end == offset and not last.sent
            if is_next and len(last.data) + len(data) <= features_of(self.child).max_write:
                last.data += data
                return
        write = _Write(call, fd, offset, bytearray(data))
        self._pending.append(write)
        after = [each.done for each in (*overlapping, *earlier[-IN_FLIGHT_MAX : 1 - IN_FLIGHT_MAX])]
        sending = self.tasks.start(self._send(write, after))
        sending.when_settled(lambda: self._finish(write, sending.error))

    async def _send(self, write: _Write, after: Sequence[ReplyFuture[None]]) -> None:
        for done in after:
            await done
        may_lose_lock = self._callers_lock or cluster_above(self) is not None
        if not may_lose_lock and self._stalls.must_wait():  # a write that is lost with its session cannot be repeated
            await self._stalls.wait()
        write.sent = True
        if write.fd.slots[self].error is not None:  # writing on would hide the gap behind a plausible size
            return
        await write_in_full(self.child, write.call, write.fd, write.data, write.offset, write.fd.flags)

    def _finish(self, write: _Write, error: BaseException | None) -> None:
        file: _OpenFile = write.fd.slots[self]
        if error is not None and file.error is None:
            file.error = error if isinstance(error, OSError) else OSError(errno.EIO, f"{self.name}: {error!r}")
        self._pending.remove(write)
        write.done.resolve(None)

    # --- open files ---------------------------------------------------------------------------------------------------

    def _track(self, fd: Fd, gfid: Gfid) -> None:
        if self not in fd.slots:
            fd.slots[self] = file = _OpenFile(gfid)
            self._files.setdefault(gfid, []).append(file)

    def release(self, fd: Fd) -> None:
        unlocks = self in fd.slots and fd.slots[self].has_locked
        self._release_after(set(self._pending if unlocks else ()), fd)

    def _release_after(self, earlier: set[_Write], fd: Fd) -> None:
        if unfinished := [write for write in self._pending if write.fd is fd or write in earlier]:
            unfinished[-1].done.when_settled(partial(self._release_after, earlier, fd))
            return
        file: _OpenFile | None = fd.slots.get(self)
        if file is not None:
            self._files[file.gfid].remove(file)
            if not self._files[file.gfid]:
                del self._files[file.gfid]
            if file.error is not None and not file.reported:
                log.error("%s: writes to gfid %s are lost: %s", self.name, file.gfid.text, file.error)
        super().release(fd)

    def disconnect(self, client: str) -> None:
        """Keep the client's locks until the writes that they protect are done."""
        if unfinished := [write for write in self._pending if write.call.client == client]:
            unfinished[-1].done.when_settled(partial(self.disconnect, client))
        else:
            super().disconnect(client)


def _raise_deferred(file: _OpenFile) -> None:
    if file.error is not None:
        file.reported = True
        raise OSError(file.error.errno, f"{file.error.strerror} (an earlier write failed)")
