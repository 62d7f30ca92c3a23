"""Migrate the data of one file to another child. Its names do not change, and clients keep using it.

| step | state after a crash following the step |
|---|---|
| 1. copy the file to the target's staging directory | a leftover copy, which the next migration removes |
| 2. lock its names and the file; copy what has changed since | the same |
| 3. write the intent on the namespace entry | the file is on the source |
| 4. link the copy under the file's names | the same; the next client that sees the intent removes the copy |
| 5. **point the location record at the target**, which commits the migration | the file is on the target |
| 6. remove the old copy and the intent | the same; the next client that sees the intent removes the old copy |
"""

import errno
import os
import stat
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from enum import StrEnum
from functools import partial

import anyio
from attrs import define, frozen

from volgraph.graph import (
    ROOT_LOC,
    Call,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    Translator,
    fail,
    read_in_full,
)
from volgraph.graph.helpers import attributes_to_copy, copy_attributes, entries_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.sparse import PIECE_BYTES, ZERO_PAGE, copy_sparse, for_each_piece, next_data, write_sparse
from volgraph.graph.status import Remedy, refusal
from volgraph.graph.xattr_names import FILE_SYSTEM_XATTRS, HOST_XATTRS
from volgraph.translators.common.cluster import UPPER_LAYER_XATTRS, range_checksums

from ..attrs import LACKING
from ..backlog import (
    BacklogEntry,
    LocationRecord,
    add_to_backlog,
    displacing_orphan,
    is_at,
    mode_and_owner,
    replay_backlog,
    set_location,
)
from ..intents import Intent, IntentPending, write_intent
from ..leases import acquire, unlock_with_retry
from ..locate import entry_at, find
from ..members import Members
from ..mirrors import domains_above
from ..ondisk import STAGING
from ..transaction import change_names, finish

log = get_logger("unify")


# --- staged copies ----------------------------------------------------------------------------------------------------
# Copy one file to another child. If clients write to it meanwhile, further passes copy the ranges that differ.

TARGET_BYTES_MAX = 4096

INTERNAL_PREFIXES = (
    "trusted.gfid",
    "trusted.glusterfs.",
    "trusted.pgfid.",
    "glusterfs.",
    "trusted.volgraph.",
    *FILE_SYSTEM_XATTRS,
)
"""Prefixes of the xattrs that are internal to a brick or a unify."""


