"""Find the member that serves an object, and route fops to it.

Every file has a namespace entry: an empty placeholder with the same type, name and gfid. The entry determines that the
name exists, and has the file's mode and owner. The data child is the one child that has the file itself: data, size,
times, xattrs and locks. A directory has no data child; the namespace serves it.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from attrs import define

from volgraph.graph import (
    NULL_GFID,
    Call,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    LookedUp,
    Outcome,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
    fan_out,
)
from volgraph.graph.errors import ReplicasDiffer
from volgraph.graph.features import NO_OBJECT, PathQuery, resolve_cached
from volgraph.graph.logs import best_effort, get_logger

from .attrs import LACKING, merged, of_same_type, only_data_child
from .backlog import MOVED_KEY, BacklogEntry, LocationRecord, add_to_backlog
from .intents import Intent, IntentPending
from .leases import Lease, acquire, unlock_with_retry
from .members import Members, for_one_node
from .membership import note_lost, read_flags, verify_members
from .mirrors import staleness
from .ondisk import is_hidden
from .transaction import read_settled

log = get_logger("unify")

LOOKUPS_MAX = 3
"""Number of searches for a file that no child has, before it is considered lost."""


@define
class Found:
    """The result of looking up an object."""

    entry: LookedUp
    """The namespace's reply."""
    data_child: Translator | None = None
    """None for a directory, and for a file that no child has."""
    held: LookedUp | None = None
    """The data child's reply."""
    named: bool = False
    """Whether the data child has the file under the name of the lookup."""
    failure: OSError | None = None
    """Why a file has no data child: its child is offline, no child has it, or two children have it."""
    is_lost: bool = False
    """True if every child certainly lacks the file."""
    duplicates: Sequence[Translator] = ()
    """The children that have a copy of the file, if none of the copies is authoritative."""
    replaced_on: Translator | None = None
    """The data child, or the child named by the location record, if it has a different object under this name.

    See `is_replaced_out_of_band`.
    """

    location: LocationRecord | None = None
    """The location record from a file's namespace entry."""

    @property
    def gfid(self) -> Gfid:
        return self.entry.iatt.gfid

    @property
    def is_offline(self) -> bool:
        """Whether the file is on an offline child."""
        return self.failure is not None and self.failure.errno == errno.ENOTCONN

    @property
    def is_dir(self) -> bool:
        return self.entry.iatt.is_dir

    @property
    def iatt(self) -> Iatt:
        return self.entry.iatt if self.held is None else merged(self.entry.iatt, self.held.iatt)

    def require_conclusive(self) -> None:
        """Raise `failure` if it leaves open which of the online children have the file."""
        if self.failure is not None and not (self.is_lost or self.is_offline or self.duplicates):
            raise self.failure


# --- locating an object -----------------------------------------------------------------------------------------------


async def place_of(members: Members, call: Call, loc: Loc) -> tuple[Translator, Gfid]:
    """Return the node that serves an object (a file's data child, or the namespace for a directory) and its gfid.

    Raise ENOENT or ESTALE if the object does not exist, and EIO if no child has the file or two have it.
    """
    place = members.known_place(loc.gfid)
    if place is not None:
        return place, loc.gfid
    found = await found_at(members, call, loc)
    if found.failure is not None:
        raise found.failure
    return found.data_child or members.namespace, found.gfid


async def found_at(members: Members, call: Call, loc: Loc) -> Found:
    """Look up `loc`, first recovering any interrupted operation on the object. Raise ENOENT or ESTALE if absent."""
    await verify_members(members)
    plain, loc = call.with_xdata(None), loc if loc.gfid == NULL_GFID else Loc(loc.gfid)
    try:
        found = await read_settled(members, lambda: find(members, plain, loc))
    except FileNotFoundError as error:
        if loc.named:
            raise
        raise fail(errno.ESTALE, loc.gfid.text) from error
    await note_if_lost(members, found)
    return found


