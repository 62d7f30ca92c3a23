"""The mount option `nocto`: cached absent names and listings, and deferred opens.

The mount keeps these results itself, although the kernel could cache the first two. The kernel would need one blocking
notification per name before each lock, and its listings never expire.
"""

import asyncio
import errno
import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from enum import Enum, auto

from attrs import define, field

from volgraph.graph import Call, Fd, Gfid, Iatt, Translator, fail
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger

from .inodes import Node, Nodes, OpenFile

log = get_logger("mount")


# --- cached results ---------------------------------------------------------------------------------------------------

CACHED_MAX = 200_000
"""The total number of objects, results and listed entries. The least recently queried objects are dropped first."""


class Query(Enum):
    OPEN = auto()
    """A read-only open, which succeeded."""
    LISTING = auto()
    ATTRIBUTES = auto()
    """Those of a directory, with the time of their request."""


type Subject = Query | bytes
"""What is cached about an object. A name stands for its absence from that directory."""
type Identity = tuple[int, int, tuple[int, ...]]


def identity_of(call: Call) -> Identity:
    return call.uid, call.gid, call.groups


@define(eq=False)
class Record:
    """The results for one object since its last known change."""

    gfid: Gfid
    results: dict[tuple[Identity, Subject], tuple[object, float, int]] = field(factory=dict)
    """The value, expiry and size of each."""
    size: int = 1
    mtime_ns: int | None = None
    """For a directory, the mtime last reported to the kernel."""


@define(eq=False)
class Ticket:
    """The right to cache the result of a query. It is taken before the query, and any invalidation voids it."""

    record: Record
    identity: Identity
    until: float


@define(eq=False)
class ResultCache:
    """Results that may be reused for `seconds`, by callers with the same credentials. With 0 it stays empty."""

    seconds: float
    _records: OrderedDict[Gfid, Record] = field(init=False, factory=OrderedDict)
    _size: int = field(init=False, default=0)

    def get(self, call: Call, gfid: Gfid, subject: Subject, now: float) -> object | None:
        record = self._records.get(gfid)
        if record is None:
            return None
        value, until, _ = record.results.get((identity_of(call), subject), (None, 0.0, 0))
        return value if now < until else None

    def ticket(self, call: Call, gfid: Gfid, now: float) -> Ticket | None:
        return Ticket(self._record(gfid), identity_of(call), now + self.seconds) if self.seconds else None

    def put(self, ticket: Ticket | None, subject: Subject, value: object = True, size: int = 1) -> None:
        if ticket is None or self._records.get(ticket.record.gfid) is not ticket.record or size >= CACHED_MAX:
            return
        record, key = ticket.record, (ticket.identity, subject)
        _, _, old_size = record.results.get(key, (None, 0.0, 0))
        record.results[key] = value, ticket.until, size
        record.size += size - old_size
        self._grow(size - old_size)

    def check_mtime(self, directory: Iatt) -> None:
        """Drop what may predate a directory's mtime.

        git and Python keep a listing until the mtime changes, so an old listing under a new mtime would never expire.
        """
        if self._record(directory.gfid).mtime_ns != directory.st.st_mtime_ns:
            self.drop(directory.gfid)
            self._record(directory.gfid).mtime_ns = directory.st.st_mtime_ns

    def drop(self, gfid: Gfid) -> None:
        if (record := self._records.pop(gfid, None)) is not None:
            self._size -= record.size

    def clear(self) -> None:
        self._records.clear()
        self._size = 0

    def _record(self, gfid: Gfid) -> Record:
        if gfid in self._records:
            self._records.move_to_end(gfid)
        else:
            self._grow(1)
            self._records[gfid] = Record(gfid)
        return self._records[gfid]

    def _grow(self, size: int) -> None:
        self._size += size
        while self._size > CACHED_MAX:
            self.drop(next(iter(self._records)))


# --- deferred opens ---------------------------------------------------------------------------------------------------

