"""Lookup by name, in which the good copies of the parent directory decide which object is there.

If the replicas differ, the healer's own rules decide (see `reconcile.entry`), so a lookup finds what a heal will keep.
A lookup also assigns a gfid to an object that has none, and detects out-of-band renames and abandoned changes.
"""

import errno
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial

import attrs
from attrs import frozen

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LockType,
    LookedUp,
    Outcome,
    Xdata,
    fail,
)
from volgraph.graph.errors import ABSENT, DAMAGED, UNUSABLE, ReplicasDiffer
from volgraph.graph.features import PathHint, lookup_components
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.xdata import CONTENT_KEY, SETTLE_KEY
from volgraph.translators.cluster.afr.mirror.changelog import Journal, Kind, highest, is_dirty_key, without_own
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.listing import GLUSTERFS_OWN, list_entries
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock, InodeLock, Lock
from volgraph.translators.cluster.afr.mirror.locks.held import HeldLocks, held
from volgraph.translators.cluster.afr.mirror.query import UNAVAILABLE, Lookups, copies_of, query
from volgraph.translators.cluster.afr.mirror.quorum import (
    Copy,
    combined_error,
    conflict,
    contents_of,
    readable,
    with_agreed_drift,
)
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX, Inspection
from volgraph.translators.common.missed_changes import LACKED, UNKNOWN

from ..inspection import (
    blame_each_other,
    inspect,
    inspection_of,
    look,
    offer_gfid,
    raise_no_good_copy,
    reject_if_data_offline,
    reject_if_stale,
    require_quorum,
    stale_links,
    undecided,
)
from ..journal import LACKING, blame_contents, blame_missing_entries, merged_journal, missed_nothing_at, pre_images_at
from ..reconcile.databases import refuse_diverged_database
from ..rules import later_than_accusers
from ..state import BlameMirror
from ..tombstones import note_found_by_name, reject_if_removed
from .inode_read import good_copies, may_be_undone, quorum_attributes
lazy from ..reconcile.entry import Directory, Rule, Selection, is_provisional, select_versions
lazy from ..reconcile.queries import OverBudget, Prober, read_entry, reader_view

log = get_logger("afr")


def _objects(outcomes: Lookups) -> dict[int, Iatt]:
    return {child: outcome.value.iatt for child, outcome in outcomes.items() if outcome.value is not None}


def _failed_with(outcomes: Lookups, code: int) -> list[int]:
    return [child for child, outcome in outcomes.items() if outcome.errno == code]


def _is_blamed(copies: Mapping[int, Copy], children: Collection[int], kind: Kind) -> bool:
    """Return whether any of the copies blames any of these children."""
    return any(copy.record.pending[child][kind] for copy in copies.values() for child in children)


# --- abandoned changes ------------------------------------------------------------------------------------------------
# A live client holds a lock while its dirty flag is set, so a flag without a lock was left by a dead client.


async def is_abandoned(afr: BlameMirror, gfid: Gfid, kind: Kind = Kind.ENTRY) -> bool:
    """Return whether the object is dirty for this kind of change although no client is making one.

    This does not block on the lock.
    """
    call, loc = afr.replicas.own_call(), Loc(gfid)
    with ignoring(log, errno.EAGAIN, *UNAVAILABLE):
        async with held(afr, sorted(afr.replicas.up), call, _lock_for(kind, loc), afr.stored_name, wait=False):
            copies = copies_of(afr.replicas.keys, (await look(afr, call, loc)).definite(UNAVAILABLE))
            return any(copy.record.dirty[kind] for copy in copies.values())
    return False


async def has_abandoned_change(afr: BlameMirror, gfid: Gfid, copies: Collection[Copy]) -> bool:
    """Return whether `is_abandoned` holds for any kind of change for which these copies were dirty."""
    kinds = {kind for copy in copies for kind in contents_of(copy.iatt) if copy.record.dirty[kind]}
    return any([await is_abandoned(afr, gfid, kind) for kind in sorted(kinds)])


def _lock_for(kind: Kind, loc: Loc) -> Lock:
    if kind is Kind.ENTRY:
        return EntryLock(loc, None)
    return InodeLock.for_data(loc) if kind is Kind.DATA else InodeLock.for_metadata(loc)


def may_differ_on_absent_server(afr: BlameMirror, directory: Gfid) -> bool:
    """Return whether the directory was dirty when last inspected, and a server now offline was not blamed for it."""
    if not afr.servers or afr.replicas.all_online:
        return False
    state = afr.replicas.inodes.known(directory)
    return state is not None and not state.in_doubt <= afr.replicas.up


# --- assigning a missing gfid -----------------------------------------------------------------------------------------


