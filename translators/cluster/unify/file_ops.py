"""The fops on an existing object: data, xattrs, locks and attributes.

A single member serves the data, xattrs and locks of an object: a file's data child, or the namespace for a directory. A
directory's attributes also come from the namespace. A file's mode and owner come from the namespace, and the rest from
its data child.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial

import attrs

from volgraph.graph import (
    Acknowledged,
    Attributes,
    Buffer,
    Call,
    Changed,
    Checksums,
    Copied,
    Data,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    Locked,
    LockType,
    NewAttributes,
    ReadyReply,
    Sought,
    Target,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    fail,
    started,
)
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.common.data_loss import FILES_MAX

from . import attrs as access_lists
from .attrs import LACKING, SET_ID, merged, merged_or_none
from .backlog import NO_NAME, record_written, write_location
from .leases import Lease
from .locate import (
    Found,
    Opened,
    Wind,
    at_fd,
    at_loc,
    backlog_file,
    flushed,
    found_at,
    iatt_for,
    is_from_translator,
    is_known_lost,
    opened,
    place_of,
    wait_for_lock,
)
from .members import Members, for_one_node
from .membership import verify_members
from .overflow import Overflow
from .under_afr import noting_blame

log = get_logger("unify")


HEAL_INDEX_KEYS = frozenset(("glusterfs.xattrop_index_gfid", "glusterfs.xattrop_dirty_gfid"))
"""The keys of the heal indexes.

