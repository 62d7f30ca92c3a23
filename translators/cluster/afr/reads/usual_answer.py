"""The answer to a lookup where nothing is unusual. That is nearly always so, and then there is nothing to judge."""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping

from volgraph.graph import NULL_GFID, ROOT_GFID, Iatt, Loc, LookedUp, Outcome, Xdata

from ..changelog import ZEROS, Keys
from ..copies import SAME_TIME_NS
from ..own_keys import without_own
from ..replica_set import ReplicaSet
from .glancing import alike

NO_MARK = frozenset((None, ZEROS))
"""What stands under the key of a mark that was never made, or that was taken back."""


def usual_answer(
    afr: ReplicaSet,
    loc: Loc,
    generation: int,
    moment: int,
    outcomes: Mapping[int, Outcome[LookedUp]],
    voters: Collection[int],
) -> LookedUp | None:
    """The answer, if every copy that is up has the object, all are alike, and none bears a mark. None: the copies have
    to be judged (see `lookup`). `generation` and `moment` are those of `Copies` when the children were asked."""
    copies = afr.copies
    up = copies.up
    if voters != up or outcomes.keys() != up or generation != copies.generation:
        return None
    if afr.strict_reads or afr.suspects.children or copies.keys.arbiters:
        return None
    first: Iatt | None = None
    for outcome in outcomes.values():
        reply = outcome.value
        if reply is None or (reply.xdata and _marked(copies.keys, reply.xdata)):
            return None
        if first is None:
            first = reply.iatt
        elif not alike(first, reply.iatt):
            return None
        elif afr.choice.shared and first.is_file and abs(first.mtime_ns - reply.iatt.mtime_ns) > SAME_TIME_NS:
            return None  # see `looks_edited`
    assert first is not None
    gfid, good = first.gfid, frozenset(voters)
    if (loc.name and loc.gfid not in (NULL_GFID, gfid)) or gfid in copies.saved_anew:
        return None
    if afr.transactions.own_marks(gfid, moment) or afr.laggards.readable(gfid, good) != good:
        return None
    copies.inodes[gfid].learn_that_all_are_good(generation, moment, good)
    answer = outcomes[afr.choice.of(good, gfid)].reply
    xdata = afr.suspects.shown(answer.xdata) if gfid == ROOT_GFID else answer.xdata
    return LookedUp(answer.iatt, answer.postparent, without_own(copies.keys, xdata))


def usual_absence(outcomes: Mapping[int, Outcome[LookedUp]], voters: Collection[int]) -> OSError | None:
    """The error, if all copies that were asked are good for the directory, and none has the name."""
    for outcome in outcomes.values():
        if outcome.error is None or outcome.error.errno != errno.ENOENT:
            return None
    return outcomes[min(voters)].error if outcomes.keys() == voters else None


def _marked(keys: Keys, xdata: Xdata) -> bool:
    """Does this copy bear a mark?"""
    return not NO_MARK.issuperset(map(xdata.get, keys.asked))