async def assign_gfid(
    afr: BlameMirror, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int], have_parent: Sequence[int]
) -> None:
    """Assign a gfid to an object that was created out of band.

    It gets the gfid that good replicas have at this name, or else the one that the caller requests. If there is
    neither, ENODATA is raised, as on a brick.

    The name is locked meanwhile on the children that have the parent. Otherwise two clients that find the object
    concurrently could assign two gfids.
    """
    own = Call(lk_owner=afr.replicas.new_lock_owner())
    with afr.protocol.transactions.released((loc.parent,)):
        async with held(
            afr, have_parent, own, EntryLock.on(loc), afr.stored_name, wait=True, tolerates_offline=True
        ) as locks:
            outcomes = await look(afr, call, loc, asked)
            assignment = await _assign_locked(afr, call, own, loc, outcomes, voters, locks)
    if assignment is None or not assignment.found:
        return
    first = assignment.found[0]
    must_settle = assignment.refused_by and not call.internal
    if must_settle and first.is_file:
        await _settle_backup(afr, loc, first, assignment.refused_by[0])
    elif must_settle and first.is_dir:
        await _settle_successor(afr, loc, first, assignment.refused_by[0])
    elif len(assignment.found) > 1 and first.is_file:
        await afr.protocol.repairs.examine(first.gfid)


@frozen
class Assignment:
    """The result of offering a gfid to the objects at a name."""

    found: Sequence[Iatt]
    """The copies that have a gfid now."""
    refused_by: Sequence[int]
    """The replicas that missed no change of the name, and whose object still has no gfid."""


async def _assign_locked(
    afr: BlameMirror,
    call: Call,
    own: Call,
    loc: Loc,
    outcomes: Lookups,
    voters: Collection[int],
    locks: HeldLocks,
) -> Assignment | None:
    """Choose the gfid and offer it, while `own` holds the entry lock. Return None if that is left to a heal."""
    votes = outcomes.of(voters)
    known = {iatt.gfid for iatt in _objects(votes).values()}
    without_gfid = _failed_with(outcomes, errno.ENODATA)
    current = [child for child in without_gfid if child in votes]
    if known and not current:
        if without_gfid:  # a stale replica may have missed only other names
            current = sorted(await missed_nothing_at(afr, own, loc.parent, loc.name, without_gfid))
        if not current:
            return None  # the volume has since created another object there; a heal keeps both
    wanted = next(iter(known)) if len(known) == 1 else call.asked("gfid-req")
    if wanted is None:
        raise fail(errno.ENODATA, f"{afr.name}: {loc.name!r} has no gfid yet")
    witnesses = copies_of(afr.replicas.keys, votes.definite(UNAVAILABLE))
    for child in without_gfid:
        # If the child is blamed for the previous object, that old blame would make a heal overwrite the out-of-band
        # file. If it is resyncing, its disk may have come with old files.
        is_old = child in afr.replicas.resyncing and len(known) == 1
        if is_old or _is_blamed(witnesses, [child], Kind.DATA):
            await blame_contents(afr, own, Gfid(wanted), child, witnesses, locks=locks)
    offered = await _offer(afr, locks, call, loc, Gfid(wanted), outcomes)
    refused_by = [child for child in current if offered[child].errno == errno.ENODATA]
    return Assignment([*_objects(offered).values()], refused_by)


async def _offer(afr: BlameMirror, locks: HeldLocks, call: Call, loc: Loc, gfid: Gfid, outcomes: Lookups) -> Lookups:
    """Offer `gfid` to the objects that have none, and return the new outcomes."""
    offered = await offer_gfid(locks, call, loc, gfid, outcomes)
    found = [*_objects(offered).values()]
    if not found and (unusable := [each for each in offered.values() if each.errno in UNUSABLE]):
        raise fail(unusable[0].errno, loc.name)
    if _failed_with(outcomes, errno.ENODATA) and len(found) > 1 and all(iatt.is_file for iatt in found):
        afr.replicas.uncompared.add(found[0].gfid)  # a common name does not make them identical
    holders = {child for child, iatt in _objects(outcomes).items() if iatt.gfid == gfid}
    if holders:
        adopted = _objects(offered).keys() - _objects(outcomes).keys()
        afr.heal_log.record(HealStep.ADOPT, loc, adopted, holders, "it was put at that name out of band")
    return offered


async def _settle_backup(afr: BlameMirror, loc: Loc, file: Iatt, child: int) -> None:
    """Handle a child that has the old file under another name, as an editor's backup, or a hard-linked namesake.

    A caller must neither read the old file in place of the new one, nor write to the backup. Raises EIO if the backup
    is large, since that takes a separate heal.
    """
    if file.size <= QUICK_BYTES_MAX:
        await afr.protocol.repairs.settle(loc.parent, b"")
    if await _still_lacks_gfid(afr, loc, child):
        raise ReplicasDiffer(f"{afr.name}: the file was replaced out of band; run volgraph scrub")
    await afr.protocol.repairs.examine(file.gfid)


async def _settle_successor(afr: BlameMirror, loc: Loc, directory: Iatt, child: int) -> None:
    """Handle a child on which the directory was moved out of band and something else was put at its name.

    If the name still led to the directory, a caller would remove or overwrite the moved files. Raises EIO if this
    cannot be settled now.
    """
    await afr.protocol.repairs.settle_location(loc.parent, directory.gfid)
    if await _still_lacks_gfid(afr, loc, child):
        raise ReplicasDiffer(f"{afr.name}: the directory was replaced out of band; run volgraph scrub")


