"""Expiry: remove items of all users, by age and for space.

For space, replaced versions go before the last version of any path, and otherwise the oldest go first.

It runs as root in directories that users own, so it goes by gfids: a path could lead through a symlink.
"""

import errno
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from itertools import groupby

import attrs

from volgraph.graph import ROOT_GFID, ROOT_LOC, Gfid, Iatt, Loc, Share, Space, Translator, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.walk import listing
from volgraph.graph.xdata import HOLDER_KEY

from .clock import proven_age, reading_interval, record_reading
from .layout import BATCH_SECONDS, EXPIRED_KEY, ROOT, VERSION, Record, batch_time, holds_overwritten, prefixes

log = get_logger("trash")

EXPIRY_SECONDS = 3600.0
"""The interval of expiry, and the age below which an item is removed for space only if the disk is full."""
FREE_SHARE = Share(percent=5)
"""Below this much free space, the periodic expiry removes items."""
FREE_BYTES = 4 << 20
"""What a full disk frees beyond the immediate need, so that not every write has to search the trash."""
RESERVE_BYTES = 64 << 20
"""A disk counts as full with less than this or 1 % free, whichever is smaller."""
OVERHEAD_SHARE = Share(percent=2)
"""What a file is assumed to take beyond its size, for a cipher's tags and the file system's own blocks."""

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
    is_part_of_removal: bool = True
    """False if a restore of its removed directory is known not to need it."""

    @property
    def allocated(self) -> int:
        """The bytes that its removal frees."""
        return self.iatt.blocks * 512 if self.iatt.is_dir or self.iatt.nlink <= 1 else 0


@attrs.define
class VersionIndex:
    """Which batches hold replaced versions, so that each expiry for space need not walk the whole trash.

    It only affects the order. What is removed comes from a new walk, since a user may have moved a directory out.
    """

    until: float = float("-inf")
    """When to start over, in monotonic time."""
    was_complete: dict[Gfid, bool] = attrs.field(factory=dict)
    """For each indexed batch, whether it had ended by then."""
    with_replaced: set[Gfid] = attrs.field(factory=set)
    latest: dict[str, _StoredBatch] = attrs.field(factory=dict)
    """By path, the last batch that has a file there."""

    def refresh(self, now: float) -> None:
        if now >= self.until:
            self.until, self.was_complete, self.with_replaced, self.latest = now + EXPIRY_SECONDS, {}, set(), {}

    def invalidate(self, batch: Gfid) -> None:
        self.was_complete.pop(batch, None)

    def add(self, file: _Object) -> None:
        other = self.latest.setdefault(file.path, file.batch)
        if other.time != file.batch.time:
            older, self.latest[file.path] = sorted((other, file.batch), key=lambda batch: batch.time)
            self.with_replaced.add(older.iatt.gfid)

    def has_later_version(self, file: _Object) -> bool:
        return self.latest.get(file.path, file.batch).time > file.batch.time


