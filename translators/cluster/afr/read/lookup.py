"""Lookup by name, in which the good copies of the parent directory decide which object is there.

If they disagree, `reconcile.votes` determines whose replies count. A lookup also assigns a gfid to an object that has
none, and detects changes that a dead client has abandoned.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Fd, Gfid, Iatt, Loc, LookedUp, Outcome, Xdata, fail
from volgraph.graph._attrs import frozen
from volgraph.graph.errors import DAMAGED, UNUSABLE, ReplicasDiffer
from volgraph.graph.features import PathHint, lookup_with_hint
from volgraph.graph.xdata import SETTLE_KEY

from ..changelog import Kind, highest, is_dirty_key, without_own
from ..journal import blame_contents, missed_nothing_at
from ..listing import GLUSTERFS_OWN
from ..locks.held import held
from ..locks.internal import EntryLock, InodeLock, Lock
from ..quorum import Copy, combined_error, conflict, contents_of, later_than_accusers, readable, with_agreed_drift
from ..reconcile.votes import (
    deciding_votes,
    disagree,
    locked_lookup,
    record_lacking,
    was_moved_out_of_band,
    was_moved_out_with_parent,
)
from ..replica_set import ReplicaSet
from ..replicas import QUICK_BYTES_MAX, Inspection
from .fast_path import fast_enoent, fast_lookup
from .inode_read import good_copies, may_be_undone, quorum_attributes
from .inspection import copies_of, inspect, inspection_of, look, reject_if_data_offline, reject_if_stale, require_quorum

# --- abandoned changes ------------------------------------------------------------------------------------------------
# A live client holds a lock while its dirty flag is set, so a flag without a lock was left by a dead client.


async def is_abandoned(afr: ReplicaSet, gfid: Gfid, kind: Kind = Kind.ENTRY) -> bool:
    """Return whether the object is dirty for this kind of change although no client is making one.

    This does not block on the lock.
    """
    call, loc = afr.copies.own_call(), Loc(gfid)
    with suppress(OSError):
        async with held(afr, sorted(afr.copies.up), call, _lock_for(kind, loc), afr.name, wait=False):
            copies = copies_of(afr.copies.keys, await look(afr, call, loc))
            return any(copy.record.dirty[kind] for copy in copies.values())
    return False


async def has_abandoned_change(afr: ReplicaSet, gfid: Gfid, copies: Collection[Copy]) -> bool:
    """Return whether `is_abandoned` holds for any kind of change for which these copies were dirty."""
    kinds = {kind for copy in copies for kind in contents_of(copy.iatt) if copy.record.dirty[kind]}
    return any([await is_abandoned(afr, gfid, kind) for kind in sorted(kinds)])


def _lock_for(kind: Kind, loc: Loc) -> Lock:
    if kind is Kind.ENTRY:
        return EntryLock(loc, None)
    return InodeLock.for_data(loc) if kind is Kind.DATA else InodeLock.for_metadata(loc)


def may_differ_on_absent_server(afr: ReplicaSet, directory: Gfid) -> bool:
    """Return whether the directory was dirty when last inspected, and a server now offline was not blamed for it."""
    if not afr.servers or len(afr.copies.up) == len(afr.children):
        return False
    state = afr.copies.inodes.known(directory)
    return state is not None and not state.in_doubt <= afr.copies.up


# --- assigning a missing gfid -----------------------------------------------------------------------------------------


async def assign_gfid(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None, voters: Collection[int], have_parent: Sequence[int]
) -> None:
    """Assign a gfid to an object that was created out of band.

    It gets the gfid that good replicas have at this name, or else the one that the caller requests. If there is
    neither, ENODATA is raised, as on a brick.

    The name is locked meanwhile on the children that have the parent. Otherwise two clients that find the object
    concurrently could assign two gfids.
    """
    own = Call(lk_owner=afr.copies.new_lock_owner())
    with afr.transactions.released((loc.parent,)):
        async with held(afr, have_parent, own, EntryLock.on(loc), afr.name, wait=True):
            outcomes = await look(afr, call, loc, asked)
            good = {child: outcomes[child] for child in voters if child in outcomes}
            known = {outcome.value.iatt.gfid for outcome in good.values() if outcome.value is not None}
            nameless = [child for child, outcome in outcomes.items() if outcome.errno == errno.ENODATA]
            saved = [child for child in nameless if child in good]
            if known and nameless and not saved:  # a stale replica may have missed only other names
                saved = sorted(await missed_nothing_at(afr, own, loc.parent, loc.name, nameless))
            if known and not saved:
                return  # the volume has since created another object there; a heal keeps both
            wanted = next(iter(known)) if len(known) == 1 else call.asked("gfid-req")
            if wanted is None:
                raise fail(errno.ENODATA, f"{afr.name}: {loc.name!r} has no gfid yet")
            blaming = copies_of(afr.copies.keys, good)
            for child in nameless:
                # If the child is blamed for the previous object, that old blame would make a heal overwrite the
                # out-of-band file. If it is resyncing, its disk may have come with old files.
                is_old = child in afr.copies.unfilled and len(known) == 1
                if is_old or any(copy.record.pending[child][Kind.DATA] for copy in blaming.values()):
                    await blame_contents(afr, own, Gfid(wanted), child, blaming)
            outcomes = await look(afr, call, loc, {**(asked or {}), "gfid-req": wanted})
            found = [outcome.value.iatt for outcome in outcomes.values() if outcome.value is not None]
            if not found and (unusable := [each for each in outcomes.values() if each.errno in UNUSABLE]):
                raise fail(unusable[0].errno, loc.name)
            if nameless and len(found) > 1 and all(iatt.is_file for iatt in found):
                afr.copies.saved_anew.add(found[0].gfid)  # a common name does not make them identical
    refusing = [child for child in saved if child in outcomes and outcomes[child].errno == errno.ENODATA]
    if refusing and found and found[0].is_file and call.pid >= 0:
        await _settle_backup(afr, loc, found[0], refusing[0])
    elif refusing and found and found[0].is_dir and call.pid >= 0:
        await _settle_successor(afr, loc, found[0], refusing[0])
    elif len(found) > 1 and found[0].is_file:
        await afr.healer.examine(found[0].gfid)


async def _settle_backup(afr: ReplicaSet, loc: Loc, file: Iatt, child: int) -> None:
    """Handle a child that has the old file under another name, as an editor's backup.

    A caller must neither read the old file in place of the new one, nor write to the backup. Raises EIO if the backup
    is large, since that takes a separate heal.
    """
    if file.size <= QUICK_BYTES_MAX:
        await afr.healer.settle(loc.parent, b"")
    if await _still_lacks_gfid(afr, loc, child):
        raise ReplicasDiffer(f"{afr.name}: a person has saved this file anew on one copy: run volgraph heal --verify")
    await afr.healer.examine(file.gfid)


async def _settle_successor(afr: ReplicaSet, loc: Loc, directory: Iatt, child: int) -> None:
    """Handle a child on which the directory was moved out of band and something else was put at its name.

    If the name still led to the directory, a caller would remove or overwrite the moved files. Raises EIO if this
    cannot be settled now.
    """
    await afr.healer.settle_location(loc.parent, directory.gfid)
    if await _still_lacks_gfid(afr, loc, child):
        raise ReplicasDiffer(
            f"{afr.name}: a person has replaced this directory on one copy: run volgraph heal --verify"
        )


async def _still_lacks_gfid(afr: ReplicaSet, loc: Loc, child: int) -> bool:
    outcomes = await look(afr, afr.copies.own_call(), loc)
    return child in outcomes and outcomes[child].errno == errno.ENODATA


# --- lookup -----------------------------------------------------------------------------------------------------------

T = TypeVar("T", Loc, Fd)


async def object_at(afr: ReplicaSet, call: Call, target: T) -> T:
    """Resolve a location that has only a name to a gfid.

    All children are then sent that gfid, so they act on the same object even if they have different objects at the
    name.
    """
    if isinstance(target, Fd) or target.gfid != NULL_GFID:
        return target
    return Loc((await lookup(afr, call.with_xdata(None), target)).iatt.gfid)


async def lookup(
    afr: ReplicaSet, call: Call, loc: Loc, settled: bool = False, may_wait: bool = True, way: PathHint = ()
) -> LookedUp:
    """Look an object up.

    If the replicas differ, these steps are taken in order:

    - If the parent was moved out of one brick out of band, a heal recreates it there.
    - An object without a gfid, which was created out of band, is assigned one.
    - If good replicas disagree about the name, another client may be changing it. They are asked again, under the entry
      lock if necessary.
    - If a client died while changing the name, a heal settles that change. This comes first if a server is offline,
      since that server may have the other half of the change.
    - If they still disagree, some votes may not count (see `deciding_votes`).
    - A heal settles the name if the object was moved out of band on one replica, if too few replicas have it, or if
      they have different objects there. If only the operator can decide, it records the split-brain.
    - If one copy of a file may have been edited out of band, a heal determines which and journals that.

    With `settled`, the heals are skipped because they have already been done. Internal calls never trigger them.

    `may_wait` is False if the caller holds the entry lock or is requesting it concurrently. No step can wait for that
    lock then, so ESTALE is raised if the replicas differ.

    `way` is the ancestor chain of the object. ESTALE is raised unless it leads there on every replica.
    """
    settled = settled or call.pid < 0 or not may_wait
    if loc.name.startswith(GLUSTERFS_OWN) and call.pid >= 0:
        raise fail(errno.EPERM, f"{afr.name}: this directory is the healer's own")
    voters = await good_copies(afr, call, loc.parent) if loc.name else frozenset(afr.copies.up)
    if not afr.copies.quorum.met(afr.copies.up):
        raise fail(errno.ENOTCONN, f"{afr.name}: too few children are up")
    if not settled and may_differ_on_absent_server(afr, loc.parent) and await is_abandoned(afr, loc.parent):
        await afr.healer.settle_in_doubt((loc.parent,), waits=False)
    generation, moment = afr.copies.generation, afr.copies.moment
    asked = call.xdata
    if asked and "gfid-req" in asked:
        asked = {key: value for key, value in asked.items() if key != "gfid-req"}
    if call.pid < 0 and loc.gfid == ROOT_GFID:
        asked = {**(asked or {}), afr.copies.keys.suspect: 1}
    outcomes = await look(afr, call, loc, asked, way)
    answer = fast_lookup(afr, loc, generation, moment, outcomes, voters)
    if answer is not None:
        return _merged(afr, answer, outcomes, voters) if asked else answer
    if (absence := fast_enoent(outcomes, voters)) is not None:
        raise absence
    if loc.named and not settled and not way and await was_moved_out_with_parent(afr, call, loc, outcomes):
        await afr.healer.settle_ancestors(loc.parent)
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes = await look(afr, call, loc, asked)
    told = await _ask_again(afr, call, loc, asked, Told(generation, moment, outcomes), voters, may_wait, bool(way))
    if told.differ_under_lock and not settled and (await inspect(afr, call, loc.parent)).may_change:
        await afr.healer.settle_in_doubt((loc.parent,))
        return await lookup(afr, call, loc, settled=True, way=way)
    return await _by_votes(afr, call, loc, asked, told, voters, settled, may_wait)


async def lookup_settled(afr: ReplicaSet, call: Call, loc: Loc) -> LookedUp:
    """Look an object up for a healer above, after healing any change of unknown outcome (see `SETTLE_KEY`).

    A lookup shows one replica. If the healer above relied on that one and this afr later chose another, the subtrees
    would differ without a pending counter. Raises EBUSY if the outcome cannot be settled now.
    """
    bits = call.asked(SETTLE_KEY)
    kinds = [kind for kind in Kind if call.pid < 0 and isinstance(bits, int) and bits >> kind & 1]
    await afr.transactions.close(loc.gfid)
    reply = await lookup(afr, call, loc)
    gfid = reply.iatt.gfid
    if not await _has_unknown_outcome(afr, gfid, kinds):
        return reply
    await afr.healer.heal_now(gfid)
    if await _has_unknown_outcome(afr, gfid, kinds):
        raise fail(errno.EBUSY, f"the replicas of {afr.name} must be healed first")
    return await lookup(afr, call, loc)


async def _has_unknown_outcome(afr: ReplicaSet, gfid: Gfid, kinds: Collection[Kind]) -> bool:
    if afr.copies.known_readable(gfid):  # the last lookup saw no dirty flag
        return False
    found = await inspect(afr, afr.copies.own_call(), gfid)
    return any(copy.record.dirty[kind] for copy in found.good.values() for kind in kinds)


async def _by_votes(
    afr: ReplicaSet,
    call: Call,
    loc: Loc,
    asked: Xdata | None,
    told: Told,
    voters: Collection[int],
    settled: bool,
    may_wait: bool,
) -> LookedUp:
    """Run the last three steps of `lookup`: decide which object has the name, and which copy supplies the reply."""
    outcomes = told.outcomes
    votes, moved, settled = await _count_votes(afr, call, loc, outcomes, voters, settled)
    copies = copies_of(afr.copies.keys, outcomes)
    found = {child: copies[child] for child in votes if child in copies}
    if not found:
        raise _absent(afr, votes)
    iatts = [copy.iatt for copy in found.values()]
    difference = conflict(iatts)
    if loc.named and call.pid >= 0 and any(outcome.errno in DAMAGED for outcome in outcomes.values()):
        record_lacking(afr, await inspect(afr, call, loc.parent), loc, outcomes, list(found))
    unsettled = difference or moved or not afr.copies.quorum.met(found)
    if loc.named and unsettled and not settled:
        if moved and iatts[0].is_dir:
            changed = await afr.healer.settle_location(loc.parent, iatts[0].gfid)
        else:
            changed = await afr.healer.settle(loc.parent, loc.name)
        if changed or moved:  # another heal may have settled it first
            return await lookup(afr, call, loc, settled=True)
    if difference:
        raise ReplicasDiffer(f"{afr.name}: {difference}")
    gfid = iatts[0].gfid
    if loc.named and loc.gfid not in (NULL_GFID, gfid):
        raise fail(errno.ESTALE, loc.name)
    same_object = {child: copy for child, copy in copies.items() if copy.iatt.gfid == gfid}
    if loc.named and len(same_object) < len(outcomes):
        outcomes = outcomes | await _at_other_names(afr, call, gfid, asked, outcomes.keys() - same_object.keys())
        copies = copies_of(afr.copies.keys, outcomes)
        same_object = {child: copy for child, copy in copies.items() if copy.iatt.gfid == gfid}
    await reject_if_stale(afr, gfid, outcomes, same_object)
    inspection = inspection_of(afr, gfid, told.generation, told.moment, same_object)
    afr.copies.inodes[gfid].learn(inspection)
    if loc.named and not settled and _may_be_edited(afr, gfid, inspection) and await afr.healer.examine(gfid):
        return await lookup(afr, call, loc, settled=True)  # the edit is journaled now
    if afr.strict_reads and may_wait and call.pid >= 0 and may_be_undone(afr, inspection):
        certain = await _quorum_reply(afr, call, outcomes, inspection, gfid)
        if certain is not None:
            return certain
    return _best_reply(afr, outcomes, inspection, frozenset(found), gfid)


def _may_be_edited(afr: ReplicaSet, gfid: Gfid, inspection: Inspection) -> bool:
    """Return whether a copy may have been replaced, edited, or restored with old blame, out of band."""
    if gfid in afr.copies.saved_anew or inspection.looks_edited(afr.choice.shared):
        return True
    return bool(later_than_accusers(inspection.copies))


async def _at_other_names(
    afr: ReplicaSet, call: Call, gfid: Gfid, asked: Xdata | None, lacking: Collection[int]
) -> dict[int, Outcome[LookedUp]]:
    """Return the replies of the `lacking` children that have the object under another name.

    A child that missed its rename may be the only one with its last write, and with the blame for that write.
    """
    outcomes = await look(afr, call, Loc(gfid), asked)
    return {child: each for child, each in outcomes.items() if child in lacking and each.ok}


@frozen
class Told:
    """The children's replies, with the `generation` and `moment` of `Copies` when they were asked."""

    generation: int
    moment: int
    outcomes: dict[int, Outcome[LookedUp]]
    differ_under_lock: bool = False
    """True if good replicas disagreed about the name even under the entry lock."""