async def _still_lacks_gfid(afr: BlameMirror, loc: Loc, child: int) -> bool:
    outcomes = await look(afr, afr.replicas.own_call(), loc)
    return child in outcomes and outcomes[child].errno == errno.ENODATA


# --- locked lookup ----------------------------------------------------------------------------------------------------
# If another client replaces the entry while a lookup is in flight, one replica returns the old object and another the
# new one. Neither is wrong, so the lookup is repeated while no client can change the name.

LOCK_ATTEMPTS_MAX = 16
"""Maximum number of attempts while other clients hold the lock. Readers do not block on it: its holder may hang."""


def disagree(outcomes: Mapping[int, Outcome[LookedUp]]) -> bool:
    """Return whether only some replicas have the name, or they have different objects there."""
    objects = {
        None if outcome.value is None else outcome.value.iatt.gfid
        for outcome in outcomes.values()
        if outcome.ok or outcome.errno == errno.ENOENT
    }
    return len(objects) > 1


async def _locked_lookup(
    afr: BlameMirror, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int]
) -> tuple[Lookups, bool]:
    """Repeat `look` for a name on which the `voters` disagreed, until they agree or the lock is obtained.

    If neither happens, the name is changing constantly, and the directory's dirty flag shows that. Return the outcomes,
    and whether they were obtained under the lock.
    """
    directory = await look(afr, call.with_xdata(None), Loc(loc.parent))
    holders = sorted(child for child, outcome in directory.items() if outcome.ok)  # the others cannot lock a name in it
    own, lock = Call(lk_owner=afr.replicas.new_lock_owner()), EntryLock(Loc(loc.parent), loc.name, LockType.READ)
    with afr.protocol.transactions.released((loc.parent,)):
        for _ in range(LOCK_ATTEMPTS_MAX):
            outcomes = await look(afr, call, loc, asked)
            if not disagree(outcomes.of(voters)):
                break
            try:
                async with held(afr, holders, own, lock, afr.stored_name, wait=False):
                    return await look(afr, call, loc, asked), True
            except OSError as error:
                if error.errno != errno.EAGAIN:
                    break  # a child or the directory is gone, as the replies show
    return outcomes, False


# --- entries that were changed out of band ----------------------------------------------------------------------------
# No counter leads a heal to them, so a lookup that meets one has it healed or journaled.


async def _was_moved_out_with_parent(afr: BlameMirror, call: Call, loc: Loc, outcomes: Lookups) -> bool:
    """Return whether a replica has the file of this name but not its parent, although it missed no change there.

    The parent was then moved out of the brick, which still finds the files in it by gfid. A write through the volume
    would modify files that the user has moved out. Once the brick has the directory again, each of them counts as
    renamed out of band and becomes a separate file.
    """
    without = set(_failed_with(outcomes, errno.ESTALE)) - afr.replicas.resyncing
    files = {each.value.iatt.gfid for each in outcomes.values() if each.value is not None and each.value.iatt.is_file}
    if not without or len(files) != 1:
        return False
    parent = await inspect(afr, call, loc.parent)
    for copy in parent.copies.values():
        without -= {child for child in without if copy.record.pending[child][Kind.ENTRY]}
    return bool(without) and await _may_have_other_name(afr, files.pop(), without)


async def _was_moved_out_of_band(
    afr: BlameMirror,
    parent: Inspection,
    directory: Directory,
    loc: Loc,
    outcomes: Lookups,
    iatt: Iatt,
) -> bool:
    """Return whether the object was renamed out of band on one replica.

    Such a replica lacks this name, has the object under another, and is not blamed for a missed move. These are two
    files now, and a write to one must not change the other. A file that is too large to copy while a caller waits is
    not written until a heal has copied it.
    """
    gfid = iatt.gfid
    absent = set(_failed_with(outcomes, errno.ENOENT)) - directory.interrupted - directory.silent
    if not absent or not (iatt.is_dir or await _may_have_other_name(afr, gfid, absent)):
        return False
    in_same_directory = iatt.is_dir and not absent.isdisjoint(afr.replicas.resyncing)
    if _is_blamed(parent.copies, absent, Kind.ENTRY):
        if await _was_only_missed(afr, parent, loc, gfid, absent):
            return False
        missed = await merged_journal(afr, afr.replicas.own_call(), loc.parent)
        absent -= _may_have_missed_move(missed, loc.name, gfid)
        # A replica that is blamed for this name may have missed a move from another directory, so finding the object
        # under its old name there proves nothing.
        in_same_directory |= any(missed.get(loc.name, {}).get(child, LACKED) != LACKED for child in absent)
    if not absent:
        return False
    has_sibling = (iatt.is_dir or in_same_directory) and await _may_have_sibling_name(afr, gfid, loc, absent)
    if not has_sibling and (in_same_directory or not await _may_have_other_name(afr, gfid, absent)):
        return False
    if iatt.size > QUICK_BYTES_MAX and iatt.is_file and iatt.nlink == 1:
        outcomes, _ = await _locked_lookup(afr, afr.replicas.own_call(), loc, None, outcomes)
        if disagree(outcomes):  # otherwise a client has moved it
            afr.protocol.awaiting_split.add(gfid)
        return False
    return True


