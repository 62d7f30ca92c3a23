"""Inspection: reading the changelog counters of an object to determine which copies are good.

Counters alone do not reveal every stale copy. A copy is also refused if an unreadable one may be newer, or if it
belongs to an open file whose unlink the replica missed.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NoReturn

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    Translator,
    Xdata,
    children_first,
    fail,
    fan_out,
    host,
)
from volgraph.graph.admin import Checkable, find_all
from volgraph.graph.errors import ABSENT, DAMAGED, ReplicasDiffer
from volgraph.graph.features import PathHint
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status import Remedy, with_remedies
from volgraph.graph.status.text import prose_list
from volgraph.graph.xdata import NAMESAKE, NAMESAKES_KEY
from volgraph.translators.common.cluster import Remembered, UnreachableFile, fetch_remembered, may_have_served_pool
from volgraph.translators.storage.changelog import XATTROP_KEY

from ..mirror.changelog import NO_REPLICAS, Changelog, Keys, Kind, hide_foreign_blame
from ..mirror.locks.held import HeldLocks
from ..mirror.query import UNAVAILABLE, Lookups, copies_of, query
from ..mirror.quorum import Copy, combined_error, conflict, file_arbiters, unblamed
from ..mirror.replica_set import ReplicaSet
from ..mirror.replicas import Inspection
from ..mirror.scan import walk
from .state import BlameMirror
from .tombstones import RemovedObject, reject_if_removed

log = get_logger("afr")

# --- copies that cannot be read ---------------------------------------------------------------------------------------
# Protection against stale reads when the newest copy fails its lookup, or is on an offline disk of a unify.
#
# The counters of such a copy are unknown, but its brick's heal index still shows whether it blames any replica.


async def may_be_newer(afr: BlameMirror, gfid: Gfid, unread: Collection[int], others: Mapping[int, Copy]) -> list[int]:
    """Return the `unread` copies that may have changes which all `others` lack.

    There are none if the others are a majority, since every change reached one of them. A copy that the others blame is
    not newer either.
    """
    if afr.replicas.quorum.is_decisive(others):
        return []
    candidates = [child for child in unread if not any(any(copy.record.pending[child]) for copy in others.values())]
    return [child for child in sorted(candidates) if await _may_blame(afr, child, gfid)]


async def _may_blame(afr: BlameMirror, child: int, gfid: Gfid) -> bool:
    """Return whether a replica's index lists an object. Without that, return whether it is known to blame any object.

    A disk that fails every request thus counts like an offline one: the others serve unless they are known to be stale.
    """
    try:
        if (marked := await afr.healer.marked([XATTROP_KEY], [child])) is not None:
            return gfid in marked
    except OSError as error:
        log_ignored(log, error)
    is_needed = any(child in afr.outdated.newer_than(other) for other in afr.outdated.children)
    return is_needed or afr.replicas.members[child].blames_peers


async def reject_if_stale(
    afr: BlameMirror, gfid: Gfid, unknown: Mapping[int, OSError], copies: Mapping[int, Copy]
) -> None:
    """Raise an error if the readable `copies` may be older than one whose lookup has failed.

    The error is EUCLEAN if that copy is damaged, ENOTCONN if it is unreachable, and otherwise that of the lookup.
    """
    if afr.replicas.quorum.is_decisive(copies):
        return
    for child, error in unknown.items():
        known = await _remembered(afr, child, gfid, error, copies)
        if known is not None and _is_newest(afr, known, copies):
            cause = error.filename if isinstance(error, UnreachableFile) else "a disk of its pool is offline or lost"
            raise OSError(errno.ENOTCONN, f"its newest version is only on {afr.replicas.name_of(child)} ({cause})")
    await _reject_if_unread_is_newer(afr, gfid, unknown, copies)


async def _reject_if_unread_is_newer(
    afr: BlameMirror, gfid: Gfid, unknown: Mapping[int, OSError], copies: Mapping[int, Copy]
) -> None:
    unread = [child for child, error in unknown.items() if error.errno in DAMAGED or error.errno not in UNAVAILABLE]
    if newer := await may_be_newer(afr, gfid, unread, copies):
        names, error = prose_list(map(afr.replicas.name_of, newer)), unknown[newer[0]]
        if error.errno in DAMAGED:
            raise OSError(host.EUCLEAN, f"its newest version is damaged on {names}; repair that disk (fsck)")
        raise OSError(error.errno, f"its newest version may be on {names}, where a lookup fails; check that disk")


async def _remembered(
    afr: BlameMirror, child: int, gfid: Gfid, error: OSError, others: Collection[int]
) -> Remembered | None:
    """Return what a pool has recorded about a file whose lookup failed. Raise an error if that is unknown."""
    if isinstance(error, UnreachableFile):
        return error.remembered
    is_unreachable = error.errno in (errno.ENOTCONN, errno.EIO) and child in afr.replicas.up
    replica = afr.children[child]
    if is_unreachable and (may_have_served_pool(replica) or find_all(children_first(replica), Checkable)):
        with ignoring(log, *UNAVAILABLE):  # it has no record, or the whole replica is going offline
            call = afr.replicas.own_call()
            return await afr.fencing.ask_one(child, lambda node: fetch_remembered(node, call, gfid), others)
    return None


def _is_newest(afr: BlameMirror, remembered: Remembered, copies: Mapping[int, Copy]) -> bool:
    return all(remembered.is_newer_than(afr.replicas.keys.pending[child], copy.iatt) for child, copy in copies.items())


# --- open files that were unlinked while a replica was offline --------------------------------------------------------
# A replica that missed the unlink still has the file under its name, and is the only one that finds it by gfid. It is
# excluded nevertheless:
#
# - It is not read. It may have missed writes, and the counters that showed this disappeared with the file on the other
#   replicas.
# - It is not written. A heal would take the change for an out-of-band edit and resurrect the file.


async def missed_unlink(afr: BlameMirror, target: Loc | Fd) -> frozenset[int]:
    """Return the replicas that still have a name for this open file, although it is unlinked on the others.

    They no longer count as good from now on, even if the others are then not a quorum.
    """
    state = afr.replicas.inodes.known(target.gfid)
    if state is None or not isinstance(target, Fd) or state.missed_removal.isdisjoint(afr.replicas.up):
        return NO_REPLICAS
    others, is_removed = frozenset(afr.replicas.up - state.missed_removal), False
    for child in sorted(others):
        try:
            found = await afr.fencing.ask_one(child, lambda node: node.fstat(Call(pid=-1), target), others)
        except OSError as error:  # a replica on which the file was not open has deleted it with its last name
            had_every_name = child not in state.missed_link and child not in afr.replicas.resyncing
            is_removed = is_removed or (had_every_name and error.errno in ABSENT)
        else:
            if found.iatt.nlink:
                return NO_REPLICAS
            is_removed = True
    if not is_removed:
        return NO_REPLICAS
    state.readable -= state.missed_removal
    return state.missed_removal


# --- finding the good copies ------------------------------------------------------------------------------------------

INSPECTIONS_MAX = 8
"""Maximum number of attempts while concurrent changes keep invalidating the result."""


def look(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None = None, path_hint: PathHint = ()
) -> Awaitable[Lookups]:
    """`query` the online replicas for an object's changelog counters, and for the xdata `asked`."""
    counters = afr.replicas.keys.asked
    return query(afr, call.with_xdata({**asked, **counters} if asked else counters), loc, None, path_hint)


