"""A replicated block device with a small file system on top.

Each brick stores an image of fixed-size pages, a double-write buffer, and a superblock in an xattr of its root. Every
fop locks all reachable bricks, which must be a majority, and works on the image with the highest generation number.

Commit. A change is a batch of pages. Its generation number is first reserved durably on a majority, so that no number
names two images. Each replica then takes four steps:

1. Write the batch to the double-write buffer, and sync it.
2. Store and sync a superblock that has the new generation and names the batch as pending. This is the commit point.
3. Write the pages in place, and sync the image.
4. Clear the pending batch. The next reservation syncs that, before the buffer is overwritten.

A client that finds a pending batch repeats steps 3 and 4, so a replica moves atomically between generations.

Resynchronisation. The superblock has a dirty bitmap: the pages written since a generation that every replica had. It
grows while a replica is offline, and is reset periodically while none is. Two images can differ only in pages that are
dirty in one of them. If the generations differ, those pages are committed to the stale replicas, and all replicas get a
new generation number, which outranks any failed change on a replica that is offline.

File system. The first pages hold the catalog: the inodes with their page lists, and the free list. The others hold file
data. Each client caches the pages of the last generation that it used.

Limits: only files and directories, no renaming of directories, and 2 MiB in total. An open file that is unlinked fails
with ESTALE. All clients must list the same bricks in the same order.
"""

import errno
import inspect
import json
import logging
import os
import struct
import zlib

import attrs

from examples.quorum import Tree
from volgraph.graph import (
    EVERYTHING,
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    Capability,
    Changed,
    ChildDown,
    ChildUp,
    Data,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    Made,
    Stat,
    State,
    Translator,
    Written,
    fail,
    read_in_full,
)

log = logging.getLogger(__name__)

PAGE = 512
ZEROS = bytes(PAGE)
DEVICE_PAGES = 4096
CATALOG_PAGES = 128
HOLE = 0  # in a page list; page 0 belongs to the catalog, so no file has it
RESET_INTERVAL = 16  # commits between resets of the dirty bitmap
UNLOCK_ATTEMPTS = 3
RECORD = struct.Struct(f">I{PAGE}s")  # a page in the double-write buffer, with its number

LOCK_DOMAIN = "paged"
FILES = "trusted.paged.files"  # the gfids of the image and the double-write buffer
RESERVED = "trusted.paged.reserved"  # the highest generation number that a client has reserved
SUPERBLOCK = "trusted.paged.superblock"


# --- the block device ---


@attrs.frozen
class Superblock:
    generation: int = 0
    dirty: int = 0  # one bit for each page
    age: int = 0  # commits since `dirty` was reset
    pending: list[int] | None = None  # the length and CRC of a batch that may not be in the image yet


def bitmap_of(numbers):
    return sum(1 << number for number in numbers)


def pages_in(bitmap):
    return [number for number in range(bitmap.bit_length()) if bitmap >> number & 1]


def runs_of(numbers):
    """Group page numbers into lists of consecutive ones."""
    runs = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return runs


def split_pages(data):
    return [data[start : start + PAGE].ljust(PAGE, b"\0") for start in range(0, len(data), PAGE)]


