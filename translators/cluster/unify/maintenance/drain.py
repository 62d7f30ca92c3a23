"""`volgraph drain` empties a child, and `volgraph balance` evens out disk usage across the children.

Both migrate file by file (see `Migration`) while clients keep working. After an interruption, either resumes when it
is run again.
"""

import errno
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

import anyio
from attrs import define, field

from volgraph.graph import (
    FOPS,
    ROOT_GFID,
    Entry,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    State,
    Translator,
    children_first,
    fan_out,
    host,
)
from volgraph.graph.admin import LocalDisk, MigrationProgress, MigrationReport, Unmoved, find
from volgraph.graph.errors import errno_of
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, CONCURRENCY, Budget, open_window
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.sparse import PIECE_BYTES
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.walk import Directory, TreeWalker

from .. import dir_heal
from ..attrs import LACKING, NO_SPACE, merged
from ..backlog import (
    BacklogEntry,
    LocationRecord,
    add_to_backlog,
    backlog_directory,
    displacing_orphan,
    is_at,
    is_lost_and_found,
    location_of,
    read_backlog,
    replay_backlog,
    set_location,
)
from ..dir_heal import NOT_OURS, UNREADABLE, lost_and_found_objects
from ..locate import Found, entry_at, found_at, object_or_none
from ..members import Members
from ..membership import note_too_few_copies, read_draining, require_its_disk, set_draining, verify_members
from ..mirrors import domains_above, has_replica_conflict, replica_count, staleness
from ..ondisk import STAGING, is_hidden
from ..scheduler import Scheduler
from ..transaction import change_names, read_settled
from .fsck import ConsistencyCheck, free_nameless
from .migrate import (
    NEXT_TARGET,
    ON_TWO_DISKS,
    ROUNDS,
    CannotMigrate,
    Copy,
    File,
    Migration,
    MigrationLock,
    NamesChanged,
    clear_staging,
    have_same_bytes,
    lock_child,
    sole_migration,
)

log = get_logger("unify")


SCANNED_PER_REPORT = 64


async def _step(moved: MigrationReport, report: MigrationProgress) -> None:
    """Count one entry of a walk, and let other tasks run."""
    moved.scanned += 1
    if moved.scanned % SCANNED_PER_REPORT == 0:
        report(moved)
    await checkpoint()


# --- rescuing a read-only disk ----------------------------------------------------------------------------------------
# `volgraph drain` for a failing disk that Linux has made read-only, and that is therefore offline in the unify.
#
# The disk is opened separately from the volume, and each file whose location record names it is copied to another
# child. No client can write to the file meanwhile. The copy becomes authoritative when the location record is switched
# to it. A backlog entry removes the old copy if its disk ever becomes writable again.
#
# A killed drain leaves at most a duplicate, which the next drain finds identical and reuses.

GIVE_UP = "volgraph forget gives it up along with the disk"
NOT_READ = f"the disk cannot read it; try fsck, or {GIVE_UP}"
REPLACED_OUT_OF_BAND = "it was replaced out of band; copy it from the disk to a safe place, then into the volume"
OLD_COPY = f"the file is lost, and this is an old version; copy it from the disk if you need it, or {GIVE_UP}"
NOT_USED = f"it is not in the volume; copy it from the disk if you need it, or {GIVE_UP}"


def rescuable_disk(members: Members, child: Translator) -> LocalDisk | None:
    """Return the child's disk if it is known and read-only, and its files can be rescued.

    That is never so below a mirror, whose other replica has the files, possibly in later versions. A rescue bypasses
    the nodes between the unify and the disk, so none of them may change what is stored.
    """
    disk = find(child, LocalDisk)
    if disk is None or not disk.is_read_only or not all(map(_only_forwards, children_first(child)[1:])):
        return None
    return disk if members.namespace_trusted and members.disk_of(child) and not domains_above(members.unify) else None


def _only_forwards(node: Translator) -> bool:
    return all(getattr(type(node), name) is getattr(Translator, name) for name in ("relay", *FOPS))


class _ListedName(NamedTuple):
    """A directory entry, with its attributes if the listing had them."""

    loc: Loc
    path: bytes
    iatt: Iatt | None


