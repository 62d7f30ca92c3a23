"""Reading from one good copy, with failover to the next.

Without `strict-reads`, any copy that is not blamed may be read, and the set of such copies is cached for a while. With
it, as in a guarded mirror, once any client has read a change, no client reads an older version.
"""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence, Set
from contextlib import AsyncExitStack, asynccontextmanager

import attrs

from volgraph.graph import Call, Data, Fd, Flock, Gfid, Iatt, Loc, LockType, Translator, fail
from volgraph.graph.errors import ABSENT, DAMAGED, ReplicasDiffer
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock, InodeLock, Lock
from volgraph.translators.cluster.afr.mirror.locks.held import held
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.cluster.afr.mirror.replicas import Inspection, version_of

from ..inspection import INSPECTIONS_MAX, blame_each_other, inspect, readable_copies, readable_for, undecided
from ..rules import certain
from ..state import BlameMirror

# --- changes of unknown outcome ---------------------------------------------------------------------------------------
# A client locks what it changes, so a dirty flag that is seen under the lock was abandoned.


async def settle_inode(afr: BlameMirror, gfid: Gfid) -> None:
    """Heal an object if a change of its data or metadata has an unknown outcome, so that the caller can build on it."""
    call, quorum, moment = afr.replicas.own_call(), afr.replicas.quorum, afr.replicas.moment
    try:
        inspection = await inspect(afr, call, gfid)
        if inspection.unsettled(quorum):
            async with _read_locked(afr, call, gfid, inspection) as idle:
                inspection = idle
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return  # an open file without a name cannot be healed
    if afr.mode.is_guarded and not quorum.met(inspection.readable | inspection.witnesses):
        await afr.protocol.repairs.heal_now(gfid)  # rule M6
    elif kinds := inspection.unsettled(quorum):
        await afr.protocol.repairs.heal_now(gfid, kinds)
    afr.replicas.inodes[gfid].settled_at = moment


async def _inspect_for_read(afr: BlameMirror, call: Call, target: Loc | Fd) -> frozenset[int]:
    """Return the good copies. An open file is settled first if an application has taken a lock, which may guard it."""
    is_open_file = isinstance(target, Fd) and not target.is_dir and not call.internal
    state = afr.replicas.inodes.known(target.gfid)
    if is_open_file and (state.settled_at if state else 0) < afr.replicas.locked_at:
        await settle_inode(afr, target.gfid)
    return await readable_for(afr, call, target)


@asynccontextmanager
async def _read_locked(afr: BlameMirror, call: Call, gfid: Gfid, last: Inspection) -> AsyncIterator[Inspection]:
    """Hold a read lock on a whole file or directory, and yield an inspection made under it.

    The copies of the `last` inspection are locked. If one is gone by then, the remaining quorum is used.
    """
    is_dir = any(copy.iatt.is_dir for copy in last.copies.values())
    lock: Lock = EntryLock(Loc(gfid), None, LockType.READ) if is_dir else InodeLock(Loc(gfid), Flock(LockType.READ))
    async with AsyncExitStack() as stack:
        stack.enter_context(afr.protocol.transactions.released((gfid,)))
        for retries_left in reversed(range(len(afr.children))):
            owner = Call(lk_owner=afr.replicas.new_lock_owner())
            try:
                await stack.enter_async_context(held(afr, sorted(last.copies), owner, lock, afr.stored_name, wait=True))
                break
            except OSError as error:
                if error.errno not in (errno.ENOTCONN, *ABSENT) or not retries_left:
                    raise
            last = await inspect(afr, call, gfid)
        yield await inspect(afr, call, gfid)


# --- strict reads -----------------------------------------------------------------------------------------------------
# `strict-reads` rules out two anomalies:
#
# - A client reads a copy that has just missed another client's write.
# - A failed write is visible, then disappears, and then is visible again.
#
# Each read first asks all children, and returns only what a quorum agrees on:
#
# - If the object is being changed, the read waits for the change to end.
# - If a change has failed and left counters, the object is healed first. If that is impossible, the read fails with
#   EIO.
# - If the file changes before the copy is read, all children are asked again. If it keeps changing, it is read under a
#   lock.
# - A file that has lost its last name cannot be looked up. A caller that has it open reads any good copy.

HEALS_MAX = 3
"""How many times a strict read heals its object. A client that reaches other replicas may undo each heal."""