def page_count(size):
    return -(-size // PAGE)


class Replica:
    """One brick, as one transaction uses it. Once `failure` is set, it is sent nothing except the unlock."""

    def __init__(self, child, call, seams):
        self.child, self.call, self.seams = child, call, seams
        self.failure = None
        self.may_hold_lock = False
        self.superblock, self.reserved = Superblock(), 0
        self.image = self.buffer = None

    async def send(self, fop, *args, call=None):
        self.check_usable()
        reply = await fop(call or self.call, *args)
        self.check_usable()  # a reply that was made without the lock is worthless
        return reply

    def check_usable(self):
        if self.failure is not None:
            raise fail(errno.ENOTCONN, self.child.name)

    async def lock(self):
        self.may_hold_lock = True  # a request that fails may have been granted
        await self.send(self.child.inodelk, LOCK_DOMAIN, ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))

    async def unlock(self):
        for _ in range(UNLOCK_ATTEMPTS):
            try:
                await self.child.inodelk(self.call, LOCK_DOMAIN, ROOT_LOC, LockCommand.SET, Flock(LockType.UNLOCK))
                return
            except OSError as error:
                if error.errno == errno.EINVAL or self.child.state is not State.UP:
                    return

    async def load(self):
        values = (await self.send(self.child.getxattr, ROOT_LOC, None)).values
        gfids = values.get(FILES) or await self.format()
        self.image, self.buffer = (Fd(Gfid.from_text(each), os.O_RDWR) for each in bytes(gfids).decode().split())
        self.reserved = int(values.get(RESERVED, b"0"))
        if SUPERBLOCK in values:
            self.superblock = Superblock(*json.loads(bytes(values[SUPERBLOCK])))
        if self.superblock.pending is not None:
            await self.recover()

    async def format(self):
        gfids = [await self.create(name) for name in (b"image", b"doublewrite")]
        await self.sync_root()
        value = " ".join(gfid.text for gfid in gfids).encode()
        await self.send(self.child.setxattr, ROOT_LOC, {FILES: value})
        return value

    async def create(self, name):
        """Return the gfid of a file in the root, which an interrupted `format` may have created already."""
        fd = Fd(self.seams.new_gfid(), os.O_RDWR)
        loc, call = Loc(parent=ROOT_GFID, name=name), self.call.with_xdata({"gfid-req": fd.gfid})
        try:
            return (await self.send(self.child.create, loc, fd.flags | os.O_CREAT, 0o600, 0, fd, call=call)).iatt.gfid
        finally:
            self.child.release(fd)

    async def recover(self):
        await self.sync_root()  # the last writer may have died in step 2
        length, checksum = self.superblock.pending
        batch = await self.read(self.buffer, length, 0) if length else b""
        if zlib.crc32(batch) != checksum:
            raise fail(errno.EBADMSG, self.child.name)
        await self.replay(dict(RECORD.iter_unpack(batch)))

    async def replay(self, pages):
        """Finish an interrupted commit. Every page is written again: after a failed sync, reads prove nothing."""
        await self.apply(pages)

    async def reserve(self, generation):
        await self.send(self.child.setxattr, ROOT_LOC, {RESERVED: b"%d" % generation})
        await self.sync_root()
        self.reserved = generation

    async def commit(self, pages, superblock):
        batch = b"".join(RECORD.pack(number, data) for number, data in sorted(pages.items()))
        if batch:
            await self.write(self.buffer, batch, 0)
            await self.send(self.child.fsync, self.buffer)
        await self.store(attrs.evolve(superblock, pending=[len(batch), zlib.crc32(batch)]))
        await self.sync_root()
        await self.apply(pages)

    async def catch_up(self, pages, superblock):
        """Install the pages in which this replica differs from the newest one."""
        await self.commit(pages, superblock)

    async def apply(self, pages):
        await self.write_pages(pages)
        await self.store(attrs.evolve(self.superblock, pending=None))

    async def write_pages(self, pages):
        for run in runs_of(pages):
            await self.write(self.image, b"".join(pages[number] for number in run), run[0] * PAGE)
        if pages:
            await self.sync_image()

    async def read_pages(self, numbers):
        pages = {}
        for run in runs_of(numbers):
            data = await self.read(self.image, len(run) * PAGE, run[0] * PAGE)
            pages.update(zip(run, split_pages(data.ljust(len(run) * PAGE, b"\0")), strict=True))
        return pages

    async def store(self, superblock):
        await self.send(self.child.setxattr, ROOT_LOC, {SUPERBLOCK: json.dumps(attrs.astuple(superblock)).encode()})
        self.superblock = superblock

    async def sync_image(self):
        await self.send(self.child.fsync, self.image)

    async def sync_root(self):
        await self.send(self.child.fsyncdir, Fd(ROOT_GFID, is_dir=True))

    async def read(self, fd, size, offset):
        self.check_usable()
        data = await read_in_full(self.child, self.call, fd, size, offset)
        self.check_usable()
        return bytes(data)

    async def write(self, fd, data, offset):
        while data:
            count = (await self.send(self.child.writev, fd, data, offset)).count
            if count <= 0:
                raise fail(errno.EIO, self.child.name)
            data, offset = data[count:], offset + count


