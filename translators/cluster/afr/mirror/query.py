"""Queries of the replicas. Each replica's answer is found, absent or unknown, and unknown is never taken for absent.

A replica whose lookup has failed may have the only current copy, and the only counters that show this. So there are two
ways to get at the copies that `query` has found: `Lookups.definite` raises the error of such a replica, and
`Lookups.partition` hands it to the caller.
"""

import errno
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from itertools import islice
from typing import NamedTuple

from volgraph.graph import ROOT_LOC, Answers, Call, Gfid, Loc, LookedUp, Outcome, Space, Translator, wind
from volgraph.graph.errors import ABSENT, DAMAGED, UNUSABLE
from volgraph.graph.fanout import call_each
from volgraph.graph.features import PathHint, lookup_path
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.walk import count_entries
from volgraph.translators.storage.changelog import COUNT_KEY, COUNT_VALUE

from .changelog import Changelog, Keys, hide_foreign_blame
from .quorum import Copy, lacking
from .replica_set import ReplicaSet

UNSUPPORTED = (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENAMETOOLONG)
"""The errors of a brick that does not know a key, or cannot represent a name."""
DEFINITE = (*ABSENT, errno.ENOTDIR, *DAMAGED, *filter(None, UNUSABLE), *UNSUPPORTED)
"""The errors of a replica that has nothing usable to report, where a retry would not change that.

Any other error, such as EIO or ENOTCONN, must fail the heal that depends on the answer.
"""
UNAVAILABLE = (*DEFINITE, errno.ENOTCONN)
"""Those errors, and that of a replica that is offline. Code that works without offline replicas may tolerate these."""


class Partition(NamedTuple):
    found: dict[int, LookedUp]
    absent: set[int]
    unknown: dict[int, OSError]


class Lookups(dict[int, Outcome[LookedUp]]):
    """The outcomes of one lookup, by replica."""

    __slots__ = ()

    def partition(self) -> Partition:
        """Sort the replicas by their answer."""
        parts = Partition({}, set(), {})
        for replica, outcome in self.items():
            if outcome.error is None:
                parts.found[replica] = outcome.reply
            elif outcome.error.errno in ABSENT:
                parts.absent.add(replica)
            else:
                parts.unknown[replica] = outcome.error
        return parts

    def definite(self, tolerated: Collection[int] = ()) -> dict[int, LookedUp]:
        """Return the replies that found the object. Raise the error of an unknown answer, unless it is `tolerated`."""
        found, _, unknown = self.partition()
        for error in unknown.values():
            if error.errno not in tolerated:
                raise error
        return found

    def of(self, replicas: Iterable[int]) -> Lookups:
        """Return the outcomes of those `replicas` that were asked."""
        return Lookups({replica: self[replica] for replica in replicas if replica in self})


async def query(
    afr: ReplicaSet, call: Call, loc: Loc, on: Iterable[int] | None = None, path_hint: PathHint = ()
) -> Lookups:
    """Look an object up on every online replica, where a straggler counts as offline, or on all the replicas `on`.

    With the ancestor chain `path_hint`, ESTALE may also mean that the chain does not lead to the object there.
    """
    replicas, epoch = afr.replicas, afr.replicas.epoch
    nodes = replicas.children_up() if on is None else [afr.children[replica] for replica in sorted(on)]
    answers = call_each(nodes, lookup_path, call, path_hint) if path_hint else wind(nodes, Translator.lookup, call, loc)
    if not afr.mode.laggard_timeout:
        outcomes = await answers.all()
    elif on is None:
        outcomes = await afr.fencing.gather(answers, replicas.known_readable(loc.gfid) or frozenset(replicas.up))
    else:
        outcomes = await afr.fencing.gather_all(answers)
    if replicas.predates_permit(epoch):
        return await query(afr, call, loc, None if on is None else map(replicas.index.__getitem__, nodes), path_hint)
    return Lookups({replicas.index[outcome.child]: outcome for outcome in outcomes})


def copies_of(keys: Keys, found: Mapping[int, LookedUp]) -> dict[int, Copy]:
    """Return the copies in these replies, with their changelog counters."""
    copies = {replica: Copy(reply.iatt, Changelog.read(keys, reply.xdata)) for replica, reply in found.items()}
    if keys.contested:
        hide_foreign_blame(keys, {replica: copy.record for replica, copy in copies.items()})
    return copies


