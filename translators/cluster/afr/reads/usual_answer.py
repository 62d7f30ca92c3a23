"""The lookup fast path, for the common case in which all replicas agree and there is nothing to decide."""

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
"""The values of a counter that was never set, or has been cleared."""


def usual_answer(
    afr: ReplicaSet,
    loc: Loc,
    generation: int,
    moment: int,
    outcomes: Mapping[int, Outcome[LookedUp]],
    voters: Collection[int],
) -> LookedUp | None:
    """Return the reply if every online replica has the object, all copies agree, and none has counters.

    Return None if `lookup` has to evaluate the copies. `generation` and `moment` are the values in `Copies` when the
    children were asked.
    """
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
    """Return the ENOENT error if all replicas asked are good for the directory and none has the name."""
    for outcome in outcomes.values():
        if outcome.error is None or outcome.error.errno != errno.ENOENT:
            return None
    return outcomes[min(voters)].error if outcomes.keys() == voters else None


def _marked(keys: Keys, xdata: Xdata) -> bool:
    """Return whether a copy has any nonzero changelog counter."""
    return not NO_MARK.issuperset(map(xdata.get, keys.asked))