async def lookup_move_counters(afr: BlameMirror, call: Call, gfid: Gfid) -> Lookups:
    """Look an object up by gfid, with its counters for missed moves."""
    return await look(afr, call, Loc(gfid), afr.replicas.keys.move_request)


def moved_copies(keys: Keys, found: Mapping[int, LookedUp]) -> dict[int, Copy]:
    """Return the copies in these replies, with their counters for missed moves."""
    records = {child: Changelog.of_moves(keys, reply.xdata) for child, reply in found.items()}
    hide_foreign_blame(keys, records)
    return {child: Copy(reply.iatt, records[child]) for child, reply in found.items()}


def placing_copies(keys: Keys, outcomes: Lookups) -> dict[int, Copy]:
    """Return the `moved_copies` that have a say in the object's location.

    For a file these are the copies that hold its data, since it could not be read anywhere else. Arbiters count only
    while the answer of a replica that may have the data is unknown.
    """
    found, absent, _ = outcomes.partition()
    copies, without_bytes = moved_copies(keys, found), file_arbiters(copies_of(keys, found))
    holding = {child: copy for child, copy in copies.items() if child not in without_bytes}
    all_replied = len(found) + len(absent) == len(keys.pending)
    return holding if holding or all_replied else copies


async def stale_links(afr: BlameMirror, gfid: Gfid, copies: Mapping[int, Copy]) -> frozenset[int]:
    """Return the replicas that missed a change of a file's link count. They are asked only if the counts differ."""
    if len({copy.iatt.nlink for copy in copies.values() if not copy.iatt.is_dir}) < 2:
        return NO_REPLICAS
    outcomes = await lookup_move_counters(afr, afr.replicas.own_call(), gfid)
    witnesses = moved_copies(afr.replicas.keys, outcomes.of(copies).definite(UNAVAILABLE))
    stale = frozenset(copies) - unblamed(witnesses, [Kind.ENTRY])
    if not all(copy.iatt.nlink for copy in copies.values()):  # an open file without a name gets no counter
        stale |= afr.replicas.inodes[gfid].missed_removal
    return stale