def _may_have_missed_move(journal: Journal, name: bytes, gfid: Gfid) -> set[int]:
    """Return the replicas that are journaled with this object at any name, or with an unknown one at `name`."""
    with_object = {child for parts in journal.values() for child, pre_image in parts.items() if pre_image.gfid == gfid}
    return with_object | {child for child, pre_image in journal.get(name, {}).items() if pre_image == UNKNOWN}


async def _was_only_missed(afr: BlameMirror, parent: Inspection, loc: Loc, gfid: Gfid, absent: Collection[int]) -> bool:
    """Return whether the `absent` replicas simply missed that the volume put the object at this name.

    This is the common case. They must have it under no other name here, except names from which the volume has removed
    it. Only the journal entries of these names are read, since thousands may have been missed and each one gets here.
    """
    call = afr.replicas.own_call()
    missed = await pre_images_at(afr, call, loc.parent, loc.name)
    if any(missed.get(child, LACKED) == LACKED or child not in parent.copies for child in absent):
        return False
    try:
        for child in sorted(absent):
            for name in await afr.protocol.listing_cache.of(gfid, child, parent.copies[child].iatt):
                if (await pre_images_at(afr, call, loc.parent, name)).get(child, LACKED).gfid != gfid:
                    return False
    except OSError as error:
        log_ignored(log, error)
        return False
    return True


async def _may_have_sibling_name(afr: BlameMirror, gfid: Gfid, loc: Loc, children: Collection[int]) -> bool:
    """Return whether one of these children may have the object under another name in the same directory.

    The directory is listed, because not every brick finds a renamed directory by gfid before its new name has been
    looked up.
    """
    call, skip = afr.replicas.own_call(), partial(log_ignored, log)
    for child in sorted(children):
        try:
            entries = await list_entries(afr.children[child], call, loc.parent, on_error=skip)
        except OSError as error:
            log_ignored(log, error)
            if error.errno in UNAVAILABLE:
                continue
            return True
        if any(entry.iatt is not None and entry.iatt.gfid == gfid for entry in entries):
            return True
    return False


def _record_lacking(afr: BlameMirror, parent: Inspection, loc: Loc, outcomes: Lookups, holders: Sequence[int]) -> None:
    """Journal, for the next heal, that replicas which are not blamed yet lack a name or have it damaged.

    A replica that came back during this lookup has not yet reported whom it blames.
    """
    holder = next((holder for holder in holders if holder in parent.copies), None)
    if holder is None or parent.changing:
        return
    pending = parent.copies[holder].record.pending
    if any(outcome.errno in LACKING and not pending[child][Kind.ENTRY] for child, outcome in outcomes.items()):
        afr.tasks.start(blame_missing_entries(afr, loc.parent, {holder: loc.name}))


async def _may_have_other_name(afr: BlameMirror, gfid: Gfid, children: Collection[int]) -> bool:
    """Return whether one of these children, which lack a name, may have the object under another."""
    found, _, unknown = (await query(afr, afr.replicas.own_call(), Loc(gfid), children)).partition()
    return bool(found) or any(error.errno not in UNAVAILABLE for error in unknown.values())


# --- lookup -----------------------------------------------------------------------------------------------------------


QUERIES_MAX = 1000
"""A reader's budget for judging one entry, enough for a removed tree of about 300 files. Then the entry is healed."""
RESTARTS_MAX = 3
"""How often a lookup starts over because an object or a replica went away while the entry was being judged."""


async def object_at[T: (Loc, Fd)](afr: BlameMirror, call: Call, target: T) -> T:
    """Resolve a location that has only a name to a gfid.

    All children are then sent that gfid, so they act on the same object even if they have different objects at the
    name.
    """
    if isinstance(target, Fd) or target.gfid != NULL_GFID:
        return target
    return Loc((await lookup(afr, call.with_xdata(None), target)).iatt.gfid)


