"""Expiry: remove the oldest items of all users, by age and for space.

It runs as root in directories that users own, so it goes by gfids: a path could lead through a symlink.
"""

import errno
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from itertools import groupby

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, Share, Space, Translator, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.walk import listing
from volgraph.graph.xdata import HOLDER_KEY

from .layout import BATCH_SECONDS, EXPIRED_KEY, ROOT, VERSION, batch_time, prefixes

log = get_logger("trash")

EXPIRY_SECONDS = 3600.0
"""The interval of expiry, and the age below which an item is removed for space only if the disk is full."""
FREE_SHARE = Share(percent=5)
"""Below this much free space, the periodic expiry removes items."""
FREE_BYTES = 4 << 20
"""What a full disk frees beyond the immediate need, so that not every write has to search the trash."""
RESERVE_BYTES = 64 << 20
"""A disk counts as full with less than this or 1 % free, whichever is smaller."""

REMOVED_PER_YIELD = 64


def spare_bytes(space: Space) -> int:
    """Return the free space beyond the reserve. It is negative on a full disk, or one without free inodes."""
    free = 0 if space.files and space.favail < 2 else space.room  # on tmpfs, a file's handle takes a second inode
    return free - min(space.blocks * space.frsize // 100, RESERVE_BYTES)


@attrs.frozen(eq=False)
class _StoredBatch:
    time: float
    user: int
    loc: Loc
    iatt: Iatt


@attrs.frozen
class _Object:
    batch: _StoredBatch
    path: str
    """The original path. That of the batch itself is empty."""
    loc: Loc
    iatt: Iatt
    is_leaf: bool = True
    """Whether it is a file, or an empty directory such as the record of a link."""

    @property
    def allocated(self) -> int:
        """The bytes that its removal frees."""
        return self.iatt.blocks * 512 if self.iatt.is_dir or self.iatt.nlink <= 1 else 0


@attrs.frozen
class Expiry:
    """The expiry of one trash. The caller serializes the methods that remove items."""

    node: Translator
    directory: bytes

    async def by_age(self, keep: float) -> None:
        batches = await self._batches()
        for batch in self._older(batches, BATCH_SECONDS + keep):
            await self._remove([each async for each in self._objects([batch])], batches, None)

    async def excess(self, max_size: Share) -> int:
        """Return the number of bytes to remove in order to meet `max_size` and `FREE_SHARE`."""
        used = sum([each.allocated async for each in self._objects(await self._batches())])
        if not used:
            return 0
        space = await self.node.child.statfs(ROOT, ROOT_LOC)
        total = space.blocks * space.frsize
        if not total and max_size.bytes is None:  # the backend reports no size
            return 0
        return max(used - max_size.of(total), FREE_SHARE.of(total) - space.room)

    async def by_size(self, excess: int) -> None:
        batches = await self._batches()
        oldest = await self._oldest(self._older(batches, EXPIRY_SECONDS), excess)
        await self._remove(oldest, batches, "the trash exceeds max-size, or under 5 % of the volume is free")

    async def for_space(self, needed: int, file: Gfid = ROOT_GFID, *, failed: bool = False) -> bool:
        """Free `needed` bytes in the volume, or on the pool disk that holds `file`. Return whether anything expired.

        `failed` means that a write got ENOSPC, which overrules the reported free space.
        """
        disk, space = await self._disk_of(file)
        lacking = needed - spare_bytes(space)
        if lacking <= 0 and not failed:
            return False
        batches = await self._batches()
        oldest = await self._oldest(batches, max(lacking, 0) + FREE_BYTES, disk)
        if needed > max(FREE_BYTES, space.room + sum(each.allocated for each in oldest)):
            return False  # a large allocation that cannot succeed must not cost the whole trash
        return await self._remove(oldest, batches, f"disk {disk} is full" if disk else "the volume is full")

    async def on_any_disk(self, needed: int) -> bool:
        """Free `needed` bytes on one disk of a pool that lacks them. Return whether anything expired."""
        trashed = Counter[str]()
        async with aclosing(self._objects(await self._batches())) as objects:
            async for each in objects:
                if not each.iatt.is_file:
                    continue
                with best_effort(log):  # its disk may be offline
                    disk, space = await self._disk_of(each.iatt.gfid)
                    if not disk:
                        return False
                    trashed[disk] += each.allocated
                    if spare_bytes(space) < needed <= space.room + trashed[disk]:
                        return await self.for_space(needed, each.iatt.gfid)
        return False

    # --- choosing -----------------------------------------------------------------------------------------------------

    def _older(self, batches: Sequence[_StoredBatch], age: float) -> list[_StoredBatch]:
        now = self.node.seams.clock.time_ns() / 1e9
        return [batch for batch in batches if batch.time + age <= now]

    async def _disk_of(self, file: Gfid) -> tuple[str, Space]:
        """Return the name and the space of a file's disk in a pool. Otherwise, no name and the volume's space."""
        space = await self.node.child.statfs(ROOT.with_xdata({HOLDER_KEY: 1}), Loc(file))
        name = (space.xdata or {}).get(HOLDER_KEY)
        return host.fsdecode(name) if isinstance(name, bytes) else "", space

    async def _is_on(self, disk: str, iatt: Iatt) -> bool:
        try:
            return iatt.is_file and (await self._disk_of(iatt.gfid))[0] == disk
        except OSError:  # it is gone or its disk is offline, so removing it would free nothing
            return False

    async def _oldest(self, batches: Sequence[_StoredBatch], wanted: int, disk: str = "") -> list[_Object]:
        """Return the first objects that take `wanted` bytes together. With `disk`, only the files there."""
        found = []
        async with aclosing(self._objects(batches)) as objects:
            async for each in objects:
                if wanted <= 0:
                    break
                if not disk or await self._is_on(disk, each.iatt):
                    found.append(each)
                    wanted -= each.allocated
        return found

    async def _batches(self) -> list[_StoredBatch]:
        """Return the batches of all users, oldest first."""
        try:
            top = (await self.node.child.lookup(ROOT, Loc(parent=ROOT_GFID, name=self.directory))).iatt
        except FileNotFoundError:
            return []
        found = [
            _StoredBatch(time, int(uid), Loc(iatt.gfid, home.gfid, name), iatt)
            for uid, home in (await self._entries_of(top)).items()
            if uid.isdigit()
            for name, iatt in (await self._entries_of(home)).items()
            if (time := batch_time(host.fsdecode(name))) is not None
        ]
        return sorted(found, key=lambda batch: batch.time)

    async def _objects(self, batches: Sequence[_StoredBatch]) -> AsyncGenerator[_Object]:
        """Yield every object of the batches, each directory after its entries."""
        todo = [_Object(batch, "", batch.loc, batch.iatt) for batch in reversed(batches)]
        while todo:
            each = todo.pop()
            if each.is_leaf and (entries := await self._entries_of(each.iatt)):
                todo.append(attrs.evolve(each, is_leaf=False))
                for name, iatt in sorted(entries.items(), key=lambda entry: -entry[1].ctime_ns):
                    loc = Loc(iatt.gfid, each.iatt.gfid, name)
                    todo.append(_Object(each.batch, f"{each.path}/{host.fsdecode(name)}", loc, iatt))
            else:
                await self.node.seams.clock.sleep(0)
                yield each

    async def _entries_of(self, directory: Iatt) -> dict[bytes, Iatt]:
        """List a directory. Another client may have removed it, and a brick that is not root may not enter it."""
        try:
            return await listing(self.node.child, ROOT, directory.gfid, self._skip) if directory.is_dir else {}
        except OSError as error:
            if error.errno not in (*ABSENT, errno.EACCES):
                raise
            return {}

    def _skip(self, error: OSError) -> None:
        """Leave an unreadable entry to a later expiry. The rmdir of its directory fails until then."""
        log.debug("%s: an entry cannot expire yet: %s", self.node.name, error)

    # --- removing -----------------------------------------------------------------------------------------------------

    async def _remove(self, objects: Sequence[_Object], batches: Sequence[_StoredBatch], reason: str | None) -> bool:
        """Remove as many objects as possible, and return whether there were any. An early expiry has a `reason`."""
        has_removed = False
        for (batch, _), group in groupby(enumerate(objects), lambda at: (at[1].batch, at[0] // REMOVED_PER_YIELD)):
            await self.node.seams.clock.sleep(0)  # only here, so that no cancellation separates a removal from its flag
            parents = set[str]()
            for _, each in group:
                if await self._unlink(each):
                    has_removed = True
                    parents.update(prefixes(each.path)[:-1])
                    if reason is not None and each.is_leaf and each.path:
                        log.warning(
                            "%s: %r of user %d expired early: %s", self.node.name, each.path, batch.user, reason
                        )
            remaining = [each for each in batches if each.user == batch.user and each.time >= batch.time]
            for survivor in remaining[:2]:  # a removal of a tree may continue in the next batch
                await self._flag_incomplete(survivor, parents, batch)
        return has_removed

    async def _unlink(self, each: _Object) -> bool:
        try:
            await (self.node.child.rmdir if each.iatt.is_dir else self.node.child.unlink)(ROOT, each.loc)
        except OSError as error:
            if error.errno == errno.ENOTCONN:
                raise
            if error.errno not in (*ABSENT, errno.ENOTEMPTY):
                log.warning("%s: cannot expire %r of user %d: %s", self.node.name, each.path, each.batch.user, error)
            return False
        return True

    async def _flag_incomplete(self, batch: _StoredBatch, paths: set[str], expired: _StoredBatch) -> None:
        """Set `EXPIRED_KEY` on those of `paths` that a batch has, so that a restore of them reports the loss."""
        child, found = self.node.child, {"": batch.iatt.gfid}
        for path in sorted(paths):
            parent, _, name = path.rpartition("/")
            if parent in found:
                try:
                    iatt = (await child.lookup(ROOT, Loc(parent=found[parent], name=host.fsencode(name)))).iatt
                    if iatt.is_dir:
                        found[path] = iatt.gfid
                        await child.setxattr(
                            ROOT, Loc(iatt.gfid), {EXPIRED_KEY: b"%d %b" % (VERSION, expired.loc.name)}
                        )
                except OSError as error:  # usually ENOENT; no error here may stop the expiry
                    if error.errno not in (*ABSENT, errno.EOPNOTSUPP):
                        log.warning("%s: cannot flag %r as partly expired: %s", self.node.name, path, error)