async def _ask_again(
    afr: ReplicaSet,
    call: Call,
    loc: Loc,
    asked: Xdata | None,
    told: Told,
    voters: Collection[int],
    may_wait: bool,
    on_a_way: bool,
) -> Told:
    """Repeat the lookup after assigning a gfid to an object without one, and if the `voters` disagree."""
    generation, moment, outcomes = told.generation, told.moment, told.outcomes
    if on_a_way and any(outcome.errno == errno.ESTALE for outcome in outcomes.values()):
        raise fail(errno.ESTALE, loc.name)
    nameless = {child for child, outcome in outcomes.items() if outcome.errno == errno.ENODATA}
    if nameless and afr.suspects.children:  # the healer needs the missing gfid to spot out-of-band files there
        nameless -= afr.suspects.silent((await inspect(afr, call, loc.parent)).copies)
    if not may_wait and (nameless or (loc.named and disagree(outcomes))):
        raise fail(errno.ESTALE, loc.name)
    if nameless:
        have_parent = sorted(child for child, outcome in outcomes.items() if outcome.errno != errno.ESTALE)
        await assign_gfid(afr, call, loc, asked, voters, have_parent)
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes = await look(afr, call, loc, asked)
    differ = False
    if loc.named and disagree({child: outcomes[child] for child in voters if child in outcomes}):
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes, locked = await locked_lookup(afr, call, loc, asked, voters)
        differ = locked and disagree({child: outcomes[child] for child in voters if child in outcomes})
    require_quorum(afr, outcomes)
    return Told(generation, moment, outcomes, differ)