async def lookup(
    afr: BlameMirror,
    call: Call,
    loc: Loc,
    settled: bool = False,
    path_hint: PathHint = (),
    restarts: int = RESTARTS_MAX,
) -> LookedUp:
    """Look an object up.

    If the replicas differ, these steps are taken in order:

    - If the parent was moved out of one brick out of band, a heal recreates it there.
    - An object without a gfid, which was created out of band, is assigned one.
    - If good replicas disagree about the name, another client may be changing it. They are asked again, under the entry
      lock if necessary.
    - If a client died while changing the name, a heal settles that change. This comes first if a server is offline,
      since that server may have the other half of the change.
    - If they still differ, `select_versions` decides. If it leaves several objects, or the result takes too long or
      depends on how other directories are healed, the entry is healed first. If that fails, EIO is raised.
    - A heal also settles the name if the object was moved out of band on one replica, or if too few replicas have it.
    - If one copy of a file may have been edited out of band, a heal determines which and journals that.

    With `settled`, the heals are skipped because they have already been done. Internal calls never trigger them.

    `path_hint` is the ancestor chain of the object. ESTALE is raised unless it leads there on every replica.
    """
    settled = settled or call.internal
    voters = await _voters(afr, call, loc)
    if not settled and may_differ_on_absent_server(afr, loc.parent) and await is_abandoned(afr, loc.parent):
        await afr.protocol.repairs.settle_in_doubt((loc.parent,), waits=False)
    epoch, moment = afr.replicas.epoch, afr.replicas.moment
    asked = _xdata_for_replicas(afr, call, loc)
    outcomes = await look(afr, call, loc, asked, path_hint)
    replies = Replies(epoch, moment, outcomes)
    if not settled and not path_hint:
        replies = await _restore_moved_parent(afr, call, loc, asked, replies)
    replies = await _repeat_lookup(afr, call, loc, asked, replies, voters, bool(path_hint))
    if not settled and await _settle_interrupted(afr, call, loc, replies):
        return await lookup(afr, call, loc, settled=True, path_hint=path_hint)
    await refuse_diverged_database(afr, loc, replies.outcomes)
    try:
        holders = await _holders(afr, call, loc, replies.outcomes, voters, settled)
    except OutdatedReplies:
        if not restarts:
            raise ReplicasDiffer(f"{afr.name}: {loc.name!r} keeps changing") from None
        return await lookup(afr, call, loc, settled, path_hint, restarts - 1)
    if holders is None:
        return await lookup(afr, call, loc, settled=True)
    return await _reply(afr, call, loc, asked, replies, holders, settled)


async def _voters(afr: BlameMirror, call: Call, loc: Loc) -> frozenset[int]:
    """Return the replicas that decide what is at `loc`. Raise EPERM for a reserved name, ENOTCONN without quorum."""
    if loc.name.startswith(GLUSTERFS_OWN) and not call.internal:
        raise fail(errno.EPERM, f"{afr.name}: the name is reserved for GlusterFS's healer")
    voters = await good_copies(afr, call, loc.parent) if loc.name else frozenset(afr.replicas.up)
    if not afr.replicas.quorum.met(afr.replicas.up):
        raise fail(errno.ENOTCONN, f"{afr.name}: quorum is not met")
    return voters


def _xdata_for_replicas(afr: BlameMirror, call: Call, loc: Loc) -> Xdata | None:
    """Return the requests to pass on. A gfid is offered only by `assign_gfid`, under the entry lock."""
    asked = call.xdata
    if asked and "gfid-req" in asked:
        asked = {key: value for key, value in asked.items() if key != "gfid-req"}
    if call.internal and loc.gfid == ROOT_GFID:
        asked = {**(asked or {}), afr.replicas.keys.suspect: 1}
    return asked


async def _restore_moved_parent(
    afr: BlameMirror, call: Call, loc: Loc, asked: Xdata | None, replies: Replies
) -> Replies:
    """Recreate the parent on a brick that it was moved out of, and return new replies if that was necessary."""
    if not loc.named or not await _was_moved_out_with_parent(afr, call, loc, replies.outcomes):
        return replies
    await afr.protocol.repairs.settle_ancestors(loc.parent)
    epoch, moment = afr.replicas.epoch, afr.replicas.moment
    return Replies(epoch, moment, await look(afr, call, loc, asked))


async def _settle_interrupted(afr: BlameMirror, call: Call, loc: Loc, replies: Replies) -> bool:
    """Heal the parent if a client died while changing this name. Return whether that was so."""
    if not replies.differ_under_lock or not (await inspect(afr, call, loc.parent)).may_change:
        return False
    await afr.protocol.repairs.settle_in_doubt((loc.parent,))
    return True


async def lookup_settled(afr: BlameMirror, call: Call, loc: Loc) -> LookedUp:
    """Look an object up for a healer above, after healing any change of unknown outcome (see `SETTLE_KEY`).

    A lookup shows one replica. If the healer above relied on that one and this afr later chose another, the subtrees
    would differ without a pending counter. Raises EBUSY if the outcome cannot be settled now.

    A request for the contents fails with EIO if a read would fail, or would first have to compare the copies.
    """
    bits = call.asked(SETTLE_KEY)
    kinds = [kind for kind in Kind if call.internal and isinstance(bits, int) and bits >> kind & 1]
    await afr.protocol.transactions.close(loc.gfid)
    reply = await lookup(afr, call, loc)
    gfid = reply.iatt.gfid
    if await _has_unknown_outcome(afr, gfid, kinds):
        await afr.protocol.repairs.heal_now(gfid)
        if await _has_unknown_outcome(afr, gfid, kinds):
            raise fail(errno.EBUSY, f"the replicas of {afr.name} must be healed first")
        reply = await lookup(afr, call, loc)
    is_readable = afr.replicas.last_readable(gfid) and gfid not in afr.replicas.unverified
    if call.asked(CONTENT_KEY) is not None and not is_readable:
        raise undecided(afr, f"no copy of {gfid.text} is known to be good")
    return reply


