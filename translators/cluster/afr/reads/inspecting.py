"""Asking the copies of an object which of them are good."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from typing import NoReturn

from volgraph.graph import ROOT_LOC, Call, Fd, Gfid, Loc, LookedUp, Outcome, Translator, Xdata, fail, wind
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.ways import Way
from volgraph.translators.storage.heal_index import COUNT_KEY, COUNT_VALUE

from ..changelog import Keys, Record
from ..copies import Inspection
from ..replica_set import ReplicaSet
from ..verdict import Copy, combined_error, conflict, stand_ins
from .damaged_copies import refuse_older
from .removed_files import left_with_a_name

ABSENT = (errno.ENOENT, errno.ESTALE)
"""The errors of a child that has no such object."""
INSPECTIONS_MAX = 8
"""How often the copies are asked again because something changed meanwhile."""


async def look(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None = None, way: Way = ()
) -> dict[int, Outcome[LookedUp]]:
    """Look an object up on every child that is up, and ask for its changelog. The outcomes are by the index of the
    child. With a `way` to the object, ESTALE also means that the way does not lead there on this child."""
    counters, children = afr.copies.keys.asked, afr.copies.children_up()
    asking = call.with_xdata({**asked, **counters} if asked else counters)
    if way:
        answers = wind(children, Translator.lookup_along, asking, way)
    else:
        answers = wind(children, Translator.lookup, asking, loc)
    if afr.laggard_timeout:
        good = afr.copies.known_readable(loc.gfid) or frozenset(afr.copies.up)
        outcomes = await afr.laggards.gather(answers, good)
    else:
        outcomes = await answers.all()
    return {afr.copies.index[outcome.child]: outcome for outcome in outcomes}


def copies_of(keys: Keys, outcomes: dict[int, Outcome[LookedUp]]) -> dict[int, Copy]:
    """The copies that the children have found, with their changelogs."""
    return {
        child: Copy(outcome.value.iatt, Record.read(keys, outcome.value.xdata))
        for child, outcome in outcomes.items()
        if outcome.value is not None
    }


async def nothing_is_marked(afr: ReplicaSet) -> bool:
    """Does no copy that is up blame another one for any object? False also if one cannot tell, such as a volume that is
    spread over several bricks."""
    asking = afr.copies.own_call().with_xdata({COUNT_KEY: COUNT_VALUE})
    outcomes = await afr.laggards.fan_out(Translator.lookup, asking, ROOT_LOC)
    return all(outcome.value is not None and (outcome.value.xdata or {}).get(COUNT_KEY) == 0 for outcome in outcomes)


async def look_for_moves(afr: ReplicaSet, call: Call, gfid: Gfid) -> dict[int, Outcome[LookedUp]]:
    """Look an object up by its gfid alone, and ask for what is on record of its moves."""
    return await look(afr, call, Loc(gfid), afr.copies.keys.asked_moves)


def moved_copies(keys: Keys, outcomes: dict[int, Outcome[LookedUp]]) -> dict[int, Copy]:
    """The copies that the children have found, with what is on record of the object's moves."""
    return {
        child: Copy(outcome.value.iatt, Record.of_moves(keys, outcome.value.xdata))
        for child, outcome in outcomes.items()
        if outcome.value is not None
    }


def placing_copies(keys: Keys, outcomes: dict[int, Outcome[LookedUp]]) -> dict[int, Copy]:
    """Those of them that say where the object is. Of a file these are the ones that hold its bytes: elsewhere nobody
    could read it. The others count only while one is away that may have the bytes."""
    found, without_bytes = moved_copies(keys, outcomes), stand_ins(copies_of(keys, outcomes))
    holding = {child: copy for child, copy in found.items() if child not in without_bytes}
    everyone_told = sum(each.ok or each.errno in ABSENT for each in outcomes.values()) == len(keys.pending)
    return holding if holding or everyone_told else found


async def readable_copies(afr: ReplicaSet, call: Call, gfid: Gfid, fresh: bool = False) -> frozenset[int]:
    """The children that an object may be read from. They are asked again if a child came or went since the last time,
    or if the caller wants a `fresh` answer.

    ENOTCONN: too few children are up. EIO: there are copies, and none of them is known to be good. Other errors are
    those of the children.
    """
    if not afr.copies.quorum.met(afr.copies.up):
        raise fail(errno.ENOTCONN, f"{afr.name}: too few children are up")
    state = afr.copies.inodes.known(gfid)
    if state is not None and state.generation == afr.copies.generation and not fresh:
        found = state.readable
    else:
        found = (await inspect(afr, call, gfid)).readable
    return found or none_is_good(afr, gfid)


