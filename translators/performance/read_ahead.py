"""performance/read-ahead: fetch the next part of a file while the caller reads it sequentially."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    FOPS,
    NULL_GFID,
    Buffer,
    Call,
    ChangesWanted,
    ChildDown,
    Data,
    Event,
    Fd,
    Features,
    Flock,
    FopKind,
    Gfid,
    Loc,
    LockCommand,
    Locked,
    LockType,
    Made,
    ObjectsChanged,
    ParentUp,
    ReplyFuture,
    host,
    option,
)
from volgraph.graph.options import Converted, size

from .pass_through import UNLESS_ACTIVE, OptIn

PAGE_BYTES = 256 * 1024
STREAMS_MAX = 8
"""The number of open files that are tracked. The one that was read least recently is dropped first."""
INVALIDATING_FOPS = frozenset(
    ("open", "setattr", "fsetattr", *(name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.LOCK)))
)
"""The fops that change a file's contents, or after which the caller expects to see the changes of other clients."""


@attrs.define(eq=False)
class _Stream:
    """The sequential reads of one fd."""

    start: int
    position: int
    """The end of the furthest read."""
    pages: dict[int, ReplyFuture[Data]] = attrs.field(factory=dict)
    """The prefetched pages, by offset."""


@attrs.define(eq=False)
class ReadAhead(OptIn):
    """Prefetch the rest of a file that is being read sequentially.

        volume prefetching
          type performance/read-ahead
          option active on
          option window 16MB
          subvolumes remote
        end-volume

    This keeps a link with long round trips busy during a large read. Prefetching starts with the second consecutive
    read, and grows to `window` bytes for each of up to eight open files.

    A change through this node discards the prefetched data of its file, as does opening it or locking any file.
    Another client's change does so when the server's notification arrives. A server that sends none, such as GlusterFS,
    leaves up to `window` bytes outdated. The end of a file is never cached, and reads with O_DIRECT are not affected.
    """

    window: Converted[int] = option(
        size(low=PAGE_BYTES, high=1 << 30),
        default=8 << 20,
        help="the most bytes to prefetch for one open file",
        no_effect=UNLESS_ACTIVE,
    )

    _streams: dict[Fd, _Stream] = attrs.field(init=False, factory=dict, repr=False)
    """In the order of their last use."""
    _in_flight: int = attrs.field(init=False, default=0, repr=False)
    """The bytes that have been requested and have not arrived, including those of discarded pages."""

    def features(self, inherited: Features) -> Features:
        return inherited.without("compound", "local_locks") if self.active else inherited

    def wrap_fops(self, fops: Mapping[str, Callable[..., Awaitable[Any]]]) -> dict[str, Callable[..., Awaitable[Any]]]:
        if not self.active:
            return {}
        invalidating = {name: partial(self._invalidating, fops[name]) for name in INVALIDATING_FOPS}
        return {**invalidating, "create": self._create, "lk": self._lk, "readv": self._readv}

    # --- reads --------------------------------------------------------------------------------------------------------

    async def _readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        if (flags | fd.flags) & host.O_DIRECT or call.xdata or call.internal or size <= 0 or offset < 0:
            return await self.child.readv(call, fd, size, offset, flags)
        stream = self._streams.pop(fd, None)
        if stream is None or not (offset == stream.position or _page_of(offset) in stream.pages):
            stream = _Stream(offset, offset + size)
        else:
            stream.position = max(stream.position, offset + size)
            self._prefetch(call, fd, stream, offset)
        self._streams[fd] = stream
        if len(self._streams) > STREAMS_MAX:
            del self._streams[next(iter(self._streams))]
        reply = await _from_pages(stream, size, offset) or await self.child.readv(call, fd, size, offset, flags)
        if reply.end or len(reply.data) < size:
            self._streams.pop(fd, None)
        return reply

    def _prefetch(self, call: Call, fd: Fd, stream: _Stream, offset: int) -> None:
        """Request the pages from `offset` on. The distance grows with the stream, so that a short one wastes little."""
        first = _page_of(offset)
        stream.pages = {at: page for at, page in stream.pages.items() if at >= first}
        for at in range(first, first + min(self.window, 4 * (stream.position - stream.start)), PAGE_BYTES):
            if at not in stream.pages and self._in_flight < self.window:
                self._in_flight += PAGE_BYTES
                stream.pages[at] = self.tasks.start(self._fetch(call, fd, at))
            elif _is_last(stream.pages.get(at)):
                break

    async def _fetch(self, call: Call, fd: Fd, offset: int) -> Data:
        try:
            return await self.child.readv(call, fd, PAGE_BYTES, offset)
        except OSError:  # it may concern bytes that nobody reads; otherwise the caller's own read raises it
            return Data(b"")
        finally:
            self._in_flight -= PAGE_BYTES

    # --- invalidation -------------------------------------------------------------------------------------------------

    async def _invalidating(self, fop: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        try:
            return await fop(*args, **kwargs)
        finally:  # afterwards, because a page that was fetched during the fop may predate it
            self._discard({each.gfid for each in (*args, *kwargs.values()) if isinstance(each, Fd | Loc)})

    async def _create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        reply = await self.child.create(call, loc, flags, mode, umask, fd)  # it may truncate an existing file
        self._discard({reply.iatt.gfid})
        return reply

    async def _lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        try:
            return await self.child.lk(call, fd, command, flock)
        finally:  # a lock on one file may protect others
            if command != LockCommand.GET and flock.type != LockType.UNLOCK:
                self._streams.clear()

    def _discard(self, gfids: Collection[Gfid]) -> None:
        """Drop the streams of these files. `NULL_GFID` stands for any file."""
        for fd in [fd for fd in self._streams if fd.gfid in gfids or NULL_GFID in gfids]:
            del self._streams[fd]

    def notify(self, event: Event) -> None:
        if isinstance(event, ObjectsChanged):
            self._discard({gfid for gfid, _ in event.objects} or {NULL_GFID})
        elif isinstance(event, ChildDown):
            self._streams.clear()
        super().notify(event)
        if isinstance(event, ParentUp) and self.active:
            super().notify(ChangesWanted(self))

    def release(self, fd: Fd) -> None:
        self._streams.pop(fd, None)
        super().release(fd)


def _page_of(offset: int) -> int:
    return offset - offset % PAGE_BYTES


def _is_last(page: ReplyFuture[Data] | None) -> bool:
    """Return whether a page has arrived incomplete, so that there is nothing to prefetch after it."""
    return page is not None and page.settled and (page.error is not None or len(page.result().data) < PAGE_BYTES)


async def _from_pages(stream: _Stream, size: int, offset: int) -> Data | None:
    """Return a range from the prefetched pages, or None unless they hold all of it."""
    pages, pieces = stream.pages, list[Buffer]()
    for at in range(_page_of(offset), offset + size, PAGE_BYTES):
        if at not in pages:
            return None
        reply = await pages[at]
        end = min(PAGE_BYTES, offset + size - at)
        if len(reply.data) < end:
            return None
        pieces.append(memoryview(reply.data)[max(0, offset - at) : end])
    return Data(b"".join(pieces), reply.iatt)