async def _has_unknown_outcome(afr: BlameMirror, gfid: Gfid, kinds: Collection[Kind]) -> bool:
    if afr.replicas.known_readable(gfid):  # the last lookup saw no dirty flag
        return False
    found = await inspect(afr, afr.replicas.own_call(), gfid)
    return any(copy.record.dirty[kind] for copy in found.good.values() for kind in kinds)


class OutdatedReplies(Exception):
    """The replies to a lookup are out of date."""


async def _holders(
    afr: BlameMirror,
    call: Call,
    loc: Loc,
    outcomes: Lookups,
    voters: Collection[int],
    settled: bool,
) -> frozenset[int] | None:
    """Return the replicas that rightly have the object at `loc`, or None after a heal that the lookup must follow.

    Raises ENOENT if the name does not exist, and EIO if only a heal or the operator can decide.
    """
    objects = _objects(outcomes)
    is_disputed = loc.named and objects and (_failed_with(outcomes, errno.ESTALE) or disagree(outcomes))
    if is_disputed:
        return await _holders_of_disputed(afr, call, loc, outcomes, voters, settled)
    versions = {child: iatt for child, iatt in objects.items() if child in voters}
    is_damaged = any(each.errno in DAMAGED for each in outcomes.values())
    if loc.named and versions and is_damaged and not call.internal:
        _record_lacking(afr, await inspect(afr, call, loc.parent), loc, outcomes, list(versions))
    if loc.named and not settled and await _settle_versions(afr, loc, versions):
        return None
    return _agreed_holders(afr, versions, outcomes, voters)


async def _holders_of_disputed(
    afr: BlameMirror, call: Call, loc: Loc, outcomes: Lookups, voters: Collection[int], settled: bool
) -> frozenset[int] | None:
    """Like `_holders`, if the replicas disagree about the name or one lacks the parent."""
    objects, parent = _objects(outcomes), await inspect(afr, call, loc.parent)
    directory = _parent_view(afr, loc, parent, outcomes)
    if not directory.sources:
        raise _absent(afr, outcomes, voters)
    selection = await _select(afr, call, directory, loc.name, objects)
    if selection is None:
        if settled:
            raise undecided(afr, f"{loc.name!r} must be healed first", blame_each_other(afr, loc.parent))
        if _failed_with(outcomes, errno.ESTALE):
            await afr.protocol.repairs.settle_ancestors(loc.parent)
        await afr.protocol.repairs.settle(loc.parent, loc.name)
        return None
    versions = selection.versions
    if versions and not directory.sources <= versions.keys():
        await _confirm(afr, call, loc, versions)
    if not call.internal:
        _record_lacking(afr, parent, loc, outcomes, list(versions))
    if not settled and not parent.may_change:  # else the change is in progress, or its dirty flag brings the healer
        moved = next((objects[child] for child, rule in selection.stale.items() if rule is Rule.MISPLACED), None)
        if versions and not moved and not conflict(versions.values()):
            iatt = versions[min(versions)]
            moved = iatt if await _was_moved_out_of_band(afr, parent, directory, loc, outcomes, iatt) else None
        if await _settle_versions(afr, loc, versions, moved):
            return None
    return _agreed_holders(afr, versions, outcomes, voters)


def _parent_view(afr: BlameMirror, loc: Loc, parent: Inspection, outcomes: Lookups) -> Directory:
    """Return the state of the parent on the replicas that gave a definite reply about the name."""
    if not parent.readable:
        raise_no_good_copy(afr, loc.parent)
    members = [child for child, outcome in outcomes.items() if outcome.ok or outcome.errno in ABSENT]
    return reader_view(afr, loc.parent, parent, members)


async def _settle_versions(afr: BlameMirror, loc: Loc, versions: Mapping[int, Iatt], moved: Iatt | None = None) -> bool:
    """Heal a name if its object was `moved`, or its versions conflict or lack a quorum.

    Return whether the lookup must be repeated.
    """
    if moved and moved.is_dir:
        await afr.protocol.repairs.settle_location(loc.parent, moved.gfid)
        return True
    if moved or conflict(versions.values()):
        await afr.protocol.repairs.settle(loc.parent, loc.name)
        return True  # even if nothing was healed: another heal may have been first
    lacks_quorum = bool(versions) and not afr.replicas.quorum.met(versions)
    return lacks_quorum and await afr.protocol.repairs.settle(loc.parent, loc.name)


def _agreed_holders(
    afr: BlameMirror, versions: Mapping[int, Iatt], outcomes: Lookups, voters: Collection[int]
) -> frozenset[int]:
    """Return the replicas in `versions`. Raise unless they have exactly one object."""
    if difference := conflict(versions.values()):
        raise undecided(afr, difference, in_conflict=True)
    if not versions:
        raise _absent(afr, outcomes, voters)
    return frozenset(versions)


async def _confirm(afr: BlameMirror, call: Call, loc: Loc, versions: Mapping[int, Iatt]) -> None:
    """Raise `OutdatedReplies` if a replica no longer has the object that looks as if it was added out of band.

    A removed object looks like that if a heal deleted it, and then its journal entry, after the replica had replied.
    """
    outcomes = await look(afr, call, loc)
    if any(child in outcomes and outcomes[child].errno in ABSENT for child in versions):
        raise OutdatedReplies


