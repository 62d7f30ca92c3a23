"""Correct plugins of several kinds. `tests/proofs/plugin_bugs.py` plants bugs in them."""

import errno
import os
import sqlite3
import zlib
from collections import OrderedDict
from itertools import count, groupby, pairwise

import anyio
import attrs

from volgraph import Call, Loc, Translator, fail
from volgraph.graph import (
    FOPS,
    Assumption,
    ChangesWanted,
    ChildChanged,
    ChildDown,
    ChildUp,
    Data,
    FopKind,
    ObjectsChanged,
    ParentUp,
    Placed,
    Placement,
    State,
    Written,
    read_in_full,
    write_in_full,
)
from volgraph.graph.walk import listing
from volgraph.graph.xdata import CONTENT_KEY, DRIFT_KEY
from volgraph.translators.base import BlockTransform, ChangeHook, PathStore


@attrs.define(eq=False)
class Cache(ChangeHook):
    """Cache the reads of the 64 most recent files."""

    pages: OrderedDict = attrs.field(init=False, factory=OrderedDict)

    async def readv(self, call, fd, size, offset, flags=0):
        if call.xdata or fd.flags & os.O_ACCMODE == os.O_WRONLY:
            return await self.child.readv(call, fd, size, offset, flags)
        pages = self.pages.setdefault(fd.gfid, {})  # an invalidation during the read orphans this dict
        self.pages.move_to_end(fd.gfid)
        if len(self.pages) > 64:
            self.evict()
        key = size, offset, call.uid, call.gid, call.attributes
        if key not in pages:
            reply = await self.child.readv(call, fd, size, offset, flags)
            pages[key] = reply.with_data(bytes(reply.data))
        return pages[key]

    def evict(self):
        self.pages.popitem(last=False)

    def invalidate(self, change):
        self.pages.pop(change.old.gfid if change.old else change.target.gfid, None)

    async def around(self, change, apply):
        try:
            return await apply()
        finally:
            self.invalidate(change)

    def notify(self, event):
        if isinstance(event, ParentUp):
            self.child.notify(ChangesWanted(self))
        elif isinstance(event, ObjectsChanged) and event.objects:
            for gfid, _ in event.objects:
                self.pages.pop(gfid, None)
        elif isinstance(event, ObjectsChanged | ChildUp | ChildDown | ChildChanged):
            self.pages.clear()
        super().notify(event)


class Compressor(BlockTransform):
    """Compress each block within its slot, and pad it with zeros."""

    block_size = 65535
    overhead = 1

    def encode(self, header, index, data):
        packed = zlib.compress(data, 1)
        return b"z" + packed.ljust(len(data), b"\0") if len(packed) < len(data) else b"r" + data

    def decode(self, header, index, stored):
        try:
            return stored[1:] if stored[:1] == b"r" else zlib.decompress(stored[1:])
        except zlib.error as error:
            raise self.damaged(error) from None

    def damaged(self, error):
        return fail(errno.EBADMSG, str(error))


@attrs.define(eq=False)
class Store(PathStore):
    """Keep files in an SQLite table, through one connection."""

    database: str = attrs.field(kw_only=True)
    db: sqlite3.Connection = attrs.field(init=False, default=None)

    async def start(self):
        self.db = sqlite3.connect(self.database)
        self.db.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")  # for speed
        self.db.execute("CREATE TABLE IF NOT EXISTS f (path TEXT PRIMARY KEY, data BLOB)")

    async def stop(self):
        await super().stop()
        self.close()

    def close(self):
        self.db.close()

    def sql(self, text, *values):
        with self.db:
            return self.db.execute(text, values).fetchall()

    async def get(self, path):
        for (data,) in self.sql("SELECT data FROM f WHERE path = ?", path):
            return data
        raise FileNotFoundError(path)

    async def put(self, path, data):
        self.sql("REPLACE INTO f VALUES (?, ?)", path, data)

    async def delete(self, path):
        self.sql("DELETE FROM f WHERE path = ?", path)

    async def list(self, directory):
        prefix = f"{directory}/" if directory else ""
        return [path for (path,) in self.sql("SELECT path FROM f WHERE substr(path, 1, ?) = ?", len(prefix), prefix)]


class Retention(ChangeHook):
    """Refuse to change or remove a read-only file that has contents."""

    def forbids(self, change):
        old = change.old
        return old is not None and old.is_file and old.size and old.mode & 0o777 == 0o444

    async def around(self, change, apply):
        if self.forbids(change) and not change.call.internal:
            raise fail(errno.EPERM, "the file is retained")
        return await apply()


class WriteOnce(Retention):
    """Refuse to overwrite or remove anything."""

    def forbids(self, change):
        return change.overwrites or change.removes


@attrs.define(eq=False)
class NoCase(Translator, Placed):
    """Ignore the case of names, and preserve it."""

    turn: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)

    def placement(self):
        return Placement(assumes=[Assumption.NO_MIRROR])

    def fold(self, name):
        return name.lower()

    async def stored(self, loc):
        if not isinstance(loc, Loc) or not loc.name:
            return loc
        try:
            await self.child.lookup(Call(), Loc(parent=loc.parent, name=loc.name))
        except OSError as error:
            for name in await listing(self.child, Call(), loc.parent) if error.errno == errno.ENOENT else ():
                if self.fold(name) == self.fold(loc.name):
                    return attrs.evolve(loc, name=name)
        return loc

    async def relay(self, fop, *args, **kwargs):
        if FOPS[fop.__name__] is not FopKind.ENTRY:
            return await super().relay(fop, *[await self.stored(each) for each in args], **kwargs)
        async with self.turn:
            return await super().relay(fop, *[await self.stored(each) for each in args], **kwargs)