async def readable_copies(afr: BlameMirror, call: Call, gfid: Gfid, fresh: bool = False) -> frozenset[int]:
    """Return the children that an object may be read from.

    The cached result is used unless membership has changed or `fresh` is set. Raises ENOTCONN if too few children are
    online, and EIO if there are copies but none is known to be good. Other errors are those of the children.
    """
    if not afr.replicas.quorum.met(afr.replicas.up):
        raise fail(errno.ENOTCONN, f"{afr.name}: quorum is not met")
    state = None if fresh else afr.replicas.cached(gfid)
    return (state or await inspect(afr, call, gfid)).readable or raise_no_good_copy(afr, gfid)


def undecided(afr: BlameMirror, fact: str, in_conflict: bool = False) -> ReplicasDiffer:
    """Return the error for an object whose current version is unknown, or is on too few replicas.

    `in_conflict` means that there are several whole versions, between which the operator can choose.
    """
    error = ReplicasDiffer(f"{afr.name}: {fact}")
    with_remedies(error, [*_recovery_steps(afr, in_conflict)])
    return error


def blame_each_other(afr: BlameMirror, gfid: Gfid) -> bool:
    """Return whether the last inspection found only whole copies of an object, and each of them blamed."""
    state = afr.replicas.inodes.known(gfid)
    return state is not None and (state.split or not (state.readable or state.incomplete))


def _recovery_steps(afr: BlameMirror, in_conflict: bool) -> Iterator[Remedy]:
    """Rule M6: yield the steps that recover an object which a guarded mirror refuses. None discards a version."""
    if not afr.mode.is_guarded:
        return
    replicas = afr.replicas
    offline = [name for child, name in enumerate(replicas.names) if child not in replicas.up | replicas.forgotten]
    if offline:
        yield Remedy(f"bring {prose_list(offline)} online")
    if_lost = f"if {' or '.join(offline)} is lost for good, " if offline else ""
    if in_conflict:
        keep = "to keep the newest version of each file in conflict, and the others as conflict copies"
        yield Remedy.run(if_lost + keep, "resolve", "newest")
    if offline:
        yield Remedy.run(f"{if_lost}to see how to replace it", "status")
    elif not in_conflict:
        yield Remedy.run("to heal it, or to see what prevents that", "heal")


