"""Other histories: mirrors of the same bricks under another name, as earlier releases started them.

Clients of two histories share no locks, and may not see each other's blame. The replicas may therefore differ although
neither history has a pending counter. The operator heals each history, and then forgets all but one, which scrubs.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable

import attrs
from attrs import frozen

from volgraph.graph import ROOT_LOC
from volgraph.graph.healing import HealReport
from volgraph.graph.logs import get_logger
from volgraph.graph.status import SPEC, Code, Problem, Remedy, refusal
from volgraph.graph.status.text import prose_list
from volgraph.translators.common.cluster import synced

from .. import superblock
from ..locks.held import held_by_command
from ..query import query
from ..replica_set import ReplicaSet
from ..scan import blamed_replicas
from .clients import has_other_clients
from .naming import Names, Roots, stored_mirrors

log = get_logger("afr")


@frozen
class History:
    """Another mirror of the same bricks."""

    names: Names
    outside: tuple[str, ...]
    """Its replicas that this mirror does not have. Empty unless all roots are known."""


def spelled_out(afr: ReplicaSet, names: Names) -> str:
    """Describe the edits that give a spec these names, for a hint."""
    pairs = [(afr.name, names.mirror), *zip((child.name for child in afr.children), names.replicas, strict=True)]
    renames = ", ".join(f"{ours} to {stored}" for ours, stored in pairs if ours != stored)
    return f"rename {renames}, with `subvolumes {' '.join(names.replicas[child] for child in names.order)}`"


async def _online_roots(afr: ReplicaSet) -> Roots:
    call = afr.replicas.own_call().with_xdata({"list-xattr": 1})
    replies = (await query(afr, call, ROOT_LOC)).definite([errno.ENOTCONN])
    return {child: reply.xdata or {} for child, reply in replies.items()}


def histories_on(afr: ReplicaSet, roots: Roots) -> dict[str, History]:
    """Return, by name, the other mirrors in which two of these roots are peers."""
    ours = Names.of_spec(afr.stored_name, afr.replicas.keys.pending[: len(afr.children)])
    in_use, has_all = {afr.stored_name, *afr.names_above}, len(roots) == len(afr.replicas.keys.pending)
    return {
        each.name: History(each.names_for(ours), tuple(each.absent_replicas if has_all else ()))
        for each in stored_mirrors(roots)
        if each.name not in in_use and each.has_peers
    }


async def other_histories(afr: ReplicaSet) -> dict[str, History]:
    """Read the roots of the online replicas, and return the `histories_on` them."""
    if not afr.known_children or len(afr.replicas.up) < 2:
        return {}
    return histories_on(afr, await _online_roots(afr))


def contested_keys(afr: ReplicaSet, histories: Iterable[History]) -> frozenset[tuple[int, int]]:
    """Return the value of `Keys.contested`."""
    ours = afr.replicas.keys.pending
    theirs = [(child, key) for each in histories for child, key in enumerate(each.names.pending)]
    return frozenset((ours.index(key), child) for child, key in theirs if key in ours and key != ours[child])


async def _unhealed(afr: ReplicaSet, other: Names) -> list[Remedy]:
    """Return how to heal another history if it has blame that this one cannot see."""
    renamed = {theirs for theirs, ours in zip(other.replicas, afr.stored_replica_names, strict=False) if theirs != ours}
    for child in sorted(afr.replicas.up):
        peers = renamed - {other.replicas[child]}
        if peers and peers & await blamed_replicas(afr.children[child], afr.replicas.own_call()):
            heal = f"in a copy of {SPEC}, {spelled_out(afr, other)}, and run volgraph heal on that copy"
            return [Remedy(f"{heal}; if {afr.name} has pending heals too, back up each brick first")]
    return []


async def require_healed_histories(afr: ReplicaSet) -> None:
    """Raise EBUSY if a scrub would miss another history's blame, and so restore the files that it has removed."""
    for name, other in (await other_histories(afr)).items():
        if remedies := await _unhealed(afr, other.names):
            fact = f"{afr.name} cannot be scrubbed yet: its bricks have unhealed changes of the separate mirror {name}"
            if afr.replicas.keys.contested:  # the blame may be our own
                remedies.append(Remedy.run(f"then, to heal {afr.name} itself", "heal"))
            raise refusal(errno.EBUSY, fact, *remedies)