def only_a_part(afr: ReplicaSet, gfid: Gfid, incomplete: Collection[int]) -> OSError:
    """The error for a file that is whole on no copy in reach. It names the disk that a person has to bring back."""
    copies = afr.copies
    away = [name for copy, name in enumerate(copies.names) if copy not in copies.up and copy not in incomplete]
    here = " and ".join(map(copies.name_of, sorted(incomplete)))
    where = f"is on {here}" + (f"; {' or '.join(away)} has it whole: bring that back" if away else "")
    return CopiesDiffer(f"{afr.name}: only a part of {gfid.text} {where}", f"only a part of it {where}")


def refuse_without_bytes(afr: ReplicaSet, gfid: Gfid, stand_ins: Collection[int]) -> None:
    """Raise ENOTCONN if a copy is away that may have all bytes of a file. The others hold none, or old ones."""
    copies = afr.copies
    away = [name for copy, name in enumerate(copies.names) if copy not in copies.up and copy not in stand_ins]
    if away:
        where = " or ".join(away)
        raise fail(errno.ENOTCONN, f"{afr.name}: only {where} has the bytes of {gfid.text}: bring that back")


def none_is_good(afr: ReplicaSet, gfid: Gfid) -> NoReturn:
    """Raise the error of an object that has no good copy."""
    state = afr.copies.inodes.known(gfid)
    if state is not None and state.incomplete:
        raise only_a_part(afr, gfid, state.incomplete)
    if state is not None and state.stand_ins:
        refuse_without_bytes(afr, gfid, state.stand_ins)
    raise CopiesDiffer(f"{afr.name}: no copy of {gfid.text} is known to be good")


async def inspect(afr: ReplicaSet, call: Call, gfid: Gfid) -> Inspection:
    """Ask every child which copies it blames. Ask again if something changed meanwhile: the answers may not show how
    the change ended."""
    for _ in range(INSPECTIONS_MAX):
        generation, moment = afr.copies.generation, afr.copies.moment
        outcomes = await look(afr, call, Loc(gfid))
        if not afr.copies.quorum.met({child for child, outcome in outcomes.items() if outcome.errno != errno.ENOTCONN}):
            raise fail(errno.ENOTCONN, f"{afr.name}: too few children answer")
        require_quorum(afr, outcomes)
        copies = copies_of(afr.copies.keys, outcomes)
        if not copies:
            error = combined_error(list(outcomes.values()))
            raise fail(errno.ESTALE, gfid) if error.errno == errno.ENOENT else error
        if len(copies) < len(outcomes):
            await refuse_older(afr, gfid, outcomes, copies)
        inspection = inspection_of(afr, gfid, generation, moment, copies)
        if afr.copies.inodes[gfid].learn(inspection):
            break
    return inspection


def inspection_of(afr: ReplicaSet, gfid: Gfid, generation: int, moment: int, copies: Mapping[int, Copy]) -> Inspection:
    """Judge the copies. `generation` and `moment` are those of `Copies` when the children were asked."""
    alike = not conflict([copy.iatt for copy in copies.values()])
    good = afr.suspects.readable(copies) if alike else frozenset[int]()
    good = afr.laggards.readable(gfid, good)
    for copy in copies.values():
        if any(copy.record.unverified):
            afr.copies.unverified[gfid] = copy.iatt.size
    return Inspection(generation, moment, copies, good, afr.transactions.own_marks(gfid, moment))


def require_quorum(afr: ReplicaSet, outcomes: dict[int, Outcome[LookedUp]]) -> None:
    """Raise an error unless a quorum has told what it has. A child whose disk is sick may be the only one that blames
    another copy."""
    answers = (*ABSENT, errno.ENODATA)  # the last one: an object without a gfid
    if not afr.copies.quorum.met(
        {child for child, outcome in outcomes.items() if outcome.ok or outcome.errno in answers}
    ):
        raise combined_error([outcome for outcome in outcomes.values() if outcome.errno not in ABSENT])


async def readable_for(afr: ReplicaSet, call: Call, target: Loc | Fd, fresh: bool = False) -> frozenset[int]:
    """The children that an object may be read from, also for a file that was unlinked while it was open.

    The children cannot find such a file by its gfid. So what this client last knew of its copies counts, without those
    that have missed a change since. The open fd keeps this knowledge from being forgotten.

    ENOTCONN: the good copies are down. EIO: no copy is known to be good.
    """
    gone: OSError | None = None
    try:
        if not await left_with_a_name(afr, target):
            return await readable_copies(afr, call, target.gfid, fresh)
    except OSError as error:
        if isinstance(target, Loc) or error.errno not in ABSENT:
            raise
        gone = error
    state = afr.copies.inodes.known(target.gfid)
    if state is None:
        raise gone or fail(errno.ESTALE, target.gfid)
    if not state.readable:
        none_is_good(afr, target.gfid)
    if not state.readable & afr.copies.up:
        raise fail(errno.ENOTCONN, f"{afr.name}: no good copy of {target.gfid.text} is up")
    return state.readable & afr.copies.up
