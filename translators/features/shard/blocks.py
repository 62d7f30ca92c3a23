"""A file's blocks other than the first, which is the file itself. Block 3 is stored as `/.shard/GFID.3`."""

import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from attrs import define, field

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
    read_in_full,
    started,
    write_in_full,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import LISTING_BYTES, MESSAGE_BYTES
from volgraph.graph.fops import stamp_of
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.xdata import SYNC_DIR_ONLY_KEY
from volgraph.translators.common.cluster import BLOCK_DIRECTORY
from volgraph.translators.common.data_loss import loss_state_of, unpack_verifiers

DIRECTORY_NAME = b".shard"
DIRECTORY = BLOCK_DIRECTORY
REMOVED_NAME = b".remove_me"
REMOVED = Gfid.from_text("77dd5a45-dbf5-4592-b31b-b440382302e9")
"""Both directories have the same gfids in every volume."""

NAMED_MAX = 1024
"""If more blocks than this may exist, `/.shard` is listed to find them instead of trying each name."""
REMEMBERED_MAX = 1 << 17


def internal_call(call: Call, fop: str = "", xdata: Xdata | None = None) -> Call:
    """Return an internal call, made as root for a caller whose permissions have been checked. Root owns the blocks."""
    flags = stamp_of(fop) if call.stamp_flags else 0
    return Call(0, 0, (), call.pid, call.lk_owner, call.client, xdata, call.stamp_ns, flags, False)


@define(eq=False)
class UnsyncedBlock:
    """The changes to one block since its last sync. Each further change replaces the record."""

    number: int
    verifiers: bytes
    """The write verifiers of the bricks before the first of them."""