def is_known_lost(members: Members, found: Found) -> bool:
    """Return whether no disk has the file's current version, and none that may have it is out of reach."""
    is_only_outdated = len(found.duplicates) == 1
    if not (found.is_lost or is_only_outdated):
        return False
    return not members.left_out and not any(map(staleness, members.children))


async def note_if_lost(members: Members, found: Found) -> None:
    """If a call has met a lost file, make `status` report that until a heal finds all files."""
    if not is_known_lost(members, found):
        return
    with best_effort(log), suppress(IntentPending):
        if not members.is_exclusive:  # another client's heal may have cleared the flag
            await read_flags(members)
        if members.may_have_lost:
            return
        # The search held no lock, so the file may have been removed, replaced or migrated during it.
        entry = await entry_at(members, members.own_call(), Loc(found.gfid))
        if LocationRecord.of(members, entry) == found.location:
            log.warning("%s: %s is in the namespace, but no disk has its data", members.name, found.gfid.text)
            await note_lost(members)


# --- lookups; each raises `IntentPending` if the object has an intent -------------------------------------------------


async def entry_at(members: Members, call: Call, loc: Loc) -> LookedUp:
    """Look up `loc` in the namespace only."""
    if is_hidden(loc) or loc.gfid == members.journal.gfid:
        raise fail(errno.ENOENT, loc.name)
    asked = {**(for_one_node(call).xdata or {}), members.keys.intent: 0, members.keys.location: 0}
    entry = await members.namespace.lookup(call.with_xdata(asked), loc)
    intent = members.journal.in_progress.get(entry.iatt.gfid) or (entry.xdata or {}).get(members.keys.intent)
    if intent:
        raise IntentPending(entry.iatt.gfid, Intent.decode(intent))
    return entry


async def object_at(members: Members, call: Call, loc: Loc) -> Found:
    """Look up `loc` in the namespace and, for a file, on its data child."""
    if (place := members.settled_place(loc.gfid)) is not None:
        found = await _from_cache(place, members, for_one_node(call), loc)
        if found is not None:
            return found
    since = members.leases.number
    entry = await entry_at(members, call, loc)
    if entry.iatt.is_dir:
        members.remember_place(entry.iatt.gfid, members.namespace, since)
        return Found(entry)
    found = await _ask_children(members, for_one_node(call), loc, entry)
    members.remember_place(entry.iatt.gfid, found.data_child if found.replaced_on is None else None, since)
    return found


async def _from_cache(place: Translator, members: Members, call: Call, loc: Loc) -> Found | None:
    """Fast path of `object_at` for an object with a cached location and no intent: request no internal xattrs.

    Return None if the object is no longer there.
    """
    entry = await members.namespace.lookup(call, loc)
    if entry.iatt.gfid != loc.gfid:
        return None
    if entry.iatt.is_dir:
        return Found(entry)
    try:
        held = await place.lookup(call, loc)
    except OSError:
        return None
    is_there = held.iatt.gfid == loc.gfid and held.iatt.kind == entry.iatt.kind
    return Found(entry, place, held, loc.named) if is_there else None


async def object_or_none(members: Members, call: Call, loc: Loc) -> Found | None:
    """Like `object_at`, but return None if the name is free.

    An invalid name raises here, before the first step of an operation.
    """
    try:
        return await object_at(members, call, loc)
    except FileNotFoundError:
        return None


async def find(members: Members, call: Call, loc: Loc) -> Found:
    """Like `object_at`, for callers that hold no locks.

    Another client may be removing the file concurrently, so the lookup is retried before the file is considered lost.
    """
    for _ in range(LOOKUPS_MAX):
        found = await object_at(members, call, loc)
        if found.failure is None or found.is_offline:
            break
    return found


def iatt_for(call: Call, found: Found) -> Iatt:
    """Return the attributes to report to the caller.

    If the data child cannot supply them, they come from the namespace and the location record, so that the name can
    still be listed, renamed and removed. The error is raised instead in these cases:

    - The caller is an afr above, which may have another replica.
    - The file is offline and has no location record: a size of 0 would make applications take it for empty.
    - The name is in conflict on a mirror. That is EIO here, as it is on the mirror.
    """
    if found.failure is None:
        return found.iatt
    if is_from_translator(call) or isinstance(found.failure, ReplicasDiffer):
        raise found.failure
    if found.is_offline and found.entry.iatt.is_file and found.location is None:
        raise found.failure
    return found.entry.iatt if found.location is None else found.location.on(found.entry.iatt)