class Device:
    """The replicated pages, for the duration of one transaction."""

    def __init__(self, node):
        self.node = node
        call = Call(lk_owner=node.seams.new_gfid())
        self.members = [node.replica_class(each, call, node.seams) for each in node.children if each.state is State.UP]
        self.superblock = Superblock()
        self.cached = {}  # pages of `superblock.generation`, shared with the client's other transactions
        self.staged = {}  # pages that this transaction has written

    @property
    def replicas(self):
        return [each for each in self.members if each.failure is None]

    async def open(self):
        self.require_quorum()
        for replica in self.members:  # in a fixed order, so that two clients cannot deadlock
            await self.attempt(replica, lambda each: each.lock())
        await self.on_all(lambda each: each.load())
        while True:
            newest = max((each.superblock for each in self.replicas), key=lambda each: each.generation)
            generation, pages = self.node.cache
            self.use(newest, pages if generation == newest.generation else {})
            if all(self.is_current(each) for each in self.replicas) or await self.resynchronise():
                return

    async def close(self):
        for task in [self.node.tasks.start(each.unlock()) for each in self.members if each.may_hold_lock]:
            await task

    def use(self, superblock, pages):
        self.superblock, self.cached = superblock, pages
        self.node.cache = superblock.generation, pages

    def is_current(self, replica):
        return replica.superblock.generation == self.superblock.generation

    async def resynchronise(self):
        """Bring all replicas to the current image. Return False if no replica that has it can be read."""
        needed = {each: [] if self.is_current(each) else self.pages_to_copy(each) for each in self.replicas}
        if not await self.fetch(number for numbers in needed.values() for number in numbers):
            return False
        log.info("%s: resynchronising from generation %d", self.node.name, self.superblock.generation)
        superblock = attrs.evolve(self.superblock, generation=await self.reserve_generation())
        await self.on_all(lambda each: each.catch_up({n: self.cached[n] for n in needed[each]}, superblock))
        self.use(superblock, dict(self.cached))
        return True

    def pages_to_copy(self, stale):
        """Return the pages that a replica has missed, and those that failed changes have written only there."""
        return pages_in(self.superblock.dirty | stale.superblock.dirty)

    async def fetch(self, numbers):
        """Read pages into the cache. Return whether that succeeded."""
        missing = sorted({number for number in numbers if number not in self.cached})
        if not missing:
            return True
        for replica in filter(self.is_current, self.replicas):
            if pages := await self.attempt(replica, lambda each: each.read_pages(missing)):
                self.cached.update(pages)
                return True
        self.require_quorum()
        return False

    async def read(self, numbers):
        if not await self.fetch(number for number in numbers if number not in self.staged):
            raise fail(errno.EIO, self.node.name)
        return [self.staged.get(number) or self.cached[number] for number in numbers]

    def write(self, number, data):
        self.staged[number] = data

    async def commit(self):
        if not self.staged:
            return
        dirty, age = (0, 0) if self.may_reset_bitmap() else (self.superblock.dirty, self.superblock.age)
        superblock = Superblock(await self.reserve_generation(), dirty | bitmap_of(self.staged), age + 1)
        await self.on_all(lambda each: each.commit(self.staged, superblock))
        self.use(superblock, self.cached | self.staged)

    def may_reset_bitmap(self):
        return self.superblock.age >= RESET_INTERVAL and len(self.replicas) == len(self.node.children)

    async def reserve_generation(self):
        generation = 1 + max(each.reserved for each in self.members)
        await self.on_all(lambda each: each.reserve(generation))
        return generation

    async def on_all(self, step):
        """Run a step on the remaining replicas concurrently. A majority must complete it."""
        self.require_quorum()
        for task in [self.node.tasks.start(self.attempt(each, step)) for each in self.replicas]:
            await task
        self.require_quorum()

    async def attempt(self, replica, step):
        try:
            return await step(replica)
        except OSError as error:
            self.drop(replica.child, str(error))
            return None

    def child_down(self, child, reason):
        """Stop using a child. Its lock is lost, even if it is back for the next step."""
        self.drop(child, reason)

    def drop(self, child, reason):
        for replica in self.replicas:
            if replica.child is child:
                log.info("%s: continuing without %s: %s", self.node.name, child.name, reason)
                replica.failure = f"{child.name}: {reason}"

    def require_quorum(self):
        if len(self.replicas) < self.node.majority:
            failures = [each.failure for each in self.members if each.failure]
            raise OSError(errno.ENOTCONN, "; ".join([f"{self.node.name} has no quorum", *failures]))


