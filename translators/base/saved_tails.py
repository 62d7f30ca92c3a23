"""The undo records of a `BlockTransform`, which keep synced bytes readable while their block is rewritten.

An append or a truncation encodes a file's last block again, and a power loss can tear that write. So the bytes of the
block that may have been synced are first saved durably, as the file `DIRECTORY/GFID` on the child.

A record is only a second copy of bytes that are still current. It is removed before they are overwritten, and it never
changes a file's size, so it cannot roll anything back. The rest of a torn block stays unreadable.
"""

import errno
import math
import os
import struct
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import attrs

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Gfid,
    Loc,
    Translator,
    children_first,
    read_in_full,
    write_in_full,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import INTERNAL_PID, entries_of
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.xdata import SYNC_FOR_KEY, fresh_gfid_xdata

log = get_logger()

DIRECTORY = b".volgraph-tails"
ABOVE = b".above"
FILES_MAX = 4096
"""The number of `Tail`s that are cached. A file without one costs a lookup, and a record at its next append."""
CANNOT_SYNC = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)

_MAGIC = b"vgt\x01"
_PREAMBLE = struct.Struct(">4sQ")


class Record(NamedTuple):
    block: int
    """The number of the block."""
    data: bytes
    """The plain bytes at its start."""


@attrs.define(eq=False)
class Tail:
    """What a node knows about the end of a file. It is valid only while the file has this `size`."""

    size: int
    record: Record | None = None
    """The file's record, as this node has last seen it."""
    synced: float = math.inf
    """The bytes from this offset on have not been synced."""
    checksum: int | None = None
    """That of the last block, as this node has left it. Another client may have overwritten and synced it since."""
    is_owned: bool = False
    """This node has made the record durable, and is to remove it."""
    changes: int = 0
    synced_changes: int = -1
    """The value of `changes` when the last successful fsync began."""

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Count the start and the end of a change, because a concurrent fsync may cover only a part of it."""
        self.changes += 1
        try:
            yield
        finally:
            self.changes += 1


@attrs.define(eq=False)
class SavedTails:
    """The records of one node. Each is accessed under the lock of its file."""

    node: Translator
    known: OrderedDict[Gfid, Tail] = attrs.field(factory=OrderedDict)
    """Oldest first."""
    owned: dict[Gfid, Tail] = attrs.field(factory=dict)
    """The files whose records this node has yet to remove."""
    failed_syncs: dict[Gfid, OSError] = attrs.field(factory=dict)
    """The errors of this node's own syncs. The child reports a loss only once, so the next fsync must get them."""
    is_refused: bool = False
    """The child lets this node save no records, because its server maps root to another user."""

    @property
    def are_shared(self) -> bool:
        """Whether the transform of another client can reach the same records."""
        return any(each.remote for each in children_first(self.node.child))

    def remember(self, gfid: Gfid, tail: Tail) -> None:
        self.known[gfid] = tail
        self.known.move_to_end(gfid)
        if len(self.known) > FILES_MAX:
            self.known.popitem(last=False)

    def note_sync(self, gfid: Gfid | None = None) -> None:
        """Assume from now on that all bytes of a file, by default of every file, are synced."""
        for each in self.known if gfid is None else self.known.keys() & {gfid}:
            self.known[each].synced = math.inf

    async def load(self, gfid: Gfid, size_max: int) -> tuple[int, bytes] | None:
        """Return the block number and the payload of a file's record, or None if it has none."""
        try:
            loc = await self._find(gfid)
            stored = await read_in_full(self.node.child, _call(), Fd(loc.gfid), _PREAMBLE.size + size_max, 0)
        except OSError as error:
            if error.errno not in (*ABSENT, errno.EBADMSG, errno.EACCES):  # a user without read access saves none
                raise
            return None
        if len(stored) < _PREAMBLE.size or stored[:4] != _MAGIC:
            return None
        return _PREAMBLE.unpack_from(stored)[1], bytes(stored[_PREAMBLE.size :])

    async def store(self, gfid: Gfid, index: int, payload: bytes) -> None:
        """Create or replace a file's record, durably. The old one must no longer be needed."""
        child, fd = self.node.child, Fd(flags=os.O_RDWR)
        entry = Loc(parent=await self._directory(), name=gfid.text.encode())
        is_entry_synced = gfid in self.owned
        try:
            old = (await child.lookup(_call(), entry)).iatt
        except FileNotFoundError:
            is_entry_synced = False
            old = (await child.create(self._making(), entry, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, 0, fd)).iatt
            fd.gfid = old.gfid
        else:
            fd.gfid = old.gfid
            await child.open(_call(), Loc(fd.gfid), fd.flags, fd)
        try:
            if old.size:
                await child.ftruncate(_call(), fd, 0)
            await write_in_full(child, _call(), fd, _PREAMBLE.pack(_MAGIC, index) + payload, 0)
            await child.fsync(_call(), fd, 0)
        finally:
            child.release(fd)
        if not is_entry_synced:
            await self._sync_entries(entry.parent, fd.gfid)

    async def remove(self, gfid: Gfid, *, durably: bool) -> None:
        self.owned.pop(gfid, None)
        with ignoring(log, *ABSENT):
            loc = await self._find(gfid)
            await self.node.child.unlink(_call(), loc)
            if durably:
                await self._sync_entries(loc.parent, loc.parent)

    async def gfids(self) -> list[Gfid]:
        """Return the gfids of the directory and of all records."""
        try:
            directory = await self._lookup(ROOT_GFID, DIRECTORY)
        except FileNotFoundError:
            return []
        entries = await entries_of(self.node.child, _call(), directory.gfid, attributes=True)
        return [directory.gfid, *(entry.iatt.gfid for entry in entries if entry.iatt)]

    async def _find(self, gfid: Gfid) -> Loc:
        return await self._lookup((await self._lookup(ROOT_GFID, DIRECTORY)).gfid, gfid.text.encode())

    async def _lookup(self, parent: Gfid, name: bytes) -> Loc:
        return Loc((await self.node.child.lookup(_call(), Loc(parent=parent, name=name))).iatt.gfid, parent, name)

    async def _directory(self) -> Gfid:
        """Return the directory, after creating it if necessary. Its entry is synced before it gets a first record."""
        try:
            gfid = (await self._lookup(ROOT_GFID, DIRECTORY)).gfid
        except FileNotFoundError:
            with ignoring(log, errno.EEXIST):
                await self.node.child.mkdir(self._making(), Loc(parent=ROOT_GFID, name=DIRECTORY), 0o700, 0)
            gfid = (await self._lookup(ROOT_GFID, DIRECTORY)).gfid
        if not self.owned:
            await self._sync_entries(ROOT_GFID, gfid)
        return gfid

    async def _sync_entries(self, directory: Gfid, needed_for: Gfid) -> None:
        with ignoring(log, *CANNOT_SYNC):
            call = _call().with_xdata({SYNC_FOR_KEY: bytes(needed_for)})
            await self.node.child.fsyncdir(call, Fd(directory, is_dir=True), 0)

    def _making(self) -> Call:
        return _call().with_xdata(fresh_gfid_xdata(self.node.seams.new_gfid()))


def _call() -> Call:
    return Call(pid=INTERNAL_PID)


# The directory's name stays usable above the node, above all for another transform. It is escaped on the child.


def is_escaped(name: bytes) -> bool:
    """Return whether a name in the root is spelled differently above the node and below it."""
    return name.startswith(DIRECTORY) and not name[len(DIRECTORY) :].replace(ABOVE, b"")


def loc_below(loc: Loc) -> Loc:
    return Loc(loc.gfid, loc.parent, loc.name + ABOVE) if is_escaped(loc.name) and loc.parent == ROOT_GFID else loc


def name_above(name: bytes) -> bytes:
    return name.removesuffix(ABOVE) if is_escaped(name) else name