@define
class Rescue:
    """Copies the files of an offline, read-only child to other children."""

    members: Members
    child: Translator
    targets: Callable[[File], Awaitable[Sequence[Translator]]]
    """Returns the candidate children for a file, best first."""
    placed: Callable[[Translator], object]
    report: MigrationProgress
    moved: MigrationReport = field(factory=MigrationReport)
    _disk: Translator = field(init=False)
    """A read-only node on the child's directory."""
    _left: dict[Gfid, Unmoved] = field(factory=dict)

    async def run(self, disk: LocalDisk) -> None:
        """Rescue the files. Raise EINVAL if `disk` is not the child's own, or was rolled back."""
        async with disk.open_read_only() as self._disk:
            await require_its_disk(self.members, self.child.name, self._disk)
            self.members.readers[self.child] = self._disk
            try:
                for _ in range(ROUNDS):  # a client may rename a file into a directory that was already visited
                    if not await self._move_all():
                        break
                others = await self._still_there()
            finally:
                del self.members.readers[self.child]
        self.moved.left += [*self._left.values(), *others]

    async def _move_all(self) -> bool:
        """Run one pass. Return False if there was nothing to move."""
        files = [names for gfid, names in (await self._files()).items() if gfid not in self._left]
        self.moved.total = self.moved.files + sum(map(len, files))
        self.moved.total_bytes = self.moved.bytes + sum(names[0].size for names in files)
        for names in files:
            await checkpoint()
            try:
                self.placed(await self._move(names))
                self.moved.files += len(names)
            except (CannotMigrate, OSError) as error:
                self.members.require_up(self.members.namespace)
                if not isinstance(error, NamesChanged) and getattr(error, "errno", 0) not in LACKING:
                    self._left[names[0].gfid] = Unmoved(names[0].path, getattr(error, "strerror", None) or str(error))
            self.report(self.moved)
        return bool(files)

    async def _files(self) -> dict[Gfid, list[File]]:
        """Return the child's files, each with its names.

        The names come from the namespace, as the disk has missed renames and may be unable to list a directory.
        """
        members, files = self.members, dict[Gfid, list[File]]()
        for loc, path, iatt in await self._names_on(members.namespace):
            await _step(self.moved, self.report)
            found = None if iatt is None else await self._found(iatt.gfid, path)
            if found is not None and found.is_dir:
                with best_effort(log):
                    await dir_heal.compare(members, loc, found.iatt)
            elif found is not None and found.is_offline and await self._is_ours(found, path):
                size = found.location.size if found.location else 0
                files.setdefault(found.gfid, []).append(File(loc, path, found.gfid, size, found.iatt.nlink))
        return files

    async def _is_ours(self, found: Found, path: bytes) -> bool:
        """Return whether an offline file is to be rescued from this disk.

        An earlier rescue may have moved it to a disk that has since failed.
        """
        members, location, ours = self.members, found.location, self.members.disk_of(self.child)
        if location is not None and location.disk == ours:
            return True
        (there,) = await fan_out((self._disk,), Translator.lookup, members.own_call(), Loc(found.gfid))
        if location is None or there.value is None:
            return location is None and there.errno not in LACKING
        if (data_child := members.child_with(location.disk)) in members.children_offline and data_child is not None:
            self._left[found.gfid] = Unmoved(path, f"it has moved to {data_child.name}, which is offline")
        elif location.outdates(there.value.iatt, self.child, ours):
            self._left[found.gfid] = Unmoved(path, OLD_COPY)
        return found.gfid not in self._left

    async def _still_there(self) -> list[Unmoved]:
        """Return the other files that would be lost with the disk."""
        members, left, reported = self.members, list[Unmoved](), {each.path for each in self._left.values()}
        in_backlog = set[Gfid]()
        with suppress(FileNotFoundError):
            in_backlog = {
                missed_op.gfid for missed_op in (await read_backlog(members, await backlog_directory(members))).values()
            }
        for _, path, iatt in await self._names_on(self._disk):
            await _step(self.moved, self.report)
            if path in reported or (iatt is not None and (iatt.is_dir or iatt.gfid in self._left)):
                continue
            if iatt is None or iatt.gfid not in in_backlog:
                left.append(Unmoved(path, NOT_USED))
            elif (found := await self._found(iatt.gfid, path)) is not None and found.data_child is None:
                left.append(Unmoved(path, str(NamesChanged())))
        return left

    async def _names_on(self, node: Translator) -> list[_ListedName]:
        """Return every entry on a node, with directories before their contents."""

        def on_error(directory: Directory, error: OSError) -> None:
            if node is self._disk:
                self._left[directory.gfid] = Unmoved(directory.path, NOT_READ)
            elif error.errno not in LACKING:
                raise error

        names = list[_ListedName]()
        async for directory in TreeWalker(node, self.members.own_call(), on_error=on_error):
            for entry in directory.entries:
                loc = directory.loc_of(entry.name)
                if is_hidden(loc) or loc == STAGING or (entry.iatt is None and is_lost_and_found(loc)):
                    directory.subdirectories.pop(entry.name, None)
                else:
                    names.append(_ListedName(loc, directory.path_of(entry.name), entry.iatt))
        return names

    async def _found(self, gfid: Gfid, path: bytes) -> Found | None:
        """Look up a file. Return None if a client has removed it, or if the lookup fails and the file must stay."""
        try:
            return await found_at(self.members, self.members.own_call(), Loc(gfid))
        except OSError as error:
            self.members.require_up(self.members.namespace)
            if error.errno not in LACKING:
                self._left[gfid] = Unmoved(path, str(error.filename or error.strerror))
            return None

    # --- one file ----------------------------------------------------------------------------------------------------

    async def _move(self, names: Sequence[File]) -> Translator:
        """Rescue one file and return its new data child, or raise `CannotMigrate`."""
        members, gfid, refusals = self.members, names[0].gfid, list[OSError]()
        for file in names:
            (named,) = await fan_out((self._disk,), Translator.lookup, members.own_call(), file.loc)
            if named.errno == errno.ENODATA:
                raise CannotMigrate(REPLACED_OUT_OF_BAND)
        try:
            iatt = (await self._disk.lookup(members.own_call(), Loc(gfid))).iatt
        except OSError:
            raise CannotMigrate(NOT_READ) from None
        location = await location_of(members, gfid)
        if location is None or location.disk != members.disk_of(
            self.child
        ):  # record it, or an incomplete copy would be used
            await set_location(members, gfid, self.child, iatt)
        for child in members.children_up:
            if await is_at(members, child, gfid, Loc(gfid)):
                if iatt.is_file and not await have_same_bytes(members, self._disk, gfid, child, gfid):
                    raise CannotMigrate(f"{child.name} has another version; move one of them to a safe place")
                await self._switch(names, child)
                return child
        for target in await self.targets(names[0]):
            before = self.moved.bytes
            try:
                await self._copy(names, iatt, target)
                return target
            except OSError as error:
                self.moved.bytes = before
                if error.errno not in NO_SPACE:
                    await self._require_readable(iatt)
                if error.errno not in NEXT_TARGET:
                    raise
                refusals.append(error)
        raise refusals[0]

    async def _require_readable(self, iatt: Iatt) -> None:
        try:
            if iatt.is_file:
                await have_same_bytes(self.members, self._disk, iatt.gfid, self._disk, iatt.gfid)
        except OSError:
            raise CannotMigrate(NOT_READ) from None

    async def _copy(self, names: Sequence[File], iatt: Iatt, target: Translator) -> None:
        copy = await Copy.begin(self.members, iatt.gfid, self._disk, target, self._copied)
        try:
            if iatt.is_file:
                await copy.catch_up(iatt.size)
                if not copy.is_whole:
                    raise CannotMigrate(NOT_READ)
            found = await self._found(iatt.gfid, names[0].path)
            await copy.apply_attributes(iatt if found is None else merged(found.entry.iatt, iatt))
            await copy.sync()
            await self._switch(names, target, copy.staged)
        finally:
            copy.close()
            with anyio.CancelScope(shield=True), best_effort(log):
                await target.unlink(self.members.own_call(), copy.staged)

    def _copied(self, count: int) -> None:
        self.moved.bytes += count
        self.report(self.moved)

    def _switch(self, names: Sequence[File], target: Translator, staged: Loc | None = None) -> Awaitable[None]:
        """Link the copy under the file's names, and point the location record at it.

        Both the copy and the location record are synced. The old copy must not become authoritative again after a power
        failure, as clients may have written to the new one.
        """
        members, gfid, locs = self.members, names[0].gfid, tuple(file.loc for file in names)
        call = members.own_call()

        async def work() -> None:
            for loc in locs:
                found = await object_or_none(members, call, loc)
                if found is None or found.gfid != gfid or found.entry.iatt.nlink != len(locs):
                    raise NamesChanged
            for loc in locs:
                await add_to_backlog(members, BacklogEntry(gfid, members.disk_of(self.child), loc))
                if not await is_at(members, target, gfid, loc):
                    await displacing_orphan(members, target, loc, gfid, partial(target.link, call, Loc(gfid), loc))
            if staged is not None:
                await target.unlink(call, staged)
            iatt = (await target.lookup(call, Loc(gfid))).iatt
            if iatt.is_file:
                await target.fsync(call, Fd(gfid, os.O_RDWR), 0)
            await set_location(members, gfid, target, iatt)
            if iatt.is_file:
                await members.namespace.fsync(call, Fd(gfid, os.O_RDWR), 0)
            await members.decisions.repair(target, locs[0], "stored", f"rescued from {self.child.name}")

        return members.tasks.start(change_names(members, locs, work))