def is_from_translator(call: Call) -> bool:
    return call.internal or any(key.startswith("trusted.") for key in call.xdata or ())


def children_with_name(found: Found) -> Sequence[Translator]:
    """Return the children that have the file under the looked-up name. Raise EIO if that is unknown.

    That is the data child, or else `found.duplicates`. It is empty if the file is lost or offline, or if the data child
    still has it under an old name.
    """
    found.require_conclusive()
    return (found.data_child,) if found.data_child is not None and found.named else found.duplicates


async def backlog_file(members: Members, found: Found, at: Loc, to: Loc | None = None) -> None:
    """Before a file's name changes, add a backlog entry if its data child is offline or has it under an old name."""
    if found.is_dir or (found.data_child is not None and found.named) or found.is_lost or found.duplicates:
        return
    if found.data_child is not None:
        disk = members.disk_of(found.data_child)
    else:
        disk = found.location.disk if found.location is not None else ""
    await add_to_backlog(members, BacklogEntry(found.gfid, disk, Loc(parent=at.parent, name=at.name), to))


def lost(members: Members, gfid: Gfid) -> OSError:
    stale = next(filter(None, map(staleness, members.children)), None)
    why = "its data is lost" if stale is None else stale.message
    if members.left_out:
        why = f"its data may be on {' or '.join(sorted(members.left_out))}, which is missing from the spec"
    return fail(errno.EIO, f"{members.name}: {gfid.text} is in the namespace, but on no child: {why}")


async def _ask_children(members: Members, call: Call, loc: Loc, entry: LookedUp) -> Found:
    """Search for a file: on the expected data child first, then on all children by name, then on all by gfid.

    A problem on a child never hides the name. It is returned in `Found.failure`.
    """
    known, location = members.known_place(entry.iatt.gfid), LocationRecord.of(members, entry)
    if known is None and location is not None:
        known = members.child_with(location.disk)
        if known is not None and known in members.children_offline:
            offline = members.offline_error([known], f"{members.name} cannot reach the file")
            return Found(entry, failure=offline, location=location)
    gfid = entry.iatt.gfid
    failure: OSError | None = None
    others = set[Translator]()  # children that have a different object under the name of a regular file
    for ask, asked in _search_order(members, loc, gfid, known):
        outcomes = await ask(Translator.lookup, call, asked)
        if asked.named and entry.iatt.is_file:
            others.update(each.child for each in outcomes if _is_another(gfid, each))
        for each in outcomes:
            if each.child is known and isinstance(each.error, ReplicasDiffer):  # a gfid lookup would pick one side
                return Found(entry, failure=each.error, location=location)
        try:
            if (data_child := only_data_child(gfid, outcomes)) is not None:
                replaced_on = _first_among((known, data_child.child), others)
                return _found_on(members, entry, location, data_child, asked.named, replaced_on)
        except OSError as error:
            failure = error
            if having := _children_having(gfid, outcomes):
                return Found(entry, failure=failure, duplicates=having if len(having) > 1 else (), location=location)
    is_lost, replaced_on = failure is None, _first_among((known,), others)
    return Found(
        entry, failure=failure or lost(members, gfid), is_lost=is_lost, replaced_on=replaced_on, location=location
    )


def _search_order(
    members: Members, loc: Loc, gfid: Gfid, expected: Translator | None
) -> list[tuple[Callable[..., Awaitable[list[Outcome[LookedUp]]]], Loc]]:
    """Return the fan-outs to try, each with its loc. `expected` comes first: another child may have a partial copy."""
    locs = (loc, Loc(gfid)) if loc.named else (loc,)
    on_expected = [] if expected is None else [(partial(fan_out, (expected,)), each) for each in locs]
    return [*on_expected, *((members.ask_children, each) for each in locs)]