FIRST_DEFERRED = 1 << 63
"""The handles of deferred opens start here, far above those of the inode table."""
DEFER_SECONDS = 1.0
"""How long an open stays deferred at most. A running program thus keeps its files when another client upgrades it."""


@define(eq=False)
class DeferredOpen:
    node: Node
    call: Call
    file: OpenFile | None = None
    opening: asyncio.Lock = field(factory=asyncio.Lock)


@define(eq=False)
class DeferredOpens:
    """Read-only handles that are opened in the volume only when necessary.

    Until then the inode table does not know them, so no handler can use an unopened fd. They are opened by gfid, so
    they never reach another object that has taken the name.
    """

    top: Translator
    nodes: Nodes
    results: ResultCache
    _handles: dict[int, DeferredOpen] = field(init=False, factory=dict)
    _pending: set[int] = field(init=False, factory=set)
    """The handles that the volume has neither opened nor refused."""
    _last_number: int = field(init=False, default=FIRST_DEFERRED)
    _revoking: int = field(init=False, default=0)
    """The number of requests in `revoking`."""
    _timer: asyncio.Task[None] | None = field(init=False, default=None)

    def defer(self, call: Call, node: Node) -> int | None:
        """Return a new handle, or None if the object must be opened now."""
        if self._revoking:
            return None
        self._last_number += 1
        self._handles[self._last_number] = DeferredOpen(node, call)
        self._pending.add(self._last_number)
        if self._timer is None or self._timer.done():
            self._timer = asyncio.create_task(self._open_later())
        return self._last_number

    async def open(self, number: int) -> OpenFile:
        """Return a handle's file, and open it if necessary. Raise ESTALE if it is gone or forbidden by now."""
        if (deferred := self._handles.get(number)) is None:
            raise fail(errno.EBADF, f"file {number}")
        async with deferred.opening:
            if deferred.file is None:
                fd = await self._open_fd(number, deferred.call, deferred.node)
                if number not in self._handles:
                    self.top.release(fd)
                    raise fail(errno.EBADF, f"file {number}")
                deferred.file = self.nodes.opened(deferred.node, fd)
                self._pending.discard(number)
            return deferred.file

    async def _open_fd(self, number: int, call: Call, node: Node) -> Fd:
        fd = Fd(node.gfid, os.O_RDONLY | (os.O_DIRECTORY if node.is_directory else 0), node.is_directory)
        try:
            await (self.top.opendir(call, node.loc, fd) if fd.is_dir else self.top.open(call, node.loc, fd.flags, fd))
        except OSError as error:
            if error.errno not in ABSENT and not isinstance(error, PermissionError):
                raise
            self._pending.discard(number)
            self.results.drop(node.gfid)
            raise fail(errno.ESTALE, f"node {node.number}") from error
        return fd

    def close(self, number: int) -> OpenFile | None:
        """Forget a handle. Return its file, which the caller must release, or None if it was never opened."""
        if number < FIRST_DEFERRED:
            return self.nodes.file(number)
        self._pending.discard(number)
        return self._handles.pop(number).file

    def revoking[**P, R](self, handler: Callable[P, Awaitable[R]]) -> Callable[P, Awaitable[R]]:
        """Wrap a handler that may remove an object or the access to it, so that all handles are open when it runs."""

        async def handle(*args: P.args, **kwargs: P.kwargs) -> R:
            self._revoking += 1
            try:
                await self._open_pending()
                return await handler(*args, **kwargs)
            finally:
                self._revoking -= 1

        return handle

    async def _open_pending(self) -> None:
        for number in list(self._pending):
            with best_effort(log):  # the handle's next use tries again, and reports the error
                await self.open(number)

    async def _open_later(self) -> None:
        while self._pending:
            await asyncio.sleep(DEFER_SECONDS)
            await self._open_pending()

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            await asyncio.wait([self._timer])