async def _select(
    afr: BlameMirror, call: Call, directory: Directory, name: bytes, objects: Mapping[int, Iatt]
) -> Selection | None:
    """Run `select_versions`. Return None if the result is provisional, or exceeds the budget of an application."""
    prober = Prober(afr, afr.replicas.own_call(), directory, math.inf if call.internal else QUERIES_MAX)
    try:
        entry = await read_entry(prober, name, objects)
        selection = await prober.run(select_versions(entry))
        return None if await prober.run(is_provisional(entry, selection)) else selection
    except OverBudget:
        return None
    except OSError as error:
        if error.errno in ABSENT or not directory.members <= afr.replicas.up:
            raise OutdatedReplies from error
        if error.errno not in (errno.ENOTCONN, *DAMAGED) or directory.members <= directory.sources:
            raise
    # A stale replica may be damaged, or a cluster that has lost a child. The sources decide, as if it were offline.
    directory.members = directory.sources
    objects = {child: iatt for child, iatt in objects.items() if child in directory.sources}
    return await _select(afr, call, directory, name, objects) if objects else Selection({})


async def _reply(
    afr: BlameMirror,
    call: Call,
    loc: Loc,
    asked: Xdata | None,
    replies: Replies,
    holders: frozenset[int],
    settled: bool,
) -> LookedUp:
    """Choose the copy that supplies the reply, given the replicas that rightly have the object at `loc`."""
    outcomes = replies.outcomes
    gfid = outcomes[min(holders)].reply.iatt.gfid
    if loc.named and loc.gfid not in (NULL_GFID, gfid):
        raise fail(errno.ESTALE, loc.name)
    lacking = [child for child, each in outcomes.items() if each.value is None or each.value.iatt.gfid != gfid]
    if loc.named and lacking:
        outcomes = Lookups(outcomes | await _at_other_names(afr, call, gfid, asked, lacking))
        await note_found_by_name(afr, gfid, outcomes)
    elif lacking:
        await reject_if_removed(afr, gfid, outcomes)
    found, _, unknown = outcomes.partition()
    same_object = {child: copy for child, copy in copies_of(afr.replicas.keys, found).items() if copy.iatt.gfid == gfid}
    if unknown:
        await reject_if_stale(afr, gfid, unknown, same_object)
    inspection = inspection_of(afr, gfid, replies.epoch, replies.moment, same_object)
    inspection.stale_links = await stale_links(afr, gfid, same_object)
    afr.replicas.inodes[gfid].learn(inspection)
    if loc.named and not settled and _may_be_edited(afr, gfid, inspection) and await afr.protocol.repairs.examine(gfid):
        return await lookup(afr, call, loc, settled=True)  # the edit is journaled now
    if afr.mode.strict_reads and not call.internal and may_be_undone(afr, inspection):
        certain = await _quorum_reply(afr, call, outcomes, inspection, gfid)
        if certain is not None:
            return certain
    return _best_reply(afr, outcomes, inspection, holders, gfid)


def _may_be_edited(afr: BlameMirror, gfid: Gfid, inspection: Inspection) -> bool:
    """Return whether a copy may have been replaced, edited, or restored with old blame, out of band."""
    if gfid in afr.replicas.uncompared or inspection.looks_edited(afr.choice.shared):
        return True
    return bool(later_than_accusers(inspection.copies))


async def _at_other_names(
    afr: BlameMirror, call: Call, gfid: Gfid, asked: Xdata | None, lacking: Collection[int]
) -> Lookups:
    """Return the replies of the `lacking` children that have the object under another name, or may have it.

    A child that missed its rename may be the only one with its last write, and with the blame for that write.
    """
    outcomes = await look(afr, call, Loc(gfid), asked)
    return outcomes.of(child for child in lacking if child in outcomes and outcomes[child].errno not in UNAVAILABLE)


@frozen
class Replies:
    """The children's replies, with the `epoch` and `moment` of `Replicas` when they were asked."""

    epoch: int
    moment: int
    outcomes: Lookups
    differ_under_lock: bool = False
    """True if good replicas disagreed about the name even under the entry lock."""


async def _repeat_lookup(
    afr: BlameMirror,
    call: Call,
    loc: Loc,
    asked: Xdata | None,
    replies: Replies,
    voters: Collection[int],
    has_path_hint: bool,
) -> Replies:
    """Repeat the lookup after assigning a gfid to an object without one, and if the `voters` disagree."""
    epoch, moment, outcomes = replies.epoch, replies.moment, replies.outcomes
    if has_path_hint and _failed_with(outcomes, errno.ESTALE):
        raise fail(errno.ESTALE, loc.name)
    without_gfid = set(_failed_with(outcomes, errno.ENODATA))
    if without_gfid and afr.suspects.children:  # the healer needs the missing gfid to spot out-of-band files there
        without_gfid -= afr.suspects.silent((await inspect(afr, call, loc.parent)).copies)
    if without_gfid:
        have_parent = sorted(child for child, outcome in outcomes.items() if outcome.errno != errno.ESTALE)
        await assign_gfid(afr, call, loc, asked, voters, have_parent)
        epoch, moment = afr.replicas.epoch, afr.replicas.moment
        outcomes = await look(afr, call, loc, asked)
    differ = False
    if loc.named and disagree(outcomes.of(voters)):
        epoch, moment = afr.replicas.epoch, afr.replicas.moment
        outcomes, locked = await _locked_lookup(afr, call, loc, asked, voters)
        differ = locked and disagree(outcomes.of(voters))
    require_quorum(afr, outcomes)
    return Replies(epoch, moment, outcomes, differ)


