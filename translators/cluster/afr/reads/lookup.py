"""Finding an object by its name: the good copies of the directory decide what stands there."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from typing import TypeVar

import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Fd, Gfid, Loc, LookedUp, Outcome, Xdata, fail
from volgraph.graph.errors import DAMAGED, CopiesDiffer
from volgraph.graph.keys import SETTLE_KEY
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.ways import Way

from ..changelog import Kind, highest, is_dirty_key
from ..copies import Inspection
from ..own_keys import without_own
from ..replica_set import ReplicaSet
from ..verdict import combined_error, conflict, later_than_accusers, readable, with_agreed_drift
from .abandoned import is_abandoned, may_differ_on_absent_server
from .damaged_copies import refuse_older
from .inspecting import copies_of, inspect, inspection_of, look, refuse_without_bytes, require_quorum
from .left_folders import has_left_with_its_folder
from .listing import GLUSTERFS_OWN
from .reading import good_copies
from .strict import certain_attributes, may_be_undone
from .sure_look import disagree, look_surely
from .usual_answer import usual_absence, usual_answer
from .votes import record_lacking, votes_that_count, was_moved_by_hand
from .without_gfid import give_gfid

T = TypeVar("T", Loc, Fd)


async def object_at(afr: ReplicaSet, call: Call, target: T) -> T:
    """The object at a place that is given by its name alone. All children then get its gfid, so each acts on the same
    object, even if they have different objects at this name."""
    if isinstance(target, Fd) or target.gfid != NULL_GFID:
        return target
    return Loc((await lookup(afr, call.with_xdata(None), target)).iatt.gfid)


async def lookup(
    afr: ReplicaSet, call: Call, loc: Loc, settled: bool = False, may_wait: bool = True, way: Way = ()
) -> LookedUp:
    """Find an object. If the copies differ, these steps follow one another:

    - If a person has moved the directory out of one disk, a heal makes it there again.
    - An object without a gfid was put there by a person. It gets one.
    - If good copies disagree about the name, another client may be changing it at this moment. They are asked again,
      under the lock of the name if need be.
    - If a client has died in a change of the name, a heal settles that change. That comes first if a server is away:
      it may have the other half.
    - If they still disagree, some votes may not count (see `votes`).
    - A heal settles the name if a person has moved the object on one copy, if too few copies have it, or if the copies
      have different objects there. If only a person can decide, it puts the conflict on record.
    - If a person may have changed one copy of a file, a heal finds out which, and puts it on record.

    `settled`: the heals are left out, because they were done already. For calls of the system itself (pid
    below zero) they are never done.

    `may_wait`: False if the caller holds the lock of the name, or asks for it at the same time. Then no step can wait
    for this lock: if the copies differ, the error is ESTALE.

    `way`: how a path leads to the object. If it does not lead there on each copy, the error is ESTALE.
    """
    settled = settled or call.pid < 0 or not may_wait
    if loc.name.startswith(GLUSTERFS_OWN) and call.pid >= 0:
        raise fail(errno.EPERM, f"{afr.name}: this directory is the healer's own")
    voters = await good_copies(afr, call, loc.parent) if loc.name else frozenset(afr.copies.up)
    if not afr.copies.quorum.met(afr.copies.up):
        raise fail(errno.ENOTCONN, f"{afr.name}: too few children are up")
    if not settled and may_differ_on_absent_server(afr, loc.parent) and await is_abandoned(afr, loc.parent):
        await afr.healer.settle_half_made((loc.parent,), waits=False)
    generation, moment = afr.copies.generation, afr.copies.moment
    asked = call.xdata
    if asked and "gfid-req" in asked:
        asked = {key: value for key, value in asked.items() if key != "gfid-req"}
    if call.pid < 0 and loc.gfid == ROOT_GFID:
        asked = {**(asked or {}), afr.copies.keys.suspect: 1}
    outcomes = await look(afr, call, loc, asked, way)
    answer = usual_answer(afr, loc, generation, moment, outcomes, voters)
    if answer is not None:
        return _merged(afr, answer, outcomes, voters) if asked else answer
    if (absence := usual_absence(outcomes, voters)) is not None:
        raise absence
    if loc.named and not settled and not way and await has_left_with_its_folder(afr, call, loc, outcomes):
        await afr.healer.settle_way(loc.parent)
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes = await look(afr, call, loc, asked)
    told = await _ask_again(afr, call, loc, asked, Told(generation, moment, outcomes), voters, may_wait, bool(way))
    if told.differ_for_sure and not settled and (await inspect(afr, call, loc.parent)).may_change:
        await afr.healer.settle_half_made((loc.parent,))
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
    """The last three steps of `lookup`: which object stands there, and which copy of it answers."""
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
            changed = await afr.healer.settle_place(loc.parent, iatts[0].gfid)
        else:
            changed = await afr.healer.settle(loc.parent, loc.name)
        if changed or moved:  # another heal may have settled it first
            return await lookup(afr, call, loc, settled=True)
    if difference:
        raise CopiesDiffer(f"{afr.name}: {difference}")
    gfid = iatts[0].gfid
    if loc.named and loc.gfid not in (NULL_GFID, gfid):
        raise fail(errno.ESTALE, loc.name)
    same_object = {child: copy for child, copy in copies.items() if copy.iatt.gfid == gfid}
    if loc.named and len(same_object) < len(outcomes):
        outcomes = outcomes | await _at_other_names(afr, call, gfid, asked, outcomes.keys() - same_object.keys())
        copies = copies_of(afr.copies.keys, outcomes)
        same_object = {child: copy for child, copy in copies.items() if copy.iatt.gfid == gfid}
    await refuse_older(afr, gfid, outcomes, same_object)
    inspection = inspection_of(afr, gfid, told.generation, told.moment, same_object)
    afr.copies.inodes[gfid].learn(inspection)
    if loc.named and not settled and _may_be_changed_by_hand(afr, gfid, inspection) and await afr.healer.examine(gfid):
        return await lookup(afr, call, loc, settled=True)  # the edited copy is on record now
    if afr.strict_reads and may_wait and call.pid >= 0 and may_be_undone(afr, inspection):
        certain = await _certain_answer(afr, call, outcomes, inspection, gfid)
        if certain is not None:
            return certain
    return _best_answer(afr, outcomes, inspection, frozenset(found), gfid)


def _may_be_changed_by_hand(afr: ReplicaSet, gfid: Gfid, inspection: Inspection) -> bool:
    """A person may have saved one copy anew, edited one, or restored one that blames a later one."""
    if gfid in afr.copies.saved_anew or inspection.looks_edited(afr.choice.shared):
        return True
    return bool(later_than_accusers(inspection.copies))


async def _at_other_names(
    afr: ReplicaSet, call: Call, gfid: Gfid, asked: Xdata | None, lacking: Collection[int]
) -> dict[int, Outcome[LookedUp]]:
    """The answers of those `lacking` children that have the object elsewhere. One that has missed its rename may be the
    only one with its last write, and with the blame for that."""
    outcomes = await look(afr, call, Loc(gfid), asked)
    return {child: each for child, each in outcomes.items() if child in lacking and each.ok}


@frozen
class Told:
    """What the children have answered. `generation` and `moment` are those of `Copies` when they were asked."""

    generation: int
    moment: int
    outcomes: dict[int, Outcome[LookedUp]]
    differ_for_sure: bool = False
    """Good copies disagree about the name, though it was locked."""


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
    """Ask all children once more for the object, if they have `told` of one without a gfid, after it has got one; and
    if the `voters` disagree about the name."""
    generation, moment, outcomes = told.generation, told.moment, told.outcomes
    if on_a_way and any(outcome.errno == errno.ESTALE for outcome in outcomes.values()):
        raise fail(errno.ESTALE, loc.name)
    nameless = {child for child, outcome in outcomes.items() if outcome.errno == errno.ENODATA}
    if nameless and afr.suspects.children:  # by the lack of a gfid the healer sees there what a person has put in
        nameless -= afr.suspects.silent((await inspect(afr, call, loc.parent)).copies)
    if not may_wait and (nameless or (loc.named and disagree(outcomes))):
        raise fail(errno.ESTALE, loc.name)
    if nameless:
        have_parent = sorted(child for child, outcome in outcomes.items() if outcome.errno != errno.ESTALE)
        await give_gfid(afr, call, loc, asked, voters, have_parent)
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes = await look(afr, call, loc, asked)
    differ = False
    if loc.named and disagree({child: outcomes[child] for child in voters if child in outcomes}):
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes, locked = await look_surely(afr, call, loc, asked, voters)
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
    """The answers that decide what stands at the name; whether a person has moved the object on one copy; and whether
    the name counts as `settled` (see `lookup`)."""
    if not loc.named or not disagree(outcomes):
        return {child: outcomes[child] for child in voters if child in outcomes}, False, settled
    parent = await inspect(afr, call, loc.parent)
    settled = settled or parent.may_change  # the change goes on, or the healer comes for its marks
    silent = afr.suspects.silent(parent.copies)
    heard = {child: outcome for child, outcome in outcomes.items() if child not in silent}
    votes = await votes_that_count(afr, call, loc, heard, parent)
    moved = not settled and await was_moved_by_hand(afr, parent, loc, heard, votes)
    return votes, moved, settled


async def _certain_answer(
    afr: ReplicaSet, call: Call, outcomes: dict[int, Outcome[LookedUp]], inspection: Inspection, gfid: Gfid
) -> LookedUp | None:
    """The reply with attributes that a quorum agrees on. None if there are none: a person has to decide about the
    object, and must find it all the same. ENOTCONN: too few children are up."""
    try:
        certain = await certain_attributes(afr, call, gfid)
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            raise
        return None
    known = certain.keys() & inspection.copies.keys()
    if not known:
        return None
    child = afr.choice.of(known, gfid)
    return attrs.evolve(_answer(afr, outcomes, {child}, gfid), iatt=certain[child])


def _best_answer(
    afr: ReplicaSet,
    outcomes: dict[int, Outcome[LookedUp]],
    inspection: Inspection,
    found: frozenset[int],
    gfid: Gfid,
) -> LookedUp:
    """The reply of a good copy, if possible of one that was `found` at the name.

    If no copy is good in everything, one with good attributes answers. An afr above keeps its changelog in xattrs here,
    and a copy that missed changes of attributes does not have all of it.
    """
    if inspection.stand_ins and not inspection.readable:
        refuse_without_bytes(
            afr, gfid, inspection.stand_ins
        )  # an empty or an old file would be taken for the right one
    good = inspection.readable or readable(inspection.copies, [Kind.METADATA]) & found
    reply = _answer(afr, outcomes, good & found or good or (found - inspection.stand_ins) or found, gfid)
    if not good:  # no copy has good attributes either: then the highest count of any copy is the safe one
        merged = highest(outcomes[child].reply.xdata for child in inspection.copies)
        reply.xdata = without_own(afr.copies.keys, {**(reply.xdata or {}), **merged})
    return _merged(afr, reply, outcomes, good)


def _merged(
    afr: ReplicaSet, reply: LookedUp, outcomes: Mapping[int, Outcome[LookedUp]], good: Collection[int]
) -> LookedUp:
    """Complete one replica's reply with what a mirror above must know of all of them.

    That is the highest dirty flag of the `good` replicas (see `changes.counters`), and drift only if all agree on it.
    """
    merged = highest(outcomes[child].reply.xdata for child in good)
    flags = {name: value for name, value in merged.items() if is_dirty_key(name) and not afr.copies.keys.owned(name)}
    if flags:
        reply.xdata = {**(reply.xdata or {}), **flags}
    reply.xdata = with_agreed_drift(reply.xdata, outcomes.values())
    return reply


def _absent(afr: ReplicaSet, votes: dict[int, Outcome[LookedUp]]) -> OSError:
    """The error for a name that no vote has found. ENOENT only if enough children have said so: a child that is gone
    may have the name."""
    if any(outcome.errno == errno.ENOTCONN for outcome in votes.values()) and not afr.copies.quorum.met(
        {child for child, outcome in votes.items() if outcome.errno != errno.ENOTCONN}
    ):
        return fail(errno.ENOTCONN, f"{afr.name}: too few children answer")
    return combined_error(list(votes.values()))


def _answer(afr: ReplicaSet, outcomes: dict[int, Outcome[LookedUp]], good: Collection[int], gfid: Gfid) -> LookedUp:
    """The reply of the copy that is read, without the keys that concern only this afr."""
    reply = outcomes[afr.choice.of(good, gfid)].reply
    xdata = afr.suspects.shown(reply.xdata) if gfid == ROOT_GFID else reply.xdata
    return LookedUp(reply.iatt, reply.postparent, without_own(afr.copies.keys, xdata))