def _keep_larger(afr: ReplicaSet, other: History) -> list[Remedy]:
    name, outside = other.names.mirror, prose_list(other.outside)
    return [
        Remedy(f"keep {name}, which also has {outside}: with its spec, heal and then forget {afr.stored_name}"),
        Remedy(f"only if the files of {outside} are lost or not needed, first forget {outside} with that spec"),
    ]


async def history_problem(afr: ReplicaSet, other: History) -> Problem:
    """Its remedies are urgent, because those of other problems know of only one history."""
    name = other.names.mirror
    fact = f"the bricks of {afr.name} were also used as a separate mirror, {name}, so their files may differ"
    if other.outside:
        remedies = _keep_larger(afr, other)
    else:
        remedies = [
            Remedy(f"stop the clients and servers whose spec calls the mirror {name}"),
            *await _unhealed(afr, other.names),
            Remedy.run(f"then, to compare all files and keep only {afr.stored_name}", "forget", name),
        ]
    return Problem(Code.TWO_HISTORIES, afr.name, fact, tuple(attrs.evolve(each, urgent=True) for each in remedies))


async def _require_dispensable(afr: ReplicaSet, other: History) -> Roots:
    """Return all roots, or raise if the history has or may still get changes that this one does not know."""
    name, roots = other.names.mirror, await _online_roots(afr)
    outcome = f"{name} is not forgotten"
    if len(roots) < len(afr.children) or afr.replicas.left_out:
        raise refusal(errno.ENOTCONN, f"{outcome}: all replicas must be online")
    if (current := histories_on(afr, roots).get(name)) and current.outside:
        fact = f"{outcome}: it also has {prose_list(current.outside)}, which may have newer files"
        raise refusal(errno.EBUSY, fact, *_keep_larger(afr, current))
    # Clients register only the names of their replicas. If ours include all of those, any client may be the other's.
    listed = {key for xattrs in roots.values() for key in superblock.decode(name, xattrs).members}
    keys = listed.intersection(other.names.pending) or set(other.names.pending)
    distinct = keys.difference(afr.replicas.keys.pending)
    if await has_other_clients(afr, min(distinct or keys)):
        whose = name if distinct else f"{name} or {afr.stored_name}"
        stop = Remedy(f"on all hosts, stop the clients and servers whose spec calls the mirror {whose}, and try again")
        raise refusal(errno.EBUSY, f"{outcome}: another client may still use it", stop)
    await require_healed_histories(afr)
    return roots


async def forget_history(afr: ReplicaSet, history: History, scrub: Callable[[], Awaitable[HealReport]]) -> None:
    """Scrub, and remove another history's superblock from all roots. Specs with its name then adopt this one.

    Raise ENOTCONN if a replica is missing, and EBUSY if the history is still needed or the replicas stay different.
    """
    other = history.names
    await _require_dispensable(afr, history)
    if not (await scrub()).clean:
        fact = f"{other.mirror} is not forgotten: {afr.name} has conflicts, or files that cannot be healed"
        raise refusal(errno.EBUSY, fact, Remedy.run("to list them", "scrub"))
    async with held_by_command(afr, afr.replicas.up) as locks:
        roots = await _require_dispensable(afr, history)  # the scrub may have taken hours
        log.info("%s: removing the superblock of %s from all replicas", afr.name, other.mirror)
        for child, xattrs in roots.items():
            keys = superblock.keys(other.mirror, positions=superblock.decode(other.mirror, xattrs).generations)
            for key in reversed(keys):  # the identity last, because the other keys are recognized by it
                if key in xattrs and not afr.replicas.keys.owned(key):
                    await locks.node(child).removexattr(afr.replicas.own_call(), ROOT_LOC, key)
            await synced(locks.node(child))
