"""The cluster/distribute translator, which stores each file on one child, chosen by the hash of its name."""

import errno
import os
import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import ClassVar

import attrs

from volgraph.graph import (
    ROOT_LOC,
    Acknowledged,
    Assumption,
    Attributes,
    Buffer,
    Call,
    Capability,
    Changed,
    Checksums,
    ChildChanged,
    ChildDown,
    ChildUp,
    Copied,
    Data,
    Entries,
    EntryLockCommand,
    Event,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    Locked,
    LockType,
    LookedUp,
    Made,
    NewAttributes,
    ParentUp,
    Placed,
    Placement,
    Removed,
    Renamed,
    Sought,
    Space,
    State,
    Target,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    fail,
    fan_out,
    option,
)
from volgraph.graph import options as kinds
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import Features, HintedLoc
from volgraph.graph.options import Converted
from volgraph.graph.staging import HashesNames
from volgraph.graph.translator import FopTable
from volgraph.graph.xdata import MISSED_KEY, PARTIAL_JOURNAL_KEY
from volgraph.translators.common.cluster import reply_of_all, sync_pool_directory, total_space
from volgraph.translators.storage.changelog import ENTRY_CHANGES_KEY

from . import dir_ops, entry_ops
from .admin import DistributeAdmin
from .dir_heal import mds_child
from .file_ops import (
    change_file,
    locate_for_change,
    lock_file,
    open_file,
    place_of_fd,
    places_of_fd,
    reader,
    set_attributes,
    settled,
    use_file,
    wherever,
    write,
)
from .layout import RSYNC_NAMES, FreeSpace, child_for
from .locks import InnerLocks
from .lookup import find, found_by_gfid, hinted_lookup, place_of
from .members import OWN_PREFIX, Children, are_offline
from .readdir import PAGE_BYTES, MergedListing

INITIAL_STATE_SECONDS = 10.0
"""How long a distribute waits for every child to report up or down before it reports its own state to its parents."""

HEAL_INDEX_KEYS = frozenset(("glusterfs.xattrop_index_gfid", "glusterfs.xattrop_dirty_gfid"))
"""The keys of the heal indexes. They are hidden, as each child indexes only its own objects and none has them all."""


def _is_pattern(text: str) -> str:
    try:
        found = re.compile(text)
    except re.error as error:
        raise ValueError(f"'{text}' is not a regular expression: {error}") from None
    if text != NO_PATTERN and not found.groups:
        raise ValueError(f"'{text}' has no group around the part to hash")
    return text


NO_PATTERN = "none"
pattern = kinds.OptionType("regular expression", _is_pattern, _is_pattern)