Each member indexes only its own pending counters, and none has them all. So a unify exposes no index, and a healer
above walks the tree.
"""
LS_XATTRS = access_lists.KEYS | {"security.selinux"}
"""The xattrs that `ls -l` and `put` read. The namespace serves them for an offline or lost file."""


@attrs.define(eq=False)
class FileOps(Translator):
    """The part of `Unify` that forwards fops unchanged: to a file's data child, or to the namespace for a directory."""

    members: Members = attrs.field(init=False, repr=False)
    _overflow: Overflow = attrs.field(init=False, repr=False)

    @property
    def _not_open(self) -> Opened:
        """Placeholder state for an fd that was not opened through this unify."""
        return Opened(Lease(self, held=False))

    def _at_loc[R](self, call: Call, loc: Loc, wind: Wind[R]) -> Awaitable[R]:
        return at_loc(self.members, call, loc, wind)

    def _at_fd[R](self, call: Call, fd: Fd, wind: Wind[R]) -> Awaitable[R]:
        return at_fd(self.members, call, fd, wind)

    def _writing[R](self, call: Call, fd: Fd, wind: Wind[R]) -> Awaitable[R]:
        """Like `_at_fd`, for a fop that modifies data. The next flush or fsync then updates the location record."""
        self.members.written.add(fd.gfid)
        return at_fd(self.members, call, fd, wind)

    def _growing[R](self, fop: Callable[[], Awaitable[R]], fd: Fd, at: int, length: int) -> Awaitable[R]:
        """Call a fop that needs space for a range of a file. If its disk is full, move the file and call it again."""
        try:
            answer = fop()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return self._overflow.retry(error, fop, fd, at, length)
        return answer if isinstance(answer, ReadyReply) else self._overflow.guard(answer, fop, fd, at, length)

    async def readlink(self, call: Call, loc: Loc, size: int) -> Target:
        """Read a symlink. If the data child is offline, read the namespace entry, which has the same target."""
        try:
            return await self._at_loc(call, loc, lambda place, loc: place.readlink(call, loc, size))
        except OSError as error:
            if error.errno != errno.ENOTCONN or is_from_translator(call):
                raise
        return await self.members.namespace.readlink(call, loc, size)

    # --- fops: data, all on the data child ----------------------------------------------------------------------------

    async def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Acknowledged:
        """Open a file, and record the node on which the fd is open, as the file may migrate."""
        await verify_members(self.members)
        since = self.members.leases.number

        async def open_at(place: Translator, loc: Loc) -> Acknowledged:
            reply = await place.open(call, loc, flags, fd)
            opened(self.members, fd, flags, place, since)
            return reply

        return await at_loc(self.members, call, loc, open_at)

    # Reads and writes under a lease are the hot path. Their lambdas are in separate methods: a lambda here would cost
    # half a microsecond, as the variables that it captures would be stored in cells.

    def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Awaitable[Data]:
        try:
            state: Opened = fd.slots[self]
        except KeyError:
            state = self._not_open
        lease = state.lease
        if not lease.held:
            return self._read(call, fd, size, offset, flags)
        answer = lease.place.readv(call, fd, size, offset, flags)
        if isinstance(answer, ReadyReply):
            return answer
        return self._counted_read(answer, call, fd, size, offset, flags)

    def _read(self, call: Call, fd: Fd, size: int, offset: int, flags: int) -> Awaitable[Data]:
        return self._at_fd(call, fd, lambda place, _: place.readv(call, fd, size, offset, flags))

    def _counted_read(
        self, answer: Awaitable[Data], call: Call, fd: Fd, size: int, offset: int, flags: int
    ) -> Awaitable[Data]:
        lease: Lease = fd.slots[self].lease
        return lease.counted(answer, lambda: self._read(call, fd, size, offset, flags))

    def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Awaitable[Written]:
        try:
            state: Opened = fd.slots[self]
        except KeyError:
            state = self._not_open
        if not (lease := state.lease).held:
            return self._growing(partial(self._write, call, fd, data, offset, flags), fd, offset, len(data))
        if not state.noted:
            state.noted = True
            self.members.written.add(fd.gfid)
        try:
            answer = lease.place.writev(call, fd, data, offset, flags)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            again = partial(self._write, call, fd, data, offset, flags)
            return self._overflow.retry(error, again, fd, offset, len(data))
        if isinstance(answer, ReadyReply):
            return answer
        return self._counted_write(answer, call, fd, data, offset, flags)

    def _write(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Awaitable[Written]:
        return self._writing(call, fd, lambda place, _: place.writev(call, fd, data, offset, flags))

    def _counted_write(
        self, answer: Awaitable[Written], call: Call, fd: Fd, data: Buffer, offset: int, flags: int
    ) -> Awaitable[Written]:
        lease: Lease = fd.slots[self].lease
        again = partial(self._write, call, fd, data, offset, flags)
        return self._overflow.guard(lease.counted(answer, again), again, fd, offset, len(data))

    async def truncate(self, call: Call, loc: Loc, size: int) -> Changed:
        async def cut(place: Translator, loc: Loc) -> Changed:
            changed = await place.truncate(call, loc, size)
            if changed.post is not None:
                await write_location(self.members, loc.gfid, place, changed.post)
            return changed

        return await at_loc(self.members, call, loc, cut)

    def ftruncate(self, call: Call, fd: Fd, size: int) -> Awaitable[Changed]:
        return self._writing(call, fd, lambda place, _: place.ftruncate(call, fd, size))

    async def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Changed:
        if offset == 0:
            await self._overflow.before_allocation(fd, length)
        fop = partial(self._writing, call, fd, lambda place, _: place.fallocate(call, fd, flags, offset, length))
        return await self._growing(fop, fd, offset, length)

    def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        return self._writing(call, fd, lambda place, _: place.discard(call, fd, offset, length))

    def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        fop = partial(self._writing, call, fd, lambda place, _: place.zerofill(call, fd, offset, length))
        return self._growing(fop, fd, offset, length)

    def seek(self, call: Call, fd: Fd, offset: int, what: int) -> Awaitable[Sought]:
        return self._at_fd(call, fd, lambda place, _: place.seek(call, fd, offset, what))

    def rchecksum(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Checksums]:
        return self._at_fd(call, fd, lambda place, _: place.rchecksum(call, fd, offset, length))

    async def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Copied:
        """Copy within one child. Raise EXDEV across children; the caller then falls back to reads and writes."""

        async def copy(source: Translator, target: Translator) -> Copied:
            if source is not target:
                raise fail(errno.EXDEV, f"{self.name}: the files are on {source.name} and {target.name}")
            return await source.copy_file_range(call, fd_in, offset_in, fd_out, offset_out, length, flags)

        def from_source(source: Translator, _: Loc) -> Awaitable[Copied]:
            return self._writing(call, fd_out, lambda target, _: copy(source, target))

        # `length` is only an upper bound, and often far beyond the end of the source
        return await self._growing(partial(self._at_fd, call, fd_in, from_source), fd_out, offset_out, 0)

    def flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
        async def flush_and_record(place: Translator, _: Loc) -> Acknowledged:
            reply = await place.flush(call, fd)
            flushed(self.members, fd.gfid)
            await record_written(self.members, fd, place)
            return reply

        if fd.gfid in self.members.written:
            return self._at_fd(call, fd, flush_and_record)
        return self._at_fd(call, fd, lambda place, _: place.flush(call, fd))

    def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Awaitable[Changed]:
        """Sync a file, and update its location record if it was written.

        Otherwise the file would appear empty while its disk is offline, and SQLite treats an empty journal as absent.
        """

        async def sync_and_record(place: Translator, _: Loc) -> Changed:
            reply = await place.fsync(call, fd, datasync)
            with best_effort(log):
                iatt = reply.post or (await place.fstat(self.members.bare_call, fd)).iatt
                await write_location(self.members, fd.gfid, place, iatt)
            return reply

        async def sync_with_entry() -> Changed:
            reply = await self._at_fd(call, fd, sync)
            self.members.unsynced_entries.pop(fd.gfid, None)
            try:
                await self.members.namespace.fsync(call.with_xdata(None), Fd(fd.gfid), 0)
            except OSError as error:
                if error.errno not in LACKING:
                    self.members.unsynced_entries[fd.gfid] = None
                    raise
            return reply

        def sync_only(place: Translator, _: Loc) -> Awaitable[Changed]:
            return place.fsync(call, fd, datasync)

        sync = sync_and_record if fd.gfid in self.members.written else sync_only
        if fd.gfid in self.members.unsynced_entries and not datasync:
            return sync_with_entry()
        return self._at_fd(call, fd, sync)

    # --- fops: extended attributes -----------------------------------------------------------------------------------

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        self._refuse_read(name)
        try:
            return self._without_own(await self._at_loc(call, loc, lambda place, loc: place.getxattr(call, loc, name)))
        except OSError as error:
            if error.errno not in (errno.ENOTCONN, errno.EIO) or name not in LS_XATTRS or is_from_translator(call):
                raise
            if error.errno == errno.EIO and not is_known_lost(self.members, await found_at(self.members, call, loc)):
                raise
        return await self.members.namespace.getxattr(call, loc, name)

    async def fgetxattr(self, call: Call, fd: Fd, name: str | None) -> Xattrs:
        self._refuse_read(name)
        return self._without_own(await self._at_fd(call, fd, lambda place, _: place.fgetxattr(call, fd, name)))

    def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Awaitable[Acknowledged]:
        self._refuse_write(values)
        if lists := {key: value for key, value in values.items() if key in access_lists.KEYS}:
            return self._with_lists(call, loc, lists, lambda place, loc: place.setxattr(call, loc, values, flags))
        return self._at_loc(call, loc, lambda place, loc: place.setxattr(call, loc, values, flags))

    def fsetxattr(self, call: Call, fd: Fd, values: Mapping[str, bytes], flags: int = 0) -> Awaitable[Acknowledged]:
        self._refuse_write(values)
        if lists := {key: value for key, value in values.items() if key in access_lists.KEYS}:
            return self._with_lists(call, fd, lists, lambda place, _: place.fsetxattr(call, fd, values, flags))
        return self._at_fd(call, fd, lambda place, _: place.fsetxattr(call, fd, values, flags))

    def removexattr(self, call: Call, loc: Loc, name: str) -> Awaitable[Acknowledged]:
        self._refuse_write((name,))
        if name in access_lists.KEYS:
            return self._with_lists(call, loc, {name: None}, lambda place, loc: place.removexattr(call, loc, name))
        return self._at_loc(call, loc, lambda place, loc: place.removexattr(call, loc, name))

    def fremovexattr(self, call: Call, fd: Fd, name: str) -> Awaitable[Acknowledged]:
        self._refuse_write((name,))
        if name in access_lists.KEYS:
            return self._with_lists(call, fd, {name: None}, lambda place, _: place.fremovexattr(call, fd, name))
        return self._at_fd(call, fd, lambda place, _: place.fremovexattr(call, fd, name))

    def _with_lists(
        self,
        call: Call,
        target: Loc | Fd,
        lists: access_lists.Lists,
        wind: Wind[Acknowledged],
    ) -> Awaitable[Acknowledged]:
        """Change ACLs on all members that store them. This runs to completion even if the caller is cancelled."""

        async def change(place: Translator, loc: Loc) -> Acknowledged:
            return await access_lists.set_everywhere(self.members, call, place, loc.gfid, wind(place, loc), lists)

        at = at_fd(self.members, call, target, change) if isinstance(target, Fd) else self._at_loc(call, target, change)
        return self.tasks.coming(at)

    def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Awaitable[Xattrs]:
        self._refuse_write(values)

        def count(place: Translator, loc: Loc) -> Awaitable[Xattrs]:
            return noting_blame(self.members, place, loc.gfid, values, partial(place.xattrop, call, loc, kind, values))

        return self._at_loc(call, loc, count)

    def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Awaitable[Xattrs]:
        self._refuse_write(values)

        def count(place: Translator, _: Loc) -> Awaitable[Xattrs]:
            return noting_blame(self.members, place, fd.gfid, values, partial(place.fxattrop, call, fd, kind, values))

        return self._at_fd(call, fd, count)

    def _refuse_read(self, name: str | None) -> None:
        if name in self.members.keys.all or name in HEAL_INDEX_KEYS:
            raise fail(errno.ENODATA, name)

    def _refuse_write(self, keys: Collection[str]) -> None:
        for key in self.members.keys.all.intersection(keys):
            raise fail(errno.EPERM, key)

    def _without_own(self, reply: Xattrs) -> Xattrs:
        if not self.members.keys.all.isdisjoint(reply.values):
            reply.values = {key: value for key, value in reply.values.items() if key not in self.members.keys.all}
        return reply

    # --- fops: locks -------------------------------------------------------------------------------------------------

    def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        if command != LockCommand.WAIT:
            return self._at_fd(call, fd, lambda place, _: place.lk(call, fd, command, flock))
        return wait_for_lock(
            self.members,
            call,
            fd,
            lambda place, _: place.lk(call, fd, command, flock),
            lambda place: place.lk(call, fd, LockCommand.SET, attrs.evolve(flock, type=LockType.UNLOCK)),
        )

    def inodelk(self, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        if command != LockCommand.WAIT or flock.type == LockType.UNLOCK:
            return self._at_loc(call, loc, lambda place, loc: place.inodelk(call, domain, loc, command, flock))
        return self._wait_for_inodelk(call, domain, loc, flock)

    def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        if command != LockCommand.WAIT or flock.type == LockType.UNLOCK:
            return self._at_fd(call, fd, lambda place, _: place.finodelk(call, domain, fd, command, flock))
        return self._wait_for_inodelk(call, domain, fd, flock)

    def _wait_for_inodelk(self, call: Call, domain: str, target: Loc | Fd, flock: Flock) -> Awaitable[Acknowledged]:
        def wait(place: Translator, loc: Loc) -> Awaitable[Acknowledged]:
            if isinstance(target, Fd):  # the gfid of an unlinked file no longer resolves
                return place.finodelk(call, domain, target, LockCommand.WAIT, flock)
            return place.inodelk(call, domain, loc, LockCommand.WAIT, flock)

        unlock = attrs.evolve(flock, type=LockType.UNLOCK)
        return wait_for_lock(
            self.members,
            call,
            target,
            wait,
            lambda place: place.inodelk(call, domain, Loc(target.gfid), LockCommand.SET, unlock),
        )


# --- stat and setattr -------------------------------------------------------------------------------------------------


async def stat(members: Members, call: Call, loc: Loc) -> Attributes:
    place, gfid = members.known_place(loc.gfid), loc.gfid
    if place is None:
        found = await found_at(members, call, loc)
        place, gfid = found.data_child, found.gfid
        if place is None and not found.is_dir:
            return Attributes(iatt_for(call, found))
    if place is None or place is members.namespace:
        return await members.namespace.stat(call, Loc(gfid))
    at_data_child = at_loc(members, call, Loc(gfid), lambda place, loc: place.stat(for_one_node(call), loc))
    return await _with_entry(members, call, gfid, at_data_child)


async def fstat(members: Members, call: Call, fd: Fd) -> Attributes:
    if fd.is_dir:
        return await members.namespace.fstat(call, fd)
    at_data_child = at_fd(members, call, fd, lambda place, _: place.fstat(for_one_node(call), fd))
    return await _with_entry(members, call, fd.gfid, at_data_child)


async def _with_entry(members: Members, call: Call, gfid: Gfid, at_data_child: Awaitable[Attributes]) -> Attributes:
    """Stat the namespace entry concurrently with `at_data_child`, and merge the replies.

    An open file that has lost its last name has no entry. The data child's reply is then returned unchanged.
    """
    at_data_child = started(at_data_child, members.tasks)
    try:
        entry = await members.namespace.stat(call.with_xdata(None), Loc(gfid))
    except OSError as error:
        if error.errno not in LACKING:
            raise
        return await at_data_child
    held = await at_data_child
    return Attributes(merged(entry.iatt, held.iatt), held.xdata)


async def setattr(members: Members, call: Call, loc: Loc, new: NewAttributes) -> Changed:
    if members.known_place(loc.gfid) is None:
        found = await found_at(members, call, loc)
        can_wait = new == _mode_and_owner(new) and not (new.mode or 0) & SET_ID
        if found.is_offline and can_wait and not is_from_translator(call):
            return await _set_deferred(members, call, found, new)
    place, gfid = await place_of(members, call, loc)
    set_one = _set_directory if place is members.namespace else _set_file
    at_place = at_loc(
        members, call, Loc(gfid), lambda place, loc: _recorded(members, place, gfid, new, place.setattr(call, loc, new))
    )
    return await set_one(members, call, gfid, at_place, new)


async def fsetattr(members: Members, call: Call, fd: Fd, new: NewAttributes) -> Changed:
    set_one = _set_directory if fd.is_dir else _set_file
    at_place = at_fd(
        members, call, fd, lambda place, _: _recorded(members, place, fd.gfid, new, place.fsetattr(call, fd, new))
    )
    return await set_one(members, call, fd.gfid, at_place, new)


async def _recorded(
    members: Members, place: Translator, gfid: Gfid, new: NewAttributes, change: Awaitable[Changed]
) -> Changed:
    """Await `change`, and record a new size or mtime: rsync sets the mtime after closing the file.

    The caller must keep the file from migrating meanwhile, or the location record could name a disk that the file has
    left.
    """
    changed = await change
    if place is not members.namespace and (new.mtime_ns is not None or new.size is not None):
        with best_effort(log):
            await write_location(
                members, gfid, place, changed.post or (await place.stat(members.bare_call, Loc(gfid))).iatt
            )
    return changed


async def _set_file(
    members: Members, call: Call, gfid: Gfid, at_data_child: Awaitable[Changed], new: NewAttributes
) -> Changed:
    """Change the data child, then the namespace. If the namespace fails, clients still see the old mode and owner."""
    changed = await at_data_child
    shared = _mode_and_owner(new)
    if shared.empty:
        return changed
    try:
        entry = await members.namespace.setattr(call.with_xdata(None), Loc(gfid), shared)
    except OSError as error:
        if error.errno not in LACKING:
            raise
        return changed
    members.unsynced_entries[gfid] = None
    if len(members.unsynced_entries) > 2 * FILES_MAX:  # a closing client has synced the older ones at a checkpoint
        members.unsynced_entries = dict.fromkeys(list(members.unsynced_entries)[-FILES_MAX:])
    pre, post = merged_or_none(entry.pre, changed.pre), merged_or_none(entry.post, changed.post)
    return Changed(pre, post, changed.xdata)


async def _set_deferred(members: Members, call: Call, found: Found, new: NewAttributes) -> Changed:
    """Set mode and owner in the namespace, and add a backlog entry for the offline data child."""
    await backlog_file(members, found, NO_NAME)
    changed = await members.namespace.setattr(call.with_xdata(None), Loc(found.gfid), new)
    post = changed.post if found.location is None or changed.post is None else found.location.on(changed.post)
    return Changed(None if changed.pre is None else iatt_for(call, found), post)


async def _set_directory(
    members: Members, call: Call, gfid: Gfid, at_namespace: Awaitable[Changed], new: NewAttributes
) -> Changed:
    """Change the namespace, which is authoritative, then the children.

    A child that misses the change gets the mode and owner on the next lookup.
    """
    changed = await at_namespace
    shared = _mode_and_owner(new)
    if not shared.empty:
        outcomes = await members.ask_children(Translator.setattr, call.with_xdata(None), Loc(gfid), shared)
        if not all(outcome.ok for outcome in outcomes):
            members.inodes[gfid].compared = -1
    return changed


def _mode_and_owner(new: NewAttributes) -> NewAttributes:
    return NewAttributes(mode=new.mode, uid=new.uid, gid=new.gid)