@define(eq=False)
class Copy:
    """A copy of a file in a child's staging directory. It has the file's gfid, unless `begin` is given a `new` one."""

    members: Members
    gfid: Gfid
    source: Translator
    target: Translator
    staged: Loc
    """The copy's entry in the staging directory."""
    fd: Fd
    """The fd of the source file."""
    made: Fd
    """The fd of the copy: the same object as `fd`, unless the copy has a new gfid."""
    call: Call
    copied: Callable[[int], object]
    """Called with the length of each chunk in the first pass."""
    is_fresh: bool = True
    """True until the first pass has completed."""
    is_whole: bool = False
    """Whether the last `catch_up` read all the bytes it requested. False if a client truncated the file meanwhile."""

    @classmethod
    async def begin(
        cls,
        members: Members,
        gfid: Gfid,
        source: Translator,
        target: Translator,
        copied: Callable[[int], object] = lambda length: None,
        new: Gfid | None = None,
    ) -> Copy:
        """Create an empty copy in the staging directory of `target`. The target's errors, such as ENOSPC, propagate."""
        call = members.own_call()
        iatt = (await source.lookup(call, Loc(gfid))).iatt
        place = Loc(parent=await staging_directory(members, target), name=gfid.hex().encode())
        fd = Fd(gfid, os.O_RDWR)
        copy = cls(members, gfid, source, target, place, fd, Fd(new, os.O_RDWR) if new else fd, call, copied)
        making = members.own_call({"gfid-req": copy.made.gfid})
        if iatt.is_symlink:
            link = (await source.readlink(call, Loc(gfid), TARGET_BYTES_MAX)).target
            await target.symlink(making, link, place, 0)
        else:
            await target.mknod(making, place, stat.S_IFMT(iatt.mode) | 0o600, iatt.rdev, 0)
        if iatt.is_file:
            await source.open(call, Loc(gfid), os.O_RDONLY, fd)
            try:
                await target.open(call, Loc(copy.made.gfid), os.O_RDWR, copy.made)
            except BaseException:
                copy.close()
                raise
        return copy

    def close(self) -> None:
        self.source.release(self.fd)
        self.target.release(self.made)

    async def state(self) -> Iatt:
        """Return the current attributes of the source file."""
        return (await self.source.lookup(self.call, Loc(self.gfid))).iatt

    async def catch_up(self, size: int) -> None:
        """Make the first `size` bytes of the copy equal to the source, and truncate the rest. Holes stay holes."""
        if self.is_fresh:
            self.is_whole = await copy_sparse(
                self.source, self.target, self.call, self.fd, self.made, size, self.copied
            )
            self.is_fresh = False
            return
        source, target = (self.source, self.call, self.fd), (self.target, self.call, self.made)
        await self.target.ftruncate(self.call, self.made, size)
        self.is_whole = True
        has_holes = size > PIECE_BYTES and (await self.state()).blocks * 512 < size

        async def update_piece(offset: int, length: int) -> bool:
            if not await self._is_equal(offset, length):
                data = await read_in_full(*source, length, offset)
                self.is_whole &= len(data) == length
                await write_sparse(*target, data, offset, old=bytes(await read_in_full(*target, length, offset)))
            return has_holes

        await for_each_piece((source, target), size, update_piece, (self.source, self.target))

    async def _is_equal(self, offset: int, length: int) -> bool:
        one, other = await range_checksums((self.source, self.target), self.call, self.fd, offset, length)
        return one == other

    async def apply_attributes(self, iatt: Iatt) -> None:
        """Apply the file's owner, xattrs, mode and times to the copy."""
        call, loc = self.call, Loc(self.made.gfid)
        xattrs = (await self.source.getxattr(call, Loc(self.gfid), None)).values
        xattrs = {
            key: value
            for key, value in xattrs.items()
            if key not in HOST_XATTRS
            and (self.made is self.fd if key.startswith(UPPER_LAYER_XATTRS) else not key.startswith(INTERNAL_PREFIXES))
        }
        if any(key.startswith("trusted.afr.") and any(value) for key, value in xattrs.items()):
            raise fail(errno.EBUSY, "the file has a pending heal")
        await copy_attributes(self.target, call, loc, attributes_to_copy(iatt), xattrs)

    async def sync(self) -> None:
        """Sync the copy's data, and the names that it has been given."""
        if self.made.slots:
            await self.target.fsync(self.call, self.made)


async def staging_directory(members: Members, child: Translator) -> Gfid:
    """Return the gfid of the child's staging directory, creating the directory if necessary."""
    try:
        return (await child.lookup(members.own_call(), STAGING)).iatt.gfid
    except OSError as error:
        if error.errno not in LACKING:
            raise
    call = members.own_call({"gfid-req": members.unify.seams.new_gfid()})
    try:
        return (await child.mkdir(call, STAGING, 0o700, 0)).iatt.gfid
    except FileExistsError:
        return (await child.lookup(members.own_call(), STAGING)).iatt.gfid


async def clear_staging(members: Members) -> None:
    """Remove the incomplete copies that killed migrations left behind. The caller must hold `sole_migration`."""
    call = members.own_call()
    for child in members.children_up:
        with best_effort(log):
            directory = (await child.lookup(call, STAGING)).iatt.gfid
            for entry in await entries_of(child, call, directory):
                staged = Loc(parent=directory, name=entry.name)
                await child.unlink(call, staged)
                await members.decisions.repair(child, staged, "removed", "an interrupted migration left it")
            await child.rmdir(call, STAGING)


# --- locking and committing a migration -------------------------------------------------------------------------------

CLIENTS_SECONDS = 60.0
"""How long a migration waits for other clients to release their leases."""
RETRY_SECONDS = 6.0
"""The lock request is repeated after this time, as clients are notified only once per request."""

PASS_LIMITS_SECONDS = (1.0, 5.0, 30.0)
"""One value per copy pass over a file that is written continuously.

The final catch-up blocks clients. It is attempted only if the preceding pass took at most this many seconds.
"""

LONG_BYTES = 64 << 20
SETTLE_SECONDS = 2.0
"""If a file was unmodified for this long before it is copied, its timestamps reveal every later write.

Some file systems have timestamps this coarse. Such a file need not be compared again while clients are blocked. For
files over `LONG_BYTES`, the migration waits this long first.
"""

MIRROR_SECONDS = 3.0
"""How long a migration waits for the lock of a mirror above.

The wait is bounded because the mirror may itself be waiting for an entry lock that the migration holds.
"""