@define(eq=False)
class Blocks:
    """Access to the blocks. Methods take the gfid of the whole file and block numbers, which start at 1."""

    shard: Translator
    _unsynced: dict[Gfid, dict[Gfid, UnsyncedBlock]] = field(factory=dict)
    """By file, the blocks that this client has written and not yet synced. Unlike a cache, this is never evicted."""
    _gfids: dict[tuple[Gfid, int], Gfid] = field(factory=dict)
    _files: dict[Gfid, Gfid] = field(factory=dict)
    """Maps a block's gfid to its file's gfid."""
    has_directory: bool = False
    """True once `/.shard` is known to exist."""

    def file_of(self, block: Gfid) -> Gfid | None:
        return self._files.get(block)

    async def results[T, R](self, work: Callable[[T], Awaitable[R]], items: Sequence[T]) -> list[R]:
        """Run `work` on the items concurrently, and return the results in their order."""
        if len(items) == 1:
            return [await work(items[0])]
        results: dict[int, R] = {}

        async def run(index: int) -> None:
            results[index] = await started(work(items[index]), self.shard.tasks)  # it outlives a cancellation

        await run_concurrently(run, range(len(items)))
        return [results[index] for index in range(len(items))]

    # --- one block ---------------------------------------------------------------------------------------------------

    async def find(self, call: Call, gfid: Gfid, number: int) -> Gfid | None:
        """Return a block's gfid, or None if the block does not exist and therefore reads as zeros."""
        known = self._gfids.get((gfid, number))
        if known is not None:
            return known
        try:
            found = await self.shard.child.lookup(internal_call(call), block_loc(gfid, number))
        except OSError as error:
            if error.errno in ABSENT:
                return None
            raise
        return self._remember(gfid, number, found.iatt.gfid)

    async def _find_or_make(self, call: Call, gfid: Gfid, number: int) -> Gfid:
        found = await self.find(call, gfid, number)
        while found is None:
            new = self.shard.seams.new_gfid()
            if await self.make_file(call, block_loc(gfid, number), {"gfid-req": new}):
                return self._remember(gfid, number, new)
            found = await self.find(call, gfid, number)  # another client created it
        return found

    async def make_file(self, call: Call, loc: Loc, xdata: dict[str, Any]) -> bool:
        """Create a file in `/.shard` or `/.shard/.remove_me`, and the directories if needed. Return False if it exists.

        This uses `create` rather than `mknod`. Below a distribute, a GlusterFS brick mistakes the layout that
        accompanies a mknod for an xattr of the file, and drops the other xattrs.
        """
        making, fd = internal_call(call, "create", xdata), Fd(flags=os.O_RDWR)
        child = self.shard.child
        try:
            await child.create(making, loc, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644, 0, fd)
        except OSError as error:
            if error.errno == errno.EEXIST:
                return False
            if error.errno not in ABSENT:
                raise
            await self._make_directories(call)
            return await self.make_file(call, loc, xdata)
        fd.gfid = xdata["gfid-req"]
        child.release(fd)
        return True

    async def ensure_directory(self, call: Call) -> None:
        """Create `/.shard` unless it exists.

        Without it, a GlusterFS client reads every sharded file as zeros, even one that has only its first block. The
        lookup lets a distribute create the directory on bricks that lack it.
        """
        try:
            await self.shard.child.lookup(internal_call(call), Loc(parent=ROOT_GFID, name=DIRECTORY_NAME))
        except OSError as error:
            if error.errno not in ABSENT:
                raise
            try:
                await self._make_directories(call)
            except PermissionError as error:
                remedy = Remedy("write one file as root while server.root-squash is off")
                raise refusal(errno.EACCES, "the bricks do not allow creating /.shard", remedy) from error
        self.has_directory = True

    async def _make_directories(self, call: Call) -> None:
        """Create both directories, tolerating another client that does so concurrently."""
        for parent, name, gfid in ((ROOT_GFID, DIRECTORY_NAME, DIRECTORY), (DIRECTORY, REMOVED_NAME, REMOVED)):
            making = internal_call(call, "mkdir", {"gfid-req": gfid})
            try:
                await self.shard.child.mkdir(making, Loc(parent=parent, name=name), 0o755, 0)
            except OSError as error:
                if error.errno != errno.EEXIST:
                    raise

    async def use[R](
        self, call: Call, gfid: Gfid, number: int, fop: Callable[[Fd], Awaitable[R]], make: bool = False
    ) -> R | None:
        """Call a fop on one block. Return None if the block does not exist and `make` is false."""
        while True:
            block = await (self._find_or_make if make else self.find)(call, gfid, number)
            if block is None:
                return None
            try:
                return await fop(Fd(block, os.O_RDWR))
            except OSError as error:
                if error.errno not in ABSENT:
                    raise
                self.forget(gfid, number)  # another client has removed it since the lookup

    async def change[R](
        self, call: Call, gfid: Gfid, number: int, fop: Callable[[Fd], Awaitable[R]], make: bool = False
    ) -> R | None:
        """Like `use`, for a fop that the next `sync` must make durable."""

        async def tracked(fd: Fd) -> R:
            earlier = self._unsynced.get(gfid, {}).get(fd.gfid)
            verifiers = (earlier or loss_state_of(self.shard)).verifiers
            reply = await fop(fd)
            self._unsynced.setdefault(gfid, {})[fd.gfid] = UnsyncedBlock(number, verifiers)
            return reply

        return await self.use(call, gfid, number, tracked, make)

    async def read(self, call: Call, gfid: Gfid, number: int, size: int, offset: int) -> Buffer:
        """Read a range of a block. The result is short if the block ends earlier, and empty if it is missing."""
        reading = internal_call(call)
        data = await self.use(call, gfid, number, lambda fd: read_in_full(self.shard.child, reading, fd, size, offset))
        return b"" if data is None else data

    async def write(self, call: Call, gfid: Gfid, number: int, data: memoryview, offset: int, flags: int) -> int:
        """Like `write_block`, but look up the block and create it if it is missing."""
        writing = internal_call(call, "writev")
        taken = await self.change(
            call, gfid, number, lambda fd: self.write_block(writing, fd, data, offset, flags), make=True
        )
        return taken or 0

    async def write_block(self, call: Call, fd: Fd, data: memoryview, offset: int, flags: int) -> int:
        """Write to one block (which may be the first) with concurrent messages. Return the growth in allocated space.

        After an error, part of the data may have been written.
        """
        call.attributes = True  # needed to compute the allocated space

        async def write(start: int) -> Written:
            part = data[start : start + MESSAGE_BYTES]
            return await write_in_full(self.shard.child, call, fd, part, offset + start, flags)

        all_written = await self.results(write, range(0, len(data) or 1, MESSAGE_BYTES))
        before = [written.pre.blocks for written in all_written if written.pre]
        after = [written.post.blocks for written in all_written if written.post]
        return max(after) - min(before) if before and after else 0

    # --- many blocks -------------------------------------------------------------------------------------------------

    async def existing(self, call: Call, gfid: Gfid, numbers: range) -> Sequence[int]:
        """Return the blocks in `numbers` that may exist, in order. A short range is returned unchecked, without I/O."""
        if len(numbers) <= NAMED_MAX:
            return numbers
        found = []
        prefix = gfid.text.encode() + b"."
        fd, reading, offset = Fd(DIRECTORY, is_dir=True), internal_call(call), 0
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
            if error.errno in ABSENT:
                return ()
            raise
        finally:
            child.release(fd)

    async def remove(self, call: Call, gfid: Gfid, numbers: range) -> None:
        removing = internal_call(call, "unlink")
        self._untrack(gfid, lambda _, changes: changes.number in numbers)

        async def remove(number: int) -> None:
            self.forget(gfid, number)
            try:
                await self.shard.child.unlink(removing, block_loc(gfid, number))
            except OSError as error:
                if error.errno not in ABSENT:
                    raise

        await run_concurrently(remove, await self.existing(call, gfid, numbers))

    async def cut(self, call: Call, gfid: Gfid, block_size: int, size: int, before: int) -> None:
        """Remove the data beyond a file's new size from its blocks."""
        number, left = divmod(size, block_size)
        if number and left:
            cutting = internal_call(call, "ftruncate")
            await self.change(call, gfid, number, lambda fd: self.shard.child.ftruncate(cutting, fd, left))
        await self.remove(call, gfid, range(max(number + bool(left), 1), -(-before // block_size)))

    async def sync(self, call: Call, gfid: Gfid, datasync: int) -> None:
        """Make a file's changed blocks and their directory entries durable.

        Every block is tried, so that one error covers the lost writes of all. A block that has vanished was lost if a
        brick has lost power since; otherwise another client has truncated or removed the file.
        """
        blocks, errors, vanished = dict(self._unsynced.get(gfid, {})), dict[Gfid, OSError](), set[Gfid]()
        if not blocks:
            return

        async def sync(block: Gfid) -> None:
            try:
                await self.shard.child.fsync(internal_call(call), Fd(block, os.O_RDWR), datasync)
            except OSError as error:
                if error.errno in ABSENT:
                    vanished.add(block)
                else:
                    errors[block] = error

        await run_concurrently(sync, list(blocks))
        if len(errors) + len(vanished) < len(blocks):
            await self._sync_directory(call)
        self._untrack(gfid, lambda block, changes: block not in errors and blocks.get(block) is changes)
        if any(self._lost_power_since(blocks[block].verifiers) for block in vanished):
            raise OSError(errno.EIO, "a power loss has dropped writes since the last fsync", gfid.text)
        if errors:
            raise errors[min(errors)]

    def _untrack(self, gfid: Gfid, is_done: Callable[[Gfid, UnsyncedBlock], bool]) -> None:
        unsynced = self._unsynced.pop(gfid, {})
        if rest := {block: changes for block, changes in unsynced.items() if not is_done(block, changes)}:
            self._unsynced[gfid] = rest

    def _lost_power_since(self, verifiers: bytes) -> bool:
        return not set(unpack_verifiers(verifiers)).issubset(unpack_verifiers(loss_state_of(self.shard).verifiers))

    async def _sync_directory(self, call: Call) -> None:
        fd = Fd(DIRECTORY, is_dir=True)
        try:
            await self.shard.child.opendir(internal_call(call), Loc(DIRECTORY), fd)
            await self.shard.child.fsyncdir(internal_call(call, xdata={SYNC_DIR_ONLY_KEY: 1}), fd, 0)
        finally:
            self.shard.child.release(fd)

    # --- gfid cache ---------------------------------------------------------------------------------------------------

    def _remember(self, gfid: Gfid, number: int, block: Gfid) -> Gfid:
        if len(self._files) >= REMEMBERED_MAX:
            self.forget_all()
        self._gfids[gfid, number] = block
        self._files[block] = gfid
        return block

    def forget(self, gfid: Gfid, number: int) -> None:
        block = self._gfids.pop((gfid, number), None)
        if block is not None:
            del self._files[block]

    def revalidate(self) -> None:
        """Look up each block again before its next use. Change notifications still map to their files."""
        self._gfids.clear()

    def forget_all(self) -> None:
        self._gfids.clear()
        self._files.clear()


def block_loc(gfid: Gfid, number: int) -> Loc:
    return Loc(parent=DIRECTORY, name=b"%s.%d" % (gfid.text.encode(), number))
