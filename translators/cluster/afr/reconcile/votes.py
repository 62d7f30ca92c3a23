"""Voting in a lookup: which replicas decide the object at a name when they disagree.

A replica that missed a change of the name normally has no vote. The exception is a competing version, which is a
split-brain. A disagreement proves something only if it is seen under the entry lock.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence

from volgraph.graph import NULL_GFID, Call, Gfid, Iatt, Loc, LockType, LookedUp, Outcome, Translator, Xdata, fail, wind
from volgraph.translators.common.missed_changes import LACKED, UNKNOWN, PreImage

from ..changelog import Changelog, Kind
from ..journal import LACKING, blame_missing_entries, holds_pre_image, merged_journal, missed_nothing_at, pre_images_at
from ..listing import inside, list_directory
from ..locks.held import held
from ..locks.internal import EntryLock
from ..quorum import Copy, conflict, standing, taking_part
from ..read.inspection import ABSENT, inspect, look, lookup_move_counters, placing_copies, raise_no_good_copy
from ..replica_set import ReplicaSet
from ..replicas import QUICK_BYTES_MAX, Inspection
from ..scan import MISSED, index_of

# --- competing versions -----------------------------------------------------------------------------------------------
# Competing versions: two objects at one name, each written by the volume while the other replica was offline.
#
# A client replaced a file or directory on one replica, while on the other a client changed or also replaced it. Nothing
# shows which came last, so either may be the old version. This is a split-brain, like a file that was written on both.
# It cannot happen if any two quorums overlap.
#
# Below a unify it is not a split-brain: the namespace has seen both changes and determines which object has the name.


async def competing(afr: ReplicaSet, directory: Gfid, name: bytes, holding: Mapping[int, Iatt]) -> frozenset[int]:
    """Return the replicas that missed a change of this name and hold a competing version.

    `holding` is the object that each replica has at the name.
    """
    if afr.copies.quorum.overlaps or len({iatt.gfid for iatt in holding.values()}) < 2 or afr.below_a_unify:
        return frozenset()
    missed, found = await pre_images_at(afr, afr.copies.own_call(), directory, name), set[int]()
    for child in sorted(holding.keys() - afr.copies.unfilled):
        iatt, stood = holding[child], missed.get(child, LACKED)
        others = [other for other in holding if holding[other].gfid != iatt.gfid]
        was_replaced = stood != LACKED if iatt.is_file else any(each.gfid == iatt.gfid for each in stood.each)
        if are_successors(missed, child, others) or (was_replaced and await _was_changed(afr, child, iatt, others)):
            found.add(child)
    return frozenset(found)


def are_successors(missed: Mapping[int, PreImage], child: int, others: Collection[int]) -> bool:
    """Return whether this replica and one of the `others` each missed the removal of the same directory from a name.

    `missed` holds the journal entries for that name.
    """
    gone = missed.get(child, UNKNOWN)
    return gone.is_directory and any(missed.get(other, UNKNOWN).gfid == gone.gfid for other in others)


async def has_other_name(afr: ReplicaSet, gfid: Gfid, children: Collection[int]) -> bool:
    """Return whether one of these children has the object under another name.

    It was then moved there, and may since have changed on every replica.
    """
    answers = wind(
        [afr.children[child] for child in sorted(children)], Translator.lookup, afr.copies.own_call(), Loc(gfid)
    )
    return any(outcome.ok for outcome in await answers.all())


async def _was_changed(afr: ReplicaSet, child: int, top: Iatt, others: Collection[int]) -> bool:
    """Return whether the volume changed `top`, or anything below it, on this replica while all `others` were offline.

    Objects that the others have elsewhere do not count, since their changes follow them there.

    The replica's index is read first. It is empty on a replica that was merely offline, so no tree is read then.
    """
    node, call = afr.children[child], afr.copies.own_call()
    marked = {top.gfid} if top.is_file else await index_of(node, call, [MISSED]) or set()
    changed = {gfid for gfid in sorted(marked) if await _blames_all(afr, child, gfid, others)}
    todo = [top] if changed else []
    while todo:
        iatt = todo.pop()
        if (iatt.is_dir or iatt.gfid in changed) and not await has_other_name(afr, iatt.gfid, others):
            if iatt.gfid in changed:
                return True
            todo += await inside(node, call, iatt.gfid)
    return False


async def _blames_all(afr: ReplicaSet, child: int, gfid: Gfid, others: Collection[int]) -> bool:
    """Return whether this copy blames all `others` for data or, if it is a directory, for entries."""
    keys = afr.copies.keys
    try:
        reply = await afr.children[child].lookup(afr.copies.own_call().with_xdata(keys.asked), Loc(gfid))
    except OSError as error:
        if error.errno in ABSENT:
            return False
        raise
    pending = Changelog.read(keys, reply.xdata).pending
    return all(pending[other][Kind.ENTRY if reply.iatt.is_dir else Kind.DATA] for other in others)


# --- interrupted replicas ---------------------------------------------------------------------------------------------
# Interrupted replicas: servers that went offline during an entry operation and have missed later ones.
#
# If the client died during that operation, it is in no journal. The server may have executed a rename that the others
# did not, or vice versa, so it may hold an object at a name that was never journaled.


def interrupted(afr: ReplicaSet, directory: Mapping[int, Copy], good: Collection[int]) -> frozenset[int]:
    """Return the blamed copies of a directory that are dirty.

    The result is empty for local disks, where an out-of-band rename is the more likely cause of such a name.
    """
    return taking_part(directory).difference(good) if afr.servers else frozenset()


def seems_replaced(iatt: Iatt, stood: PreImage | None) -> bool:
    """Return whether the others had a different object at this name when this replica first missed a change of it."""
    return stood is not None and all(each.gfid not in (NULL_GFID, iatt.gfid) for each in stood.each)


# --- locked lookup ----------------------------------------------------------------------------------------------------
# If another client replaces the entry while a lookup is in flight, one replica returns the old object and another the
# new one. Neither is wrong, so the lookup is repeated while no client can change the name.

LOOKS_MAX = 16
"""Maximum number of attempts while other clients hold the lock. Readers do not block on it: its holder may hang."""


def disagree(votes: dict[int, Outcome[LookedUp]]) -> bool:
    """Return whether only some replicas have the name, or they have different objects there."""
    objects = {
        None if outcome.value is None else outcome.value.iatt.gfid
        for outcome in votes.values()
        if outcome.ok or outcome.errno == errno.ENOENT
    }
    return len(objects) > 1


async def locked_lookup(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int]
) -> tuple[dict[int, Outcome[LookedUp]], bool]:
    """Repeat `look` for a name on which the `voters` disagreed, until they agree or the lock is obtained.

    If neither happens, the name is changing constantly, and the directory's dirty flag shows that. Return the outcomes,
    and whether they were obtained under the lock.
    """
    directory = await look(afr, call.with_xdata(None), Loc(loc.parent))
    holders = sorted(child for child, outcome in directory.items() if outcome.ok)  # the others cannot lock a name in it
    own, lock = Call(lk_owner=afr.copies.new_lock_owner()), EntryLock(Loc(loc.parent), loc.name, LockType.READ)
    with afr.transactions.released((loc.parent,)):
        for _ in range(LOOKS_MAX):
            outcomes = await look(afr, call, loc, asked)
            if not disagree({child: outcomes[child] for child in voters if child in outcomes}):
                break
            try:
                async with held(afr, holders, own, lock, afr.name, wait=False):
                    return await look(afr, call, loc, asked), True
            except OSError as error:
                if error.errno != errno.EAGAIN:
                    break  # a child or the directory is gone, as the replies show
    return outcomes, False


# --- counting votes ---------------------------------------------------------------------------------------------------


async def deciding_votes(
    afr: ReplicaSet, call: Call, loc: Loc, outcomes: dict[int, Outcome[LookedUp]], parent: Inspection
) -> dict[int, Outcome[LookedUp]]:
    """Return the replies that decide which object is at a name.

    The cases follow the rules that also apply to healing (see `EntryJudge`):

    - The good replicas disagree, and a change of the directory is in progress or in doubt. For each object found, a
      vote decides whether it belongs here or elsewhere.
    - No good replica has the name, or even the good replicas lack entries. All replicas that have an object there
      count, except those from which the volume has removed it.
    - A blamed replica has an object that no good replica has. It counts too, if it is blamed only for other names.
    - Otherwise only the good copies of the directory count.

    A `competing` version also counts.

    If replicas lack the name, no change is in progress, and no replica blames them for it, then one was changed out of
    band. That is journaled for the next heal.
    """
    voters = parent.readable or raise_no_good_copy(afr, loc.parent)
    for child in sorted(interrupted(afr, parent.copies, voters) & outcomes.keys()):
        if await _is_left_over(afr, loc, child, outcomes, voters):
            outcomes = {other: each for other, each in outcomes.items() if other != child}
    votes = {child: outcomes[child] for child in voters if child in outcomes}
    if parent.split:
        votes = await _without_outdated(afr, loc, votes) or votes
    found = {child: outcome.value.iatt for child, outcome in votes.items() if outcome.value is not None}
    if (
        parent.changing
        and found
        and disagree(votes)
        and not (parent.split and await _journaled_separately(afr, loc, found))
    ):
        return await _votes_after_unknown_outcome(afr, call, loc, votes, found, parent)
    if not found or parent.split:
        votes = await _votes_by_journal(afr, loc, outcomes) or votes
    elif not parent.changing:
        gfids = {iatt.gfid for iatt in found.values()}
        others = [c for c, outcome in outcomes.items() if outcome.value and outcome.value.iatt.gfid not in gfids]
        if others:
            there = await missed_nothing_at(afr, afr.copies.own_call(), loc.parent, loc.name, others)
            votes = votes | {child: outcomes[child] for child in there}
    holding = {child: outcome.value.iatt for child, outcome in outcomes.items() if outcome.value is not None}
    if not holding.keys() <= votes.keys() and any(outcome.ok for outcome in votes.values()):
        votes = votes | {child: outcomes[child] for child in await competing(afr, loc.parent, loc.name, holding)}
    if call.pid >= 0:
        record_lacking(afr, parent, loc, outcomes, [child for child, outcome in votes.items() if outcome.ok])
    return votes


async def _is_left_over(
    afr: ReplicaSet, loc: Loc, child: int, outcomes: dict[int, Outcome[LookedUp]], good: Collection[int]
) -> bool:
    """Return whether a heal would remove an `interrupted` replica's object from this name.

    This assumes that no good replica has the same object there.
    """
    if not outcomes[child].ok:
        return False
    iatt, call = outcomes[child].reply.iatt, afr.copies.own_call()
    if await has_other_name(afr, iatt.gfid, good):
        return True
    missed = await merged_journal(afr, call, loc.parent)
    if seems_replaced(iatt, missed.get(loc.name, {}).get(child)):
        return True
    for stood in [each for parts in missed.values() if child in parts for each in parts[child].each]:
        if stood.gfid == iatt.gfid and await holds_pre_image(afr, child, iatt, stood):
            return True
    return False


async def was_moved_out_of_band(
    afr: ReplicaSet,
    parent: Inspection,
    loc: Loc,
    outcomes: dict[int, Outcome[LookedUp]],
    votes: dict[int, Outcome[LookedUp]],
) -> bool:
    """Return whether the object was renamed out of band on one replica.

    Such a replica lacks this name, has the object under another, and is not blamed for a missed move. These are two
    files now, and a write to one must not change the other. A file that is too large to copy while a caller waits is
    not written until a heal has copied it.
    """
    iatts = {outcome.value.iatt.gfid: outcome.value.iatt for outcome in votes.values() if outcome.value is not None}
    absent = {child for child, outcome in outcomes.items() if outcome.errno == errno.ENOENT}
    absent -= interrupted(afr, parent.copies, parent.readable)
    if len(iatts) != 1 or not absent:
        return False
    [(gfid, iatt)] = iatts.items()
    if not iatt.is_dir and not await has_other_name(afr, gfid, absent):
        return False
    in_same_directory = iatt.is_dir and not absent.isdisjoint(afr.copies.unfilled)
    if any(copy.record.pending[child][Kind.ENTRY] for copy in parent.copies.values() for child in absent):
        if await _was_only_missed(afr, parent, loc, gfid, absent):
            return False
        missed = await merged_journal(afr, afr.copies.own_call(), loc.parent)
        absent -= {child for parts in missed.values() for child, stood in parts.items() if stood.gfid == gfid}
        absent -= {child for child, stood in missed.get(loc.name, {}).items() if stood == UNKNOWN}
        told = {child for child, stood in missed.get(loc.name, {}).items() if stood != LACKED}
        # A replica that is blamed for this name may have missed a move from another directory, so finding the object
        # under its old name there proves nothing.
        in_same_directory = in_same_directory or bool(absent & told)
    if not absent:
        return False
    is_beside = (iatt.is_dir or in_same_directory) and await _has_sibling_name(afr, gfid, loc, absent)
    if not is_beside and (in_same_directory or not await has_other_name(afr, gfid, absent)):
        return False
    if iatt.size > QUICK_BYTES_MAX and iatt.is_file and iatt.nlink == 1:
        outcomes, _ = await locked_lookup(afr, afr.copies.own_call(), loc, None, outcomes)
        if disagree(outcomes):  # otherwise a client has moved it
            afr.copies.parted.add(gfid)
        return False
    return True


async def _was_only_missed(afr: ReplicaSet, parent: Inspection, loc: Loc, gfid: Gfid, absent: Collection[int]) -> bool:
    """Return whether the `absent` replicas simply missed that the volume put the object at this name.

    This is the common case. They must have it under no other name here, except names from which the volume has removed
    it. Only the journal entries of these names are read, since thousands may have been missed and each one gets here.
    """
    call = afr.copies.own_call()
    missed = await pre_images_at(afr, call, loc.parent, loc.name)
    if any(missed.get(child, LACKED) == LACKED or child not in parent.copies for child in absent):
        return False
    try:
        for child in sorted(absent):
            for name in await afr.listing_cache.of(gfid, child, parent.copies[child].iatt):
                if (await pre_images_at(afr, call, loc.parent, name)).get(child, LACKED).gfid != gfid:
                    return False
    except OSError:
        return False
    return True


async def _has_sibling_name(afr: ReplicaSet, gfid: Gfid, loc: Loc, children: Collection[int]) -> bool:
    """Return whether one of these children has the object under another name in the same directory.

    The directory is listed, because not every brick finds a renamed directory by gfid before its new name has been
    looked up.
    """
    for child in sorted(children):
        try:
            beside = await list_directory(afr.children[child], afr.copies.own_call(), loc.parent)
        except OSError:
            continue
        if any(iatt.gfid == gfid for _, iatt in beside):
            return True
    return False


def record_lacking(
    afr: ReplicaSet, parent: Inspection, loc: Loc, outcomes: dict[int, Outcome[LookedUp]], holders: Sequence[int]
) -> None:
    """Journal, for the next heal, that replicas which are not blamed yet lack a name or have it damaged.

    A replica that came back during this lookup has not yet reported whom it blames.
    """
    for holder in [holder for holder in holders if holder in parent.copies][:1]:
        pending = parent.copies[holder].record.pending
        if not parent.changing and any(
            outcome.errno in LACKING and not pending[child][Kind.ENTRY] for child, outcome in outcomes.items()
        ):
            afr.tasks.start(blame_missing_entries(afr, loc.parent, {holder: loc.name}))


async def _votes_after_unknown_outcome(
    afr: ReplicaSet,
    call: Call,
    loc: Loc,
    votes: dict[int, Outcome[LookedUp]],
    found: Mapping[int, Iatt],
    parent: Inspection,
) -> dict[int, Outcome[LookedUp]]:
    """Return the votes for the object that belongs at the name, judged by each object's counters for missed moves.

    Raises ENOENT if none belongs there. If the copies of the directory blame each other, the name may be in
    split-brain.
    """
    copies = {
        gfid: placing_copies(afr.copies.keys, await lookup_move_counters(afr, call, gfid))
        for gfid in {iatt.gfid for iatt in found.values()}
    }
    if parent.split and _created_separately(found, copies):
        return {child: votes[child] for child in found}
    gfid, by = standing(found, copies, votes.keys(), afr.copies.quorum.majority, taking_part(parent.copies))
    if gfid is None:
        raise fail(errno.ENOENT, loc.name)
    return {child: votes[child] for child in by}


async def _journaled_separately(afr: ReplicaSet, loc: Loc, found: Mapping[int, Iatt]) -> bool:
    """Return whether the journal shows that each replica got its object here while the others were offline.

    The outcome is then known, whatever other change has left the directory dirty.
    """
    if afr.copies.quorum.overlaps or not conflict(list(found.values())):
        return False
    missed = await pre_images_at(afr, afr.copies.own_call(), loc.parent, loc.name)
    all_missed = all(missed.get(child, LACKED) != LACKED for child in found)
    return all_missed or bool(await competing(afr, loc.parent, loc.name, found))


def _created_separately(found: Mapping[int, Iatt], copies: Mapping[Gfid, Mapping[int, Copy]]) -> bool:
    """Return whether each replica has its own object here, which the others do not have anywhere.

    Two partitioned clients have then created them, whatever else was going on, and the operator has to decide.
    """
    return len(copies) > 1 and all(
        child in found and found[child].gfid == gfid for gfid, here in copies.items() for child in here
    )


async def _votes_by_journal(
    afr: ReplicaSet, loc: Loc, outcomes: dict[int, Outcome[LookedUp]]
) -> dict[int, Outcome[LookedUp]]:
    """Return the votes of the replicas that have an object at the name, unless the volume has removed it."""
    return {child: outcome for child, outcome in (await _without_outdated(afr, loc, outcomes)).items() if outcome.ok}


async def _without_outdated(
    afr: ReplicaSet, loc: Loc, outcomes: dict[int, Outcome[LookedUp]]
) -> dict[int, Outcome[LookedUp]]:
    """Return all replies except those of replicas that missed a change of this name and have nothing new there."""
    missed = await pre_images_at(afr, afr.copies.own_call(), loc.parent, loc.name)
    there = {child: outcome.value.iatt for child, outcome in outcomes.items() if outcome.value is not None}
    lacking = {child for child, stood in missed.items() if stood != LACKED} - there.keys()
    left = dict(outcomes)
    for child, iatt in list(there.items()):
        if child not in missed:
            continue
        others = outcomes.keys() - there.keys()
        if missed[child].gfid != iatt.gfid:  # it may have been moved here while those were offline
            others -= lacking
        is_moved = missed[child] != LACKED and await has_other_name(afr, iatt.gfid, others)
        may_be_old = not _was_written_alone(afr, child, outcomes)
        if is_moved or (may_be_old and await holds_pre_image(afr, child, iatt, missed[child])):
            del there[child], left[child]
    return {child: outcome for child, outcome in left.items() if child not in lacking} or left


def _was_written_alone(afr: ReplicaSet, child: int, outcomes: Mapping[int, Outcome[LookedUp]]) -> bool:
    """Return whether this copy of the file has a write that all others missed.

    A heal does not remove it then, even if its size and mtime match the pre-image.
    """
    reply, others = outcomes[child].reply, outcomes.keys() - {child}
    if afr.copies.quorum.overlaps or not others or not reply.iatt.is_file:
        return False
    record = Changelog.read(afr.copies.keys, reply.xdata)
    return all(record.pending[other][Kind.DATA] for other in others)


# --- directories moved out of a brick out of band ---------------------------------------------------------------------
# The brick still finds the files in such a directory by gfid, so a write through the volume would modify files that the
# user has moved out. Once the brick has the directory again, each of them counts as renamed out of band and becomes a
# separate file.


async def was_moved_out_with_parent(
    afr: ReplicaSet, call: Call, loc: Loc, outcomes: Mapping[int, Outcome[LookedUp]]
) -> bool:
    """Return whether a replica has the file of this name but not its parent, although it missed no change there."""
    without = {child for child, outcome in outcomes.items() if outcome.errno == errno.ESTALE} - afr.copies.unfilled
    files = {each.value.iatt.gfid for each in outcomes.values() if each.value is not None and each.value.iatt.is_file}
    if not without or len(files) != 1:
        return False
    parent = await inspect(afr, call, loc.parent)
    for copy in parent.copies.values():
        without -= {child for child in without if copy.record.pending[child][Kind.ENTRY]}
    return bool(without) and await has_other_name(afr, files.pop(), without)