class CannotMigrate(Exception):
    """The file cannot be migrated. The message gives the reason."""


class NamesChanged(CannotMigrate):
    """A client has renamed, linked or removed the file meanwhile, so another pass may succeed."""

    def __init__(self) -> None:
        super().__init__("it was renamed or linked during the migration")


@define(eq=False)
class MigrationLock:
    """The exclusive lock on a child's root. While it is held, clients look up a file's location before each call."""

    members: Members
    source: Translator
    losses: int

    @property
    def holds(self) -> bool:
        """False if the lock may have been lost because the child, or a node below it, went up or down."""
        return self.members.leases.losses[self.source] == self.losses


@asynccontextmanager
async def lock_child(members: Members, source: Translator) -> AsyncIterator[MigrationLock]:
    """Lock the root of `source` exclusively. Raise ETIMEDOUT if a client does not release its lease."""
    call, leases = members.own_call(), members.leases
    try:
        yield MigrationLock(members, source, await _lock_exclusively(members, source, call))
    finally:
        with anyio.CancelScope(shield=True):  # the unlock also cancels a pending request
            await unlock_with_retry(members.unify, lambda: leases.lock(call, source, LockCommand.SET, LockType.UNLOCK))


async def _lock_exclusively(members: Members, source: Translator, call: Call) -> int:
    """Acquire the exclusive lock, and return the child's count in `Leases.losses` from before the request."""
    clock, leases = members.unify.seams.clock, members.leases
    deadline = clock.monotonic() + CLIENTS_SECONDS
    while clock.monotonic() < deadline:
        losses = leases.losses[source]
        request = members.tasks.coming(leases.lock(call, source, LockCommand.WAIT, LockType.WRITE))
        with anyio.move_on_after(RETRY_SECONDS):
            await request
            return losses
        with best_effort(log):
            await leases.lock(call, source, LockCommand.SET, LockType.UNLOCK)
    stop = Remedy("stop the client that uses the volume and does not respond")
    raise refusal(errno.ETIMEDOUT, f"a client did not release its lease on {source.name}", stop)


@asynccontextmanager
async def sole_migration(members: Members) -> AsyncIterator[None]:
    """Hold the lock that allows one migration per volume at a time. Raise EBUSY if it is taken."""
    call, domain = members.own_call(), f"{members.name}:mover"

    async def lock(type: LockType) -> None:
        await members.namespace.inodelk(call, domain, ROOT_LOC, LockCommand.SET, Flock(type))

    try:
        await acquire(members.unify, partial(lock, LockType.WRITE), partial(lock, LockType.UNLOCK))
    except BlockingIOError:
        wait = Remedy("wait until it has finished")
        raise refusal(errno.EBUSY, f"another drain or balance is running on {members.name}", wait) from None
    try:
        yield
    finally:
        with best_effort(log):
            await members.tasks.start(lock(LockType.UNLOCK))