def unchecked_error(afr: ReplicaSet, unknown: Mapping[int, OSError]) -> OSError:
    """Return the error for a report or a guard that lacks these answers. It names the first replica."""
    replica = min(unknown)
    return OSError(unknown[replica].errno, f"{unknown[replica].strerror} on {afr.replicas.name_of(replica)}")


# --- objects with changelog counters ----------------------------------------------------------------------------------

CONCURRENT_LOOKUPS = 128
LOOKED_AT_MAX = 2000
"""The sample size from which larger totals are estimated. Gfids are random, so any subset is representative."""


async def nothing_is_pending(afr: ReplicaSet) -> bool:
    """Return whether every online replica reports that it blames no other for any object.

    A volume that is distributed over several bricks cannot report that.
    """
    roots = await query(afr, afr.replicas.own_call().with_xdata({COUNT_KEY: COUNT_VALUE}), ROOT_LOC)
    found, absent, unknown = roots.partition()
    return not absent and not unknown and all((root.xdata or {}).get(COUNT_KEY) == 0 for root in found.values())


async def read_counters(
    afr: ReplicaSet, gfids: Sequence[Gfid], on: Collection[int] | None = None
) -> AsyncGenerator[tuple[Gfid, Mapping[int, Copy], Mapping[int, OSError]]]:
    """Query many objects in batches, and yield each that has changelog counters or may have some.

    With it come its copies, and the errors of the replicas whose counters are unknown. `on` selects the replicas to
    ask; the default is those online.
    """
    waiting = iter(gfids)
    while some := list(islice(waiting, CONCURRENT_LOOKUPS)):
        count_entries(len(some))
        await checkpoint()
        asked, answers = sorted(afr.replicas.up if on is None else on), Answers[LookedUp]()
        asking = afr.replicas.own_call().with_xdata(dict(afr.replicas.keys.asked))
        for gfid in some:
            answers.wind([afr.children[replica] for replica in asked], Translator.lookup, asking, Loc(gfid))
        outcomes = iter(await afr.fencing.gather(answers, asked))
        for gfid in some:
            found, _, unknown = Lookups({replica: next(outcomes) for replica in asked}).partition()
            copies = copies_of(afr.replicas.keys, found)
            unknown = {each: error for each, error in unknown.items() if not _is_dispensable(afr, each, error, copies)}
            if unknown or any(copy.record.marked for copy in copies.values()):
                yield gfid, copies, unknown


def _is_dispensable(afr: ReplicaSet, replica: int, error: OSError, copies: Mapping[int, Copy]) -> bool:
    """Return whether an `UNAVAILABLE` copy is stale according to the others, or those have seen every change."""
    return error.errno in UNAVAILABLE and (replica in lacking(copies) or afr.replicas.quorum.is_decisive(copies))


async def copies_with_counters(
    afr: ReplicaSet, gfids: Sequence[Gfid]
) -> AsyncGenerator[tuple[Gfid, Mapping[int, Copy]]]:
    """Like `read_counters`, but raise an error if a replica's counters are unknown."""
    async with aclosing(read_counters(afr, gfids)) as objects:
        async for gfid, copies, unknown in objects:
            if unknown:
                raise unchecked_error(afr, unknown)
            yield gfid, copies


# --- free space -------------------------------------------------------------------------------------------------------


async def least_space(afr: ReplicaSet, call: Call, loc: Loc) -> Space:
    """Return the space of the replica with the least free space, since all data must fit on each.

    Replicas that are arbiters for all or most files are ignored while another replica is online.
    """
    outcomes = await afr.fencing.fan_out(Translator.statfs, call, loc)
    afr.replicas.quorum_reply(outcomes)
    spaces = {afr.replicas.index[outcome.child]: outcome.value for outcome in outcomes if outcome.value is not None}
    usual = range(len(afr.children) - 1) if afr.arbiter_count else afr.replicas.order[: afr.wanted_copies.of(b"")]
    holding = [spaces[child] for child in usual if child in spaces] or [*spaces.values()]
    return min(holding, key=lambda space: space.bavail * space.frsize)