def _found_on(
    members: Members,
    entry: LookedUp,
    location: LocationRecord | None,
    outcome: Outcome[LookedUp],
    by_name: bool,
    replaced_on: Translator | None,
) -> Found:
    """Return the file that one child has, or a failure if that is an old copy from before a migration."""
    child, held = outcome.child, of_same_type(entry.iatt, outcome)
    disk = members.disk_of(child)
    if location is not None and location.disk != disk and location.outdates(held.iatt, child, disk):
        failure = fail(errno.EIO, f"{members.name}: the file is lost; heal can restore the old version on {child.name}")
        duplicates = (child,) if by_name else ()
        return Found(entry, failure=failure, is_lost=not by_name, duplicates=duplicates, location=location)
    return Found(entry, child, held, by_name, replaced_on=replaced_on, location=location)


def _first_among(candidates: Iterable[Translator | None], children: Collection[Translator]) -> Translator | None:
    return next((child for child in candidates if child in children), None)


def _children_having(gfid: Gfid, outcomes: Iterable[Outcome[LookedUp]]) -> list[Translator]:
    return [each.child for each in outcomes if each.value is not None and each.value.iatt.gfid == gfid]


def _is_another(gfid: Gfid, outcome: Outcome[LookedUp]) -> bool:
    return outcome.errno == errno.ENODATA or (outcome.value is not None and outcome.value.iatt.gfid != gfid)


# --- routing fops -----------------------------------------------------------------------------------------------------
# Route a fop on the data, xattrs or locks of one object to the node that has them.
#
# While this client holds the lease on a child (see `Leases`), the cached locations of files on that child are valid.
# Otherwise files may be migrating, so each call locks its file and asks the namespace where the file is. An fd that was
# opened before a migration is reopened.

type Wind[R] = Callable[[Translator, Loc], Awaitable[R]]
"""Calls a fop on the node that has the object."""

ATTEMPTS_MAX = 16
"""How often a call follows a file that keeps migrating, before it fails with EBUSY."""

FOR_REOPENING = ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC)


@define(eq=False)
class Opened:
    """The unify's state for an open fd."""

    lease: Lease
    """Its `place` is the node on which the fd is open."""
    flags: int = os.O_RDWR
    noted: bool = False
    """The file is already in `Members.written`, so the next write need not add it."""
    following: ReplyFuture[None] | None = None
    """Set while a call checks whether the fd must be reopened, and resolved afterwards."""


def opened(members: Members, fd: Fd, flags: int, place: Translator, since: int) -> None:
    """Record where an fd is open. `since` is the number of the newest lease when the search for the file began."""
    opened_under(members, fd, flags, members.leases.known_since(place, since) or Lease(place, held=False))


def opened_under(members: Members, fd: Fd, flags: int, lease: Lease) -> None:
    members.open_files.setdefault(fd.gfid, set()).add(fd)
    fd.slots[members.unify] = Opened(lease, flags)


def closed(members: Members, fd: Fd) -> None:
    if (fds := members.open_files.get(fd.gfid)) is not None:
        fds.discard(fd)
        if not fds:
            del members.open_files[fd.gfid]


def flushed(members: Members, gfid: Gfid) -> None:
    """Mark a file as clean just before its location record is written. Any later write marks it dirty again."""
    members.written.discard(gfid)
    for fd in members.open_files.get(gfid, ()):
        fd.slots[members.unify].noted = False


def at_loc[R](members: Members, call: Call, loc: Loc, wind: Wind[R]) -> Awaitable[R]:
    return _at(members, call, loc, members.known_lease(loc.gfid), wind)


def at_fd[R](members: Members, call: Call, fd: Fd, wind: Wind[R]) -> Awaitable[R]:
    return _at(members, call, fd, _lease_of(members, fd), wind)


def _lease_of(members: Members, fd: Fd) -> Lease | None:
    state: Opened | None = fd.slots.get(members.unify)
    return members.known_lease(fd.gfid) if state is None else state.lease