@define(eq=False)
class Migration:
    """The migration of one file to another child."""

    migration_lock: MigrationLock
    gfid: Gfid
    names: Sequence[Loc]
    """All names of the file."""
    target: Translator
    copied: Callable[[int], object] = lambda count: None
    """Called with the length of each chunk in the first copy pass."""

    @property
    def members(self) -> Members:
        return self.migration_lock.members

    @property
    def source(self) -> Translator:
        return self.migration_lock.source

    async def run(self) -> None:
        """Migrate the file.

        Raise `CannotMigrate`, an error from the target, ENOTCONN, or EAGAIN if the lock on the source was lost.
        """
        members, clock = self.members, self.members.unify.seams.clock
        await members.tasks.start(change_names(members, tuple(self.names), self._check_names))
        copy = await Copy.begin(members, self.gfid, self.source, self.target, self.copied)
        try:
            seen, seen_at = await copy.state(), clock.monotonic()
            if seen.size > LONG_BYTES:
                await clock.sleep(SETTLE_SECONDS)
            for limit_seconds in PASS_LIMITS_SECONDS:
                began, before = clock.monotonic(), await copy.state()
                is_settled = began - seen_at >= SETTLE_SECONDS and _same(seen, before)
                seen, seen_at = before, began
                if before.is_file:
                    await copy.catch_up(before.size)
                quick = clock.monotonic() - began <= limit_seconds
                if await members.tasks.start(self._switch(copy, before if is_settled else None, quick)):
                    if len(self.names) > 1:
                        await members.tasks.start(_replay_backlog(members))
                    return
            raise CannotMigrate("it is written continuously; stop the writer, or retry later")
        finally:
            copy.close()
            with anyio.CancelScope(shield=True), best_effort(log):
                await self.target.unlink(members.own_call(), copy.staged)

    async def _check_names(self) -> None:
        """Raise `CannotMigrate` if the file's names or data child have changed. The caller holds the entry locks.

        A file without a location record gets one: it is about to be on two children, and the location record says which
        copy is authoritative.
        """
        members = self.members
        for loc in self.names:
            try:
                entry = await entry_at(members, members.own_call(), loc)
            except OSError as error:
                if error.errno in LACKING:
                    raise NamesChanged from None
                raise
            if entry.iatt.gfid != self.gfid or entry.iatt.nlink != len(self.names):
                raise NamesChanged
            if not await is_at(members, self.source, self.gfid, loc):  # it was replaced out of band
                raise NamesChanged
        location = LocationRecord.of(members, entry)
        if location is not None and location.disk != members.disk_of(self.source):
            raise CannotMigrate(ON_TWO_DISKS)
        if location is None:
            held = (await self.source.lookup(members.own_call(), Loc(self.gfid))).iatt
            await set_location(members, self.gfid, self.source, held)

    async def _switch(self, copy: Copy, known: Iatt | None, quick: bool) -> bool:
        """Make the copy authoritative. Return False if it needs a catch-up and the last pass was not `quick`.

        `known` has the file's attributes from before that pass, if they can be trusted to reveal a change.
        """

        async def work() -> bool:
            await self._check_names()
            async with self._locked():
                now = await copy.state()
                if now.is_file and (known is None or not _same(known, now) or not copy.is_whole):
                    if not quick:
                        return False
                    await copy.catch_up(now.size)
                    if not copy.is_whole:
                        raise CannotMigrate(
                            f"{self.source.name} returns fewer than its {now.size} bytes; check that disk"
                        )
                await copy.apply_attributes(now)
                await self._commit(copy, now)
            return True

        return await change_names(self.members, tuple(self.names), work)

    @asynccontextmanager
    async def _locked(self) -> AsyncIterator[None]:
        """Lock the file exclusively. Raise `CannotMigrate` if an application holds a byte-range lock on it.

        A mirror above changes files under its own locks. Those are taken first, as the mirror needs our lock to
        complete a change.
        """
        members, call, held = self.members, self.members.own_call(), list[str]()

        async def lock(domain: str, command: LockCommand, type: LockType) -> None:
            await self.source.inodelk(call, domain, Loc(self.gfid), command, Flock(type))

        try:
            for domain in domains_above(members.unify):
                held.append(domain)  # added first: an unlock also cancels a pending request
                with anyio.move_on_after(MIRROR_SECONDS) as limit:
                    await members.tasks.start(lock(domain, LockCommand.WAIT, LockType.WRITE))
                if limit.cancelled_caught:
                    raise CannotMigrate("the mirror above is changing it; retry later")
            held.append(members.leases.domain)
            await lock(members.leases.domain, LockCommand.WAIT, LockType.WRITE)
            await self._refuse_locked_file(call)
            yield
        finally:
            for domain in reversed(held):
                await unlock_with_retry(members.unify, partial(lock, domain, LockCommand.SET, LockType.UNLOCK))

    async def _refuse_locked_file(self, call: Call) -> None:
        conflicting = (await self.source.lk(call, Fd(self.gfid), LockCommand.GET, Flock(LockType.WRITE))).flock
        if conflicting.type != LockType.UNLOCK:
            raise CannotMigrate("a process has locked it; stop that process, or retry later")

    async def _commit(self, copy: Copy, iatt: Iatt) -> None:
        """Run steps 3 to 6 of the table above."""
        members, disks = self.members, (self.members.disk_of(self.source), self.members.disk_of(self.target))
        first, *others = self.names
        for loc in others:  # an intent holds only one name, so the backlog covers the others
            for disk in disks:
                await add_to_backlog(members, BacklogEntry(self.gfid, disk, Loc(parent=loc.parent, name=loc.name)))
        intent = Intent(first.parent, first.name, disks=disks)
        await write_intent(members, self.gfid, intent)
        try:
            # A link locks only its new name, so one may have been created just before the intent.
            if (await members.namespace.lookup(members.own_call(), Loc(self.gfid))).iatt.nlink != len(self.names):
                raise NamesChanged
            for loc in self.names:
                await displacing_orphan(members, self.target, loc, self.gfid, partial(self._name_copy, copy, loc))
            await self.target.unlink(copy.call, copy.staged)
            await copy.sync()
            # If the child had dropped the lock, a client could have written after the last copy pass. This call proves
            # that the connection to the child is still the same.
            await copy.state()
            if not self.migration_lock.holds:
                raise fail(errno.EAGAIN, f"{self.source.name} went offline during the migration")
            await set_location(members, self.gfid, self.target, iatt)
            if iatt.is_file:  # the location record must be durable before the old copy is removed
                await members.namespace.fsync(members.own_call(), Fd(self.gfid, os.O_RDWR), 0)
        finally:
            await finish(members, self.gfid, intent)
        await members.decisions.repair(self.target, first, "stored", f"migrated from {self.source.name}")

    async def _name_copy(self, copy: Copy, loc: Loc) -> object:
        return await self.target.link(copy.call, Loc(self.gfid), loc)


