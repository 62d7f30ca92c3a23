"""Reading and writing a whole range. One `readv` or `writev` may do only a part of it, and says so."""

from __future__ import annotations

import errno
import struct
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Generic, TypeVar

import anyio.lowlevel

from volgraph.translators.common.missed_changes import MISSED_KEY

from .errors import fail
from .fops import FOPS, FopKind
from .graph import children_first, copies_below
from .replies import Entry, Written
from .runtime.futures import ReadyReply, ReplyFuture
from .translator import ChangesWanted, ObjectsChanged, Translator
from .types import NULL_GFID, ROOT_LOC, Buffer, Call, Fd, Gfid, Loc, NewAttributes
from .xdata import CLOCKS_KEY


async def read_in_full(node: Translator, call: Call, fd: Fd, size: int, offset: int) -> Buffer:
    """`size` bytes from `offset` on. Fewer only where the file ends."""
    reply = await node.readv(call, fd, size, offset)
    if len(reply.data) >= size or reply.end:
        return reply.data
    data = bytearray(reply.data)
    while len(data) < size and len(reply.data) and not reply.end:
        reply = await node.readv(call, fd, size - len(data), offset + len(data))
        data += reply.data
    return data


async def write_in_full(node: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
    """Write all of `data`, or raise. A disk that fills up takes a part first, and tells its error with the rest. EIO:
    the node takes no byte and names no error."""
    first = last = await node.writev(call, fd, data, offset, flags)
    done = first.count
    if done >= len(data):
        return first
    while done < len(data):
        if last.count <= 0:
            raise fail(errno.EIO, f"{node.name}: {done} of {len(data)} bytes written")
        last = await node.writev(call, fd, memoryview(data)[done:], offset + done, flags)
        done += last.count
    return Written(done, first.pre, last.post, first.xdata)


# --- whole_listing ----------------------------------------------------------------------------------------------------
# All names of a directory, as one node has it.

LISTING_BYTES = 128 * 1024

NO_FILES = frozenset((b".", b"..", b"lost+found"))
"""Names in the root of a disk that say nothing about its files: each new ext4 disk has the last one."""


async def entries_of(
    child: Translator, call: Call, gfid: Gfid, attributes: bool = False, into: list[Entry] | None = None
) -> list[Entry]:
    """All names of a directory. With `attributes`, those come along where the child can tell them. If the listing
    fails, a list given as `into` has the names up to there."""
    fd = Fd(gfid, is_dir=True)
    await child.opendir(call, Loc(gfid), fd)
    entries = [] if into is None else into
    offset = 0
    try:
        while True:
            reply = await (child.readdirp if attributes else child.readdir)(call, fd, LISTING_BYTES, offset)
            entries += reply.entries
            if reply.end or not reply.entries:
                return entries
            offset = reply.entries[-1].offset
            await anyio.lowlevel.checkpoint()  # a brick that answers at once would keep all other tasks waiting
    finally:
        child.release(fd)


# --- at_once ----------------------------------------------------------------------------------------------------------
# How much callers write with one writev, and list with one readdirp.

MESSAGE_BYTES = 1 << 20
"""What every node and every server takes."""


def bytes_at_once(top: Translator) -> int:
    """As much as every way down to the bricks takes. A node that spreads a write over several files takes more than
    those below it; the others hand on what they get."""
    most = dict[Translator, int]()
    for node in children_first(top):
        most[node] = node.bytes_at_once or min((most[child] for child in node.below), default=MESSAGE_BYTES)
    return most[top]


def listed_at_once(top: Translator) -> int:
    """The size of a page, for a caller that wants all names of a directory. It is large only for a node that asks
    several bricks at the same time for it. A local brick would keep all other tasks waiting meanwhile."""
    while len(top.below) == 1:
        top = top.below[0]
    return top.listed_at_once or LISTING_BYTES


# --- inodes -----------------------------------------------------------------------------------------------------------
# The state that a translator keeps for each object, for a limited number of objects.

C = TypeVar("C")

CONTEXTS_MAX = 1 << 17
"""As many files may be in use, or in one directory, without a further question about each. A context takes some 250
bytes."""


class Inodes(Generic[C]):
    """Contexts by gfid. Beyond the limit the least recently used one is dropped, but never one that is pinned.
    Transactions, locks and open fds pin the contexts that they use."""

    def __init__(self, make: Callable[[], C], limit: int = CONTEXTS_MAX) -> None:
        self._make = make
        self._limit = limit
        self._contexts: OrderedDict[Gfid, C] = OrderedDict()
        self._pins: dict[Gfid, int] = {}
        if type(self).known is Inodes.known:
            self.known = self._contexts.get  # type: ignore[assignment, method-assign]  # most fops ask several times

    def __len__(self) -> int:
        return len(self._contexts)

    def __getitem__(self, gfid: Gfid) -> C:
        """The context of an object, made on first use."""
        context = self._contexts.get(gfid)
        if context is None:
            context = self._contexts[gfid] = self._make()
            if len(self._contexts) > self._limit:
                self._evict()
        else:
            self._contexts.move_to_end(gfid)
        return context

    def __iter__(self) -> Iterator[Gfid]:
        return iter(self._contexts)

    def known(self, gfid: Gfid) -> C | None:
        """The context if there is one already."""
        return self._contexts.get(gfid)

    def forget(self, gfid: Gfid) -> None:
        if gfid not in self._pins:
            self._contexts.pop(gfid, None)

    def pin(self, gfid: Gfid) -> C:
        context = self[gfid]
        self._pins[gfid] = self._pins.get(gfid, 0) + 1
        return context

    def unpin(self, gfid: Gfid) -> None:
        left = self._pins[gfid] - 1
        if left:
            self._pins[gfid] = left
        else:
            del self._pins[gfid]

    @contextmanager
    def pinned(self, gfid: Gfid) -> Iterator[C]:
        context = self.pin(gfid)
        try:
            yield context
        finally:
            self.unpin(gfid)

    def clear(self) -> None:
        self._contexts.clear()
        self._pins.clear()

    def _evict(self) -> None:
        """Drop the oldest context that is not pinned. The newest stays: its caller is about to use it."""
        newest = next(reversed(self._contexts))
        for gfid in self._contexts:
            if gfid not in self._pins and gfid != newest:
                del self._contexts[gfid]
                return


# --- hearing ----------------------------------------------------------------------------------------------------------
# How one client of a volume hears of what the others change, so that it can drop what it has cached.
#
# A node whose changes are wanted tells of each one that is made through it. A change by another machine is told by its
# server, and rises as an event. Where no client wants to hear, this costs nothing.

R = TypeVar("R")

KINDS = (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)
CHANGING = frozenset(name for name, kind in FOPS.items() if kind in KINDS) - {"fsync", "xattrop", "fxattrop"}
"""The fops that change what applications see."""
BLAMING = frozenset(("xattrop", "fxattrop"))
"""These do so if they say that a copy has missed a change: a reader may have taken its old bytes until then."""


def hear_changes(node: Translator, heard: Callable[[ObjectsChanged], None], client: str = "") -> None:
    """From now on, call `heard` with each change of the volume, but for those of this `client`."""
    if not node.hearers:
        for name in CHANGING | BLAMING:
            node.__dict__[name] = _telling(node, getattr(node, name), name in BLAMING)
    node.hearers[heard] = client
    node.notify(ChangesWanted(node))


def hear_no_more(node: Translator, heard: Callable[[ObjectsChanged], None]) -> None:
    del node.hearers[heard]
    if not node.hearers:
        for name in CHANGING | BLAMING:
            node.__dict__[name] = node.__dict__[name].__wrapped__


def _telling(node: Translator, fop: Callable[..., Awaitable[R]], only_blame: bool) -> Callable[..., Awaitable[R]]:
    hearers = node.hearers

    def telling(call: Any, *args: Any, **kwargs: Any) -> Awaitable[R]:
        if call.client and len(hearers) == 1 and not node.parents and call.client in hearers.values():
            return fop(call, *args, **kwargs)  # no other client is there to hear of it
        answer = fop(call, *args, **kwargs)
        if only_blame and call.asked(MISSED_KEY) is None:
            return answer
        if isinstance(answer, ReadyReply):
            _tell(node, call.client, args)
        elif isinstance(answer, ReplyFuture):
            answer.when_settled(lambda: _tell(node, call.client, args))
        else:
            return _followed(node, call.client, args, answer)
        return answer

    telling.__wrapped__ = fop  # type: ignore[attr-defined]
    return telling


async def _followed(node: Translator, client: str, args: tuple[Any, ...], answer: Awaitable[R]) -> R:
    """A fop that fails may have changed something, too."""
    try:
        return await answer
    finally:
        _tell(node, client, args)


def _tell(node: Translator, client: str, args: tuple[Any, ...]) -> None:
    objects = []
    for each in args:
        if isinstance(each, Loc):
            if each.name:
                objects.append((each.parent, each.name))
            if each.gfid != NULL_GFID:
                objects.append((each.gfid, b""))
        elif isinstance(each, Fd) and each.gfid != NULL_GFID:  # that of a `create` is told by its name
            objects.append((each.gfid, b""))
    node.rise(ObjectsChanged(node, tuple(objects), client))


# --- disk_clocks ------------------------------------------------------------------------------------------------------
# The clocks of the disks below a node.
#
# Each disk dates what is written there by its own clock. The times of two copies can be compared only if it is known
# how far their clocks differ. A node may have several disks below it, which are asked one by one; a server tells of its
# own.

TIME = struct.Struct(">q")
INTERNAL_PID = -1
STEP_NS = 20_000_000
"""The kernel counts time in steps of up to 10 ms."""


async def clocks_below(node: Translator) -> frozenset[int]:
    """By how many ns the clocks of the disks are ahead of ours. A disk that cannot be asked is left out."""
    found = set[int]()
    for disk in copies_below(node):
        before = node.seams.clock.time_ns()
        with suppress(OSError):
            times = await _times_on(disk)
            after = node.seams.clock.time_ns()
            found.update(_ahead(time_ns, before, after) for time_ns in times)
    return frozenset(found)


async def _times_on(disk: Translator) -> list[int]:
    call = Call(pid=INTERNAL_PID)
    if any(each.remote for each in children_first(disk)):
        with suppress(OSError):  # the server does not know the question
            value = bytes((await disk.getxattr(call, ROOT_LOC, CLOCKS_KEY)).values[CLOCKS_KEY])
            return [time_ns for (time_ns,) in TIME.iter_unpack(value[: len(value) // TIME.size * TIME.size])]
    # Set an attribute to the value that it has. The reply tells the time of that as ctime.
    same = NewAttributes(atime_ns=(await disk.lookup(call, ROOT_LOC)).iatt.atime_ns)
    told = (await disk.setattr(call, ROOT_LOC, same)).post
    return [] if told is None else [told.ctime_ns]


def _ahead(time_ns: int, before: int, after: int) -> int:
    """0 if the disk may have the same time as we: it has answered between `before` and `after`."""
    if before - STEP_NS <= time_ns <= after:
        return 0
    return time_ns - (before if time_ns < before else after)


async def times_below(node: Translator) -> bytes:
    """The value of `CLOCKS_KEY`."""
    ahead = await clocks_below(node)
    now = node.seams.clock.time_ns()
    return b"".join(TIME.pack(now + each) for each in sorted(ahead))