def _at[R](members: Members, call: Call, target: Loc | Fd, lease: Lease | None, wind: Wind[R]) -> Awaitable[R]:
    if lease is None or not lease.held:
        return _search(members, call, target, wind)
    answer = wind(lease.place, Loc(target.gfid))
    if isinstance(answer, ReadyReply):
        return answer
    return lease.counted(answer, lambda: _search(members, call, target, wind))


async def _search[R](members: Members, call: Call, target: Loc | Fd, wind: Wind[R]) -> R:
    """Locate the object, and call the fop there."""
    await verify_members(members)
    for _ in range(ATTEMPTS_MAX):
        since = members.leases.number
        try:
            found = await found_at(members, call, Loc(target.gfid) if isinstance(target, Fd) else target)
        except OSError as error:
            if not isinstance(target, Fd) or error.errno not in LACKING:
                raise
            return await _at_removed(members, target, wind)
        if found.failure is not None:
            raise found.failure
        place, gfid = found.data_child or members.namespace, found.gfid
        lease = members.leases.known_since(place, since)
        try:
            if lease is not None:
                if isinstance(target, Fd):
                    await _follow(members, target, place, since)
                return await lease.counted(wind(place, Loc(gfid)), _raise_moved)
            if not await members.leases.take(place):  # with a new lease, look the file up again under it
                return await members.tasks.start(_with_lock(members, target, gfid, place, found.location, wind))
        except _Moved:
            continue
    raise fail(errno.EBUSY, f"{members.name}: the file keeps migrating")


class _Moved(Exception):
    """The file has migrated since it was located."""


async def _raise_moved() -> Any:
    raise _Moved


async def _with_lock[R](
    members: Members, target: Loc | Fd, gfid: Gfid, place: Translator, location: LocationRecord | None, wind: Wind[R]
) -> R:
    """Call the fop under a lock that prevents migration. Runs to completion even if the caller is cancelled."""
    owner = members.own_call()

    async def lock(command: LockCommand, type: LockType) -> None:
        await place.inodelk(owner, members.leases.domain, Loc(gfid), command, Flock(type))

    def unlock() -> Awaitable[None]:
        return lock(LockCommand.SET, LockType.UNLOCK)

    try:
        await acquire(members.unify, lambda: lock(LockCommand.WAIT, LockType.READ), unlock)
    except OSError as error:
        raise _Moved if error.errno in LACKING else error from None
    try:
        asked = members.own_call({members.keys.location: 0, members.keys.intent: 0})
        entry = await members.namespace.lookup(asked, Loc(gfid))
        intent, now = (entry.xdata or {}).get(members.keys.intent), LocationRecord.of(members, entry)
        if (intent and Intent.decode(bytes(intent)).disks) or (now and now.disk) != (location and location.disk):
            raise _Moved
        if isinstance(target, Fd):
            await _follow(members, target, place, members.leases.number)
        return await wind(place, Loc(gfid))
    finally:
        await unlock_with_retry(members.unify, unlock)


async def _follow(members: Members, fd: Fd, place: Translator, since: int) -> None:
    """Reopen `fd` on `place` if it is open on another node, or on the old copy of a migrated file.

    Concurrent calls on one fd take turns, or each would reopen it.
    """
    while (state := fd.slots.get(members.unify)) is not None and state.following is not None:
        await state.following
    if state is None:
        return
    state.following = done = ReplyFuture[None]()
    try:
        if state.lease.place is not place or await _has_moved(members, fd, place):
            state.lease.place.release(fd)
            await place.open(members.own_call(), Loc(fd.gfid), state.flags & FOR_REOPENING, fd)
        opened(members, fd, state.flags, place, since)
    finally:
        state.following = None
        done.resolve(None)


async def _has_moved(members: Members, fd: Fd, place: Translator) -> bool:
    """Return whether the fd is open on the old copy of a migrated file, which has no names but carries `MOVED_KEY`."""
    try:
        await place.fgetxattr(members.own_call(), fd, MOVED_KEY)
    except OSError as error:
        if error.errno == errno.ENODATA:
            return False
        raise
    return True