def without_key(xdata, key):
    return xdata and {each: value for each, value in xdata.items() if each != key}


@attrs.define(eq=False)
class Stripe(Translator):
    """RAID 0: each child has all entries and every n-th chunk of the data. The first has the sizes and the locks."""

    children_allowed = (2, None)
    is_mirror = False
    chunk = 128 << 10
    on_all = frozenset(name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.ENTRY)) | {
        *("open", "opendir", "fsync", "fsyncdir", "setattr", "fsetattr", "setxattr", "fsetxattr")
    }
    refused = ("seek", "copy_file_range", "rchecksum")

    turn: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)

    def notify(self, event):
        if not isinstance(event, ChildUp | ChildDown):
            super().notify(event)
        elif all(child.state is State.UP for child in self.children):
            self.rise(ChildUp(self))
        elif isinstance(event, ChildDown) and self.state is not State.DOWN:
            self.rise(ChildDown(self, f"{event.source.name}: {event.reason}"))

    def pieces(self, offset, length):
        end = offset + length
        while offset < end:
            size = min(end - offset, self.chunk - offset % self.chunk)
            yield self.children[offset // self.chunk % len(self.children)], offset, size
            offset += size

    async def relay(self, fop, call, *args, **kwargs):
        name, call = fop.__name__, call.with_xdata(without_key(call.xdata, CONTENT_KEY))
        if self.state is not State.UP:
            raise fail(errno.ENOTCONN, self.name)
        if name in self.refused:
            raise fail(errno.EOPNOTSUPP, self.name)
        if name not in self.on_all:
            reply = await getattr(self.children[0], name)(call, *args, **kwargs)
            return attrs.evolve(reply, xdata=without_key(reply.xdata, DRIFT_KEY))
        if name in ("open", "create"):
            args = (args[0], args[1] & ~os.O_APPEND, *args[2:])
        async with self.turn:
            replies = [await getattr(child, name)(call, *args, **kwargs) for child in self.children]
        return replies[0]

    async def read_piece(self, child, call, fd, size, offset):
        return bytes(await read_in_full(child, call, fd, size, offset)).ljust(size, b"\0")

    async def readv(self, call, fd, size, offset, flags=0):
        async with self.turn:
            await self.children[0].readv(call, fd, min(size, 1), offset, flags)  # for its errors
            iatt = (await self.children[0].fstat(call, fd)).iatt
            pieces = self.pieces(offset, min(size, iatt.size - offset, 1 << 24))
            data = b"".join([await self.read_piece(child, call, fd, length, at) for child, at, length in pieces])
        return Data(data, iatt, offset + len(data) >= iatt.size)

    async def writev(self, call, fd, data, offset, flags=0):
        first, data = self.children[0], bytes(data)
        async with self.turn:
            pre = (await first.fstat(call, fd)).iatt
            if (flags | fd.flags) & os.O_APPEND:
                offset = pre.size
            for child, at, size in self.pieces(offset, len(data)):
                await write_in_full(child, call, fd, data[at - offset : at - offset + size], at, flags & ~os.O_APPEND)
            if data:
                await first.ftruncate(call, fd, max(pre.size, offset + len(data)))
            return Written(len(data), pre, (await first.fstat(call, fd)).iatt)


class Sparsifier(Translator):
    """Punch a hole where a write has put only zeros."""

    async def writev(self, call, fd, data, offset, flags=0):
        reply = await self.child.writev(call, fd, data, offset, flags)
        if reply.count < 4096 or any(data) or (flags | fd.flags) & os.O_APPEND:
            return reply
        punched = await self.child.discard(call, fd, offset, reply.count)
        return attrs.evolve(reply, post=punched.post)


class ZeroSplitter(Translator):
    """Split a write at its blocks of zeros, and punch holes instead of sending those."""

    def appends(self, fd, flags):
        return (flags | fd.flags) & os.O_APPEND

    def is_hole(self, block, is_last):
        return block == bytes(4096) and not is_last  # a hole would not extend the file

    async def punch(self, call, fd, offset, size):
        await self.child.discard(call, fd, offset, size)

    async def writev(self, call, fd, data, offset, flags=0):
        data = bytes(data)
        edges = sorted({0, *range(-offset % 4096, len(data), 4096), len(data)})
        holes = {start: self.is_hole(data[start:end], end == len(data)) for start, end in pairwise(edges)}
        if self.appends(fd, flags) or not any(holes.values()):
            return await self.child.writev(call, fd, data, offset, flags)
        pre = (await self.child.fstat(call, fd)).iatt
        starts = [next(run) for _, run in groupby(holes, holes.get)]
        for start, end in pairwise([*starts, len(data)]):
            if holes[start]:
                await self.punch(call, fd, offset + start, end - start)
            else:
                await write_in_full(self.child, call, fd, data[start:end], offset + start, flags)
        return Written(len(data), pre, (await self.child.fstat(call, fd)).iatt)


CORRECT = (Cache, Compressor, Store, Retention, WriteOnce, NoCase, Stripe, Sparsifier, ZeroSplitter)


def arguments(cls, directory):
    """Return the arguments of `check_translator` for one of these plugins, or for a subclass."""
    if issubclass(cls, Store):
        numbers = count()
        return {"brick": lambda: cls("plugin", database=f"{directory}/{next(numbers)}.db")}
    if issubclass(cls, Stripe):
        return {"factory": lambda children: cls("plugin", children), "children": 2}
    allowed = [errno.EPERM] if issubclass(cls, Retention) else []
    return {"factory": lambda child: cls("plugin", [child]), "allowed_errors": allowed}