# --- drain and balance ------------------------------------------------------------------------------------------------

LARGE_MIGRATIONS = 4
"""Number of large files that migrate concurrently. Each has its own `Budget`, and first waits for its mtime to age."""

EVEN = 0.05
"""`balance` stops when no child's usage exceeds the overall usage by more than this fraction of its size."""


async def drain(members: Members, scheduler: Scheduler, name: str, report: MigrationProgress) -> MigrationReport:
    """Migrate all files of a child to the other children.

    The child gets no new files from now on, unless the drain fails before it has moved a file.
    """
    child = child_named(members, name)

    async def targets(file: File) -> Sequence[Translator]:
        try:
            return await scheduler.order(file.loc, besides=(child,))
        except OSError as error:
            raise _no_target_error(members, child, file) if error.errno == errno.ENOTCONN else error from None

    async with sole_migration(members):
        await verify_members(members)
        await _begin(members, *(() if rescuable_disk(members, child) else (child,)))
        await read_draining(members)
        was_draining = name in members.draining
        await set_draining(members, name, True)
        moved = MigrationReport()
        try:
            await _empty(Migrator(members, child, targets, scheduler.placed, report, moved, always_run_passes=True))
        except OSError:
            if not (was_draining or moved.files):  # otherwise new files might have no disk to go to
                with best_effort(log):
                    await set_draining(members, name, False)
            raise
        await clear_staging(members)
        if not moved.left:
            await set_draining(members, name, True, emptied=True)
    return moved


