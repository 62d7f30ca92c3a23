"""Which copies decide what stands at a name, if they disagree."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence

from volgraph.graph import Call, Gfid, Iatt, Loc, LookedUp, Outcome, fail
from volgraph.graph.missed import LACKED, UNKNOWN

from ..changelog import Kind, Record
from ..copies import QUICK_BYTES_MAX, Inspection
from ..on_record import is_what_it_missed, missed_at, missed_by_copies, missed_nothing_at
from ..replica_set import ReplicaSet
from ..verdict import Copy, conflict, standing, taking_part
from .competing import competing, lives_on
from .inspecting import look_for_moves, none_is_good, placing_copies
from .interrupted import interrupted, seems_replaced
from .listing import list_directory
from .missing_names import LACKING, owe_names
from .sure_look import disagree, look_surely


async def votes_that_count(
    afr: ReplicaSet, call: Call, loc: Loc, outcomes: dict[int, Outcome[LookedUp]], parent: Inspection
) -> dict[int, Outcome[LookedUp]]:
    """The votes that count. There are these cases, by the rules that also hold for healing (see `judging_names`):

    - The good copies disagree, and a change of the directory is under way or its outcome is unknown. Then it is decided
      for each object that was found whether it stands here or elsewhere.
    - No good copy has the name, or even the good copies lack names. Then all copies that have an object there count,
      except those from which the volume has removed it.
    - A blamed copy has an object that no good copy has. It counts, too, if it is blamed for other names only.
    - Else only the good copies of the directory count.

    A `competing` version counts, too.

    If copies lack the name, no change is under way, and no copy blames them for it, then a person has changed one copy.
    This is put on record for the next heal.
    """
    voters = parent.readable or none_is_good(afr, loc.parent)
    for child in sorted(interrupted(afr, parent.copies, voters) & outcomes.keys()):
        if await _is_left_over(afr, loc, child, outcomes, voters):
            outcomes = {other: each for other, each in outcomes.items() if other != child}
    votes = {child: outcomes[child] for child in voters if child in outcomes}
    if parent.split:
        votes = await _without_outdated(afr, loc, votes) or votes
    found = {child: outcome.value.iatt for child, outcome in votes.items() if outcome.value is not None}
    if parent.changing and found and disagree(votes) and not (parent.split and await _on_record_apart(afr, loc, found)):
        return await _votes_after_unknown_outcome(afr, call, loc, votes, found, parent)
    if not found or parent.split:
        votes = await _votes_on_record(afr, loc, outcomes) or votes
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
    """Will a heal take from this name what an `interrupted` copy has there, if no good copy has it there, too?"""
    if not outcomes[child].ok:
        return False
    iatt, call = outcomes[child].reply.iatt, afr.copies.own_call()
    if await lives_on(afr, iatt.gfid, good):
        return True
    missed = await missed_by_copies(afr, call, loc.parent)
    if seems_replaced(iatt, missed.get(loc.name, {}).get(child)):
        return True
    for stood in [each for parts in missed.values() if child in parts for each in parts[child].each]:
        if stood.gfid == iatt.gfid and await is_what_it_missed(afr, child, iatt, stood):
            return True
    return False


async def was_moved_by_hand(
    afr: ReplicaSet,
    parent: Inspection,
    loc: Loc,
    outcomes: dict[int, Outcome[LookedUp]],
    votes: dict[int, Outcome[LookedUp]],
) -> bool:
    """True if a person has renamed the object on one copy: the copy lacks this name, has the object at another one, and
    is not blamed for missing a move.

    These are two files by now, and a write to one must not change the other. A file that is too long to be copied while
    a caller waits is not written any more until a heal has copied it.
    """
    iatts = {outcome.value.iatt.gfid: outcome.value.iatt for outcome in votes.values() if outcome.value is not None}
    absent = {child for child, outcome in outcomes.items() if outcome.errno == errno.ENOENT}
    absent -= interrupted(afr, parent.copies, parent.readable)
    if len(iatts) != 1 or not absent:
        return False
    [(gfid, iatt)] = iatts.items()
    if not iatt.is_dir and not await lives_on(afr, gfid, absent):
        return False
    in_same_directory = iatt.is_dir and not absent.isdisjoint(afr.copies.unfilled)
    if any(copy.record.pending[child][Kind.ENTRY] for copy in parent.copies.values() for child in absent):
        if await _was_only_missed(afr, parent, loc, gfid, absent):
            return False
        missed = await missed_by_copies(afr, afr.copies.own_call(), loc.parent)
        absent -= {child for parts in missed.values() for child, stood in parts.items() if stood.gfid == gfid}
        absent -= {child for child, stood in missed.get(loc.name, {}).items() if stood == UNKNOWN}
        told = {child for child, stood in missed.get(loc.name, {}).items() if stood != LACKED}
        # A copy that is blamed for this name may have missed a move from another directory. So the object's old name
        # there proves nothing.
        in_same_directory = in_same_directory or bool(absent & told)
    if not absent:
        return False
    is_beside = (iatt.is_dir or in_same_directory) and await _stands_beside(afr, gfid, loc, absent)
    if not is_beside and (in_same_directory or not await lives_on(afr, gfid, absent)):
        return False
    if iatt.size > QUICK_BYTES_MAX and iatt.is_file and iatt.nlink == 1:
        outcomes, _ = await look_surely(afr, afr.copies.own_call(), loc, None, outcomes)
        if disagree(outcomes):  # else a client has moved it
            afr.copies.parted.add(gfid)
        return False
    return True


async def _was_only_missed(afr: ReplicaSet, parent: Inspection, loc: Loc, gfid: Gfid, absent: Collection[int]) -> bool:
    """The usual reason why copies lack a name: the volume has put the object there while they were away. They have it
    at no other name here, but for those that the volume has taken from it.

    This reads only the record of these names. Thousands may have been missed, and each one comes here."""
    call = afr.copies.own_call()
    missed = await missed_at(afr, call, loc.parent, loc.name)
    if any(missed.get(child, LACKED) == LACKED or child not in parent.copies for child in absent):
        return False
    try:
        for child in sorted(absent):
            for name in await afr.names_beside.of(gfid, child, parent.copies[child].iatt):
                if (await missed_at(afr, call, loc.parent, name)).get(child, LACKED).gfid != gfid:
                    return False
    except OSError:
        return False
    return True


async def _stands_beside(afr: ReplicaSet, gfid: Gfid, loc: Loc, children: Collection[int]) -> bool:
    """True if one of these children has the object at another name of the same directory. The directory is listed for
    this, because not every brick finds a renamed directory by its gfid before its new name is looked up."""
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
    """Some copies lack a name that others have, or find it damaged, and no copy blames them for it. Put that on record,
    for the next heal. A copy that came back while this was looked up has not told yet whom it blames."""
    for holder in [holder for holder in holders if holder in parent.copies][:1]:
        pending = parent.copies[holder].record.pending
        if not parent.changing and any(
            outcome.errno in LACKING and not pending[child][Kind.ENTRY] for child, outcome in outcomes.items()
        ):
            afr.tasks.start(owe_names(afr, loc.parent, {holder: loc.name}))


async def _votes_after_unknown_outcome(
    afr: ReplicaSet,
    call: Call,
    loc: Loc,
    votes: dict[int, Outcome[LookedUp]],
    found: Mapping[int, Iatt],
    parent: Inspection,
) -> dict[int, Outcome[LookedUp]]:
    """The votes for the object that stands at the name, judged by what is on record of the moves of each object. ENOENT
    if that is none. If the copies of the directory blame each other, the name may be in conflict."""
    copies = {
        gfid: placing_copies(afr.copies.keys, await look_for_moves(afr, call, gfid))
        for gfid in {iatt.gfid for iatt in found.values()}
    }
    if parent.split and _made_apart(found, copies):
        return {child: votes[child] for child in found}
    gfid, by = standing(found, copies, votes.keys(), afr.copies.quorum.majority, taking_part(parent.copies))
    if gfid is None:
        raise fail(errno.ENOENT, loc.name)
    return {child: votes[child] for child in by}


async def _on_record_apart(afr: ReplicaSet, loc: Loc, found: Mapping[int, Iatt]) -> bool:
    """Does the record say that each copy got its object here while the others were away? Then the outcome is known,
    whatever other change has left its marks on the directory."""
    if afr.copies.quorum.overlaps or not conflict(list(found.values())):
        return False
    missed = await missed_at(afr, afr.copies.own_call(), loc.parent, loc.name)
    all_missed = all(missed.get(child, LACKED) != LACKED for child in found)
    return all_missed or bool(await competing(afr, loc.parent, loc.name, found))


def _made_apart(found: Mapping[int, Iatt], copies: Mapping[Gfid, Mapping[int, Copy]]) -> bool:
    """True if each copy has an object of its own here, which the others have nowhere. Two clients have made them while
    they did not see each other, whatever else was going on: a person has to decide."""
    return len(copies) > 1 and all(
        child in found and found[child].gfid == gfid for gfid, here in copies.items() for child in here
    )


async def _votes_on_record(
    afr: ReplicaSet, loc: Loc, outcomes: dict[int, Outcome[LookedUp]]
) -> dict[int, Outcome[LookedUp]]:
    """The votes of the copies that have an object there, without those from which the volume has removed it."""
    return {child: outcome for child, outcome in (await _without_outdated(afr, loc, outcomes)).items() if outcome.ok}


async def _without_outdated(
    afr: ReplicaSet, loc: Loc, outcomes: dict[int, Outcome[LookedUp]]
) -> dict[int, Outcome[LookedUp]]:
    """All answers but those of copies which have missed a change of this name, and have nothing new there."""
    missed = await missed_at(afr, afr.copies.own_call(), loc.parent, loc.name)
    there = {child: outcome.value.iatt for child, outcome in outcomes.items() if outcome.value is not None}
    lacking = {child for child, stood in missed.items() if stood != LACKED} - there.keys()
    left = dict(outcomes)
    for child, iatt in list(there.items()):
        if child not in missed:
            continue
        others = outcomes.keys() - there.keys()
        if missed[child].gfid != iatt.gfid:  # it may have been moved here while these were away
            others -= lacking
        is_moved = missed[child] != LACKED and await lives_on(afr, iatt.gfid, others)
        may_be_old = not _was_written_alone(afr, child, outcomes)
        if is_moved or (may_be_old and await is_what_it_missed(afr, child, iatt, missed[child])):
            del there[child], left[child]
    return {child: outcome for child, outcome in left.items() if child not in lacking} or left


def _was_written_alone(afr: ReplicaSet, child: int, outcomes: Mapping[int, Outcome[LookedUp]]) -> bool:
    """Has the file on this copy taken a write that all others missed? Then a heal does not remove it, though its size
    and time may be those on record."""
    reply, others = outcomes[child].reply, outcomes.keys() - {child}
    if afr.copies.quorum.overlaps or not others or not reply.iatt.is_file:
        return False
    record = Record.read(afr.copies.keys, reply.xdata)
    return all(record.pending[other][Kind.DATA] for other in others)