@attrs.frozen
class Expiry:
    """The expiry of one trash. The caller serializes the methods that remove items."""

    node: Translator
    directory: bytes
    index: VersionIndex

    async def by_age(self, keep: float) -> None:
        top, batches = await self._top(), await self._batches()
        if top is None or not batches:
            return
        readings = await record_reading(self.node, top.gfid, reading_interval(keep))
        for batch in batches:
            if proven_age(batch.time, batch.iatt.mtime_ns / 1e9, readings) >= BATCH_SECONDS + keep:
                log.info("%s: batch %r of user %d has expired", self.node.name, batch.loc.name.decode(), batch.user)
                await self._remove([each async for each in self._objects([batch])], batches, None)
            await self.node.seams.clock.sleep(0)

    async def excess(self, max_size: Share | None) -> int:
        """Return the number of bytes to remove in order to meet `max_size` and `FREE_SHARE`."""
        if not (batches := await self._batches()):
            return 0
        space = await self.node.child.statfs(ROOT, ROOT_LOC)
        total = space.blocks * space.frsize  # zero if the backend reports no size
        lacking = FREE_SHARE.of(total) - space.room
        if max_size is None or (not total and max_size.bytes is None):
            return lacking
        used = sum([each.allocated async for each in self._objects(batches)])
        return max(used - max_size.of(total), lacking)

    async def by_size(self, excess: int) -> None:
        """Remove `excess` bytes. A recent item waits for a later pass, and no other goes in its place."""
        batches = await self._batches()
        chosen = [each for each in await self._choose(batches, excess) if self._is_older(each.batch, EXPIRY_SECONDS)]
        await self._remove(chosen, batches, "the trash exceeds max-size, or under 5 % of the volume is free")

    async def is_futile(self, size: int, file: Gfid = ROOT_GFID) -> bool:
        """Return whether the trash has items, but even without them no disk could hold `file` at this size."""
        size += OVERHEAD_SHARE.of(size)
        own, space = await self._disk_of(file)
        written = 0 if file == ROOT_GFID else (await self.node.child.stat(ROOT, Loc(file))).iatt.blocks * 512
        free, has_items = {own: space.bavail * space.frsize + written}, False
        if not space.blocks or size <= free[own]:
            return False
        async with aclosing(self._objects(await self._batches())) as objects:
            async for each in objects:
                has_items, disk = True, own
                if own and not each.iatt.is_file:  # it is in a pool's namespace
                    continue
                with best_effort(log):  # its disk may be offline
                    if own:
                        disk, space = await self._disk_of(each.iatt.gfid)
                    free[disk] = free.get(disk, space.bavail * space.frsize) + each.allocated
                    if size <= free[disk]:
                        return False
        return has_items

    async def for_space(self, needed: int, file: Gfid = ROOT_GFID, *, failed: bool = False) -> bool:
        """Free `needed` bytes in the volume, or on the pool disk that holds `file`. Return whether anything expired.

        `failed` means that a write got ENOSPC, which overrules the reported free space.
        """
        disk, space = await self._disk_of(file)
        lacking = needed - spare_bytes(space)
        if lacking <= 0 and not failed:
            return False
        batches = await self._batches()
        chosen = await self._choose(batches, max(lacking, 1), FREE_BYTES, disk)
        if needed > max(FREE_BYTES, space.room + sum(each.allocated for each in chosen)):
            return False  # a large allocation that cannot succeed must not cost the whole trash
        return await self._remove(chosen, batches, f"disk {disk} is full" if disk else "the volume is full")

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

    def _is_older(self, batch: _StoredBatch, age: float) -> bool:
        """Judge by this clock alone, which must never be the only reason for a removal."""
        return batch.time + age <= self.node.seams.clock.time_ns() / 1e9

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

    async def _choose(
        self, batches: Sequence[_StoredBatch], needed: int, extra: int = 0, disk: str = ""
    ) -> list[_Object]:
        """Return the objects to remove for `needed` and `extra` bytes. With `disk`, only the files there.

        If the replaced versions cover `needed`, no last version goes for `extra`.
        """
        chosen, freed = dict[tuple[Gfid, bytes], _Object](), 0
        for candidates in self._replaced, self._objects:
            async with aclosing(candidates(batches)) as objects:
                async for each in objects:
                    is_emptied = each.iatt.is_dir and not each.is_part_of_removal  # it goes with its last file
                    if freed >= needed + extra and not is_emptied:
                        break
                    entry = each.loc.parent, each.loc.name
                    if entry not in chosen and (not disk or await self._is_on(disk, each.iatt)):
                        chosen[entry] = each
                        freed += each.allocated
            if freed >= needed:
                break
        return list(chosen.values())

    async def _replaced(self, batches: Sequence[_StoredBatch]) -> AsyncGenerator[_Object]:
        """Yield the files that are not the last version of their path, and the directories that hold nothing else."""
        await self._update_index(batches)
        for batch in [each for each in batches if each.iatt.gfid in self.index.with_replaced]:
            xattrs, occupied, has_files = dict[Gfid, Mapping[str, bytes]](), set[Gfid](), False
            async with aclosing(self._objects([batch])) as objects:
                async for each in objects:
                    if each.iatt.is_dir:
                        is_emptied = not each.is_leaf and each.iatt.gfid not in occupied
                        is_spare = is_emptied and Record.read(await self._xattrs(each.iatt.gfid, xattrs)) is None
                    else:
                        is_spare = holds_overwritten(await self._xattrs(each.loc.parent, xattrs))
                    if is_spare:
                        has_files = True
                        yield attrs.evolve(each, is_part_of_removal=False)
                    elif not each.iatt.is_dir and self.index.has_later_version(each):
                        has_files = True
                        yield each
                    else:
                        occupied.add(each.loc.parent)
            if not has_files:
                self.index.with_replaced.discard(batch.iatt.gfid)

    async def _update_index(self, batches: Sequence[_StoredBatch]) -> None:
        """Walk the batches that are new to the index, or have ended since."""
        index = self.index
        index.refresh(self.node.seams.clock.monotonic())
        for batch in batches:
            has_ended = self._is_older(batch, 2 * BATCH_SECONDS)
            if index.was_complete.get(batch.iatt.gfid) == has_ended:
                continue
            xattrs = dict[Gfid, Mapping[str, bytes]]()
            for file in [each async for each in self._objects([batch]) if not each.iatt.is_dir]:
                index.add(file)
                if holds_overwritten(await self._xattrs(file.loc.parent, xattrs)):
                    index.with_replaced.add(batch.iatt.gfid)
            index.was_complete[batch.iatt.gfid] = has_ended

    async def _xattrs(self, directory: Gfid, cache: dict[Gfid, Mapping[str, bytes]]) -> Mapping[str, bytes]:
        if directory not in cache:
            cache[directory] = {}
            with ignoring(log, *ABSENT, errno.EACCES, errno.ENODATA, errno.EOPNOTSUPP):  # as in `_entries_of`
                cache[directory] = (await self.node.child.getxattr(ROOT, Loc(directory), None)).values
        return cache[directory]

    async def _top(self) -> Iatt | None:
        try:
            return (await self.node.child.lookup(ROOT, Loc(parent=ROOT_GFID, name=self.directory))).iatt
        except FileNotFoundError:
            return None

    async def _batches(self) -> list[_StoredBatch]:
        """Return the batches of all users, oldest first."""
        if (top := await self._top()) is None:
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
                    if each.is_part_of_removal:
                        parents.update(prefixes(each.path)[:-1])
                    if reason is not None and each.is_leaf and each.path:
                        log.warning(
                            "%s: %r of user %d expired early: %s", self.node.name, each.path, batch.user, reason
                        )
            if not parents:
                continue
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
