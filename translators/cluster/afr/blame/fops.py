"""The fops of the blame rules. Each delegates to the code in `read` or `txn`."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    NULL_GFID,
    Acknowledged,
    Attributes,
    Buffer,
    Call,
    Changed,
    Data,
    Entries,
    Entry,
    Fd,
    Gfid,
    Loc,
    LookedUp,
    Made,
    NewAttributes,
    Outcome,
    Removed,
    Renamed,
    Space,
    Translator,
    Written,
    XattropKind,
    Xattrs,
    fail,
    fan_out,
    host,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import HintedLoc
from volgraph.graph.xdata import CHECKED_CREATE_KEY, CONTENTS_KEY, DRIFT_KEY, FINAL_CTIME_KEY, SETTLE_KEY
from volgraph.translators.common.cluster import DATABASE_LOGS
from volgraph.translators.common.data_loss import reports_lost_entries
from volgraph.translators.common.missed_changes import expected_by, expecting

from ..mirror.changelog import Kind, without_own
from ..mirror.listing import GLUSTERFS_OWN
from ..mirror.locks.open_fds import NOT_FOR_CHILDREN, Missing, OpenFd, not_open
from ..mirror.protocol import ProtocolFops, TargetFop
from ..mirror.query import least_space, nothing_is_pending
from ..mirror.quorum import combined_error, unblamed, with_agreed_drift
from ..mirror.replica_set import with_current_time
from ..mirror.replicas import QUICK_BYTES_MAX
from ..mirror.unsynced import SUPERSEDED_KEY, Unsynced, lost_writes_error
from .inspection import blame_each_other, inspect, readable_copies, undecided
from .read.inode_read import good_copies, quorum_copies, read, read_shared_file, settle_inode
from .read.lookup import hinted_lookup, lookup, lookup_settled, object_at
from .read.readdir import Ask, Compare, JoinedListing, compare_listed
from .reconcile.databases import heal_database_of_new_log
from .state import BlameMirror
from .txn.change import note_failed_closes
from .txn.dir_sync import record_missed_sync
from .txn.dir_write import EntryWriter
from .txn.eager_lock import OpenTransactions
from .txn.inode_write import WHOLE, DataWriter, Span, change_attributes, change_counters


class BlameFops(ProtocolFops):
    def __init__(self, afr: BlameMirror, transactions: OpenTransactions) -> None:
        self._afr, self._transactions = afr, transactions
        self._data = DataWriter(afr, transactions)
        self._entries = EntryWriter(afr, transactions)

    # --- directory entries -------------------------------------------------------------------------------------------

    async def lookup(self, call: Call, loc: Loc) -> LookedUp:
        afr = self._afr
        if isinstance(loc, HintedLoc):
            return await hinted_lookup(afr, call, loc.hint)
        if call.xdata:
            afr.note_caller(call)
            if SETTLE_KEY in call.xdata:
                return await lookup_settled(afr, call, loc)
        return await lookup(afr, call, loc)

    async def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Made:
        return await self._afr.files.opening(fd, flags, self._create(call, loc, flags, mode, umask, fd))

    async def _create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> tuple[Made, Missing]:
        afr = self._afr
        args, call = (loc, flags & ~NOT_FOR_CHILDREN, mode, umask, fd), self._with_arbiter_xdata(call, loc.name)
        done = await self._entries.change((loc,), None, None, Translator.create, call, *args)
        for child in done.blame:  # the replica may have opened a different file
            afr.children[child].release(fd)
        made = self._entries.learn(done)
        if made.iatt.gfid == call.asked("gfid-req"):
            fd.gfid = made.iatt.gfid
            await self._check_new_log(call, loc, made, done.blame)
        else:
            made = await self._entries.reply_for_existing(call, done)
            if flags & os.O_TRUNC:
                emptied = await afr.truncate(call, Loc(made.iatt.gfid), 0)
                made = attrs.evolve(made, iatt=emptied.post or made.iatt)
        return made, done.blame

    async def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Made:
        if stat.S_ISREG(mode):
            call = self._with_arbiter_xdata(call, loc.name)
        afr, replicas = self._afr, self._afr.replicas
        era = replicas.unsynced.era
        made = await self._entries.make(loc, Translator.mknod, call, loc, mode, rdev, umask)
        if loc.name.endswith(DATABASE_LOGS):
            await self._check_new_log(call, loc, made, replicas.last_stale(made.iatt.gfid))
        if call.xdata and call.xdata.get(CONTENTS_KEY) and not afr.is_inner:
            holders = replicas.last_readable(made.iatt.gfid) - afr.suspects.children
            replicas.unsynced.written(made.iatt.gfid, call.client, era, holders)
        return made

    async def _check_new_log(self, call: Call, loc: Loc, made: Made, missed_by: Collection[int]) -> None:
        """Remove a new log and raise EIO if it exists only beside stale copies of its database."""
        if not await heal_database_of_new_log(self._afr, loc, made.iatt, missed_by):
            await self.unlink(call.with_xdata(None), Loc(made.iatt.gfid, parent=loc.parent, name=loc.name), 0)
            raise fail(errno.EIO, f"{self._afr.name}: no replica with the current database can create its log")

    def _with_arbiter_xdata(self, call: Call, name: bytes) -> Call:
        """Return the call for creating a file with this name, so that every copy lists its arbiters from the start."""
        afr = self._afr
        if name.startswith(GLUSTERFS_OWN) and call.asked(CHECKED_CREATE_KEY) is not None:
            raise fail(errno.EOPNOTSUPP, name)  # lookup refuses this name, but servers do not
        if afr.wanted_copies.everywhere:
            return call
        file_arbiters = afr.wanted_copies.file_arbiters(name, afr.replicas.up, afr.replicas.order)
        return call.with_xdata({**(call.xdata or {}), **afr.replicas.keys.arbiter_markers(file_arbiters)})

    async def mkdir(self, call: Call, loc: Loc, mode: int, umask: int) -> Made:
        return await self._entries.make(loc, Translator.mkdir, call, loc, mode, umask)

    async def symlink(self, call: Call, target: bytes, loc: Loc, umask: int) -> Made:
        return await self._entries.make(loc, Translator.symlink, call, target, loc, umask)

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        afr = self._afr
        there = await object_at(afr, call, old)
        if not afr.wanted_copies.everywhere:
            await afr.protocol.repairs.want_copies(there.gfid, afr.wanted_copies.of(new.name))
        return await self._entries.link(call, there, new)

    async def unlink(self, call: Call, loc: Loc, xflags: int) -> Removed:
        gfid = loc.gfid if _caller_knows_gfid(call, loc) else await self._gfid_at(call, loc)
        if not self._afr.replicas.all_good(gfid):
            await self._protect_versions(gfid)
        return await self._entries.unlink(call, loc, gfid, xflags)

    async def rmdir(self, call: Call, loc: Loc, xflags: int) -> Removed:
        inside = await object_at(self._afr, call, loc)
        seen = expected_by(call) or expecting(inside.gfid)
        return (await self._entries.change((loc,), inside, seen, Translator.rmdir, call, loc, xflags)).reply

    async def rename(self, call: Call, old: Loc, new: Loc) -> Renamed:
        afr = self._afr
        if not afr.wanted_copies.everywhere and afr.wanted_copies.of(new.name) > afr.wanted_copies.of(old.name):
            there = (await lookup(afr, call.with_xdata(None), Loc(parent=old.parent, name=old.name))).iatt
            if there.is_file:
                await afr.protocol.repairs.want_copies(there.gfid, afr.wanted_copies.of(new.name))
        if _caller_knows_gfid(call, new):
            await self._protect_versions(new.gfid)
        return await self._entries.move(call, old, new, None if call.internal else self._protect_versions)

    async def _protect_versions(self, gfid: Gfid) -> None:
        """Protect versions of an object that the caller has not seen, before it removes or replaces a name.

        - Unverified replicas are compared first.
        - If no copy is known to be good, raise EIO, unless all online copies are partial or arbiters.
        - An out-of-band edit on a replica that was offline is saved as a conflict copy first.
        """
        afr = self._afr
        if gfid in afr.replicas.unverified:
            await afr.protocol.repairs.compare(gfid)
            await readable_copies(afr, afr.replicas.own_call(), gfid)
        state = afr.replicas.inodes.known(gfid)
        if state is None or state.epoch != afr.replicas.epoch or afr.replicas.all_good(gfid):
            return
        if state.incomplete | state.file_arbiters >= afr.replicas.up:
            return
        if not state.readable:
            raise undecided(afr, f"the copies of {gfid.text} are in conflict", blame_each_other(afr, gfid))
        await afr.protocol.repairs.keep_edits(gfid)

    async def _gfid_at(self, call: Call, loc: Loc) -> Gfid:
        """Return the gfid at a name, or the null gfid if the lookup fails. Clients of a server send no gfid.

        Raise EIO if the replicas have different objects there.
        """
        try:
            return (await lookup(self._afr, call.with_xdata(None), loc, settled=True)).iatt.gfid
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            return NULL_GFID

    # --- one object, by location or by fd ----------------------------------------------------------------------------

    async def read[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **_: P.kwargs
    ) -> R:
        afr = self._afr
        if isinstance(target, Fd):
            afr.files.refuse_lost(target)
            there: Loc | Fd = target
        else:
            there = await object_at(afr, call, target)
        spread = fop.__name__ == "readv" and not call.attributes
        if afr.mode.strict_reads and not call.attributes:  # attributes reveal a change since the inspection
            call = attrs.evolve(call, attributes=True)
        reply: R = await read(afr, call, there, lambda child: getattr(child, fop.__name__)(call, there, *args), spread)
        return reply

    async def stat[T: (Loc, Fd)](self, call: Call, target: T) -> Attributes:
        afr = self._afr
        if call.xdata and FINAL_CTIME_KEY in call.xdata:
            await self._transactions.close_granted(target.gfid)
        fop: Any = Translator.stat
        if isinstance(target, Fd):
            fop = Translator.fstat
            if call.xdata and SETTLE_KEY in call.xdata:
                await settle_inode(afr, target.gfid)
        reply: Attributes = await self.read(fop, call, target)
        if reply.xdata and DRIFT_KEY in reply.xdata:
            reply.xdata = with_agreed_drift(reply.xdata, await afr.fencing.fan_out(fop, call, target))
        return reply

    async def setattr[T: (Loc, Fd)](self, call: Call, target: T, new: NewAttributes) -> Changed:
        afr = self._afr
        if new.size is None:
            fop: Any = Translator.fsetattr if isinstance(target, Fd) else Translator.setattr
            reply: Changed = await change_attributes(afr, fop, call, target, with_current_time(afr, new))
            return reply
        if isinstance(target, Fd):
            return await self._resize(new, partial(afr.ftruncate, call, target), partial(afr.fsetattr, call, target))
        return await self._resize(new, partial(afr.truncate, call, target), partial(afr.setattr, call, target))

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

    def change_xattrs[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        return change_attributes(self._afr, fop, call, target, *args, **kwargs)

    def xattrop[T: (Loc, Fd)](
        self, call: Call, target: T, kind: XattropKind, values: Mapping[str, bytes]
    ) -> Awaitable[Xattrs]:
        return change_counters(self._afr, call, target, kind, values)

    def statfs(self, call: Call, loc: Loc) -> Awaitable[Space]:
        return least_space(self._afr, call, loc)

    def lock[T: (Loc, Fd), R](
        self, call: Call, target: T, request: Callable[..., Awaitable[R]], *args: Any
    ) -> Awaitable[R]:
        return request(call, *args)

    # --- open files and directories ----------------------------------------------------------------------------------

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        return self._afr.files.opening(fd, flags, self._open(call, loc, flags, fd))

    async def _open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> tuple[Acknowledged, Missing]:
        afr = self._afr
        good = await good_copies(afr, call, loc.gfid)
        outcomes = await afr.files.open_on_all(fd, Translator.open, call, loc, flags & ~NOT_FOR_CHILDREN, fd)
        reply, missing = self._opened(outcomes, good), not_open(afr.replicas, outcomes)
        await afr.protocol.require_existing(loc.gfid, afr.replicas.up - missing)
        if flags & os.O_TRUNC:
            await afr.ftruncate(call, fd, 0)
        return reply, missing

    def opendir(self, call: Call, loc: Loc, fd: Fd) -> Awaitable[Acknowledged]:
        return self._afr.files.opening(fd, host.O_DIRECTORY, self._opendir(call, loc, fd))

    async def _opendir(self, call: Call, loc: Loc, fd: Fd) -> tuple[Acknowledged, Missing]:
        """Open a directory after a fresh inspection, so that the listing reflects other clients' changes so far."""
        afr = self._afr
        if afr.mode.strict_reads:
            good = await quorum_copies(afr, call, loc.gfid)
        else:
            good = await readable_copies(afr, call, loc.gfid, fresh=True)
        outcomes = await afr.files.open_on_all(fd, Translator.opendir, call, loc, fd)
        return self._opened(outcomes, good), not_open(afr.replicas, outcomes)

    def _opened(self, outcomes: Sequence[Outcome[Acknowledged]], good: frozenset[int]) -> Acknowledged:
        """Return the reply to an open, or raise an error unless a quorum that includes a good replica succeeded.

        A good replica's error is preferred, since a stale one may lack the object. With `strict-reads` that one counts
        towards the quorum, because a read heals it if necessary.
        """
        afr = self._afr
        index = afr.replicas.index
        opened = {index[outcome.child] for outcome in outcomes if outcome.ok}
        lacking = {index[outcome.child] for outcome in outcomes if outcome.errno in ABSENT} - good
        voters = opened | lacking if afr.mode.strict_reads else opened
        if not afr.replicas.quorum.met(voters) or not opened & good:
            refused = [outcome for outcome in outcomes if not outcome.ok and index[outcome.child] in good]
            raise combined_error(refused or outcomes)
        return Acknowledged()

    async def readv(self, call: Call, fd: Fd, size: int, offset: int, flags: int) -> Data:
        afr = self._afr
        slot = afr.files.opened_for(fd, os.O_RDONLY)
        if slot.missing:
            await afr.files.reopen_or_fail(fd)
        if afr.replicas.unverified and 0 < afr.replicas.unverified.get(fd.gfid, 0) <= QUICK_BYTES_MAX:
            await afr.protocol.repairs.compare(fd.gfid)
        if (
            afr.may_have_other_clients
            and not afr.mode.strict_reads
            and not self._transactions.holds_good_copies(fd.gfid)
        ):
            afr.files.refuse_lost(fd)
            return await read_shared_file(afr, call, fd, size, offset, flags)
        return await self.read(Translator.readv, call, fd, size, offset, flags)

    async def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Written:
        afr = self._afr
        slot = afr.files.opened_for(fd, os.O_WRONLY)
        if slot.missing:
            await afr.files.reopen_or_fail(fd)
        opened = flags | slot.flags
        stable = opened & host.O_SYNC != 0
        if opened & os.O_APPEND:
            done = await self._data.append(call, fd, data, flags, stable)
        else:
            span = Span(offset, offset + len(data))
            done = await self._data.change(span, Translator.writev, call, (fd, data, offset, flags), stable)
        if done.blame:
            afr.application_locks.failed_on(fd, done.blame)
            if stable and done.adds_blame:  # that was stored after the write, and must be durable too
                await self.fsync(call, fd, 0)
        return done.reply

    def change_data[T: (Loc, Fd), **P, R](
        self, fop: TargetFop[T, P, R], call: Call, target: T, *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        return self._data.change_whole(fop, call, target, *args, **kwargs)

    async def fsync(self, call: Call, fd: Fd, datasync: int) -> Changed:
        """Make all earlier writes durable, and release this client's eager lock and dirty flag on the file.

        Raise EIO once if such a write may have been lost.
        """
        afr, unsynced = self._afr, self._afr.replicas.unsynced
        await afr.files.reopen_or_fail(fd)
        writes = unsynced.files.get(fd.gfid)
        done = await self._data.change(WHOLE, Translator.fsync, call, (fd, datasync), True, closes=True)
        if done.error is not None:
            afr.protocol.repairs.rewrite_soon(fd.gfid)
            self._transactions.raise_sync_error(fd.gfid)
            raise done.error
        if writes is not None and writes.first_era != unsynced.era:
            is_superseded = True  # also if the caller is cancelled
            try:
                is_superseded = await self._is_superseded(fd, done.done_on, writes.first_era)
            finally:
                if is_superseded:
                    unsynced.lose(fd.gfid, writes)
        await self._transactions.arrived()
        is_lost = unsynced.take_loss(fd.gfid, call.client)
        self._transactions.raise_sync_error(fd.gfid, is_verified=writes is not None and unsynced.sees_all_losses)
        if is_lost:
            raise lost_writes_error(fd.gfid)
        reply: Changed = done.reply
        return reply

    async def _is_superseded(self, fd: Fd, good: frozenset[int], era: int) -> bool:
        """Return whether a heal may have overwritten the `good` copies from one that has lost power after `era`."""
        replicas = self._afr.replicas
        nodes = [replicas.children[child] for child in sorted(good)]
        outcomes = await fan_out(nodes, Translator.fgetxattr, replicas.own_call(), fd, SUPERSEDED_KEY)
        return not all(
            each.ok and replicas.unsynced.were_known(each.reply.values.get(SUPERSEDED_KEY), era)
            for each in outcomes
            if each.errno != errno.ENODATA
        )

    async def flush(self, call: Call, fd: Fd, is_lazy: bool = False) -> Acknowledged:
        """Flush the file and release the caller's locks on it. Raise EBADFD if a lock was lost earlier."""
        afr = self._afr
        await afr.files.ensure_open(fd)
        await self._transactions.close_before_flush(fd.gfid)
        afr.application_locks.flushed(call, fd)
        outcomes = await afr.fencing.fan_out(Translator.flush, call, fd)
        if afr.finishing or self._transactions.is_open(fd.gfid):
            await self._transactions.close(fd.gfid)
            await self._transactions.arrived()
        note_failed_closes(afr, outcomes)
        reply = afr.replicas.quorum_reply(outcomes)
        # With `quorum-wait`, an outage alone fails no close. The next fsync reports any write that was lost in it.
        self._transactions.raise_sync_error(fd.gfid, bool(afr.quorum_wait) and afr.replicas.unsynced.sees_all_losses)
        afr.files.refuse_lost(fd)
        return reply

    async def fsyncdir(self, call: Call, fd: Fd, datasync: int) -> Acknowledged:
        """Sync the directory, and release this client's eager lock and dirty flag on it.

        Raise EIO once if an earlier change to its entries may have been lost.
        """
        afr, unsynced = self._afr, self._afr.replicas.unsynced
        await self._transactions.close(fd.gfid)
        await self._transactions.arrived()
        changes = unsynced.files.get(fd.gfid)
        covered = 0 if changes is None else changes.count
        outcomes = await afr.fencing.fan_out(Translator.fsyncdir, call, fd, datasync)
        note_failed_closes(afr, outcomes)
        reply = afr.replicas.quorum_reply(outcomes)
        if not reports_lost_entries(call):
            return reply
        await record_missed_sync(afr, fd, outcomes, has_changes=changes is not None)
        if changes is not None:
            synced_on = frozenset(afr.replicas.index[each.child] for each in outcomes if each.ok)
            are_kept = changes.first_era == unsynced.era or await self._has_holder(fd, changes, synced_on)
            unsynced.synced_without_lock(fd.gfid, changes, covered, are_kept)
        if unsynced.take_loss(fd.gfid, call.client):
            raise lost_writes_error(fd.gfid)
        return reply

    async def _has_holder(self, fd: Fd, changes: Unsynced, synced_on: frozenset[int]) -> bool:
        """Return whether a replica that has synced a directory has kept its changes through the power losses."""
        afr, unsynced = self._afr, self._afr.replicas.unsynced
        copies = (await inspect(afr, afr.replicas.own_call(), fd.gfid)).copies
        good = (synced_on & unblamed(copies, [Kind.ENTRY])) - afr.suspects.children
        is_held = not unsynced.remaining_holders(changes).isdisjoint(good)
        return is_held and not await self._is_superseded(fd, good, changes.first_era)

    # --- listings ----------------------------------------------------------------------------------------------------

    async def readdir(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        return await self._list(call, fd, size, offset, lambda child, at: child.readdir(call, fd, size, at))

    async def readdirp(self, call: Call, fd: Fd, size: int, offset: int) -> Entries:
        """List a directory, with attributes only for entries whose copy is known to be good.

        The caller must look up the others. With `strict-reads` no entry has attributes, because another client may have
        made the listed replica stale in the meantime.
        """
        afr = self._afr
        if self._trusts_changelog and (reply := await self._list_unmarked(call, fd, size, offset)):
            return reply
        listing, marks = self._listing(fd), None
        if not offset or listing is None or listing.has_unknown_objects:
            marks = afr.replicas.keys.asked
        asking = call.with_xdata({**(call.xdata or {}), **marks}) if marks else call
        certain = afr.mode.strict_reads and not call.internal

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
        listing = self._listing(fd)
        serving = None if listing is None or certain else listing.first
        for entry in reply.entries:
            state = afr.replicas.cached(entry.gfid or NULL_GFID)
            if state is None or serving not in state.readable or serving in state.stale_links:
                entry.iatt, entry.xdata = None, None
            else:
                entry.xdata = without_own(afr.replicas.keys, entry.xdata)
        return reply

    @property
    def _trusts_changelog(self) -> bool:
        """Whether the changelog can be fully trusted, as in a GlusterFS cluster.

        There, every client records what a replica misses and no brick is edited. False with `strict-reads`, which
        always consults a quorum.
        """
        afr = self._afr
        return not afr.known_children and not afr.mode.strict_reads

    async def _list_unmarked(self, call: Call, fd: Fd, size: int, offset: int) -> Entries | None:
        """Return one replica's listing if no replica is blamed for anything, or None if one may be.

        The changelog is checked after the listing is read. By then, any change missing from the listing has either been
        recorded or has not yet been acknowledged to its caller.
        """
        afr = self._afr
        listing = self._listing(fd)
        if offset and listing is not None and listing.may_be_blamed:
            return None
        reply = await self._list(call, fd, size, offset, lambda child, at: child.readdirp(call, fd, size, at))
        begun = self._listing(fd)
        assert begun is not None
        if not reply.end:
            begun.ask_others(fd.gfid)
        if begun.first not in afr.replicas.keys.arbiters and await nothing_is_pending(afr):
            return reply
        return None

    async def _list(
        self, call: Call, fd: Fd, size: int, offset: int, ask: Ask, compare: Compare | None = None
    ) -> Entries:
        afr = self._afr
        slot: OpenFd = fd.slots.setdefault(afr, OpenFd(host.O_DIRECTORY))
        await afr.files.usable(fd, slot.flags & host.O_ACCMODE)
        listing = self._listing(fd)
        if offset and listing is not None:
            return await listing.page(call, fd, size, offset, ask, compare)

        async def begin(child: Translator) -> Entries:
            reply = await ask(child, 0)
            fd.slots[self] = JoinedListing(afr, afr.replicas.index[child])
            return reply

        reply = await read(afr, call, fd, begin)
        begun: JoinedListing = fd.slots[self]
        return await begun.page(call, fd, size, offset, ask, compare, reply)

    def _listing(self, fd: Fd) -> JoinedListing | None:
        """Return the listing that is in progress on a directory's fd."""
        return fd.slots.get(self)


def _caller_knows_gfid(call: Call, loc: Loc) -> bool:
    """Return whether the caller supplied the gfid it saw at the name, or is internal and need not.

    Clients of a server supply none, nor does a rename to a name that was free.
    """
    return loc.gfid != NULL_GFID or call.internal