async def strict_copies_for(afr: BlameMirror, call: Call, target: Loc | Fd) -> Mapping[int, Iatt | None]:
    """Return the copies that may be read, with their attributes.

    For a file that was unlinked while open, the attributes are None.
    """
    try:
        return await quorum_attributes(afr, call, target.gfid)
    except OSError as error:
        if isinstance(target, Loc) or error.errno not in ABSENT:
            raise
    return dict.fromkeys(await readable_for(afr, call, target))


def matches_quorum(reply: object, copies: Mapping[int, Iatt | None]) -> bool:
    """Return whether a reply was read from a copy in the state that the quorum agreed on.

    Another client may since have begun to change the file, and if that change fails, a heal may undo what was read. The
    mtime and size reveal this. They come with the data, so no extra call is needed.
    """
    read: Iatt | None = getattr(reply, "iatt", None)
    if read is None or not read.is_file or None in copies.values():
        return True
    return any(
        iatt is not None and (iatt.mtime_ns, iatt.size) == (read.mtime_ns, read.size) for iatt in copies.values()
    )


async def quorum_copies(afr: BlameMirror, call: Call, gfid: Gfid) -> frozenset[int]:
    """Return the copies that a quorum agrees on."""
    return frozenset(await quorum_attributes(afr, call, gfid))


async def quorum_attributes(afr: BlameMirror, call: Call, gfid: Gfid) -> dict[int, Iatt]:
    """Return the copies that a quorum agrees on, with their attributes.

    Raises EIO if there is no such quorum and a heal cannot establish one now.
    """
    for heals_left in reversed(range(HEALS_MAX + 1)):
        inspection = await inspect(afr, call, gfid)
        if _may_change(inspection):
            async with _read_locked(afr, call, gfid, inspection) as idle:
                inspection = idle
        if good := _agreed(afr, call, inspection):
            return {child: inspection.copies[child].iatt for child in good}
        if heals_left:
            await afr.protocol.repairs.heal_now(gfid)
    raise _no_quorum(afr, gfid)


@asynccontextmanager
async def quorum_copies_locked(afr: BlameMirror, call: Call, gfid: Gfid) -> AsyncIterator[frozenset[int]]:
    """Lock a file against changes, and yield the copies that a quorum agrees on. Raises EIO if there are none."""
    async with _read_locked(afr, call, gfid, await inspect(afr, call, gfid)) as inspection:
        good = _agreed(afr, call, inspection)
        if not good:
            raise _no_quorum(afr, gfid)
        yield good


def _agreed(afr: BlameMirror, call: Call, inspection: Inspection) -> frozenset[int]:
    """Return the inspected copies that a quorum agrees on, if any.

    For internal calls one good copy is enough. If the other replicas are suspect, only an afr above can restore them,
    and to do so it has to read what is here.
    """
    quorum = Quorum(len(afr.children), 1) if call.internal else afr.replicas.quorum
    return certain(inspection.good, _may_change(inspection), quorum, inspection.witnesses)


def _no_quorum(afr: BlameMirror, gfid: Gfid) -> ReplicasDiffer:
    return undecided(afr, f"too few copies of {gfid.text} are known to be good", blame_each_other(afr, gfid))


def may_be_undone(afr: BlameMirror, inspection: Inspection) -> bool:
    """Return whether the copies may show an unconfirmed change that a later reader would not see.

    For a directory this concerns only its attributes, since its entries are read separately.
    """
    copies = inspection.copies.values()
    if any(copy.iatt.is_dir and not copy.record.has_counters(Kind.METADATA) for copy in copies):
        return False
    return not certain(inspection.good, _may_change(inspection), afr.replicas.quorum, inspection.witnesses)


def _may_change(inspection: Inspection) -> bool:
    """Return whether a change is in progress or was interrupted.

    A copy of a file that missed a change, for example on a full disk, stays dirty until it is healed, which says
    nothing about the others. The entries of a directory are settled first.
    """
    is_directory = any(copy.iatt.is_dir for copy in inspection.copies.values())
    return inspection.changing if is_directory else inspection.may_change


# --- reading with failover --------------------------------------------------------------------------------------------


REQUEST_ERRNOS = frozenset(
    (errno.ENODATA, errno.EINVAL, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EISDIR, errno.ENXIO, errno.EOPNOTSUPP)
)
"""Errors that cause no failover, because every good copy would return the same."""


async def good_copies(afr: BlameMirror, call: Call, gfid: Gfid) -> frozenset[int]:
    """Return the authoritative copies of an object. With `strict-reads`, only those that a quorum agrees on."""
    return await (quorum_copies if afr.mode.strict_reads else readable_copies)(afr, call, gfid)