async def _quorum_reply(
    afr: BlameMirror, call: Call, outcomes: Lookups, inspection: Inspection, gfid: Gfid
) -> LookedUp | None:
    """Return a reply with attributes that a quorum agrees on.

    Return None if there are none: the operator has to decide about the object, and must still be able to find it.
    Raises ENOTCONN if too few children are online.
    """
    try:
        certain = await quorum_attributes(afr, call, gfid)
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise
        return None
    known = certain.keys() & inspection.copies.keys()
    if not known:
        return None
    child = afr.read_child(known, gfid)
    return attrs.evolve(_read_child_reply(afr, outcomes, {child}, gfid), iatt=certain[child])


def _best_reply(
    afr: BlameMirror,
    outcomes: Lookups,
    inspection: Inspection,
    found: frozenset[int],
    gfid: Gfid,
) -> LookedUp:
    """Return the reply of a good copy, preferably one that was `found` at the name.

    If no copy is good in every respect, one with good metadata is used. An afr above keeps its changelog in xattrs
    here, and a copy that missed metadata changes does not have all of it.
    """
    if inspection.file_arbiters and not inspection.readable:
        # An empty or stale file would be taken for the right one.
        reject_if_data_offline(afr, gfid, inspection.file_arbiters)
    good = inspection.readable or readable(inspection.copies, [Kind.METADATA]) & found
    reply = _read_child_reply(afr, outcomes, good & found or good or (found - inspection.file_arbiters) or found, gfid)
    if not good:  # no copy has good metadata either, so the highest counters of any copy are the safe choice
        merged = highest(outcomes[child].reply.xdata for child in inspection.copies)
        reply.xdata = without_own(afr.replicas.keys, {**(reply.xdata or {}), **merged})
    return _merged(afr, reply, outcomes, good)


def _merged(afr: BlameMirror, reply: LookedUp, outcomes: Lookups, good: Collection[int]) -> LookedUp:
    """Complete one replica's reply with what a mirror above must know of all of them.

    That is the highest dirty flag of the `good` replicas (see `txn.inode_write`), and drift only if all agree on it.
    """
    merged = highest(outcomes[child].reply.xdata for child in good)
    flags = {name: value for name, value in merged.items() if is_dirty_key(name) and not afr.replicas.keys.owned(name)}
    if flags:
        reply.xdata = {**(reply.xdata or {}), **flags}
    reply.xdata = with_agreed_drift(reply.xdata, outcomes.values())
    return reply


def _absent(afr: BlameMirror, outcomes: Lookups, voters: Collection[int]) -> OSError:
    """Return the error for a name at which no replica rightly has an object.

    It is ENOENT only if a quorum has replied, since an unreachable child may have the name.
    """
    votes = outcomes.of(voters)
    reached = {child for child, outcome in votes.items() if outcome.errno != errno.ENOTCONN}
    if len(reached) < len(votes) and not afr.replicas.quorum.met(reached):
        return fail(errno.ENOTCONN, f"{afr.name}: too few replicas reply")
    if any(outcome.ok for outcome in votes.values()):  # their objects are stale
        return fail(errno.ENOENT)
    return combined_error(list(votes.values()))


def _read_child_reply(afr: BlameMirror, outcomes: Lookups, good: Collection[int], gfid: Gfid) -> LookedUp:
    """Return the read replica's reply, without this afr's own keys."""
    reply = outcomes[afr.read_child(good, gfid)].reply
    xdata = afr.suspects.shown(reply.xdata) if gfid == ROOT_GFID else reply.xdata
    return LookedUp(reply.iatt, reply.postparent, without_own(afr.replicas.keys, xdata))


# --- path-checked lookup ----------------------------------------------------------------------------------------------
# A whole path is resolved with one call to each replica.


async def hinted_lookup(afr: BlameMirror, call: Call, path_hint: PathHint) -> LookedUp:
    """Look up a `HintedLoc`.

    In a component-by-component lookup, only the good copies of each directory decide its entries. So every online
    replica must be known to be good for every ancestor, and all must confirm the ancestor chain. Otherwise a replica
    that has missed a move would lead to the old location.
    """
    known_readable, up = afr.replicas.known_readable, afr.replicas.up
    for place in path_hint:
        if afr.mode.strict_reads or known_readable(place.parent) != up:
            return await lookup_components(afr, call, path_hint)
    return await lookup(afr, call, path_hint[-1], path_hint=path_hint)