# --- the file system, which knows nothing about replicas ---


@attrs.define
class Inode:
    gfid: Gfid
    parent: Gfid
    name: bytes
    mode: int
    size: int = 0
    pages: list[int] = attrs.field(factory=list)  # the last page has only zeros beyond `size`

    @property
    def iatt(self):
        return Iatt(self.gfid, Stat(st_mode=self.mode, st_size=self.size))


class FileSystem(Tree):
    """The namespace of `Tree`, with file contents in the pages of a device."""

    def __init__(self, device):
        super().__init__([])
        self.device = device
        self.free, self.end = [], CATALOG_PAGES  # no page from `end` onwards has been allocated yet
        self.stored = []  # the pages of the catalog, as loaded

    async def load(self):
        (first,) = await self.device.read([0])
        length = int.from_bytes(first[:4])
        if not length:
            self.stored = self.catalog()
            return
        self.stored = await self.device.read(range(page_count(4 + length)))
        catalog = b"".join(self.stored)
        try:
            rows, self.free, self.end = json.loads(catalog[4 : 4 + length])
            for gfid, parent, name, *rest in rows:
                self.inodes.append(Inode(Gfid.from_text(gfid), Gfid.from_text(parent), bytes.fromhex(name), *rest))
        except (ValueError, TypeError) as error:
            raise fail(errno.EBADMSG, "catalog") from error

    def catalog(self):
        rows = [[i.gfid.text, i.parent.text, i.name.hex(), i.mode, i.size, i.pages] for i in self.inodes]
        body = json.dumps([rows, self.free, self.end], separators=(",", ":")).encode()
        return split_pages(len(body).to_bytes(4) + body)

    def save(self):
        pages = self.catalog()
        if len(pages) > CATALOG_PAGES:
            raise fail(errno.ENOSPC, "catalog")
        for number, data in enumerate(pages):
            if [data] != self.stored[number : number + 1]:
                self.device.write(number, data)

    def take_page(self):
        if self.free:
            return self.free.pop()
        if self.end == DEVICE_PAGES:
            raise fail(errno.ENOSPC)
        self.end += 1
        return self.end - 1

    def allocate(self):
        """Return the number of a page that reads as zeros."""
        number = self.take_page()
        self.device.write(number, ZEROS)
        return number

    def resize(self, file, size):
        if not 0 <= size <= (DEVICE_PAGES - CATALOG_PAGES) * PAGE:
            raise fail(errno.EINVAL if size < 0 else errno.ENOSPC)
        count = page_count(size)
        self.free += [number for number in file.pages[count:] if number != HOLE]
        file.size, file.pages = size, file.pages[:count] + [HOLE] * (count - len(file.pages))

    async def read_range(self, file, start, stop):
        """Return the whole pages that cover a range of a file."""
        numbers = file.pages[start // PAGE : page_count(stop)]
        pages = iter(await self.device.read([number for number in numbers if number != HOLE]))
        return b"".join(ZEROS if number == HOLE else next(pages) for number in numbers)

    async def write_range(self, file, start, data):
        first, skip = divmod(start, PAGE)
        for index in range(first, page_count(start + len(data))):
            if file.pages[index] == HOLE:
                file.pages[index] = self.allocate()
        old = await self.read_range(file, start, start + len(data))
        for index, page in enumerate(split_pages(old[:skip] + data + old[skip + len(data) :]), first):
            self.device.write(file.pages[index], page)

    def unlink(self, call, loc, xflags=0):
        self.resize(self._file(self._entry(loc).gfid), 0)
        return super().unlink(call, loc, xflags)

    def open(self, call, loc, flags, fd):
        file = self._file(loc.gfid)
        if flags & os.O_TRUNC and flags & (os.O_WRONLY | os.O_RDWR):
            self.resize(file, 0)
        return Acknowledged()

    async def readv(self, call, fd, size, offset, flags=0):
        file = self._file(fd.gfid)
        stop = min(offset + size, file.size)
        data = (await self.read_range(file, offset, stop))[offset % PAGE :][: stop - offset] if offset < stop else b""
        return Data(data, file.iatt, end=offset + size >= file.size)

    async def writev(self, call, fd, data, offset, flags=0):
        file = self._file(fd.gfid)
        before = file.iatt
        start = file.size if (flags | fd.flags) & os.O_APPEND else offset
        if start < 0:
            raise fail(errno.EINVAL, start)
        if data:
            self.resize(file, max(file.size, start + len(data)))
            await self.write_range(file, start, bytes(data))
        return Written(len(data), before, file.iatt)

    async def truncate(self, call, loc, size):
        file = self._file(loc.gfid)
        before, shrinks = file.iatt, size < file.size
        self.resize(file, size)
        if shrinks and size % PAGE and file.pages[-1] != HOLE:
            await self.write_range(file, size, bytes(-size % PAGE))
        return Changed(before, file.iatt)

    ftruncate = truncate

    def _add(self, call, loc, mode):
        if loc.name in self._entries(loc.parent):
            raise fail(errno.EEXIST, loc.name)
        self.inodes.append(Inode(Gfid(call.asked("gfid-req")), loc.parent, loc.name, mode))
        return Made(self.inodes[-1].iatt)


@attrs.define(eq=False)
class Paged(Translator):
    """Keep a small file system in a block device that is replicated on a majority of the children."""

    type_name = "example/paged"
    children_allowed = (3, None)
    exclusive = True
    needs = frozenset({Capability.LOCKS, Capability.XATTRS, Capability.PARTIAL_WRITES})
    loses = EVERYTHING - {Capability.PARTIAL_WRITES, Capability.ATOMIC_RENAME}
    replica_class = Replica
    device_class = Device
    filesystem_class = FileSystem

    cache: tuple = attrs.field(init=False, factory=lambda: (0, {}), repr=False)  # a generation, and some of its pages
    _running: list = attrs.field(init=False, factory=list)

    @property
    def majority(self):
        return len(self.children) // 2 + 1

    def notify(self, event):
        if not event.rises:
            super().notify(event)
        elif isinstance(event, ChildUp | ChildDown):
            if isinstance(event, ChildDown):
                for device in self._running:
                    device.child_down(event.source, event.reason)
            states = [child.state for child in self.children]
            if states.count(State.UP) >= self.majority:
                if self.state is not State.UP:
                    self.rise(ChildUp(self))
            elif self.state is not State.DOWN and State.UNKNOWN not in states:
                self.rise(ChildDown(self, "no quorum"))

    async def relay(self, fop, *args, **kwargs):
        name = fop.__name__
        if not hasattr(Tree, name):
            raise fail(errno.EOPNOTSUPP, f"{self.name}: {name}")
        if name in ("lookup", "opendir") and ROOT_LOC in args and self.state is State.UP:
            return getattr(Tree([]), name)(*args, **kwargs)  # the root's attributes never change
        # In its own task, the transaction finishes and unlocks even if the caller is cancelled.
        return await self.tasks.start(self.transact(name, args, kwargs))

    async def transact(self, name, args, kwargs):
        device = self.device_class(self)
        self._running.append(device)
        try:
            await device.open()
            filesystem = self.filesystem_class(device)
            await filesystem.load()
            reply = getattr(filesystem, name)(*args, **kwargs)
            if inspect.isawaitable(reply):
                reply = await reply
            filesystem.save()
            await device.commit()
            return reply
        finally:
            self._running.remove(device)
            await device.close()

    # Every change is durable when it returns, so these have nothing to do.

    async def flush(self, call, fd):
        return Acknowledged()

    async def fsync(self, call, fd, datasync=0):
        return Changed()

    async def fsyncdir(self, call, fd, datasync=0):
        return Acknowledged()


def factory(bricks):
    return Paged("paged", bricks)