def partial_copy_error(afr: BlameMirror, incomplete: Collection[int]) -> OSError:
    """Return the error for a file with no complete copy online. It names the replica to bring back."""
    replicas = afr.replicas
    offline = [name for copy, name in enumerate(replicas.names) if copy not in replicas.up and copy not in incomplete]
    here = prose_list(map(replicas.name_of, sorted(incomplete)))
    why = f"the copy on {here} is partial" + (
        f"; bring {' or '.join(offline)} online for the whole file" if offline else ""
    )
    error = ReplicasDiffer(afr.name, why)
    error.filename = f"{afr.name}: {why}"  # for a caller that does not show `why`
    with_remedies(error, [*_recovery_steps(afr, in_conflict=False)])
    return error


def reject_if_data_offline(afr: BlameMirror, gfid: Gfid, file_arbiters: Collection[int]) -> None:
    """Raise ENOTCONN if an offline replica may have the file's data. The others hold none, or stale data."""
    replicas = afr.replicas
    offline = [
        name for copy, name in enumerate(replicas.names) if copy not in replicas.up and copy not in file_arbiters
    ]
    if offline:
        where = " or ".join(offline)
        raise fail(errno.ENOTCONN, f"{afr.name}: the data of {gfid.text} is only on {where}, which is offline")


def raise_no_good_copy(afr: BlameMirror, gfid: Gfid) -> NoReturn:
    """Raise the error for an object that has no good copy."""
    state = afr.replicas.inodes.known(gfid)
    if state is not None and state.incomplete:
        raise partial_copy_error(afr, state.incomplete)
    if state is not None and state.file_arbiters:
        reject_if_data_offline(afr, gfid, state.file_arbiters)
    raise undecided(afr, f"no copy of {gfid.text} is known to be good", blame_each_other(afr, gfid))


async def inspect(afr: BlameMirror, call: Call, gfid: Gfid) -> Inspection:
    """Ask every child which replicas it blames.

    Retry if something changed meanwhile, since the replies may not show how that change ended.
    """
    for _ in range(INSPECTIONS_MAX):
        epoch, moment = afr.replicas.epoch, afr.replicas.moment
        outcomes = await look(afr, call, Loc(gfid))
        if not afr.replicas.quorum.met(
            {child for child, outcome in outcomes.items() if outcome.errno != errno.ENOTCONN}
        ):
            raise fail(errno.ENOTCONN, f"{afr.name}: too few replicas replied for a quorum")
        require_quorum(afr, outcomes)
        found, absent, unknown = outcomes.partition()
        copies = copies_of(afr.replicas.keys, found)
        if not copies:
            if absent and not afr.replicas.quorum.is_decisive(absent):
                await _reject_if_unread_is_newer(afr, gfid, unknown, copies)
            error = combined_error(list(outcomes.values()))
            raise fail(errno.ESTALE, gfid) if error.errno == errno.ENOENT else error
        if absent or unknown:
            await reject_if_removed(afr, gfid, outcomes)
        if unknown:
            await reject_if_stale(afr, gfid, unknown, copies)
        inspection = inspection_of(afr, gfid, epoch, moment, copies)
        inspection.stale_links = await stale_links(afr, gfid, copies)
        if afr.replicas.inodes[gfid].learn(inspection):
            break
    return inspection


def inspection_of(afr: BlameMirror, gfid: Gfid, epoch: int, moment: int, copies: Mapping[int, Copy]) -> Inspection:
    """Evaluate the copies. `epoch` and `moment` are the values in `Replicas` when the children were asked."""
    alike = not conflict([copy.iatt for copy in copies.values()])
    good = afr.suspects.readable(copies) if alike else frozenset[int]()
    good = afr.fencing.readable(gfid, good)
    for copy in copies.values():
        if any(copy.record.unverified):
            afr.replicas.unverified[gfid] = copy.iatt.size
    return Inspection(epoch, moment, copies, good, afr.protocol.transactions.own_dirty_counts(gfid, moment))