async def read[R](
    afr: BlameMirror, call: Call, target: Loc | Fd, ask: Callable[[Translator], Awaitable[R]], spread: bool = False
) -> R:
    """Call `ask` on one good copy of `target`, and on the next if that fails. For `spread`, see `ReadChoice.of`."""
    if afr.mode.strict_reads:
        return await _read_strictly(afr, call, target, ask, spread)
    good = afr.replicas.known_readable(target.gfid) or await _inspect_for_read(afr, call, target)
    first = afr.read_child(good, target.gfid, spread)
    in_flight = afr.choice.in_flight
    in_flight[first] += 1
    try:
        if afr.mode.laggard_timeout:
            return await afr.fencing.ask_one(first, ask, good - {first})
        return await ask(afr.children[first])
    except OSError as error:
        if error.errno in REQUEST_ERRNOS:
            raise
        if error.errno in DAMAGED and isinstance(target, Fd) and not target.is_dir:
            afr.protocol.repairs.compare_soon(target.gfid)
        last = error
    finally:
        in_flight[first] -= 1
    others = await readable_for(afr, call, target, fresh=True) - {first}
    return await _read_with_failover(afr, sorted(others), ask, last)


async def read_shared_file(afr: BlameMirror, call: Call, fd: Fd, size: int, offset: int, flags: int) -> Data:
    """Read a file that other clients may change. The data may be stale, but never comes from a partial copy.

    A copy that has missed one write still gets the following ones, and a heal overwrites it in place. Either changes
    its mtime, which comes with the data. The replicas are then inspected again.
    """
    asking = call if call.attributes else attrs.evolve(call, attributes=True)

    async def ask(node: Translator) -> tuple[int, Data]:
        return afr.replicas.index[node], await node.readv(asking, fd, size, offset, flags)

    for attempt in range(INSPECTIONS_MAX):
        child, reply = await read(afr, call, fd, ask, spread=not call.attributes)
        state = afr.replicas.inodes[fd.gfid]
        if reply.iatt is None or (version := version_of(child, reply.iatt)) in state.versions:
            return reply
        # A file under constant change never matches. It is enough that its copy was good just before and after.
        if child in await readable_for(afr, call, fd, fresh=True) and (attempt or version in state.versions):
            if version not in state.versions:
                state.versions = (version,)
            return reply
    raise ReplicasDiffer(f"{afr.name}: the good copies of {fd.gfid.text} keep changing")


async def _read_strictly[R](
    afr: BlameMirror, call: Call, target: Loc | Fd, ask: Callable[[Translator], Awaitable[R]], spread: bool
) -> R:
    """Read from a copy that a quorum agrees on.

    If the file changed before the copy replied, a quorum must agree on that change too, or the read is repeated. After
    `INSPECTIONS_MAX` attempts, a file that keeps changing is read under a lock.
    """

    async def ask_one_of(copies: Set[int]) -> R:
        chosen = afr.read_child(copies, target.gfid, spread)
        return await _read_with_failover(afr, (chosen, *sorted(copies - {chosen})), ask, fail(errno.EIO, target.gfid))

    certain = await strict_copies_for(afr, call, target)
    for _ in range(INSPECTIONS_MAX):
        reply = await ask_one_of(certain.keys())
        if matches_quorum(reply, certain):
            return reply
        certain = await strict_copies_for(afr, call, target)
        if matches_quorum(reply, certain):
            return reply
    try:
        async with quorum_copies_locked(afr, call, target.gfid) as copies:
            return await ask_one_of(copies)
    except OSError as error:
        if not isinstance(error, ReplicasDiffer) and error.errno not in ABSENT:
            raise
    # Just before the lock, a write failed or the file was unlinked. A new attempt heals it or reads the open file.
    return await _read_strictly(afr, call, target, ask, spread)


async def _read_with_failover[R](
    afr: BlameMirror, copies: Sequence[int], ask: Callable[[Translator], Awaitable[R]], error: OSError
) -> R:
    """Return the reply of the first of these good copies that can serve the request.

    An error in `REQUEST_ERRNOS` is raised immediately. If all copies fail, the last error is raised, or `error` if
    there are no copies.
    """
    for place, child in enumerate(copies):
        try:
            return await afr.fencing.ask_one(child, ask, copies[place + 1 :])
        except OSError as refusal:
            if refusal.errno in REQUEST_ERRNOS:
                raise
            error = refusal
    raise error
