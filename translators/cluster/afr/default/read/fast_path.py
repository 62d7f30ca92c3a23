"""Shortcuts of a lookup, for objects whose copies are all good and agree, and for names that no replica has.

Neither decides between replicas: in any other case they decline, and `lookup` evaluates the copies.
"""

import errno
from collections.abc import Collection, Mapping

from volgraph.graph import NULL_GFID, ROOT_GFID, Iatt, Loc, LookedUp, Outcome, Xdata
from volgraph.graph.xdata import SYNC_FAILED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import ZEROS, Keys, without_own
from volgraph.translators.cluster.afr.mirror.replicas import SAME_TIME_NS, version_of
from volgraph.translators.cluster.afr.mirror.resolve import alike

from ..state import DefaultMirror

ZERO_COUNTERS = frozenset((None, ZEROS))
"""The values of a counter that was never set, or has been cleared."""


def fast_lookup(
    afr: DefaultMirror,
    loc: Loc,
    epoch: int,
    moment: int,
    outcomes: Mapping[int, Outcome[LookedUp]],
    voters: Collection[int],
) -> LookedUp | None:
    """Return the reply if every online replica has the object, all copies agree, and none has counters.

    Return None if `lookup` has to evaluate the copies. `epoch` and `moment` are the values in `Replicas` when the
    children were asked.
    """
    replicas = afr.replicas
    up = replicas.up
    if voters != up or outcomes.keys() != up or epoch != replicas.epoch:
        return None
    if afr.mode.strict_reads or afr.suspects.children or replicas.keys.arbiters:
        return None
    first = _unanimous_object(afr, outcomes)
    if first is None:
        return None
    gfid, good = first.gfid, frozenset(voters)
    if (loc.name and loc.gfid not in (NULL_GFID, gfid)) or gfid in replicas.uncompared:
        return None
    if afr.protocol.transactions.own_dirty_counts(gfid, moment) or afr.fencing.readable(gfid, good) != good:
        return None
    reply = outcomes[afr.choice.of(good, gfid)].reply
    versions = [version_of(child, outcome.reply.iatt) for child, outcome in outcomes.items()]
    replicas.inodes[gfid].cache_all_good(epoch, moment, good, *versions)
    xdata = afr.suspects.shown(reply.xdata) if gfid == ROOT_GFID else reply.xdata
    return LookedUp(reply.iatt, reply.postparent, without_own(replicas.keys, xdata))


def _unanimous_object(afr: DefaultMirror, outcomes: Mapping[int, Outcome[LookedUp]]) -> Iatt | None:
    """Return the first copy's attributes if all replicas have the object, agree on it and have no counters."""
    first: Iatt | None = None
    for outcome in outcomes.values():
        reply = outcome.value
        if reply is None or (reply.xdata and _has_counters(afr.replicas.keys, reply.xdata)):
            return None
        if first is None:
            first = reply.iatt
        elif not alike(first, reply.iatt):
            return None
        elif afr.choice.shared and first.is_file and abs(first.mtime_ns - reply.iatt.mtime_ns) > SAME_TIME_NS:
            return None  # see `looks_edited`
    assert first is not None
    return first


def fast_enoent(outcomes: Mapping[int, Outcome[LookedUp]], voters: Collection[int]) -> OSError | None:
    """Return the ENOENT error if all replicas asked are good for the directory and none has the name."""
    for outcome in outcomes.values():
        if outcome.error is None or outcome.error.errno != errno.ENOENT:
            return None
    return outcomes[min(voters)].error if outcomes.keys() == voters else None


def _has_counters(keys: Keys, xdata: Xdata) -> bool:
    """Return whether a copy has any nonzero changelog counter."""
    return SYNC_FAILED_KEY in xdata or not ZERO_COUNTERS.issuperset(map(xdata.get, keys.asked))