ON_TWO_DISKS = "another disk also has it; run heal to compare the two"


def _same(one: Iatt, other: Iatt) -> bool:
    return (one.size, one.mtime_ns, one.ctime_ns) == (other.size, other.mtime_ns, other.ctime_ns)


async def _replay_backlog(members: Members) -> None:
    with best_effort(log):  # the backlog is also replayed at the next start
        await replay_backlog(members)


# --- comparing files across children ----------------------------------------------------------------------------------
# Users often copy a directory to a second disk and later pool both disks.


async def have_same_bytes(members: Members, one: Translator, gfid: Gfid, other: Translator, its_gfid: Gfid) -> bool:
    """Return whether a file on one child has the same contents as a file on another."""
    call, offset = members.own_call(), 0
    ours, theirs = (one, call, Fd(gfid)), (other, call, Fd(its_gfid))
    while True:
        data = bytes(await read_in_full(*ours, PIECE_BYTES, offset))
        if data != bytes(await read_in_full(*theirs, PIECE_BYTES, offset)):
            return False
        if not data:
            return True
        offset += len(data)
        if data.endswith(ZERO_PAGE):
            size = (await one.stat(call, Loc(gfid))).iatt.size
            offset = await next_data((ours, theirs), offset, size - 1)


class Difference(StrEnum):
    CONTENTS = "contents"
    PERMISSIONS = "mode or owner"
    XATTRS = "extended attributes"


async def difference(members: Members, gfid: Gfid, one: Translator, other: Translator) -> Difference | None:
    """Return how the copies of a file on two children differ, or None if at most their timestamps do."""
    call, loc = members.own_call(), Loc(gfid)
    first, second = [(await child.lookup(call, loc)).iatt for child in (one, other)]
    if first.is_file and not await have_same_bytes(members, one, gfid, other, gfid):
        return Difference.CONTENTS
    if mode_and_owner(first) != mode_and_owner(second):
        return Difference.PERMISSIONS
    ours, theirs = [await _xattrs_of_users(members, child, loc) for child in (one, other)]
    return Difference.XATTRS if ours != theirs else None


async def _xattrs_of_users(members: Members, child: Translator, loc: Loc) -> dict[str, bytes]:
    values = (await child.getxattr(members.own_call(), loc, None)).values
    return {key: value for key, value in values.items() if key.startswith(("user.", "system."))}


async def compare_with_known(members: Members, child: Translator, loc: Loc, orphan: Iatt) -> str:
    """Describe how an orphan compares with the volume's file of the same name. Return "" if that is unknown."""
    try:
        known = await find(members, members.own_call(), loc)
        if known.data_child is None or not (known.iatt.is_file and orphan.is_file):
            return ""
        is_as_long = known.iatt.size == orphan.size
        if is_as_long and await have_same_bytes(members, known.data_child, known.gfid, child, orphan.gfid):
            return "with the same contents"
    except OSError, IntentPending:
        return ""
    if orphan.mtime_ns == known.iatt.mtime_ns:
        return "with different contents"
    return f"{'newer' if orphan.mtime_ns > known.iatt.mtime_ns else 'older'} than the file that keeps the name"


# --- progress of drain and balance ------------------------------------------------------------------------------------

NEXT_TARGET = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG, errno.EIO, errno.ENOTCONN))
"""Errors from a target after which the next candidate is tried."""

ROUNDS = 8
"""Maximum number of passes over a child."""


@frozen
class File:
    """One name of a file on a child. `path` is for messages."""

    loc: Loc
    path: bytes
    gfid: Gfid
    size: int
    links: int