async def _empty(moving: Migrator) -> None:
    """Run the migration, or a `Rescue` if the disk is read-only, which a failing disk can become at any time."""
    members, child = moving.members, moving.source
    if (disk := rescuable_disk(members, child)) is None:
        try:
            await moving.run()
        except OSError:
            if (disk := await _rescuable_after_check(members, child)) is None:
                raise
        else:
            if not moving.moved.left or (disk := await _rescuable_after_check(members, child)) is None:
                return
    moving.moved.left.clear()
    await Rescue(members, child, moving.targets, moving.placed, moving.report, moving.moved).run(disk)


async def _rescuable_after_check(members: Members, child: Translator) -> LocalDisk | None:
    if (disk := find(child, LocalDisk)) is not None:
        await disk.check_now()
    return rescuable_disk(members, child)


def _no_target_error(members: Members, child: Translator, file: File) -> OSError:
    """Return an error that explains why the scheduler has no other child for a file."""
    fact = f"cannot move {host.fsdecode(file.path)} off {child.name}"
    if members.children_offline:
        return members.offline_error(members.children_offline, fact)
    if any(other is not child and other.name not in members.draining for other in members.children):
        allow = Remedy(f"allow another child for it in {SPEC}")
        return refusal(errno.EINVAL, f"{fact}: the scheduler options allow no other child", allow)
    return refusal(errno.EINVAL, f"{fact}: no other child accepts files", Remedy(f"add a disk to {SPEC}"))


