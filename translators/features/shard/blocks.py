"""The blocks of a file but for the first one, which is the file itself. Block 3 is `/.shard/GFID.3`."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

from volgraph.graph import (
    ROOT_GFID,
    Buffer,
    Call,
    Fd,
    Gfid,
    Loc,
    Translator,
    Written,
    Xdata,
    started,
)
from volgraph.graph.at_once import MESSAGE_BYTES
from volgraph.graph.in_full import read_in_full, write_in_full
from volgraph.graph.keys import ITSELF_KEY
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.stamps import stamp_of
from volgraph.graph.whole_listing import LISTING_BYTES

R = TypeVar("R")

DIRECTORY_NAME = b".shard"
DIRECTORY = Gfid.from_text("be318638-e8a0-4c6d-977d-7a937aa84806")
REMOVED_NAME = b".remove_me"
REMOVED = Gfid.from_text("77dd5a45-dbf5-4592-b31b-b440382302e9")
"""Both directories have these gfids in every volume."""

AT_ONCE = 16
"""So many blocks of one call are read, written or removed at the same time."""
NAMED_MAX = 1024
"""If more blocks than that may exist, the directory of all blocks is listed to find those that do."""
REMEMBERED_MAX = 1 << 17

GONE = frozenset((errno.ENOENT, errno.ESTALE))


def by_itself(call: Call, fop: str = "", xdata: Xdata | None = None) -> Call:
    """The call of this translator itself, on behalf of a caller whose rights have been checked: blocks belong to
    root."""
    flags = stamp_of(fop) if call.stamp_flags else 0
    return Call(0, 0, (), call.pid, call.lk_owner, call.client, xdata, call.stamp_ns, flags, False)


@define(eq=False)
class Blocks:
    """Every method takes the gfid of the whole file, and the numbers of its blocks, from 1 on."""

    shard: Translator
    _gfids: dict[tuple[Gfid, int], Gfid] = field(factory=dict)
    _files: dict[Gfid, Gfid] = field(factory=dict)
    """By the gfid of a block, that of its file."""
    has_directory: bool = False
    """`/.shard` is known to exist."""

    def file_of(self, block: Gfid) -> Gfid | None:
        return self._files.get(block)

    async def side_by_side(self, work: Iterable[Coroutine[Any, Any, R]]) -> list[R]:
        """Do all, `AT_ONCE` at a time, and return the results in order. After an error no further work begins. The
        error is raised when all that has begun is over."""
        results: list[R] = []
        errors: list[OSError] = []
        under_way: deque[Awaitable[R]] = deque()

        async def take() -> None:
            try:
                results.append(await under_way.popleft())
            except OSError as error:
                errors.append(error)

        for each in work:
            if errors:
                each.close()
                break
            under_way.append(started(each, self.shard.tasks))
            if len(under_way) == AT_ONCE:
                await take()
        while under_way:
            await take()
        if errors:
            raise errors[0]
        return results

    # --- one block ---------------------------------------------------------------------------------------------------

    async def find(self, call: Call, gfid: Gfid, number: int) -> Gfid | None:
        """None: there is no such block, and it reads as zeros."""
        known = self._gfids.get((gfid, number))
        if known is not None:
            return known
        try:
            found = await self.shard.child.lookup(by_itself(call), place_of(gfid, number))
        except OSError as error:
            if error.errno in GONE:
                return None
            raise
        return self._remember(gfid, number, found.iatt.gfid)

    async def _find_or_make(self, call: Call, gfid: Gfid, number: int) -> Gfid:
        found = await self.find(call, gfid, number)
        while found is None:
            new = self.shard.seams.new_gfid()
            if await self.make_file(call, place_of(gfid, number), {"gfid-req": new}):
                return self._remember(gfid, number, new)
            found = await self.find(call, gfid, number)  # another client has made it
        return found

    async def make_file(self, call: Call, loc: Loc, xdata: dict[str, Any]) -> bool:
        """Make a file in one of the two directories, and the directories if this is the first one. False: it exists.

        By `create`, not by `mknod`: below a distribute, a brick of GlusterFS takes the layout that comes with a mknod
        for an attribute of the file, and drops the others.
        """
        making, fd = by_itself(call, "create", xdata), Fd(flags=os.O_RDWR)
        child = self.shard.child
        try:
            await child.create(making, loc, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644, 0, fd)
        except OSError as error:
            if error.errno == errno.EEXIST:
                return False
            if error.errno not in GONE:
                raise
            await self._make_directories(call)
            return await self.make_file(call, loc, xdata)
        fd.gfid = xdata["gfid-req"]
        child.release(fd)
        return True

    async def provide_directory(self, call: Call) -> None:
        """Make `/.shard`, unless it exists. Without it a client of GlusterFS reads every file that is cut as zeros,
        also one that has only its first block. The lookup lets a distribute make it on bricks that lack it."""
        try:
            await self.shard.child.lookup(by_itself(call), Loc(parent=ROOT_GFID, name=DIRECTORY_NAME))
        except OSError as error:
            if error.errno not in GONE:
                raise
            try:
                await self._make_directories(call)
            except PermissionError as refusal:
                cure = "write one file as root while server.root-squash is off"
                raise OSError(errno.EACCES, f"the bricks refuse to make /.shard: {cure}") from refusal
        self.has_directory = True

    async def _make_directories(self, call: Call) -> None:
        """Another client may do the same at the same time."""
        for parent, name, gfid in ((ROOT_GFID, DIRECTORY_NAME, DIRECTORY), (DIRECTORY, REMOVED_NAME, REMOVED)):
            making = by_itself(call, "mkdir", {"gfid-req": gfid})
            try:
                await self.shard.child.mkdir(making, Loc(parent=parent, name=name), 0o755, 0)
            except OSError as error:
                if error.errno != errno.EEXIST:
                    raise

    async def use(
        self, call: Call, gfid: Gfid, number: int, fop: Callable[[Fd], Awaitable[R]], make: bool = False
    ) -> R | None:
        """Call a fop on one block. None: it does not exist, and was not to be made."""
        while True:
            block = await (self._find_or_make if make else self.find)(call, gfid, number)
            if block is None:
                return None
            try:
                return await fop(Fd(block, os.O_RDWR))
            except OSError as error:
                if error.errno not in GONE:
                    raise
                self.forget(gfid, number)  # another client has removed it since

    async def read(self, call: Call, gfid: Gfid, number: int, size: int, offset: int) -> Buffer:
        """What the block has there. It is shorter than the range where the block ends before."""
        reading = by_itself(call)
        data = await self.use(call, gfid, number, lambda fd: read_in_full(self.shard.child, reading, fd, size, offset))
        return b"" if data is None else data

    async def write(self, call: Call, gfid: Gfid, number: int, data: memoryview, offset: int, flags: int) -> int:
        """As `write_to`. The block is made if it is missing."""
        writing = by_itself(call, "writev")
        taken = await self.use(
            call, gfid, number, lambda fd: self.write_to(writing, fd, data, offset, flags), make=True
        )
        return taken or 0

    async def write_to(self, call: Call, fd: Fd, data: memoryview, offset: int, flags: int) -> int:
        """Write to one block, the first one or another, with messages side by side. Returns by how much it takes more
        space. After an error a part of the bytes may be written."""
        call.attributes = True  # they tell the space

        async def write(start: int) -> Written:
            part = data[start : start + MESSAGE_BYTES]
            return await write_in_full(self.shard.child, call, fd, part, offset + start, flags)

        if len(data) <= MESSAGE_BYTES:
            all_written = [await write(0)]
        else:
            all_written = await self.side_by_side(map(write, range(0, len(data), MESSAGE_BYTES)))
        before = [written.pre.blocks for written in all_written if written.pre]
        after = [written.post.blocks for written in all_written if written.post]
        return max(after) - min(before) if before and after else 0

    # --- many blocks -------------------------------------------------------------------------------------------------

    async def existing(self, call: Call, gfid: Gfid, numbers: range) -> Sequence[int]:
        """Those of the blocks that may exist, in order. For a few this costs nothing, and tells nothing."""
        if len(numbers) <= NAMED_MAX:
            return numbers
        found = []
        prefix = gfid.text.encode() + b"."
        fd, reading, offset = Fd(DIRECTORY, is_dir=True), by_itself(call), 0
        child = self.shard.child
        try:
            await child.opendir(reading, Loc(DIRECTORY), fd)
            while True:
                page = await child.readdir(reading, fd, LISTING_BYTES, offset)
                names = (entry.name.removeprefix(prefix) for entry in page.entries if entry.name.startswith(prefix))
                found += [int(name) for name in names if name.isdigit()]
                if page.end or not page.entries:
                    return sorted(number for number in found if number in numbers)
                offset = page.entries[-1].offset
        except OSError as error:
            if error.errno in GONE:
                return ()
            raise
        finally:
            child.release(fd)

    async def remove(self, call: Call, gfid: Gfid, numbers: range) -> None:
        removing = by_itself(call, "unlink")

        async def remove(number: int) -> None:
            self.forget(gfid, number)
            try:
                await self.shard.child.unlink(removing, place_of(gfid, number))
            except OSError as error:
                if error.errno not in GONE:
                    raise

        await self.side_by_side(remove(number) for number in await self.existing(call, gfid, numbers))

    async def cut(self, call: Call, gfid: Gfid, block_size: int, size: int, before: int) -> None:
        """Remove the bytes behind the new size of a file."""
        number, left = divmod(size, block_size)
        if number and left:
            cutting = by_itself(call, "ftruncate")
            await self.use(call, gfid, number, lambda fd: self.shard.child.ftruncate(cutting, fd, left))
        await self.remove(call, gfid, range(max(number + bool(left), 1), -(-before // block_size)))

    async def sync(self, call: Call, gfid: Gfid, numbers: Collection[int], datasync: int) -> None:
        """Afterwards these blocks and their names survive a loss of power."""
        if not numbers:
            return
        syncing = by_itself(call)

        async def sync(number: int) -> None:
            await self.use(call, gfid, number, lambda fd: self.shard.child.fsync(syncing, fd, datasync))

        await self.side_by_side(map(sync, numbers))
        fd = Fd(DIRECTORY, is_dir=True)
        try:
            await self.shard.child.opendir(syncing, Loc(DIRECTORY), fd)
            await self.shard.child.fsyncdir(by_itself(call, xdata={ITSELF_KEY: 1}), fd, 0)
        finally:
            self.shard.child.release(fd)

    # --- what is known of their gfids --------------------------------------------------------------------------------

    def _remember(self, gfid: Gfid, number: int, block: Gfid) -> Gfid:
        if len(self._gfids) >= REMEMBERED_MAX:
            self.forget_all()
        self._gfids[gfid, number] = block
        self._files[block] = gfid
        return block

    def forget(self, gfid: Gfid, number: int) -> None:
        block = self._gfids.pop((gfid, number), None)
        if block is not None:
            del self._files[block]

    def forget_all(self) -> None:
        self._gfids.clear()
        self._files.clear()


def place_of(gfid: Gfid, number: int) -> Loc:
    return Loc(parent=DIRECTORY, name=b"%s.%d" % (gfid.text.encode(), number))