async def follow_open_files(members: Members, gfid: Gfid) -> None:
    """Reopen this client's fds of a file at its current location, before one of its names is removed.

    That name may be the last one, after which the fds could no longer find the file.
    """
    for fd in list(members.open_files.get(gfid, ())):
        state: Opened | None = fd.slots.get(members.unify)
        if state is not None and not state.lease.held:
            with best_effort(log):
                await at_fd(members, members.own_call(), fd, lambda place, _: ReadyReply(None))


async def _at_removed[R](members: Members, fd: Fd, wind: Wind[R]) -> R:
    """Call the fop on an unlinked file, which exists only where it is open.

    Raise ESTALE if the file migrated before another client removed it, as this fd would see stale data.
    """
    state: Opened | None = fd.slots.get(members.unify)
    if state is None:
        raise fail(errno.ESTALE, fd.gfid.text)
    place = state.lease.place
    if not state.lease.held:
        if await _has_moved(members, fd, place):
            raise fail(errno.ESTALE, f"{fd.gfid.text} was migrated to another disk and then removed")
        state.lease = Lease(place)  # an unlinked file is never migrated
    return await wind(place, Loc(fd.gfid))


# --- blocking lock requests -------------------------------------------------------------------------------------------


def wait_for_lock[R](
    members: Members, call: Call, target: Loc | Fd, wind: Wind[R], undo: Callable[[Translator], Awaitable[object]]
) -> Awaitable[R]:
    """Request a lock that another client may hold for long. `undo` releases it.

    The request is not counted as in flight, as a migration would have to wait for it. So the file may have migrated by
    the time the lock is granted. The lock is then requested again at the new location.
    """
    lease = _lease_of(members, target) if isinstance(target, Fd) else members.known_lease(target.gfid)
    if lease is None or not lease.held:
        return _wait_for_lock(members, call, target, wind, undo)
    answer = wind(lease.place, Loc(target.gfid))
    if isinstance(answer, ReadyReply):
        return answer
    return _wait_for_lock(members, call, target, wind, undo, answer, lease)


async def _wait_for_lock[R](
    members: Members,
    call: Call,
    target: Loc | Fd,
    wind: Wind[R],
    undo: Callable[[Translator], Awaitable[object]],
    answer: Awaitable[R] | None = None,
    asked: Lease | None = None,
) -> R:
    for _ in range(ATTEMPTS_MAX):
        if answer is None or asked is None:
            asked = await _place(members, call, target)
            answer = wind(asked.place, Loc(target.gfid))
        reply = await answer
        if asked.held or (await _place(members, call, target)).place is asked.place:
            return reply
        with best_effort(log):
            await undo(asked.place)
        answer = None
    raise fail(errno.EBUSY, f"{members.name}: the file keeps migrating")


def _place(members: Members, call: Call, target: Loc | Fd) -> Awaitable[Lease]:
    """Locate the object. If `target` is an fd, it is open at that location afterwards."""

    def reported(place: Translator, _: Loc) -> ReadyReply[Lease]:
        return ReadyReply(Lease(place, held=False))

    return at_fd(members, call, target, reported) if isinstance(target, Fd) else at_loc(members, call, target, reported)


# --- synchronous path resolution --------------------------------------------------------------------------------------


def resolve_path(members: Members, call: Call, query: PathQuery) -> Iatt | None:
    """Resolve a path synchronously (see `Features.resolve`).

    Return None, which forces a lookup, if the object may have an intent, or if it is a directory that has not been
    compared across the children since one of them came up. The comparison is not required while a child is offline.
    """
    if not (members.is_verified and members.is_exclusive):
        return None
    entry = resolve_cached(members.namespace, call, query)
    if entry is None or entry is NO_OBJECT:
        return entry
    place = members.settled_place(entry.gfid)
    if place is None:
        return None
    if entry.is_dir:
        is_compared = members.inodes[entry.gfid].compared == members.epoch
        return entry if is_compared or members.children_offline else None
    held = resolve_cached(place, call, query)
    if held is None or held.gfid != entry.gfid or held.kind != entry.kind:
        return None
    return merged(entry, held)