async def balance(
    members: Members, scheduler: Scheduler, report: MigrationProgress, moved: MigrationReport, fewer_copies: bool
) -> None:
    """Migrate files from children with above-average usage to emptier ones.

    Files that the policy would not place on their current child, as with `switch`, also move to where it would place
    them. No file moves to a child that keeps fewer replicas, unless `fewer_copies` is true.
    """

    def placed(child: Translator) -> None:
        scheduler.placed(child)
        scheduler.invalidate_space()

    async with sole_migration(members):
        await _begin(members)
        for child in members.children_up:
            if stale := staleness(child):
                moved.left.append(Unmoved(b"/", stale.message, stale.remedies))
            elif child.name not in members.draining:
                balancing = Balancer(scheduler, child, fewer_copies)
                await Migrator(members, child, balancing.targets, placed, report, moved, concurrency=1).run()
                moved.more_copies += len(balancing.stay)
        await clear_staging(members)
    if not (moved.left or members.children_offline):
        await note_too_few_copies(members, False)


@define
class Balancer:
    """Chooses the migration targets for the files of one child during a balance."""

    scheduler: Scheduler
    source: Translator
    fewer_copies: bool
    stay: set[Gfid] = field(factory=set)
    """Misplaced files that stay, because they would have fewer replicas on the children where they belong."""

    async def targets(self, file: File) -> Sequence[Translator]:
        order: Sequence[Translator] = await self.scheduler.order(file.loc)
        is_misplaced = self.source not in order
        if not is_misplaced:
            order = await _emptier(self.scheduler, self.source, order)
        if self.fewer_copies:
            return order
        name = file.loc.name
        safe = [child for child in order if replica_count(child, name) >= replica_count(self.source, name)]
        if is_misplaced and not safe:
            self.stay.add(file.gfid)
        return safe


async def _emptier(scheduler: Scheduler, source: Translator, order: Sequence[Translator]) -> Sequence[Translator]:
    """Return the children in `order` with below-average usage, if `source` is more than `EVEN` above average."""
    capacities = await scheduler.capacities(order)
    total = sum(each.total for each in capacities.values())
    full = 1 - sum(each.free for each in capacities.values()) / max(total, 1)
    if capacities[source].full <= full + EVEN:
        return ()
    return [child for child in order if capacities[child].full < full]


async def undo_drain(members: Members, name: str) -> None:
    """Let the child receive new files again."""
    child_named(members, name)
    await verify_members(members)
    await set_draining(members, name, False)


def child_named(members: Members, name: str) -> Translator:
    """Return the child with this name, or raise EINVAL."""
    found = next((child for child in members.children if child.name == name), None)
    if found is None:
        names = ", ".join(child.name for child in members.children)
        raise refusal(errno.EINVAL, f"{members.name} has no child '{name}'", Remedy(f"use one of {names}"))
    return found


async def _begin(members: Members, *sources: Translator) -> None:
    """Verify the members, replay the backlog and remove what earlier migrations and out-of-band moves left behind."""
    await verify_members(members)
    members.require_current(members.namespace, *sources)
    await replay_backlog(members)
    await clear_staging(members)
    await free_nameless(members)


