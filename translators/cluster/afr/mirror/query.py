"""Queries of the replicas."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from itertools import islice

from volgraph.graph import ROOT_LOC, Answers, Call, Gfid, Loc, LookedUp, Outcome, Space, Translator, Xdata, wind
from volgraph.graph.fanout import call_each
from volgraph.graph.features import PathHint, lookup_path
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.walk import count_entries
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE

from .changelog import Changelog, Keys
from .quorum import Copy
from .replica_set import ReplicaSet


async def look(
    afr: ReplicaSet, call: Call, loc: Loc, asked: Xdata | None = None, path_hint: PathHint = ()
) -> dict[int, Outcome[LookedUp]]:
    """Look an object up on every online child, with its changelog counters. Return the outcomes by child index.

    With the ancestor chain `path_hint`, ESTALE may also mean that the chain does not lead to the object on that child.
    """
    counters, children = afr.replicas.keys.asked, afr.replicas.children_up()
    asking = call.with_xdata({**asked, **counters} if asked else counters)
    answers = (
        call_each(children, lookup_path, asking, path_hint)
        if path_hint
        else wind(children, Translator.lookup, asking, loc)
    )
    if afr.laggard_timeout:
        good = afr.replicas.known_readable(loc.gfid) or frozenset(afr.replicas.up)
        outcomes = await afr.fencing.gather(answers, good)
    else:
        outcomes = await answers.all()
    return {afr.replicas.index[outcome.child]: outcome for outcome in outcomes}


def copies_of(keys: Keys, outcomes: dict[int, Outcome[LookedUp]]) -> dict[int, Copy]:
    """Return the copies that the children found, with their changelog counters."""
    return {
        child: Copy(outcome.value.iatt, Changelog.read(keys, outcome.value.xdata))
        for child, outcome in outcomes.items()
        if outcome.value is not None
    }


async def nothing_is_pending(afr: ReplicaSet) -> bool:
    """Return whether no online replica blames another for any object.

    Return False if one cannot report that, such as a volume that is distributed over several bricks.
    """
    asking = afr.replicas.own_call().with_xdata({COUNT_KEY: COUNT_VALUE})
    outcomes = await afr.fencing.fan_out(Translator.lookup, asking, ROOT_LOC)
    return all(outcome.value is not None and (outcome.value.xdata or {}).get(COUNT_KEY) == 0 for outcome in outcomes)


CONCURRENT_LOOKUPS = 128
LOOKED_AT_MAX = 2000
"""The sample size from which larger totals are estimated. Gfids are random, so any subset is representative."""


async def copies_with_counters(
    afr: ReplicaSet, gfids: Sequence[Gfid], on: Collection[int] | None = None
) -> AsyncGenerator[tuple[Gfid, Mapping[int, Copy]], None]:
    """Yield each of the `gfids` that has changelog counters, with its copies. Lookups are batched.

    `on` selects the children to ask; the default is those online.
    """
    waiting = iter(gfids)
    while some := list(islice(waiting, CONCURRENT_LOOKUPS)):
        count_entries(len(some))
        await checkpoint()
        asked = afr.replicas.up if on is None else on
        children, answers = [afr.children[child] for child in sorted(asked)], Answers[LookedUp]()
        asking = afr.replicas.own_call().with_xdata(dict(afr.replicas.keys.asked))
        for gfid in some:
            answers.wind(children, Translator.lookup, asking, Loc(gfid))
        outcomes = await afr.fencing.gather(answers, asked)
        for number, gfid in enumerate(some):
            of_one = outcomes[number * len(children) : (number + 1) * len(children)]
            copies = copies_of(afr.replicas.keys, {afr.replicas.index[outcome.child]: outcome for outcome in of_one})
            if any(copy.record.marked for copy in copies.values()):
                yield gfid, copies


async def least_space(afr: ReplicaSet, call: Call, loc: Loc) -> Space:
    """Return the space of the replica with the least free space, since all data must fit on each.

    Replicas that are arbiters for all or most files are ignored while another replica is online.
    """
    outcomes = await afr.fencing.fan_out(Translator.statfs, call, loc)
    afr.replicas.quorum_reply(outcomes)
    spaces = {afr.replicas.index[outcome.child]: outcome.value for outcome in outcomes if outcome.value is not None}
    usual = range(afr.wanted_copies.of(b"")) if not afr.arbiter_count else range(len(afr.children) - 1)
    holding = [spaces[child] for child in usual if child in spaces] or [*spaces.values()]
    return min(holding, key=lambda space: space.bavail * space.frsize)