async def _count_votes(
    afr: ReplicaSet,
    call: Call,
    loc: Loc,
    outcomes: dict[int, Outcome[LookedUp]],
    voters: Collection[int],
    settled: bool,
) -> tuple[dict[int, Outcome[LookedUp]], bool, bool]:
    """Decide which replies count for the name.

    Return those replies, whether the object was moved out of band on one replica, and whether the name counts as
    `settled` (see `lookup`).
    """
    if not loc.named or not disagree(outcomes):
        return {child: outcomes[child] for child in voters if child in outcomes}, False, settled
    parent = await inspect(afr, call, loc.parent)
    settled = settled or parent.may_change  # the change is in progress, or its dirty flag brings the healer
    silent = afr.suspects.silent(parent.copies)
    heard = {child: outcome for child, outcome in outcomes.items() if child not in silent}
    votes = await deciding_votes(afr, call, loc, heard, parent)
    moved = not settled and await was_moved_out_of_band(afr, parent, loc, heard, votes)
    return votes, moved, settled


async def _quorum_reply(
    afr: ReplicaSet, call: Call, outcomes: dict[int, Outcome[LookedUp]], inspection: Inspection, gfid: Gfid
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
    child = afr.choice.of(known, gfid)
    return attrs.evolve(_answer(afr, outcomes, {child}, gfid), iatt=certain[child])


def _best_reply(
    afr: ReplicaSet,
    outcomes: dict[int, Outcome[LookedUp]],
    inspection: Inspection,
    found: frozenset[int],
    gfid: Gfid,
) -> LookedUp:
    """Return the reply of a good copy, preferably one that was `found` at the name.

    If no copy is good in every respect, one with good metadata is used. An afr above keeps its changelog in xattrs
    here, and a copy that missed metadata changes does not have all of it.
    """
    if inspection.stand_ins and not inspection.readable:
        reject_if_data_offline(
            afr, gfid, inspection.stand_ins
        )  # an empty or stale file would be taken for the right one
    good = inspection.readable or readable(inspection.copies, [Kind.METADATA]) & found
    reply = _answer(afr, outcomes, good & found or good or (found - inspection.stand_ins) or found, gfid)
    if not good:  # no copy has good metadata either, so the highest counters of any copy are the safe choice
        merged = highest(outcomes[child].reply.xdata for child in inspection.copies)
        reply.xdata = without_own(afr.copies.keys, {**(reply.xdata or {}), **merged})
    return _merged(afr, reply, outcomes, good)


def _merged(
    afr: ReplicaSet, reply: LookedUp, outcomes: Mapping[int, Outcome[LookedUp]], good: Collection[int]
) -> LookedUp:
    """Complete one replica's reply with what a mirror above must know of all of them.

    That is the highest dirty flag of the `good` replicas (see `txn.inode_write`), and drift only if all agree on it.
    """
    merged = highest(outcomes[child].reply.xdata for child in good)
    flags = {name: value for name, value in merged.items() if is_dirty_key(name) and not afr.copies.keys.owned(name)}
    if flags:
        reply.xdata = {**(reply.xdata or {}), **flags}
    reply.xdata = with_agreed_drift(reply.xdata, outcomes.values())
    return reply


def _absent(afr: ReplicaSet, votes: dict[int, Outcome[LookedUp]]) -> OSError:
    """Return the error for a name that no voter has.

    It is ENOENT only if a quorum has replied, since an unreachable child may have the name.
    """
    if any(outcome.errno == errno.ENOTCONN for outcome in votes.values()) and not afr.copies.quorum.met(
        {child for child, outcome in votes.items() if outcome.errno != errno.ENOTCONN}
    ):
        return fail(errno.ENOTCONN, f"{afr.name}: too few children answer")
    return combined_error(list(votes.values()))


def _answer(afr: ReplicaSet, outcomes: dict[int, Outcome[LookedUp]], good: Collection[int], gfid: Gfid) -> LookedUp:
    """Return the read replica's reply, without this afr's own keys."""
    reply = outcomes[afr.choice.of(good, gfid)].reply
    xdata = afr.suspects.shown(reply.xdata) if gfid == ROOT_GFID else reply.xdata
    return LookedUp(reply.iatt, reply.postparent, without_own(afr.copies.keys, xdata))


# --- path-checked lookup ----------------------------------------------------------------------------------------------
# A whole path is resolved with one call to each replica.


async def lookup_along(afr: ReplicaSet, call: Call, way: PathHint) -> LookedUp:
    """Look up a `HintedLoc`.

    In a component-by-component lookup, only the good copies of each directory decide its entries. So every online
    replica must be known to be good for every ancestor, and all must confirm the ancestor chain. Otherwise a replica
    that has missed a move would lead to the old location.
    """
    known_readable, up = afr.copies.known_readable, afr.copies.up
    for place in way:
        if afr.strict_reads or known_readable(place.parent) != up:
            return await lookup_with_hint(afr, call, way)
    return await lookup(afr, call, way[-1], way=way)