@define
class Migrator:
    """Migrates files off one child."""

    members: Members
    source: Translator
    targets: Callable[[File], Awaitable[Sequence[Translator]]]
    """Returns the candidate children for a file, best first. With no candidates the file stays."""
    placed: Callable[[Translator], object]
    """Called with the target child of each migrated file."""
    report: MigrationProgress
    moved: MigrationReport = field(factory=MigrationReport)
    always_run_passes: bool = False
    """Run the migration passes even if the first scan finds nothing: a client may be creating a file right now."""
    concurrency: int = CONCURRENCY
    """Number of concurrent migrations. `balance` uses 1, as each decision depends on the previous move."""
    _budget: Budget = field(init=False, factory=Budget)
    """More than `LARGE_MIGRATIONS` files migrate concurrently only if one piece of each fits into it."""
    _linked: dict[Gfid, list[File]] = field(factory=dict)
    """Hard-linked files for which not all names have been seen yet."""
    _has_raced: bool = False
    """In this pass a client has changed the names of a file that was to migrate."""
    _listed: dict[Gfid, int | None] = field(factory=dict)
    """The mtime of each directory just before it was listed; None if the directory is gone."""

    async def run(self) -> None:
        if await self._measure():  # found inconsistencies: let a heal repair what it can
            await ConsistencyCheck(self.members).run()
            self.moved.left += await self._measure()
        if self.always_run_passes or self.moved.total > self.moved.files:
            await self._run_passes()

    async def _run_passes(self) -> None:
        """Migrate files until two consecutive passes find nothing and no directory has changed since it was listed.

        One pass is not enough: a client may rename a file into a directory that the walk has already visited.
        """
        before, was_quiet, is_lost = len(self.moved.left), self.moved.total == self.moved.files, False
        for _ in range(ROUNDS):
            del self.moved.left[before:]
            files, self._has_raced = self.moved.files, False
            async with lock_child(self.members, self.source) as migration_lock:
                inconsistent = await self._move_all(migration_lock)
            is_lost, stays = not migration_lock.holds, self.moved.left[before:]
            is_quiet = not (is_lost or stays or self.moved.files > files) and await self._is_as_listed()
            if is_quiet and was_quiet:  # report `inconsistent`: files may have been added out of band meanwhile
                reported = {each.path for each in self.moved.left}
                self.moved.left += [each for each in inconsistent if each.path not in reported]
                return
            if stays and not is_lost and not self._has_raced:
                return
            was_quiet = is_quiet
        if is_lost:
            retry = Remedy("run the command again when it is stable")
            raise refusal(errno.ENOTCONN, f"{self.source.name} keeps going offline", retry)
        if not self.moved.left[before:]:
            self.moved.left.append(Unmoved(b"/", "clients keep changing directory entries; run the command again"))

    async def _measure(self) -> list[Unmoved]:
        """Count the files and bytes to migrate. Return the entries that need a heal first."""
        inconsistent, self.moved.total, self.moved.total_bytes = list[Unmoved](), self.moved.files, self.moved.bytes
        async with aclosing(self._files()) as files:
            async for file in files:
                if isinstance(file, Unmoved):
                    inconsistent.append(file)
                elif await self.targets(file):
                    self.moved.total += 1
                    self.moved.total_bytes += file.size // file.links
        self.report(self.moved)
        return inconsistent

    async def _move_all(self, migration_lock: MigrationLock) -> list[Unmoved]:
        """Run one pass, and return the entries that need a heal. Stop early if the lock on the child is lost."""
        self._linked.clear()
        inconsistent, max_bytes = list[Unmoved](), LARGE_MIGRATIONS * BYTES_IN_FLIGHT
        async with open_window(self.concurrency, max_bytes=max_bytes) as window, aclosing(self._files()) as files:
            async for file in files:
                if not migration_lock.holds:
                    break
                if isinstance(file, Unmoved):
                    inconsistent.append(file)
                elif names := self._all_names(file):
                    fitting = self._budget.max_bytes() // min(file.size or 1, PIECE_BYTES)
                    window.limit = min(max(fitting, LARGE_MIGRATIONS), self.concurrency)
                    await window.start(partial(self._move, migration_lock, names), min(file.size, BYTES_IN_FLIGHT))
        for names in self._linked.values():
            self._skip(names[0], NamesChanged())
        return inconsistent

    async def _is_as_listed(self) -> bool:
        """Return whether every directory of the child is unmodified since the last walk listed it."""
        for gfid, changed in self._listed.items():
            await checkpoint()
            if await self._last_change(gfid) != changed:
                return False
        return True

    async def _last_change(self, directory: Gfid) -> int | None:
        try:
            return (await self.source.lookup(self.members.own_call(), Loc(directory))).iatt.mtime_ns
        except OSError as error:
            if error.errno not in LACKING:
                raise
            return None

    def _all_names(self, file: File) -> list[File]:
        """Return all names of a file once the last of them has been seen, and an empty list until then."""
        if file.links == 1:
            return [file]
        names = self._linked.setdefault(file.gfid, [])
        names.append(file)
        return self._linked.pop(file.gfid) if len(names) == file.links else []

    async def _move(self, migration_lock: MigrationLock, names: Sequence[File]) -> None:
        file = names[0]
        try:
            await self._move_to_first(migration_lock, names)
        except CannotMigrate as reason:
            self._skip(file, reason)
        except OSError as error:
            if State.UP is not self.members.namespace.state or self.source not in self.members.children_up:
                raise
            if migration_lock.holds:  # otherwise the next pass retries it
                self.moved.left.append(Unmoved(file.path, error.strerror or str(error)))
        self.report(self.moved)

    def _skip(self, file: File, reason: CannotMigrate) -> None:
        self._has_raced |= isinstance(reason, NamesChanged)
        self.moved.left.append(Unmoved(file.path, str(reason)))

    async def _move_to_first(self, migration_lock: MigrationLock, names: Sequence[File]) -> None:
        """Migrate a file to the first candidate that accepts it."""
        first_error: OSError | None = None
        counted = 0

        def copied(length: int) -> None:
            nonlocal counted
            counted += length
            self._budget.record(min(length, PIECE_BYTES))  # the rest is a hole
            self.moved.bytes += length
            self.report(self.moved)

        targets = await self.targets(names[0])
        if targets and await has_replica_conflict(self.source, names[0].gfid):
            raise CannotMigrate(f"its replicas in {self.source.name} conflict; run heal to resolve that")
        for target in targets:
            counted = 0
            relocation = Migration(migration_lock, names[0].gfid, [file.loc for file in names], target, copied)
            try:
                await relocation.run()
            except OSError as error:
                self.moved.bytes -= counted
                if error.errno not in NEXT_TARGET or self.source.state is not State.UP:
                    raise
                first_error = first_error or error
                continue
            self.moved.files += len(names)
            self.placed(target)
            return
        if first_error is not None:
            raise first_error

    async def _files(self) -> AsyncGenerator[File | Unmoved]:
        """Yield the child's files, and a `Unmoved` for each entry that disagrees with the namespace."""
        members, call, todo = self.members, self.members.own_call(), [(ROOT_GFID, b"/")]
        self._listed.clear()
        while todo:
            directory, above = todo.pop()
            self._listed[directory] = await self._last_change(directory)
            try:
                entries = await entries_of(self.source, call, directory, attributes=True)
            except OSError as error:
                if error.errno not in LACKING:
                    raise
                continue  # a client has removed it
            for entry in entries:
                loc, path = Loc(parent=directory, name=entry.name), above.rstrip(b"/") + b"/" + entry.name
                await _step(self.moved, self.report)
                if loc == STAGING:
                    continue
                known = await self._in_namespace(loc)
                if known is None and is_lost_and_found(loc):
                    for there, _ in await lost_and_found_objects(members, self.source):
                        yield Unmoved(path + b"/" + there.name, "fsck moved it here; run heal to move it back")
                    continue
                try:
                    held = await self._on_source(entry, loc)
                except OSError as error:
                    yield Unmoved(path, UNREADABLE.get(errno_of(error), str(error.strerror)))
                    continue
                if known is None or held is None or known.iatt.gfid != held.gfid:
                    if held is None or not await is_at(members, members.namespace, held.gfid, Loc(held.gfid)):
                        yield Unmoved(path, "it is not in the namespace; run volgraph adopt to add it")
                    elif held.is_dir:  # a full disk has not applied the rename yet
                        todo.append((held.gfid, path))
                    else:
                        yield Unmoved(path, "the namespace has it under another name; run heal")
                elif known.iatt.is_dir:
                    with best_effort(log):
                        await dir_heal.compare(members, loc, known.iatt)
                    todo.append((known.iatt.gfid, path))
                elif (location := LocationRecord.of(members, known)) and location.disk != members.disk_of(self.source):
                    yield Unmoved(path, ON_TWO_DISKS)
                else:
                    yield File(loc, path, known.iatt.gfid, held.size, known.iatt.nlink)

    async def _on_source(self, entry: Entry, loc: Loc) -> Iatt | None:
        """Return an entry's attributes, with a lookup if needed: a mirror omits them while a file is written."""
        if entry.iatt is None:
            with ignoring(log, *NOT_OURS):
                return (await self.source.lookup(self.members.own_call(), loc)).iatt
        return entry.iatt

    async def _in_namespace(self, loc: Loc) -> LookedUp | None:
        try:
            return await read_settled(self.members, lambda: entry_at(self.members, self.members.own_call(), loc))
        except OSError as error:
            if error.errno in LACKING or error.errno in NOT_OURS:
                return None
            raise
