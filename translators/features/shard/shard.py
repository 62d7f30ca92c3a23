"""features/shard: the fops."""

import errno
import hashlib
import os
import stat
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    ROOT_GFID,
    SEEK_DATA,
    SEEK_HOLE,
    Acknowledged,
    Assumption,
    Attributes,
    Buffer,
    Call,
    Changed,
    Checksums,
    Copied,
    Data,
    Entries,
    Entry,
    Event,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Inodes,
    Loc,
    LockCommand,
    Locked,
    LockType,
    LookedUp,
    Made,
    NewAttributes,
    ObjectsChanged,
    ParentUp,
    Placed,
    Placement,
    Removed,
    Renamed,
    ReplyFuture,
    Sought,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    Xdata,
    fail,
    host,
    option,
    read_in_full,
    started,
)
from volgraph.graph import options as kinds
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import MESSAGE_BYTES, Features, HintedLoc, lookup_path
from volgraph.graph.fops import Stamp, stamped
from volgraph.graph.graph import children_first
from volgraph.graph.helpers import ChangeSource
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.options import Converted
from volgraph.graph.runtime.syscalls import KEEP_SIZE
from volgraph.graph.xdata import APPEND_KEY, CONTENT_KEY, DRIFT_KEY
from volgraph.translators.storage.base import check_offset

from .blocks import DIRECTORY, DIRECTORY_NAME, REMOVED, Blocks, internal_call
from .removal import Removal
from .sizes import (
    ASKED,
    BLOCK_SIZE_KEY,
    OWN_KEYS,
    SIZE_KEY,
    Piece,
    ShardedFile,
    Size,
    block_size_in,
    part_of,
    pieces,
    xattrs_of,
)

log = get_logger("shard")

WRITING = os.O_WRONLY | os.O_RDWR
TRANSIENT = frozenset((errno.ENOTCONN, errno.ETIMEDOUT, errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM))
NO_FILE = {*ABSENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL, errno.ENODATA}
"""Lookup errors which show that no sharded file has the name. ENODATA is for an object without a gfid."""

LOCK_DOMAIN = "features/shard"
UNIT = 512
"""The unit of a file's allocated space, in bytes."""
PUBLISH_SECONDS = 1.0
"""The interval at which overwrites of later blocks update the times of the file itself."""
UNCOUNTED_SECONDS = 3.0
"""How long an append waits for another writer to add its bytes to the size xattr."""