@attrs.define(eq=False)
class Distribute(Translator, Placed, HashesNames):
    """Place each file on one child, chosen by the hash of its name. Each directory is on all children.

        volume photos-dht
          type cluster/distribute
          subvolumes photos-replicate-0 photos-replicate-1
        end-volume

    The on-disk layout is that of GlusterFS, so clients of both can use a volume concurrently, even while GlusterFS
    rebalances it.

    While a child is offline, only the operations that need it fail, with ENOTCONN:

    - access to its files, and new names that hash to it;
    - renaming and removing directories, since it has a copy of each;
    - changing the attributes of a directory whose authoritative copy it has;
    - the end of a listing, after all known entries, since it may have more.

    When the child returns, each directory that it lacks is created on the next lookup. With a single child the node has
    no overhead, as its fops are the child's own.

    If a client crashes while it renames one file over another, one of these may be left:

    - both names, as with GlusterFS. They are hard links to the new contents; remove the old name before anything writes
      to it;
    - the replaced file, which only GlusterFS's own mounts may still show. To remove it, rename the new file to another
      name and back with `volgraph mv`.

    If two children have different files under one name for any other reason, clients see the one on the hashed child.
    Before the name is removed, renamed or replaced, the other file is saved as `x.conflict-CHILD-DATE`.
    """

    rsync_names: str = option(
        pattern,
        default=RSYNC_NAMES,
        key="rsync-hash-regex",
        help="pattern of temporary names, of which only the first group is hashed; `none` hashes whole names",
    )
    extra_names: str = option(
        pattern, default=NO_PATTERN, key="extra-hash-regex", help="like `rsync-hash-regex`, and tried before it"
    )
    kept_free: Converted[kinds.Share] = option(
        kinds.share,
        default=kinds.Share(percent=10),
        key="min-free-disk",
        help="a child with less free space gets no new files while another child has more",
    )
    by_size: bool = option(
        kinds.boolean,
        default=True,
        key="weighted-rebalance",
        help="in new directories, give larger children larger hash ranges",
    )
    leaving: Converted[tuple[str, ...]] = option(
        kinds.words(), default=(), key="decommissioned-bricks", help="children that get no files in new directories"
    )

    dht: Children = attrs.field(init=False, repr=False)
    _admin: DistributeAdmin = attrs.field(init=False, repr=False)
    _inner_locks: InnerLocks = attrs.field(init=False, factory=InnerLocks, repr=False)
    _waits_for_children: bool = attrs.field(init=False, default=True, repr=False)
    """True until every child has reported its state, or `INITIAL_STATE_SECONDS` have passed."""

    children_allowed: ClassVar[tuple[int, int | None]] = (1, None)
    loses: ClassVar[frozenset[Capability]] = frozenset((Capability.JOURNAL,))  # see `xattrop`
    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    _relies_on_locks: ClassVar[bool] = True

    def __attrs_post_init__(self) -> None:
        patterns = [each for each in (self.extra_names, self.rsync_names) if each != NO_PATTERN]
        free_space = FreeSpace(self, self.kept_free, self.by_size)
        self.dht = Children(self, [re.compile(each.encode()) for each in patterns], self.leaving, free_space)
        self._admin = DistributeAdmin(self.dht)

    def placement(self) -> Placement:
        """As a replica it would keep no journal, and could not fill a replaced disk."""
        if len(self.children) == 1:
            return Placement()
        return Placement(assumes={Assumption.NO_MIRROR}, reserves={OWN_PREFIX})

    def implementation[R](self, protocol: type[R]) -> R | None:
        return super().implementation(protocol) or (self._admin if isinstance(self._admin, protocol) else None)

    async def start(self) -> None:
        self.dht.owner_salt = self.seams.random.getrandbits(64).to_bytes(8, "big")

    def _hashed_child(self, directory: Gfid, name: bytes) -> Translator | None:
        known = self.dht.known.known(directory)
        return child_for(known.layout, self.dht.hash_of(name)) if known is not None and known.layout else None

    def features(self, inherited: Features) -> Features:
        if len(self.children) > 1:
            return Features(checked_lookup=True, readdir_size=PAGE_BYTES)
        return inherited.only("resolve", "batched_resolve", "checked_lookup")

    def wrap_fops(self, fops: FopTable) -> FopTable:
        """With a single child, bind all fops directly to that child."""
        if len(self.children) > 1:
            return {}
        return {name: getattr(self.child, name) for name in fops}

    # --- child events -------------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        if len(self.children) == 1 or event.source not in self.children:
            if isinstance(event, ParentUp) and self._waits_for_children:
                self.tasks.start_daemon(self._stop_waiting())
            super().notify(event)
        elif isinstance(event, (ChildUp, ChildDown, ChildChanged)):
            self.dht.decisions.availability(event.source)
            self._notify_parents()
        else:
            super().notify(event)

    async def _stop_waiting(self) -> None:
        await self.seams.clock.sleep(INITIAL_STATE_SECONDS)
        self._waits_for_children = False
        if self.state is State.UNKNOWN and len(self.children) > 1:
            self._notify_parents()

    def _notify_parents(self) -> None:
        """Report the distribute's state. It is up while at least one child is up."""
        if self._waits_for_children and any(child.state is State.UNKNOWN for child in self.children):
            return
        self._waits_for_children = False
        if self.dht.up:
            self.rise(ChildUp(self) if self.state is not State.UP else ChildChanged(self))
        elif self.state is not State.DOWN:
            self.rise(ChildDown(self, are_offline(self.children)))

    # --- fops: entries; changes run in the graph's tasks, so they complete even if the caller is cancelled ------------

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        if isinstance(loc, HintedLoc):
            return await hinted_lookup(self.dht, call, loc.hint)
        return (await find(self.dht, call, loc)).answer

    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]:
        return self.tasks.start(entry_ops.create(self.dht, call, loc, flags, mode, umask, fd))

    def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Awaitable[Made]:
        return self.tasks.start(
            entry_ops.make_file(self.dht, call, loc, lambda child, call: child.mknod(call, loc, mode, rdev, umask))
        )

    def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Awaitable[Made]:
        return self.tasks.start(
            entry_ops.make_file(self.dht, call, loc, lambda child, call: child.symlink(call, target, loc, umask))
        )

    def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Awaitable[Made]:
        return self.tasks.start(entry_ops.mkdir(self.dht, call, loc, mode, umask))

    def link(self, call: Call, old: Loc, new: Loc) -> Awaitable[Made]:
        return self.tasks.start(entry_ops.link(self.dht, call, old, new))

    def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self.tasks.start(entry_ops.unlink(self.dht, call, loc, xflags))

    def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self.tasks.start(entry_ops.rmdir(self.dht, call, loc, xflags))

    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]:
        return self.tasks.start(entry_ops.rename(self.dht, call, old, new))

    # --- fops: attributes --------------------------------------------------------------------------------------------

    async def _is_dir(self, call: Call, gfid: Gfid) -> bool:
        return await place_of(self.dht, call, gfid) is None

    async def _is_open_dir(self, call: Call, fd: Fd) -> bool:
        """An fd that was opened here is not looked up, because its file may have no name left."""
        return fd.is_dir or (fd.slots.get(self) is None and await self._is_dir(call, fd.gfid))

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        if await self._is_dir(call, loc.gfid):
            return await dir_ops.stat(self.dht, call, loc.gfid)
        at = Loc(loc.gfid)
        return await use_file(self.dht, call, at, lambda child, call: child.stat(call, at))

    async def fstat(self, call: Call, fd: Fd) -> Attributes:
        if await self._is_open_dir(call, fd):
            return await dir_ops.stat(self.dht, call, fd.gfid)
        return await use_file(self.dht, call, fd, lambda child, call: child.fstat(call, fd))

    async def access(self, call: Call, loc: Loc, mask: int) -> Acknowledged:
        return await (await self._reader(loc.gfid)).access(call, Loc(loc.gfid), mask)

    async def readlink(self, call: Call, loc: Loc, size: int) -> Target:
        return await (await self._reader(loc.gfid)).readlink(call, Loc(loc.gfid), size)

    async def _reader(self, gfid: Gfid) -> Translator:
        """Return a child that has the object, for a fop whose reply has no attributes.

        A file is looked up first, as it may have migrated.
        """
        return await reader(self.dht, gfid)

    async def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Changed:
        if await self._is_dir(call, loc.gfid):
            return await self.tasks.start(dir_ops.setattr(self.dht, call, loc.gfid, new))
        at = Loc(loc.gfid)
        return await set_attributes(self.dht, call, at, new, lambda child, call, new: child.setattr(call, at, new))

    async def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Changed:
        if fd.is_dir:
            return await self.setattr(call, Loc(fd.gfid), new)
        return await set_attributes(self.dht, call, fd, new, lambda child, call, new: child.fsetattr(call, fd, new))

    async def statfs(self, call: Call, loc: Loc) -> Space:
        """Return the sum over the children that are up."""
        return total_space(await fan_out(self.dht.up, Translator.statfs, call, ROOT_LOC))

    # --- fops: data ---------------------------------------------------------------------------------------------------

    async def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Acknowledged:
        if flags & os.O_TRUNC:
            found = await found_by_gfid(self.dht, call, loc.gfid)
            place, copied_to = found.place, found.copied_to
        else:
            place, copied_to = await place_of(self.dht, call, loc.gfid), None
        if place is None:
            return await (await mds_child(self.dht, loc.gfid)).open(call, Loc(loc.gfid), flags, fd)
        return await open_file(self.dht, call, loc.gfid, flags, fd, place, copied_to)

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        return await use_file(self.dht, call, fd, lambda child, call: child.readv(call, fd, size, offset, flags))

    def _write[R](self, call: Call, target: Loc | Fd, wind: Callable[[Translator, Call], Awaitable[R]]) -> Awaitable[R]:
        return use_file(self.dht, call, target, wind, again=lambda _: wind)

    def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Awaitable[Written]:
        return write(self.dht, call, fd, data, offset, flags)

    def truncate(self, call: Call, loc: Loc, size: int) -> Awaitable[Changed]:
        at = Loc(loc.gfid)
        return self._write(call, at, lambda child, call: child.truncate(call, at, size))

    def ftruncate(self, call: Call, fd: Fd, size: int) -> Awaitable[Changed]:
        return self._write(call, fd, lambda child, call: child.ftruncate(call, fd, size))

    def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Awaitable[Changed]:
        return self._write(call, fd, lambda child, call: child.fallocate(call, fd, flags, offset, length))

    def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        return self._write(call, fd, lambda child, call: child.discard(call, fd, offset, length))

    def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        return self._write(call, fd, lambda child, call: child.zerofill(call, fd, offset, length))

    async def seek(self, call: Call, fd: Fd, offset: int, what: int) -> Sought:
        return await (await settled(self.dht, call, fd)).seek(call, fd, offset, what)

    async def rchecksum(self, call: Call, fd: Fd, offset: int, length: int) -> Checksums:
        return await (await settled(self.dht, call, fd)).rchecksum(call, fd, offset, length)

    async def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Copied:
        """Copy within one child.

        Raise EXDEV if the files are on different children or the target is migrating. The caller then falls back to
        reads and writes.
        """
        source = await settled(self.dht, call, fd_in)
        target, copied_to = await locate_for_change(self.dht, fd_out)
        if source is not target or copied_to:
            raise fail(errno.EXDEV, f"{self.name}: the files are on different children")
        return await source.copy_file_range(call, fd_in, offset_in, fd_out, offset_out, length, flags)

    async def flush(self, call: Call, fd: Fd) -> Acknowledged:
        places = places_of_fd(self.dht, fd)
        if len(places) == 1:  # fast path: no task needed
            return await places[0].flush(call, fd)
        return reply_of_all(await fan_out(places, Translator.flush, call, fd))

    def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Awaitable[Changed]:
        return self._write(call, fd, lambda child, call: child.fsync(call, fd, datasync))

    # --- fops: directories -------------------------------------------------------------------------------------------

    async def opendir(self, call: Call, loc: Loc, fd: Fd) -> Acknowledged:
        """Open a directory on all children that are up. One from which it was removed out of band lists nothing."""
        outcomes = await fan_out(self.dht.require_any_up(), Translator.opendir, call, Loc(loc.gfid), fd)
        refused = [outcome for outcome in outcomes if outcome.errno not in {0, errno.ENOTCONN, *ABSENT}]
        on = [outcome.child for outcome in outcomes if outcome.ok]
        lacking = [outcome.child for outcome in outcomes if outcome.errno in ABSENT]
        if refused or not on:
            return reply_of_all(refused or outcomes)
        fd.slots[self] = MergedListing(self.dht, on, lacking)
        return next(outcome.reply for outcome in outcomes if outcome.ok)

    def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return self._list(call, fd, size, offset, plus=False)

    def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Awaitable[Entries]:
        return self._list(call, fd, size, offset, plus=True)

    async def _list(self, call: Call, fd: Fd, size: int, offset: int, *, plus: bool) -> Entries:
        if not isinstance(fd.slots.get(self), MergedListing):
            await self.opendir(call, Loc(fd.gfid), fd)
        listing: MergedListing = fd.slots[self]
        return await listing.page(call, fd, size, offset, plus=plus)

    async def fsyncdir(self, call: Call, fd: Fd, datasync: int = 0) -> Acknowledged:
        return await sync_pool_directory((), self.children, call, fd, datasync)

    # --- fops: extended attributes -----------------------------------------------------------------------------------

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        _refuse_read(name)
        if name == ENTRY_CHANGES_KEY and len(self.children) > 1:  # see `xattrop`
            raise fail(errno.ENODATA, name)
        reply = _without_own(await (await self._reader(loc.gfid)).getxattr(call, Loc(loc.gfid), name))
        if name == MISSED_KEY and len(self.children) > 1:  # a mirror behind a server cannot see `loses`
            reply.xdata = {**(reply.xdata or {}), PARTIAL_JOURNAL_KEY: 1}
        return reply

    async def fgetxattr(self, call: Call, fd: Fd, name: str | None) -> Xattrs:
        _refuse_read(name)
        if await self._is_open_dir(call, fd):
            return await self.getxattr(call, Loc(fd.gfid), name)
        return _without_own(await (await settled(self.dht, call, fd)).fgetxattr(call, fd, name))

    async def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        _refuse_write(values)
        at = Loc(loc.gfid)
        if not await self._is_dir(call, loc.gfid):
            return await change_file(self.dht, call, at, lambda child, call: child.setxattr(call, at, values, flags))
        return await self.tasks.start(
            dir_ops.change_xattrs(
                self.dht,
                call,
                loc.gfid,
                lambda child, call: child.setxattr(call, at, values, flags),
                lambda child, call: child.setxattr(call, at, values),
            )
        )

    async def fsetxattr(self, call: Call, fd: Fd, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        if await self._is_open_dir(call, fd):
            return await self.setxattr(call, Loc(fd.gfid), values, flags)
        _refuse_write(values)
        return await change_file(self.dht, call, fd, lambda child, call: child.fsetxattr(call, fd, values, flags))

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        _refuse_write((name,))
        at = Loc(loc.gfid)
        if not await self._is_dir(call, loc.gfid):
            return await change_file(self.dht, call, at, lambda child, call: child.removexattr(call, at, name))

        def remove(child: Translator, call: Call) -> Awaitable[Acknowledged]:
            return child.removexattr(call, at, name)

        return await self.tasks.start(dir_ops.change_xattrs(self.dht, call, loc.gfid, remove, remove))

    async def fremovexattr(self, call: Call, fd: Fd, name: str) -> Acknowledged:
        if await self._is_open_dir(call, fd):
            return await self.removexattr(call, Loc(fd.gfid), name)
        _refuse_write((name,))
        return await change_file(self.dht, call, fd, lambda child, call: child.fremovexattr(call, fd, name))

    async def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        """Update the counters of a file, or those of a directory on its MDS child only.

        With several children, no journal is kept of the entry changes that another replica missed. A file that was
        renamed and then lost with its child would appear removed, and a healer above would delete its last replica.
        """
        _refuse_write(values)
        at = Loc(loc.gfid)
        if await self._is_dir(call, loc.gfid):
            if call.asked(MISSED_KEY) is not None and len(self.children) > 1:
                call = call.with_xdata({key: value for key, value in (call.xdata or {}).items() if key != MISSED_KEY})
            return await (await mds_child(self.dht, loc.gfid)).xattrop(call, at, kind, values)
        return await change_file(self.dht, call, at, lambda child, call: child.xattrop(call, at, kind, values))

    async def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        if await self._is_open_dir(call, fd):
            return await self.xattrop(call, Loc(fd.gfid), kind, values)
        _refuse_write(values)
        return await change_file(self.dht, call, fd, lambda child, call: child.fxattrop(call, fd, kind, values))

    # --- fops: locks -------------------------------------------------------------------------------------------------

    async def _at_holder[R](self, call: Call, at: Loc, wind: Callable[[Translator], Awaitable[R]]) -> R:
        """Call a fop on the child that has the locks of an object."""
        place = await place_of(self.dht, call, at.gfid)
        if place is None:
            return await wind(await mds_child(self.dht, at.gfid))
        return (await wherever(self.dht, at, place, wind))[1]

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        if await self._is_open_dir(call, fd):
            return await (await mds_child(self.dht, fd.gfid)).lk(call, fd, command, flock)
        return await lock_file(self.dht, call, fd, command, flock)

    async def inodelk(self, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock) -> Acknowledged:
        return await self._inodelk(call, domain, loc, command, flock)

    async def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Acknowledged:
        """Lock by gfid, which follows a migration. An unlinked file cannot migrate, and is locked through its fd."""
        try:
            return await self._inodelk(call, domain, fd, command, flock)
        except OSError as error:
            if error.errno not in ABSENT or self not in fd.slots or fd.is_dir:
                raise
        return await place_of_fd(self.dht, fd).finodelk(call, domain, fd, command, flock)

    async def _inodelk(
        self, call: Call, domain: str, target: Loc | Fd, command: LockCommand, flock: Flock
    ) -> Acknowledged:
        at = Loc(target.gfid)
        if flock.type == LockType.UNLOCK and await self._inner_locks.release(call, domain, target, command, flock):
            return Acknowledged()
        if flock.type == LockType.UNLOCK or command == LockCommand.GET:
            return await self._at_holder(call, at, lambda child: child.inodelk(call, domain, at, command, flock))
        take = self._inner_locks.take
        return await self._at_holder(call, at, lambda child: take(child, call, domain, at, command, flock))

    async def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Acknowledged:
        at = Loc(loc.gfid)
        return await self._at_holder(call, at, lambda child: child.entrylk(call, domain, at, name, command, type))

    async def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Acknowledged:
        return await self.entrylk(call, domain, Loc(fd.gfid), name, command, type)

    def forget(self, gfid: Gfid) -> None:
        self.dht.known.forget(gfid)
        super().forget(gfid)

    def disconnect(self, client: str) -> None:
        self._inner_locks.disconnected(client)
        super().disconnect(client)


def _refuse_read(name: str | None) -> None:
    if name is not None and (name.startswith(OWN_PREFIX) or name in HEAL_INDEX_KEYS):
        raise fail(errno.ENODATA, name)


def _refuse_write(keys: Collection[str]) -> None:
    for key in keys:
        if key.startswith(OWN_PREFIX):
            raise fail(errno.EPERM, key)


def _without_own(reply: Xattrs) -> Xattrs:
    reply.values = {key: value for key, value in reply.values.items() if not key.startswith(OWN_PREFIX)}
    return reply