def require_quorum(afr: BlameMirror, outcomes: Lookups) -> None:
    """Raise an error unless a quorum has reported what it has.

    A child with a failing disk may be the only one that blames another replica.
    """
    answers = (*ABSENT, errno.ENODATA)  # ENODATA: an object without a gfid
    if not afr.replicas.quorum.met(
        {child for child, outcome in outcomes.items() if outcome.ok or outcome.errno in answers}
    ):
        raise combined_error([outcome for outcome in outcomes.values() if outcome.errno not in ABSENT])


async def readable_for(afr: BlameMirror, call: Call, target: Loc | Fd, fresh: bool = False) -> frozenset[int]:
    """Return the children that an object may be read from, including a file that was unlinked while open.

    The children cannot find such a file by gfid. So this client's cached state is used, less the copies that have since
    missed a change. The open fd keeps that state in the cache.

    Raises ENOTCONN if the good replicas are offline, and EIO if no copy is known to be good.
    """
    gone: OSError | None = None
    try:
        if not await missed_unlink(afr, target):
            return await readable_copies(afr, call, target.gfid, fresh)
    except OSError as error:
        if isinstance(target, Loc) or error.errno not in ABSENT:
            raise
        gone = error
    state = afr.replicas.inodes.known(target.gfid)
    if state is not None and isinstance(gone, RemovedObject):  # by another client
        state.missed_removal |= gone.holders
        state.readable -= gone.holders
    if state is None or (state.missed_removal and not state.readable):
        raise gone or fail(errno.ESTALE, target.gfid)
    if not state.readable:
        raise_no_good_copy(afr, target.gfid)
    if not state.readable & afr.replicas.up:
        raise fail(errno.ENOTCONN, f"{afr.name}: no good copy of {target.gfid.text} is online")
    return state.readable & afr.replicas.up


def offering_gfid(call: Call, gfid: Gfid, namesakes: Iterable[Iatt]) -> Call:
    """Return the call for a lookup that assigns `gfid`, given the objects that other replicas have at the name."""
    files = [iatt for iatt in namesakes if iatt.is_file and iatt.gfid == gfid]
    packed = b"".join(NAMESAKE.pack(iatt.nlink, iatt.size, *divmod(iatt.mtime_ns, 10**9)) for iatt in files)
    if isinstance(from_above := call.asked(NAMESAKES_KEY), (bytes, memoryview)):
        packed += from_above
    return call.with_xdata({"gfid-req": gfid, NAMESAKES_KEY: packed} if packed else {"gfid-req": gfid})


async def offer_gfid(locks: HeldLocks, call: Call, loc: Loc, gfid: Gfid, outcomes: Lookups) -> Lookups:
    """Offer `gfid` to each child whose lookup found an object without one, and return the updated outcomes.

    The children take turns, so that each can compare its file with those that already have the gfid.
    """
    updated = Lookups(outcomes)
    for child, outcome in outcomes.items():
        if outcome.errno == errno.ENODATA:
            namesakes = [each.value.iatt for each in updated.values() if each.value is not None]
            offering = offering_gfid(call, gfid, namesakes)
            (updated[child],) = await fan_out([locks.node(child)], Translator.lookup, offering, loc)
    return updated


async def visit_objects(children: Sequence[Translator], call: Call, visit: Callable[[Iatt], Awaitable[None]]) -> None:
    """Visit each object below the root once, a directory before its contents. Other tasks run before each."""
    seen = {ROOT_GFID}
    async for directory in walk(children, call):
        for iatt in directory.objects:
            if iatt.gfid not in seen:
                seen.add(iatt.gfid)
                await checkpoint()
                await visit(iatt)
