"""The cluster/afr translator: one method per fop, each delegating to the read, write or locking code."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs

from volgraph.graph import (
    NULL_GFID,
    Acknowledged,
    Attributes,
    Buffer,
    Call,
    Changed,
    Checksums,
    Data,
    Entries,
    Entry,
    EntryLockCommand,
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
    Removed,
    Renamed,
    Sought,
    Space,
    Target,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    fail,
)
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.fanout import answers_of, wind_fast
from volgraph.graph.features import Features, HintedLoc
from volgraph.graph.translator import FopTable
from volgraph.graph.xdata import CHECKED_CREATE_KEY, DRIFT_KEY, MISSED_KEY, SETTLE_KEY, SUSPECT_KEY
from volgraph.translators.common.missed_changes import expected_by, expecting
from volgraph.translators.storage.changelog import INDEX_GFID_OF_KEY

from .default.heal.resync import trusted_from_above
from .default.inspection import nothing_is_pending, readable_copies
from .default.journal import upper_journal_page
from .default.read.fast_path import afr_features
from .default.read.inode_read import read, read_shared_file, settle_inode
from .default.read.lookup import hinted_lookup, lookup, lookup_settled, object_at
from .default.read.readdir import Ask, Compare, JoinedListing, compare_listed
from .default.txn.inode_write import WHOLE, Span, change_attributes, change_counters, with_current_time
from .mirror.admin import AfrAdmin
from .mirror.assembly import Assembly
from .mirror.changelog import NO_REPLICAS, hide_own, refuse_hidden, refuse_own, without_own
from .mirror.listing import GLUSTERFS_OWN
from .mirror.lock_types import EntryLock, InodeLock
from .mirror.locks.open_fds import NOT_FOR_CHILDREN, Missing, OpenFd
from .mirror.quorum import with_agreed_drift
from .mirror.replicas import QUICK_BYTES_MAX
from .mirror.scan import INDEX_AT, INDICES
from .strict import StrictMirror
from .strict.admin import StrictAdmin
from .strict.fops import StrictFops

R = TypeVar("R")
Q = TypeVar("Q")
P = ParamSpec("P")
T = TypeVar("T", Loc, Fd)


@attrs.define(eq=False)
class Afr(Assembly):
    """Replicate every file synchronously to all children, and heal the replicas that miss changes.

        volume mirror
          type cluster/afr
          option quorum-type fixed
          option quorum-count 2
          subvolumes here there
        end-volume

    If a replica misses a change, the others blame it with pending counters in `trusted.afr.*`. A blamed copy is not
    read, and is healed when its replica is back online. A child may be any translator, including another afr.

    With `option replicate *.pdf:3,*:2`, three replicas hold the data of PDFs and two that of other files. Every replica
    still stores all directory entries and counts towards the quorum.

    An fcntl lock is held on all online replicas, and is taken again on each one that returns. If too few replicas kept
    the lock, another client may have acquired it meanwhile; the fd then fails with EBADFD until it is closed.
    """

    def implementation(self, protocol: type[Q]) -> Q | None:
        admin = StrictAdmin(self) if self.strict_writes else AfrAdmin(self)
        return admin if isinstance(admin, protocol) else super().implementation(protocol)

    def features(self, inherited: Features) -> Features:
        return afr_features(self)

    def wrap_fops(self, fops: FopTable) -> FopTable:
        if not self.strict_writes:
            return {}
        self.strict = StrictMirror(self)
        return StrictFops(self, fops).table()

    # --- directory entries -------------------------------------------------------------------------------------

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        if isinstance(loc, HintedLoc):
            return await hinted_lookup(self, call, loc.hint)
        if call.xdata:
            self.note_caller(call)
            if SETTLE_KEY in call.xdata:
                return await lookup_settled(self, call, loc)
        return await lookup(self, call, loc)

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        return await self.files.opening(fd, flags, self._create(call, loc, flags, mode, umask, fd))

    async def _create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> tuple[Made, Missing]:
        args, call = (loc, flags & ~NOT_FOR_CHILDREN, mode, umask, fd), self._with_arbiter_xdata(call, loc.name)
        attempted = self.name_changes.attempt((loc,), None, Translator.create, call, args)
        if isinstance(attempted, Made):
            fd.gfid = attempted.iatt.gfid
            return attempted, NO_REPLICAS
        done = await attempted
        for child in done.blame:  # the replica may have opened a different file
            self.children[child].release(fd)
        made = self.name_changes.learn(done)
        if made.iatt.gfid == call.asked("gfid-req"):
            fd.gfid = made.iatt.gfid
            self.transactions.adopt(fd)
        else:
            made = await self.name_changes.reply_for_existing(call, done)
            if flags & os.O_TRUNC:
                emptied = await self.truncate(call, Loc(made.iatt.gfid), 0)
                made = attrs.evolve(made, iatt=emptied.post or made.iatt)
        return made, done.blame

    async def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
        if stat.S_ISREG(mode):
            call = self._with_arbiter_xdata(call, loc.name)
        return await self.name_changes.make(loc, Translator.mknod, call, loc, mode, rdev, umask)

    def _with_arbiter_xdata(self, call: Call, name: bytes) -> Call:
        """Return the call for creating a file with this name, so that every copy lists its arbiters from the start."""
        if name.startswith(GLUSTERFS_OWN) and call.asked(CHECKED_CREATE_KEY) is not None:
            raise fail(errno.EOPNOTSUPP, name)  # lookup refuses this name, but servers do not
        if self.wanted_copies.everywhere:
            return call
        file_arbiters = self.wanted_copies.file_arbiters(name, self.replicas.up)
        return call.with_xdata({**(call.xdata or {}), **self.replicas.keys.arbiter_markers(file_arbiters)})

    async def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Made:
        return await self.name_changes.make(loc, Translator.mkdir, call, loc, mode, umask)

    async def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
        return await self.name_changes.make(loc, Translator.symlink, call, target, loc, umask)

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        there = await object_at(self, call, old)
        if not self.wanted_copies.everywhere:
            await self.repairs.want_copies(there.gfid, self.wanted_copies.of(new.name))
        return await self.name_changes.link(call, there, new)

    async def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        if loc.parent in INDEX_AT:
            raise fail(errno.EPERM, f"{self.name}: only its own healer removes entries from its index")
        gfid = loc.gfid if _caller_knows_gfid(call, loc) else await self._gfid_at(call, loc)
        if not self.replicas.all_good(gfid):
            await self._protect_versions(gfid)
        return await self.name_changes.unlink(call, loc, gfid, xflags)

    async def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Removed:
        inside = await object_at(self, call, loc)
        seen = expected_by(call) or expecting(inside.gfid)
        return (await self.name_changes.change((loc,), inside, seen, Translator.rmdir, call, loc, xflags)).reply

    async def rename(self, call: Call, old: Loc, new: Loc) -> Renamed:
        if not self.wanted_copies.everywhere and self.wanted_copies.of(new.name) > self.wanted_copies.of(old.name):
            there = (await lookup(self, call.with_xdata(None), Loc(parent=old.parent, name=old.name))).iatt
            if there.is_file:
                await self.repairs.want_copies(there.gfid, self.wanted_copies.of(new.name))
        if _caller_knows_gfid(call, new):
            await self._protect_versions(new.gfid)
        return await self.name_changes.move(call, old, new, None if call.internal else self._protect_versions)

    async def _protect_versions(self, gfid: Gfid) -> None:
        """Protect versions of an object that the caller has not seen, before it removes or replaces a name.

        - Unverified replicas are compared first.
        - If no copy is known to be good, raise EIO, unless all online copies are partial or arbiters.
        - An out-of-band edit on a replica that was offline is saved as a conflict copy first.
        """
        if gfid in self.replicas.unverified:
            await self.repairs.compare(gfid)
            await readable_copies(self, self.replicas.own_call(), gfid)
        state = self.replicas.inodes.known(gfid)
        if state is None or state.epoch != self.replicas.epoch or self.replicas.all_good(gfid):
            return
        if state.incomplete | state.file_arbiters >= self.replicas.up:
            return
        if not state.readable:
            raise ReplicasDiffer(f"{self.name}: the copies of {gfid.text} are in conflict")
        await self.repairs.keep_edits(gfid)

    async def _gfid_at(self, call: Call, loc: Loc) -> Gfid:
        """Return the gfid at a name, or the null gfid if the lookup fails. Clients of a server send no gfid.

        Raise EIO if the replicas have different objects there.
        """
        try:
            return (await lookup(self, call.with_xdata(None), loc, settled=True)).iatt.gfid
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            return NULL_GFID

    # --- attributes and contents -------------------------------------------------------------------------------

    async def _read(
        self,
        fop: Callable[Concatenate[Any, Call, T, P], Awaitable[R]],
        call: Call,
        target: T,
        *args: P.args,
        **_: P.kwargs,
    ) -> R:
        """Call a fop on one good replica."""
        if isinstance(target, Fd):
            self.files.refuse_lost(target)
            there: Loc | Fd = target
        else:
            there = await object_at(self, call, target)
        if self.strict_reads and not call.attributes:  # attributes reveal a change since the inspection
            call = attrs.evolve(call, attributes=True)
        return await read(self, call, there, lambda child: getattr(child, fop.__name__)(call, there, *args))

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        reply = await self._read(Translator.stat, call, loc)
        if reply.xdata and DRIFT_KEY in reply.xdata:
            reply.xdata = with_agreed_drift(reply.xdata, await self.fencing.fan_out(Translator.stat, call, loc))
        return reply

    async def fstat(self, call: Call, fd: Fd) -> Attributes:
        if call.xdata and SETTLE_KEY in call.xdata:
            await settle_inode(self, fd.gfid)
        reply = await self._read(Translator.fstat, call, fd)
        if reply.xdata and DRIFT_KEY in reply.xdata:
            reply.xdata = with_agreed_drift(reply.xdata, await self.fencing.fan_out(Translator.fstat, call, fd))
        return reply

    async def access(self, call: Call, loc: Loc, mask: int) -> Acknowledged:
        return await self._read(Translator.access, call, loc, mask)

    async def readlink(self, call: Call, loc: Loc, size: int) -> Target:
        return await self._read(Translator.readlink, call, loc, size)

    async def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Changed:
        if new.size is None:
            return await change_attributes(
                self, self.files, Translator.setattr, call, loc, with_current_time(self, new)
            )
        return await self._resize(new, partial(self.truncate, call, loc), partial(self.setattr, call, loc))

    async def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Changed:
        if new.size is None:
            return await change_attributes(
                self, self.files, Translator.fsetattr, call, fd, with_current_time(self, new)
            )
        return await self._resize(new, partial(self.ftruncate, call, fd), partial(self.fsetattr, call, fd))

    async def _resize(
        self,
        new: NewAttributes,
        truncate: Callable[[int], Awaitable[Changed]],
        set_others: Callable[[NewAttributes], Awaitable[Changed]],
    ) -> Changed:
        """Set the size, then the other attributes. The size is data, which has its own counters and heal."""
        assert new.size is not None
        resized = await truncate(new.size)
        others = attrs.evolve(new, size=None)
        return resized if others.empty else await set_others(others)

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        return self.files.open(call, loc, flags, fd)

    async def opendir(self, call: Call, loc: Loc, fd: Fd) -> Acknowledged:
        if loc.gfid in INDEX_AT:
            await self.indices.open(fd, loc.gfid)
            return Acknowledged()
        return await self.files.opendir(call, loc, fd)

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int = 0) -> Data:
        slot = self.files.opened_for(fd, os.O_RDONLY)
        if slot.missing:
            await self.files.reopen_or_fail(fd)
        if self.replicas.unverified and 0 < self.replicas.unverified.get(fd.gfid, 0) <= QUICK_BYTES_MAX:
            await self.repairs.compare(fd.gfid)
        if self.may_have_other_clients and not self.strict_reads and not self.transactions.holds_good_copies(fd.gfid):
            self.files.refuse_lost(fd)
            return await read_shared_file(self, call, fd, size, offset, flags)
        return await self._read(Translator.readv, call, fd, size, offset, flags)

    async def seek(self, call: Call, fd: Fd, offset: int, what: int) -> Sought:
        return await self._read(Translator.seek, call, fd, offset, what)

    async def rchecksum(self, call: Call, fd: Fd, offset: int, length: int) -> Checksums:
        return await self._read(Translator.rchecksum, call, fd, offset, length)

    async def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
        slot = self.files.opened_for(fd, os.O_WRONLY)
        if slot.missing:
            await self.files.reopen_or_fail(fd)
        opened = flags | slot.flags
        stable = opened & os.O_DSYNC != 0
        if opened & os.O_APPEND:
            done = await self.content_changes.append(call, fd, data, flags, stable)
        else:
            span = Span(offset, offset + len(data))
            done = await self.content_changes.change(span, Translator.writev, call, (fd, data, offset, flags), stable)
        if done.blame:
            self.application_locks.failed_on(fd, done.blame)
        return done.reply

    async def truncate(self, call: Call, loc: Loc, size: int) -> Changed:
        return await self.content_changes.change_whole(Translator.truncate, call, loc, size)

    async def ftruncate(self, call: Call, fd: Fd, size: int) -> Changed:
        return await self.content_changes.change_whole(Translator.ftruncate, call, fd, size)

    async def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Changed:
        return await self.content_changes.change_whole(Translator.fallocate, call, fd, flags, offset, length)

    async def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Changed:
        return await self.content_changes.change_whole(Translator.discard, call, fd, offset, length)

    async def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Changed:
        return await self.content_changes.change_whole(Translator.zerofill, call, fd, offset, length)

    async def fsync(self, call: Call, fd: Fd, datasync: int = 0) -> Changed:
        """Make all earlier writes durable, and release this client's eager lock and dirty flag on the file."""
        await self.files.reopen_or_fail(fd)
        done = await self.content_changes.change(WHOLE, Translator.fsync, call, (fd, datasync), True, closes=True)
        reply: Changed = done.reply
        await self.transactions.arrived()
        return reply

    async def flush(self, call: Call, fd: Fd) -> Acknowledged:
        """Flush the file and release the caller's locks on it. Raise EBADFD if a lock was lost earlier."""
        await self.files.ensure_open(fd)
        await self.transactions.close_before_flush(fd.gfid)
        self.application_locks.flushed(call, fd)
        reply: Acknowledged
        children = self.replicas.children_up()
        replies = wind_fast(children, "flush", (call, fd))
        if type(replies) is list and self.replicas.quorum.met(self.replicas.up):
            outcomes, reply = None, replies[0]
        else:
            outcomes = await self.fencing.gather(answers_of(children, replies), frozenset(self.replicas.up))
        if self.finishing or self.transactions.is_open(fd.gfid):
            await self.transactions.close(fd.gfid)
            await self.transactions.arrived()
        if outcomes is not None:
            reply = self.replicas.quorum_reply(outcomes)
        self.transactions.raise_sync_error(fd.gfid)
        self.files.refuse_lost(fd)
        return reply

    async def fsyncdir(self, call: Call, fd: Fd, datasync: int = 0) -> Acknowledged:
        """Sync the directory, and release this client's eager lock and dirty flag on it."""
        await self.transactions.close(fd.gfid)
        await self.transactions.arrived()
        return self.replicas.quorum_reply(await self.fencing.fan_out(Translator.fsyncdir, call, fd, datasync))

    async def statfs(self, call: Call, loc: Loc) -> Space:
        """Return the space of the replica with the least free space, since all data must fit on each.

        Replicas that are arbiters for all or most files are ignored while another replica is online.
        """
        outcomes = await self.fencing.fan_out(Translator.statfs, call, loc)
        self.replicas.quorum_reply(outcomes)
        spaces = {
            self.replicas.index[outcome.child]: outcome.value for outcome in outcomes if outcome.value is not None
        }
        usual = range(self.wanted_copies.of(b"")) if not self.arbiter_count else range(len(self.children) - 1)
        holding = [spaces[child] for child in usual if child in spaces] or [*spaces.values()]
        return min(holding, key=lambda space: space.bavail * space.frsize)

    # --- listings ----------------------------------------------------------------------------------------------

    async def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        if fd.gfid in INDEX_AT:
            return self.indices.page(fd, size, offset)
        return await self._list(call, fd, size, offset, lambda child, at: child.readdir(call, fd, size, at))

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        """List a directory, with attributes only for entries whose copy is known to be good.

        The caller must look up the others. With `strict-reads` no entry has attributes, because another client may have
        made the listed replica stale in the meantime.
        """
        if fd.gfid in INDEX_AT:
            return self.indices.page(fd, size, offset)
        if self._trusts_changelog and (reply := await self._list_unmarked(call, fd, size, offset)):
            return reply
        listing, marks = self._slot(fd).listing, None
        if not offset or listing is None or listing.has_unknown_objects:
            marks = self.replicas.keys.asked
        asking = call.with_xdata({**(call.xdata or {}), **marks}) if marks else call
        certain = self.strict_reads and not call.internal

        async def compare(listing: JoinedListing, entries: Sequence[Entry]) -> None:
            await compare_listed(listing, call.with_xdata(marks), fd, size, offset, entries)

        reply = await self._list(
            call,
            fd,
            size,
            offset,
            lambda child, at: child.readdirp(asking, fd, size, at),
            None if certain else compare,
        )
        listing = self._slot(fd).listing
        serving = None if listing is None or certain else listing.first
        for entry in reply.entries:
            state = self.replicas.cached(entry.gfid or NULL_GFID)
            if state is None or serving not in state.readable or serving in state.stale_links:
                entry.iatt, entry.xdata = None, None
            else:
                entry.xdata = without_own(self.replicas.keys, entry.xdata)
        return reply

    @property
    def _trusts_changelog(self) -> bool:
        """Whether the changelog can be fully trusted, as in a GlusterFS cluster.

        There, every client records what a replica misses and nobody edits the bricks. False with `strict-reads`, which
        always consults a quorum.
        """
        return not self.known_children and not self.strict_reads

    async def _list_unmarked(self, call: Call, fd: Fd, size: int, offset: int) -> Entries | None:
        """Return one replica's listing if no replica is blamed for anything, or None if one may be.

        The changelog is checked after the listing is read. By then, any change missing from the listing has either been
        recorded or has not yet been acknowledged to its caller.
        """
        listing = self._slot(fd).listing
        if offset and listing is not None and listing.may_be_blamed:
            return None
        reply = await self._list(call, fd, size, offset, lambda child, at: child.readdirp(call, fd, size, at))
        begun = self._slot(fd).listing
        assert begun is not None
        if not reply.end:
            begun.ask_others(fd.gfid)
        if begun.first not in self.replicas.keys.arbiters and await nothing_is_pending(self):
            return reply
        return None

    async def _list(
        self, call: Call, fd: Fd, size: int, offset: int, ask: Ask, compare: Compare | None = None
    ) -> Entries:
        slot = self._slot(fd)
        await self.files.usable(fd, slot.flags & os.O_ACCMODE)
        listing: JoinedListing | None = slot.listing
        if offset and listing is not None:
            return await listing.page(call, fd, size, offset, ask, compare)

        async def begin(child: Translator) -> Entries:
            reply = await ask(child, 0)
            slot.listing = JoinedListing(self, self.replicas.index[child])
            return reply

        reply = await read(self, call, fd, begin)
        assert slot.listing is not None
        return await slot.listing.page(call, fd, size, offset, ask, compare, reply)

    def _slot(self, fd: Fd) -> OpenFd:
        slot: OpenFd = fd.slots.setdefault(self, OpenFd(os.O_DIRECTORY))
        return slot

    # --- extended attributes: afr's own are hidden from callers and cannot be changed ----------------------------

    async def getxattr(self, call: Call, loc: Loc, name: str | None) -> Xattrs:
        if name == MISSED_KEY:
            return await upper_journal_page(self, call)
        if name is not None and name in INDICES and call.internal:
            return Xattrs({name: bytes(INDEX_GFID_OF_KEY[name])})
        refuse_hidden(self.replicas.keys, name)
        return hide_own(self.replicas.keys, await self._read(Translator.getxattr, call, loc, name))

    async def fgetxattr(self, call: Call, fd: Fd, name: str | None) -> Xattrs:
        refuse_hidden(self.replicas.keys, name)
        return hide_own(self.replicas.keys, await self._read(Translator.fgetxattr, call, fd, name))

    async def setxattr(self, call: Call, loc: Loc, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        if SUSPECT_KEY in values:
            return await trusted_from_above(self, call, values)
        refuse_own(self.replicas.keys, values, errno.EPERM)
        return await change_attributes(self, self.files, Translator.setxattr, call, loc, values, flags)

    async def fsetxattr(self, call: Call, fd: Fd, values: Mapping[str, bytes], flags: int = 0) -> Acknowledged:
        refuse_own(self.replicas.keys, values, errno.EPERM)
        return await change_attributes(self, self.files, Translator.fsetxattr, call, fd, values, flags)

    async def removexattr(self, call: Call, loc: Loc, name: str) -> Acknowledged:
        if name == MISSED_KEY:
            return self.replicas.quorum_reply(await self.fencing.fan_out(Translator.removexattr, call, loc, name))
        refuse_own(self.replicas.keys, (name,), errno.EPERM)
        return await change_attributes(self, self.files, Translator.removexattr, call, loc, name)

    async def fremovexattr(self, call: Call, fd: Fd, name: str) -> Acknowledged:
        refuse_own(self.replicas.keys, (name,), errno.EPERM)
        return await change_attributes(self, self.files, Translator.fremovexattr, call, fd, name)

    async def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        refuse_own(self.replicas.keys, values, errno.EINVAL)
        return await change_counters(self, self.files, call, loc, kind, values)

    async def fxattrop(self, call: Call, fd: Fd, kind: XattropKind, values: Mapping[str, bytes]) -> Xattrs:
        refuse_own(self.replicas.keys, values, errno.EINVAL)
        return await change_counters(self, self.files, call, fd, kind, values)

    # --- locks -------------------------------------------------------------------------------------------------

    async def inodelk(self, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock) -> Acknowledged:
        return await self.caller_locks.lock_range(call, domain, InodeLock(loc, flock), command)

    async def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Acknowledged:
        return await self.caller_locks.lock_range(call, domain, InodeLock(fd, flock), command)

    async def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Acknowledged:
        return await self.caller_locks.lock_names(call, domain, EntryLock(loc, name, type), command)

    async def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Acknowledged:
        return await self.caller_locks.lock_names(call, domain, EntryLock(fd, name, type), command)

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        return await self.application_locks.lk(call, fd, command, flock)


def _caller_knows_gfid(call: Call, loc: Loc) -> bool:
    """Return whether the caller supplied the gfid it saw at the name, or is internal and need not.

    Clients of a server supply none, nor does a rename to a name that was free.
    """
    return loc.gfid != NULL_GFID or call.internal