@attrs.define(eq=False)
class Shard(Translator, Placed, ChangeSource):
    """Split each new file into blocks that are stored as separate files, so that a file can be larger than a brick.

        volume blocks
          type features/shard
          option shard-block-size 64MB
          subvolumes mirror
        end-volume

    The first block is the file itself. The others are stored in `/.shard`, which is hidden from callers. Each file
    keeps its block size if the option changes later, and a file created without this type is never split. `/.shard` is
    created before the first change of any file, however short, because GlusterFS mounts read zeros without it.

    A write that extends a file locks it, as truncate does, so several clients can append to one file. GlusterFS mounts
    take no such lock: alongside them this holds only within the first block. A failed write or truncate may leave bytes
    beyond the end of the file. In the first block, the next append waits 3 seconds for their writer and then makes them
    part of the file.

    The blocks of an unlinked file are removed when the client that unlinked it closes it. If that client dies first,
    another one removes them. Any other client that still has the file open then gets ESTALE beyond the first block. If
    two clients unlink the last two links of a file concurrently, its blocks remain.

    `fallocate` with FALLOC_FL_KEEP_SIZE fails with EOPNOTSUPP if it needs blocks beyond the end of the file.
    """

    shard_block_size: Converted[int] = option(
        kinds.size(low=UNIT), default=64 << 20, help="the block size of new files"
    )

    ignored_options = frozenset(("shard-lru-limit", "shard-deletion-rate"))
    """Large writes are preferred, because each extending write costs several round trips to update the size."""
    _relies_on_locks = True

    _files: Inodes[ShardedFile] = attrs.field(init=False, factory=lambda: Inodes(ShardedFile))
    _blocks: Blocks = attrs.field(init=False)
    _removal: Removal = attrs.field(init=False)
    _locking_fds: set[Fd] = attrs.field(init=False, factory=set)
    """The open fds through which an fcntl lock has been taken."""
    _resuming: bool = attrs.field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        self._blocks = Blocks(self)
        self._removal = Removal(self._blocks)

    # --- events and lifecycle -----------------------------------------------------------------------------------------

    def placement(self) -> Placement:
        """Below a mirror, a heal would restore a deleted file of several blocks."""
        return Placement(assumes={Assumption.NO_MIRROR}, breaks={Assumption.WHOLE_FILES}, reserves={"/.shard"})

    def notify(self, event: Event) -> None:
        if isinstance(event, ObjectsChanged):
            event = attrs.evolve(event, objects=tuple(map(self._as_file_change, event.objects)))
        super().notify(event)
        if isinstance(event, ParentUp) and not self._resuming:
            self._resuming = True
            self.tasks.start_daemon(self._removal.resume_deletions())

    @property
    def why_changes_are_missed(self) -> str:
        """A server names only the block that changed, and this client knows only the blocks that it has used."""
        if any(node.remote for node in children_first(self)):
            return f"the servers below {self.name} report changes of blocks, not of files"
        return ""

    def _as_file_change(self, changed: tuple[Gfid, bytes]) -> tuple[Gfid, bytes]:
        """Map a change to a block to a change to its file."""
        return self._blocks.file_of(changed[0]) or changed[0], changed[1]

    def release(self, fd: Fd) -> None:
        opened = self in fd.slots
        super().release(fd)
        if not opened:
            return
        file = self._files[fd.gfid]
        file.fds -= 1
        self._locking_fds.discard(fd)
        self._files.unpin(fd.gfid)
        if not file.fds and fd.gfid in self._removal.open_here:
            self._removal.open_here.discard(fd.gfid)
            self.tasks.start(self._removal.finish(Call(attributes=False), fd.gfid, file.extent))

    def forget(self, gfid: Gfid) -> None:
        self._files.forget(gfid)
        super().forget(gfid)

    # --- per-file state -----------------------------------------------------------------------------------------------

    async def _file(self, call: Call, target: Loc | Fd) -> ShardedFile:
        """Return the file's cached state, first fetching its block size if that is unknown."""
        file = self._files[target.gfid]
        if file.block_size is None:
            found = await self._own_xattr(call, target, BLOCK_SIZE_KEY)
            file.block_size = block_size_in(found, target.gfid)
        return file

    async def _own_xattr(self, call: Call, target: Loc | Fd, key: str) -> dict[str, bytes]:
        """Fetch one shard xattr. Return an empty dict if the file does not have it."""
        asking = internal_call(call)
        try:
            if isinstance(target, Fd):
                return (await self.child.fgetxattr(asking, target, key)).values
            return (await self.child.getxattr(asking, target, key)).values
        except OSError as error:
            if error.errno == errno.ENODATA:
                return {}
            raise

    async def _size(self, call: Call, target: Loc | Fd) -> Size:
        """Fetch the current size of a sharded file. Raise EIO if the xattr is missing or malformed."""
        found = await self._own_xattr(call, target, SIZE_KEY)
        size = Size.unpacked(found.get(SIZE_KEY, b""), target.gfid)
        self._files[target.gfid].length = size.length
        return size

    async def _grow(self, call: Call, target: Loc | Fd, before: Size, by: Size) -> Size:
        """Add a delta to the size. Unlike an absolute value, a delta preserves other clients' concurrent updates."""
        by = Size(by.length, max(by.space, -before.space))
        if by != Size():
            changing = internal_call(call)
            values = {SIZE_KEY: by.packed()}
            if isinstance(target, Fd):
                await self.child.fxattrop(changing, target, XattropKind.ADD_ARRAY64, values)
            else:
                await self.child.xattrop(changing, target, XattropKind.ADD_ARRAY64, values)
        after = Size(before.length + by.length, before.space + by.space)
        self._files[target.gfid].length = after.length
        return after

    @asynccontextmanager
    async def _locked(self, call: Call, target: Loc | Fd) -> AsyncIterator[None]:
        """Hold the lock that serializes size changes between clients."""
        owner = self.seams.random.getrandbits(64).to_bytes(8, "big")
        locking = internal_call(call).owned_by(owner)

        async def lock(command: LockCommand, type: LockType) -> None:
            if isinstance(target, Fd):
                await self.child.finodelk(locking, LOCK_DOMAIN, target, command, Flock(type))
            else:
                await self.child.inodelk(locking, LOCK_DOMAIN, target, command, Flock(type))

        await lock(LockCommand.WAIT, LockType.WRITE)
        try:
            yield
        finally:
            try:
                await lock(LockCommand.SET, LockType.UNLOCK)
            except OSError as error:  # it must not replace the result of the change
                if error.errno not in (*ABSENT, errno.ENOTCONN):  # with these errors the lock is gone anyway
                    log.warning("%s: cannot release a lock, which may block other clients: %s", self.name, error)

    def _run_shielded[R](self, gfid: Gfid, change: Coroutine[Any, Any, R]) -> ReplyFuture[R]:
        """Run a change to a file as a task, so that it releases its lock even if the caller is cancelled."""
        file, coming = self._files.pin(gfid), self.tasks.start(change)

        def over() -> None:
            file.in_flight = tuple(each for each in file.in_flight if each is not coming)
            self._files.unpin(gfid)

        file.in_flight += (coming,)
        coming.when_settled(over)
        return coming

    # --- the attributes that callers see -----------------------------------------------------------------------------

    def _with_size(self, iatt: Iatt, size: Size) -> Iatt:
        file = self._files[iatt.gfid]
        changes = {"size": size.length, "blocks": size.space}
        if file.changed_ns > iatt.mtime_ns:
            changes["mtime_ns"] = file.changed_ns
        if file.changed_ns > iatt.ctime_ns:
            changes["ctime_ns"] = file.changed_ns
        return iatt.replaced(**changes)

    def _visible_iatt(self, iatt: Iatt, xdata: Xdata | None) -> Iatt:
        """Return an object's attributes for callers, given the xdata of a reply to `ASKED`. Update the cache."""
        if not iatt.is_file:
            return iatt
        file = self._files[iatt.gfid]
        file.block_size = block_size_in(xdata, iatt.gfid)
        if not file.block_size or xdata is None:
            return iatt
        size = Size.unpacked(xdata.get(SIZE_KEY, b""), iatt.gfid)
        file.length = size.length
        return self._with_size(iatt, size)

    async def _with_file_attributes[R](self, call: Call, reply: R, target: Fd | None = None) -> R:
        """Replace the first block's attributes with the whole file's, in the reply of a fop that changes no size."""
        iatts = {name: getattr(reply, name, None) for name in ("iatt", "pre", "post")}
        of_file = {name: iatt for name, iatt in iatts.items() if iatt is not None and iatt.is_file}
        if not of_file:
            return reply
        there = target or Loc(next(iter(of_file.values())).gfid)
        if not (await self._file(call, there)).block_size:
            return reply
        size = await self._size(call, there)
        return attrs.evolve(reply, **{name: self._with_size(iatt, size) for name, iatt in of_file.items()})  # type: ignore[misc]

    async def _resized(self, call: Call, target: Loc | Fd, before: Size, after: Size) -> Changed:
        """Build the reply of a fop that may have changed a file's size."""
        if not call.attributes:
            return Changed()
        iatt = await self._iatt(call, target)
        return Changed(self._with_size(iatt, before), self._with_size(iatt, after))

    async def _iatt(self, call: Call, target: Loc | Fd) -> Iatt:
        """Return the attributes of the first block."""
        if isinstance(target, Fd):
            return (await self.child.fstat(internal_call(call), target)).iatt
        return (await self.child.stat(internal_call(call), target)).iatt

    async def _set_mtime(self, call: Call, target: Loc | Fd, time_ns: int) -> None:
        """Set the file's own mtime to the time when a later block was modified. Other clients rely on it."""
        changing = stamped(internal_call(call), self.seams.clock.time_ns(), Stamp.CTIME if call.stamp_flags else 0)
        if isinstance(target, Fd):
            await self.child.fsetattr(changing, target, NewAttributes(mtime_ns=time_ns))
        else:
            await self.child.setattr(changing, target, NewAttributes(mtime_ns=time_ns))

    async def _flush_mtime(self, call: Call, fd: Fd) -> None:
        """Apply a deferred mtime update. Writes to many blocks cost one update, when the file is closed or synced."""
        file = self._files[fd.gfid]
        if file.changed_ns:
            time_ns, file.changed_ns = file.changed_ns, 0
            try:
                await self._set_mtime(call, fd, time_ns)
            except OSError as error:
                if error.errno == errno.ENOTCONN:  # the flush may be repeated
                    file.changed_ns = file.changed_ns or time_ns
                raise

    async def _publish_change(self, call: Call, fd: Fd) -> None:
        """Apply a deferred mtime update now, unless that was done within `PUBLISH_SECONDS`.

        A change in place leaves the first block untouched. Other clients would otherwise see no new ctime until the
        file is closed, and none at all if this client is killed.
        """
        file, now = self._files[fd.gfid], self.seams.clock.monotonic()
        if file.changed_ns and now >= file.publish_at:
            await self._flush_mtime(call, fd)
            file.publish_at = now + PUBLISH_SECONDS

    # --- directory entries --------------------------------------------------------------------------------------------

    def features(self, inherited: Features) -> Features:
        """A large write is spread over several shards, so it may exceed the child's limit."""
        return Features(
            checked_lookup=True,
            max_write=8 * MESSAGE_BYTES,
            readdir_size=inherited.readdir_size,
            conditional_rename=inherited.conditional_rename,
        )

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        if isinstance(loc, HintedLoc):
            for component in loc.hint:
                refuse_own(component)
            return self._found(call, await lookup_path(self.child, asking(call), loc.hint))
        refuse_own(loc)
        return self._found(call, await self.child.lookup(asking(call), loc))

    def _found(self, call: Call, reply: LookedUp) -> LookedUp:
        iatt = self._visible_iatt(reply.iatt, reply.xdata)
        return LookedUp(iatt, reply.postparent, without_own(reply.xdata, iatt))

    async def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Made:
        refuse_own(loc)
        return await self.child.mkdir(call, loc, mode, umask)

    async def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
        refuse_own(loc)
        return await self.child.symlink(call, target, loc, umask)

    async def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        refuse_own(loc)
        return await self.child.rmdir(call, loc, xflags)

    async def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
        refuse_own(loc)
        if not stat.S_ISREG(mode) and stat.S_IFMT(mode):
            return await self.child.mknod(call, loc, mode, rdev, umask)
        made = await self.child.mknod(self._with_shard_xattrs(call), loc, mode, rdev, umask)
        self._files[made.iatt.gfid].block_size = self.shard_block_size
        return made

    def _with_shard_xattrs(self, call: Call) -> Call:
        """Return the call for a fop that creates a file, with the initial shard xattrs in its xdata."""
        return call.with_xdata({**(call.xdata or {}), **xattrs_of(self.shard_block_size, Size())})

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        refuse_own(loc)
        made = await self.child.create(self._with_shard_xattrs(call), loc, child_open_flags(flags), mode, umask, fd)
        fd.gfid = made.iatt.gfid
        file = self._opened(fd, flags)
        if fd.gfid == call.asked("gfid-req"):
            file.block_size = self.shard_block_size
            return made
        await self._emptied(call, fd, flags)
        return await self._with_file_attributes(call, made, fd)

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        refuse_own(old, new)
        return await self._with_file_attributes(call, await self.child.link(call, old, new))

    async def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        refuse_own(loc)
        return await self._removing_last_link(call, loc, partial(self.child.unlink, call, loc, xflags))

    async def rename(self, call: Call, old: Loc, new: Loc) -> Renamed:
        refuse_own(old, new)
        if (old.parent, old.name) == (new.parent, new.name):
            return await self._with_file_attributes(call, await self.child.rename(call, old, new))
        renamed = await self._removing_last_link(call, new, partial(self.child.rename, call, old, new))
        with ignoring(log, *ABSENT):  # the rename has succeeded, even if another has already replaced the file
            return await self._with_file_attributes(call, renamed)
        return renamed

    async def _removing_last_link[R](self, call: Call, loc: Loc, fop: Callable[[], Awaitable[R]]) -> R:
        """Run a fop that may remove the last link of the file at `loc`, and then delete that file's blocks.

        The fop waits for the file's in-flight changes. Otherwise a write could create a block after the others were
        deleted, and if two links were removed concurrently, neither would count as the last.
        """
        there = await self._stat_if_sharded(call, loc)
        if there is None:
            return await fop()
        earlier = self._files[there.gfid].in_flight

        async def serialized() -> R:
            for change in earlier:
                try:
                    await change
                except Exception as error:  # reported to its own caller
                    log_ignored(log, error)
            now = await self._stat_if_sharded(call, loc) if earlier or there.nlink > 1 else there
            return await (fop() if now is None or now.nlink > 1 else self._remove_with_blocks(call, now.gfid, fop))

        return await self._run_shielded(there.gfid, serialized())

    async def _stat_if_sharded(self, call: Call, loc: Loc) -> Iatt | None:
        """Return the attributes of the file at `loc` if it may have more than one block, else None.

        `NO_FILE` errors are left for the caller's own fop to report. `TRANSIENT` errors propagate, since removing the
        file without its attributes would orphan its blocks. Others are only logged: a damaged file must stay removable.
        """
        try:
            reply = await self.child.lookup(asking(internal_call(call)), Loc(parent=loc.parent, name=loc.name))
            iatt = self._found(call, reply).iatt
        except OSError as error:
            if error.errno in TRANSIENT:
                raise
            if error.errno not in NO_FILE:
                log.warning(
                    "%s: removing %r may leave its blocks behind: %s", self.name, host.fsdecode(loc.name), error
                )
            return None
        file = self._files[iatt.gfid]
        is_sharded = iatt.is_file and file.block_size and (file.extent > file.block_size or file.fds or file.in_flight)
        return iatt if is_sharded else None

    async def _remove_with_blocks[R](self, call: Call, gfid: Gfid, fop: Callable[[], Awaitable[R]]) -> R:
        """Run a fop that removes the file's last link, and schedule the deletion of its blocks."""
        file = self._files[gfid]
        assert file.block_size
        await self._removal.announce(call, gfid, file.block_size, file.extent)
        try:
            reply = await fop()
        except OSError as error:
            if error.errno != errno.ENOTCONN:  # after ENOTCONN the link may be gone, so keep the marker
                await self._removal.withdraw(call, gfid)
            raise
        if file.fds:
            self._removal.open_here.add(gfid)
        else:
            self.tasks.start(self._removal.finish(internal_call(call), gfid, file.extent))
        return reply

    # --- listings ----------------------------------------------------------------------------------------------------

    async def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        return await self._list(self.child.readdir, call, fd, size, offset)

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        reply = await self._list(self.child.readdirp, asking(call), fd, size, offset)
        for entry in reply.entries:
            self._adjust_entry(entry)
        return reply

    def _adjust_entry(self, entry: Entry) -> None:
        if entry.iatt is not None:
            entry.iatt = self._visible_iatt(entry.iatt, entry.xdata)
            entry.xdata = without_own(entry.xdata, entry.iatt)

    async def _list(
        self, fop: Callable[[Call, Fd, int, int], Awaitable[Entries]], call: Call, fd: Fd, size: int, offset: int
    ) -> Entries:
        reply = await fop(call, fd, size, offset)
        while fd.gfid == ROOT_GFID and any(entry.name == DIRECTORY_NAME for entry in reply.entries):
            after = reply.entries[-1].offset
            reply.entries = [entry for entry in reply.entries if entry.name != DIRECTORY_NAME]
            if not reply.entries and not reply.end:  # an empty page would look like the end
                reply = await fop(call, fd, size, after)
        return reply

    # --- attributes --------------------------------------------------------------------------------------------------

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        refuse_own(loc)
        return await self._with_file_attributes(call, await self.child.stat(without_drift(call), loc))

    async def fstat(self, call: Call, fd: Fd) -> Attributes:
        return await self._with_file_attributes(call, await self.child.fstat(without_drift(call), fd), fd)

    async def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Changed:
        refuse_own(loc)
        if new.size is not None:
            resized = await self.truncate(call, loc, new.size)
            others = attrs.evolve(new, size=None)
            return resized if others.empty else await self.setattr(call, loc, others)
        reply = await self.child.setattr(call, loc, new)
        self._drop_deferred_mtime(loc.gfid, new)
        return await self._with_file_attributes(call, reply)

    async def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Changed:
        if new.size is not None:
            resized = await self.ftruncate(call, fd, new.size)
            others = attrs.evolve(new, size=None)
            return resized if others.empty else await self.fsetattr(call, fd, others)
        reply = await self.child.fsetattr(call, fd, new)
        self._drop_deferred_mtime(fd.gfid, new)
        return await self._with_file_attributes(call, reply, fd)

    def _drop_deferred_mtime(self, gfid: Gfid, new: NewAttributes) -> None:
        """Drop a deferred mtime update when the caller sets the mtime, as `cp -p` does before it closes a file."""
        file = self._files.known(gfid)
        if file is not None and new.mtime_ns is not None:
            file.changed_ns = 0

    # --- opening and closing -----------------------------------------------------------------------------------------

    async def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Acknowledged:
        refuse_own(loc)
        reply = await self.child.open(call, loc, child_open_flags(flags), fd)
        self._opened(fd, flags)
        await self._emptied(call, fd, flags)
        return reply

    def _opened(self, fd: Fd, flags: int) -> ShardedFile:
        fd.slots[self] = flags
        file = self._files.pin(fd.gfid)
        file.fds += 1
        return file

    async def _emptied(self, call: Call, fd: Fd, flags: int) -> None:
        if flags & os.O_TRUNC and flags & WRITING:
            try:
                await self.ftruncate(call, fd, 0)
            except OSError:
                self.release(fd)
                raise

    async def flush(self, call: Call, fd: Fd) -> Acknowledged:
        await self._flush_mtime(call, fd)
        return await self.child.flush(call, fd)

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        """The previous holder may have replaced blocks, and a stale replica would still serve their old gfids."""
        reply = await self.child.lk(call, fd, command, flock)
        if command != LockCommand.GET and flock.type != LockType.UNLOCK:
            self._blocks.revalidate()
            if self in fd.slots:
                self._locking_fds.add(fd)
        return reply

    async def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Changed:
        await self._flush_mtime(call, fd)
        try:
            await self._blocks.sync(call, fd.gfid, datasync)
        except OSError as error:
            if error.errno == errno.EIO:
                with best_effort(log):  # otherwise the next fsync would report the same loss for the first block
                    await self.child.fsync(call, fd, datasync)
            raise
        return await self._with_file_attributes(call, await self.child.fsync(call, fd, datasync), fd)

    async def _check_fd_access(self, call: Call, fd: Fd, flag: int) -> tuple[ShardedFile, int]:
        """Check access through an fd, and return the file's cached state and the fd's flags.

        The first block would enforce the fd's access mode, but not every call reaches it. Raise EBADF if the fd was not
        opened for this access, or EACCES. Before a change, create `/.shard` if necessary.
        """
        file = await self._file(call, fd)
        flags = fd.slots.get(self)
        if not file.block_size:
            return file, flags or 0
        if flags is None:
            if call.uid:
                await self.child.access(call, Loc(fd.gfid), os.R_OK if flag == os.O_RDONLY else os.W_OK)
        elif flags & host.O_ACCMODE not in (flag, os.O_RDWR):
            raise fail(errno.EBADF, fd.gfid)
        if flag == os.O_WRONLY and not self._blocks.has_directory:
            await self._blocks.ensure_directory(call)
        return file, flags or 0

    # --- reading -----------------------------------------------------------------------------------------------------

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        file, _ = await self._check_fd_access(call, fd, os.O_RDONLY)
        if not file.block_size:
            return await self.child.readv(call, fd, size, offset, flags)
        check_offset(offset)
        if size < 0:
            raise fail(errno.EINVAL, size)
        length, data = file.length, None
        if offset + size < length:
            # If all blocks exist and are full, no other client has truncated the file, so the size is not needed.
            data = await self._read(call, fd, file.block_size, size, offset)
        if data is None or len(data) < size:
            length = (await self._size(call, fd)).length
            size = max(min(size, length - offset), 0)
            data = await self._read(call, fd, file.block_size, size, offset, filled=True)
        iatt = (await self.fstat(internal_call(call), fd)).iatt if call.attributes else None
        return Data(data, iatt, offset + size >= length)

    async def _read(self, call: Call, fd: Fd, block_size: int, size: int, offset: int, filled: bool = False) -> Buffer:
        """Read a range. If `filled`, pad missing data with zeros; otherwise stop at the first short block."""

        async def read(piece: Piece) -> Buffer:
            if piece.number:
                return await self._blocks.read(call, fd.gfid, piece.number, piece.length, piece.offset)
            return await read_in_full(self.child, internal_call(call), fd, piece.length, piece.offset)

        wanted = list(pieces(block_size, offset, size))
        parts = await self._blocks.results(read, wanted)
        if len(parts) == 1 and len(parts[0]) == size:
            return parts[0]
        if filled and any(piece.number and not len(part) for piece, part in zip(wanted, parts, strict=True)):
            await self._removal.require_blocks(call, fd.gfid)
        whole = bytearray()
        for piece, part in zip(wanted, parts, strict=True):
            whole += part
            if len(part) < piece.length:
                if not filled:
                    break
                whole += bytes(piece.length - len(part))
        return whole

    async def seek(self, call: Call, fd: Fd, offset: int, what: int) -> Sought:
        if self not in fd.slots:  # an open file may seek in any access mode
            await self._check_fd_access(call, fd, os.O_RDONLY)
        file = await self._file(call, fd)
        if not file.block_size:
            return await self.child.seek(call, fd, offset, what)
        if what not in (SEEK_DATA, SEEK_HOLE):
            raise fail(errno.EINVAL, what)
        end = (await self._size(call, fd)).length
        if not 0 <= offset < end:
            raise fail(errno.ENXIO, offset)
        size = file.block_size
        first, last = offset // size, (end - 1) // size
        numbers = [*range(first, 1), *await self._blocks.existing(call, fd.gfid, range(max(first, 1), last + 1))]
        found = await self._seek_among(call, fd, numbers, offset, what, end)
        if last:  # checked last, because the blocks may have been deleted during the seek
            await self._removal.require_blocks(call, fd.gfid)
        if found is None:
            raise fail(errno.ENXIO, offset)
        return Sought(found)

    async def _seek_among(
        self, call: Call, fd: Fd, numbers: Iterable[int], offset: int, what: int, end: int
    ) -> int | None:
        """Seek through `numbers`, the blocks from `offset` on that may exist. Return None if no data follows."""
        size = self._files[fd.gfid].block_size or 0
        for number in numbers:
            start = number * size
            if what == SEEK_HOLE and start > offset:
                return offset  # the preceding block is missing
            found = await self._seek_in_block(call, fd, number, max(offset - start, 0), what)
            if what == SEEK_DATA and found is not None and start + found < end:
                return start + found
            if what == SEEK_HOLE:
                if found is None or found < size:
                    return min(max(offset, start + (found or 0)), end)
                offset = start + size
        return min(offset, end) if what == SEEK_HOLE else None

    async def _seek_in_block(self, call: Call, fd: Fd, number: int, offset: int, what: int) -> int | None:
        """Seek within one block. Return None if the block is missing or the seek fails with ENXIO."""
        try:
            if not number:
                return (await self.child.seek(internal_call(call), fd, offset, what)).offset
            found = await self._blocks.use(
                call, fd.gfid, number, lambda block: self.child.seek(internal_call(call), block, offset, what)
            )
            return None if found is None else found.offset
        except OSError as error:
            if error.errno == errno.ENXIO:
                return None
            raise

    async def rchecksum(self, call: Call, fd: Fd, offset: int, length: int) -> Checksums:
        file = await self._file(call, fd)
        if not file.block_size:
            return await self.child.rchecksum(call, fd, offset, length)
        check_range(offset, length)
        data = (await self.readv(internal_call(call), fd, length, offset)).data
        return Checksums(zlib.adler32(data, 0), hashlib.md5(data, usedforsecurity=False).digest())

    # --- writing -----------------------------------------------------------------------------------------------------

    async def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
        file, opened = await self._check_fd_access(call, fd, os.O_WRONLY)
        flags |= opened & os.O_APPEND
        if not file.block_size:  # a short write: the caller sends the rest in its next call
            part = data if len(data) <= MESSAGE_BYTES else memoryview(data)[:MESSAGE_BYTES]
            return await self.child.writev(call, fd, part, offset, flags)
        check_offset(offset)
        check_offset(offset + len(data))
        if not data:
            return Written(0)
        written = None
        if not flags & os.O_APPEND and offset + len(data) <= file.length:
            written = await self._overwrite(call, fd, file.block_size, data, offset, flags)
        if written is None:
            written = await self._run_shielded(fd.gfid, self._extend(call, fd, file.block_size, data, offset, flags))
        if (opened | flags) & host.O_SYNC:  # the other blocks, their names and the size must be durable too
            await self.fsync(call.with_xdata(None), fd)
        return written

    async def _overwrite(
        self, call: Call, fd: Fd, block_size: int, data: Buffer, offset: int, flags: int
    ) -> Written | None:
        """Overwrite existing data without a lock.

        Return None if another client has truncated the file in the meantime, so that the write must extend it.
        """
        if fd in self._locking_fds:
            await self._size(call, fd)  # fails if the lock is lost, which the fds of later blocks cannot tell
        taken = await self._write(call, fd, block_size, data, offset, flags)
        size = await self._size(call, fd)
        if size.length < offset + len(data):
            return None
        after = await self._grow(call, fd, size, Size(0, taken))
        await self._publish_change(call, fd)
        changed = await self._resized(call, fd, size, after)
        return Written(len(data), changed.pre, changed.post)

    async def _extend(self, call: Call, fd: Fd, block_size: int, data: Buffer, offset: int, flags: int) -> Written:
        async with self._locked(call, fd):
            file, short_append = self._files[fd.gfid], flags & os.O_APPEND and len(data) <= MESSAGE_BYTES
            before = Size() if short_append and file.length < block_size else await self._size(call, fd)
            if short_append and before.length < block_size:
                before, first_length = await self._ends(call, fd, block_size)
                if before.length <= first_length <= block_size - len(data):
                    return await self._append_to_first(call, fd, block_size, before, data, flags)
            if flags & os.O_APPEND:
                offset = before.length
                check_offset(offset + len(data))
            taken = await self._write(call, fd, block_size, data, offset, flags & ~os.O_APPEND)
            longer = max(offset + len(data) - before.length, 0)
            after = await self._grow(call, fd, before, Size(longer, taken))
        changed = await self._resized(call, fd, before, after)
        xdata = {APPEND_KEY: 1} if offset == before.length and call.asked(APPEND_KEY) is not None else None
        return Written(len(data), changed.pre, changed.post, xdata)

    async def _ends(self, call: Call, fd: Fd, block_size: int) -> tuple[Size, int]:
        """Return the size of a locked file and the length of its first block.

        The block is longer than the recorded size while a GlusterFS client appends, because that client takes no lock
        and updates the size afterwards. If the update never comes, the writer has died. Its bytes are then added to the
        size here; otherwise they would hide an equal number of bytes appended later. But if they fill the block, they
        may be only the first part of a write, and are discarded.
        """
        recorded, first = started(self._size(call, fd), self.tasks), started(self._iatt(call, fd), self.tasks)
        size, waited_for = await recorded, min((await first).size, block_size)
        if waited_for == min(size.length, block_size):
            return size, waited_for
        clock = self.seams.clock
        deadline, pause = clock.monotonic() + UNCOUNTED_SECONDS, 0.001
        while True:
            size = await self._size(call, fd)
            first_length = (await self._iatt(call, fd)).size  # read after the size, so it covers all counted bytes
            waited_for = min(waited_for, first_length)  # the file may have been truncated
            if waited_for <= size.length:
                return size, first_length
            if clock.monotonic() >= deadline and waited_for == block_size <= size.length + MESSAGE_BYTES:
                log.info("%s: discarding an unfinished write after byte %d of %s", self.name, size.length, fd.gfid.text)
                await self.child.ftruncate(call.with_xdata(None), fd, size.length)
                return size, size.length
            if clock.monotonic() >= deadline:
                return await self._grow(call, fd, size, Size(waited_for - size.length)), first_length
            await clock.sleep(pause)
            pause = min(2 * pause, 0.1)

    async def _append_to_first(
        self, call: Call, fd: Fd, block_size: int, before: Size, data: Buffer, flags: int
    ) -> Written:
        """Append as a GlusterFS client does: let the brick append to the first block, then add the count to the size.

        Both steps are correct in any interleaving with the appends of such a client.
        """
        writing = attrs.evolve(call, xdata=None, attributes=True)  # attributes give the allocated space
        written = await self.child.writev(writing, fd, data, before.length, flags)
        after = await self._grow(call, fd, before, Size(written.count, allocation_growth(written)))
        # another append came first; make ours visible
        if written.post is not None and written.post.size > after.length:
            after, _ = await self._ends(call, fd, block_size)
        self._files[fd.gfid].changed_ns = 0
        xdata = None if call.asked(APPEND_KEY) is None else {APPEND_KEY: 1}
        if not call.attributes or written.pre is None or written.post is None:
            return Written(written.count, xdata=xdata)
        return Written(written.count, self._with_size(written.pre, before), self._with_size(written.post, after), xdata)

    async def _write(self, call: Call, fd: Fd, block_size: int, data: Buffer, offset: int, flags: int) -> int:
        """Write data to the blocks that it spans. Return the growth in allocated space."""
        view, file = memoryview(data), self._files[fd.gfid]
        file.reached = max(file.reached, offset + len(data))
        wanted = list(pieces(block_size, offset, len(data)))

        async def write(piece: Piece) -> int:
            start = piece.number * block_size + piece.offset - offset
            part = view[start : start + piece.length]
            if piece.number:
                return await self._blocks.write(call, fd.gfid, piece.number, part, piece.offset, flags)
            return await self._blocks.write_block(call.with_xdata(None), fd, part, piece.offset, flags)

        taken = await self._blocks.results(write, wanted)
        file.changed_ns = self.seams.clock.time_ns() if wanted[0].number else 0
        return sum(taken)

    # --- changing the size -------------------------------------------------------------------------------------------

    async def truncate(self, call: Call, loc: Loc, size: int) -> Changed:
        refuse_own(loc)
        file = await self._file(call, loc)
        if not file.block_size:
            return await self.child.truncate(call, loc, size)
        if call.uid:
            await self.child.access(call, loc, os.W_OK)
        if not self._blocks.has_directory:
            await self._blocks.ensure_directory(call)
        return await self._run_shielded(loc.gfid, self._resize(call, loc, file.block_size, size))

    async def ftruncate(self, call: Call, fd: Fd, size: int) -> Changed:
        file, _ = await self._check_fd_access(call, fd, os.O_WRONLY)
        if not file.block_size:
            return await self.child.ftruncate(call, fd, size)
        return await self._run_shielded(fd.gfid, self._resize(call, fd, file.block_size, size))

    async def _resize(self, call: Call, target: Loc | Fd, block_size: int, size: int) -> Changed:
        """Truncate or extend a file.

        The size is updated before the blocks, so that a concurrent lock-free write notices that it must extend the
        file.
        """
        check_offset(size)
        async with self._locked(call, target):
            before = await self._size(call, target)
            space = min(before.space, -(-size // UNIT))
            after = await self._grow(call, target, before, Size(size - before.length, space - before.space))
            if size <= block_size:
                own = call.with_xdata(None)
                if isinstance(target, Fd):
                    await self.child.ftruncate(own, target, size)
                else:
                    await self.child.truncate(own, target, size)
                self._files[target.gfid].changed_ns = 0
            else:
                await self._set_mtime(call, target, self.seams.clock.time_ns())
            if size < before.length:
                await self._blocks.cut(call, target.gfid, block_size, size, before.length)
        return await self._resized(call, target, before, after)

    # --- space allocation ---------------------------------------------------------------------------------------------

    async def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Changed:
        file, _ = await self._check_fd_access(call, fd, os.O_WRONLY)
        if not file.block_size:
            return await self.child.fallocate(call, fd, flags, offset, length)
        if flags & ~KEEP_SIZE:
            raise fail(errno.EOPNOTSUPP, flags)

        def reserve(call: Call, block: Fd, piece: Piece) -> Awaitable[Changed]:
            return self.child.fallocate(call, block, flags, piece.offset, piece.length)

        return await self._run_shielded(
            fd.gfid, self._fill(call, fd, file.block_size, offset, length, reserve, bool(flags & KEEP_SIZE))
        )

    async def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Changed:
        file, _ = await self._check_fd_access(call, fd, os.O_WRONLY)
        if not file.block_size:
            return await self.child.zerofill(call, fd, offset, length)

        def fill(call: Call, block: Fd, piece: Piece) -> Awaitable[Changed]:
            return self.child.zerofill(call, block, piece.offset, piece.length)

        return await self._run_shielded(fd.gfid, self._fill(call, fd, file.block_size, offset, length, fill))

    async def _fill(
        self,
        call: Call,
        fd: Fd,
        block_size: int,
        offset: int,
        length: int,
        fill: Callable[[Call, Fd, Piece], Awaitable[Changed]],
        keep_size: bool = False,
    ) -> Changed:
        """Apply a fop that allocates space to each block of a range.

        Raise ENOSPC if the range does not fit. Raise EOPNOTSUPP if `keep_size` is set and the range needs blocks beyond
        the end of the file, because nothing would record those blocks for when the file is deleted.
        """
        check_range(offset, length, least=1)
        async with self._locked(call, fd):
            before = await self._size(call, fd)
            end = offset + length
            if keep_size and end > max(-(-before.length // block_size), 1) * block_size:
                raise fail(errno.EOPNOTSUPP, "fallocate beyond the end of a sharded file")
            if length > block_size:
                space = await self.child.statfs(internal_call(call), Loc(ROOT_GFID))
                if length > space.bavail * space.frsize:
                    raise fail(errno.ENOSPC, fd.gfid)
            file = self._files[fd.gfid]
            file.reached = max(file.reached, end)
            taken = await self._on_blocks(call, fd, pieces(block_size, offset, length), fill, make=True)
            longer = 0 if keep_size else max(end - before.length, 0)
            after = await self._grow(call, fd, before, Size(longer, taken))
        return await self._resized(call, fd, before, after)

    async def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Changed:
        file, _ = await self._check_fd_access(call, fd, os.O_WRONLY)
        if not file.block_size:
            return await self.child.discard(call, fd, offset, length)
        check_range(offset, length, least=1)

        def punch(call: Call, block: Fd, piece: Piece) -> Awaitable[Changed]:
            return self.child.discard(call, block, piece.offset, piece.length)

        before = await self._size(call, fd)
        end = min(offset + length, before.length)
        last = (end - 1) // file.block_size
        first = offset // file.block_size
        numbers = [*range(first, 1), *await self._blocks.existing(call, fd.gfid, range(max(first, 1), last + 1))]
        there = (part_of(file.block_size, number, offset, end) for number in numbers if offset < end)
        taken = await self._on_blocks(call, fd, there, punch, make=False)
        after = await self._grow(call, fd, before, Size(0, taken))
        return await self._resized(call, fd, before, after)

    async def _on_blocks(
        self,
        call: Call,
        fd: Fd,
        wanted: Iterable[Piece],
        fop: Callable[[Call, Fd, Piece], Awaitable[Changed]],
        make: bool,
    ) -> int:
        """Apply a fop to each piece. Return the growth in allocated space."""
        file = self._files[fd.gfid]

        async def change(piece: Piece) -> int:
            if piece.number:
                own = internal_call(call, "writev")
                own.attributes = True
                done = await self._blocks.change(
                    call, fd.gfid, piece.number, lambda block: fop(own, block, piece), make
                )
            else:
                done = await fop(attrs.evolve(call, xdata=None, attributes=True), fd, piece)
            return 0 if done is None else allocation_growth(done)

        taken = sum(await self._blocks.results(change, list(wanted)))
        file.changed_ns = self.seams.clock.time_ns()
        await self._publish_change(call, fd)
        return taken

    async def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Copied:
        """Raise EOPNOTSUPP if either file is sharded, so that the caller falls back to reading and writing."""
        for fd in (fd_in, fd_out):
            if (await self._file(call, fd)).block_size:
                raise fail(errno.EOPNOTSUPP, "copy_file_range of a sharded file")
        return await self.child.copy_file_range(call, fd_in, offset_in, fd_out, offset_out, length, flags)

    # --- extended attributes: callers can neither read nor change the two shard xattrs --------------------------------

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        refuse_keys((name,), errno.ENODATA)
        return without_own_xattrs(await self.child.getxattr(call, loc, name))

    async def fgetxattr(self, call: Call, fd: Fd, name: str | None) -> Xattrs:
        refuse_keys((name,), errno.ENODATA)
        return without_own_xattrs(await self.child.fgetxattr(call, fd, name))

    async def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        refuse_keys(values, errno.EPERM)
        return await self.child.setxattr(call, loc, values, flags)

    async def fsetxattr(self, call: Call, fd: Fd, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        refuse_keys(values, errno.EPERM)
        return await self.child.fsetxattr(call, fd, values, flags)

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        refuse_keys((name,), errno.EPERM)
        return await self.child.removexattr(call, loc, name)

    async def fremovexattr(self, call: Call, fd: Fd, name: str) -> Acknowledged:
        refuse_keys((name,), errno.EPERM)
        return await self.child.fremovexattr(call, fd, name)

    async def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        refuse_keys(values, errno.EPERM)
        return await self._with_file_attributes(call, await self.child.xattrop(call, loc, kind, values))

    async def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        refuse_keys(values, errno.EPERM)
        return await self._with_file_attributes(call, await self.child.fxattrop(call, fd, kind, values), fd)


def refuse_own(*locs: Loc) -> None:
    """Raise EPERM if a loc refers to a block or to one of the shard directories."""
    for loc in locs:
        inside = loc.parent in (DIRECTORY, REMOVED) or loc.gfid in (DIRECTORY, REMOVED)
        if inside or (loc.name == DIRECTORY_NAME and loc.parent == ROOT_GFID):
            raise fail(errno.EPERM, loc.name or loc.gfid)


def refuse_keys(names: Iterable[str | None], code: int) -> None:
    for name in names:
        if name in OWN_KEYS:
            raise fail(code, name)


def without_own_xattrs(reply: Xattrs) -> Xattrs:
    if OWN_KEYS.isdisjoint(reply.values):
        return reply
    return attrs.evolve(reply, values={key: value for key, value in reply.values.items() if key not in OWN_KEYS})


def asking(call: Call) -> Call:
    """Return the call with a request for the shard xattrs added to its xdata."""
    return call.with_xdata({**(without_drift(call).xdata or {}), **ASKED})


def without_drift(call: Call) -> Call:
    """Remove the check for out-of-band edits from a call, because the brick's reply covers only the first block."""
    if not call.xdata or DRIFT_KEY not in call.xdata:
        return call
    return call.with_xdata({key: value for key, value in call.xdata.items() if key != DRIFT_KEY})


def without_own(xdata: Xdata | None, iatt: Iatt) -> Xdata | None:
    """Remove the shard xattrs from reply xdata, and any inline contents that do not cover the whole file."""
    if not xdata or BLOCK_SIZE_KEY not in xdata:
        return xdata
    contents = xdata.get(CONTENT_KEY)
    own = OWN_KEYS if contents is None or len(contents) == iatt.size else {*OWN_KEYS, CONTENT_KEY}
    return {key: value for key, value in xdata.items() if key not in own}


def child_open_flags(flags: int) -> int:
    """Return the open flags for the child, without O_TRUNC and O_APPEND, which only this translator can implement."""
    return flags & ~(os.O_TRUNC | os.O_APPEND)


def allocation_growth(reply: Changed | Written) -> int:
    """Return the growth in a block's allocated space that a reply shows."""
    return reply.post.blocks - reply.pre.blocks if reply.pre and reply.post else 0


def check_range(offset: int, length: int, least: int = 0) -> None:
    """Raise EINVAL if the range is invalid or shorter than `least`."""
    if length < least:
        raise fail(errno.EINVAL, length)
    check_offset(offset)
    check_offset(offset + length)
