"""Other histories: mirrors of the same bricks under another name, as earlier releases started them.

Clients of two histories share no locks, and may not see each other's blame. The replicas may therefore differ although
neither history has a pending counter. The operator heals each history, scrubs, and then forgets all but one.
"""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_LOC
from volgraph.graph.logs import get_logger
from volgraph.graph.status import SPEC, Code, Problem, Remedy, refusal
from volgraph.translators.common.cluster import synced

from .. import superblock
from ..query import query
from ..replica_set import ReplicaSet
from ..scan import blamed_replicas
from .naming import Names, Roots, stored_mirrors

log = get_logger("afr")


def spelled_out(afr: ReplicaSet, names: Names) -> str:
    """Describe the edits that give a spec these names, for a hint."""
    pairs = [(afr.name, names.mirror), *zip((child.name for child in afr.children), names.replicas, strict=True)]
    renames = ", ".join(f"{ours} to {stored}" for ours, stored in pairs if ours != stored)
    return f"rename {renames}, with `subvolumes {' '.join(names.replicas[child] for child in names.order)}`"


async def _online_roots(afr: ReplicaSet) -> Roots:
    call = afr.replicas.own_call().with_xdata({"list-xattr": 1})
    replies = (await query(afr, call, ROOT_LOC)).definite([errno.ENOTCONN])
    return {child: reply.xdata or {} for child, reply in replies.items()}


async def other_histories(afr: ReplicaSet) -> dict[str, Names]:
    """Return, by name, the other mirrors in which two of the online replicas are peers."""
    if not afr.known_children or len(afr.replicas.up) < 2:
        return {}
    ours = Names.of_spec(afr.stored_name, afr.replicas.keys.pending[: len(afr.children)])
    in_use = {afr.stored_name, *afr.names_above}
    mirrors = stored_mirrors(await _online_roots(afr))
    return {each.name: each.names_for(ours) for each in mirrors if each.has_peers and each.name not in in_use}


async def _unhealed(afr: ReplicaSet, other: Names) -> list[Remedy]:
    """Return how to heal another history if it has blame that this one cannot see."""
    renamed = {theirs for theirs, ours in zip(other.replicas, afr.stored_replica_names, strict=False) if theirs != ours}
    for child in sorted(afr.replicas.up):
        peers = renamed - {other.replicas[child]}
        if peers and peers & await blamed_replicas(afr.children[child], afr.replicas.own_call()):
            return [Remedy(f"in a copy of {SPEC}, {spelled_out(afr, other)}, and run volgraph heal on that copy")]
    return []


async def history_problem(afr: ReplicaSet, other: Names) -> Problem:
    fact = f"the bricks of {afr.name} were also used as a separate mirror, {other.mirror}, so their files may differ"
    remedies = (
        Remedy(f"stop the clients and servers whose spec calls the mirror {other.mirror}"),
        *await _unhealed(afr, other),
        Remedy.run("to compare all files, and list those that differ as conflicts", "scrub"),
        Remedy.run(f"after that, to keep only {afr.stored_name}", "forget", other.mirror),
    )
    return Problem(Code.TWO_HISTORIES, afr.name, fact, remedies)


async def forget_history(afr: ReplicaSet, other: Names) -> None:
    """Remove another history's superblock from all roots. Specs with its name then adopt this one.

    Raise ENOTCONN if a replica is missing, and EBUSY if the history still has something to heal.
    """
    roots, outcome = await _online_roots(afr), f"{other.mirror} is not forgotten"
    if len(roots) < len(afr.children) or afr.replicas.left_out:
        raise refusal(errno.ENOTCONN, f"{outcome}: all replicas must be online")
    if remedies := await _unhealed(afr, other):
        raise refusal(errno.EBUSY, f"{outcome}: it has recorded changes that a replica missed", *remedies)
    log.info("%s: removing the superblock of %s from all replicas", afr.name, other.mirror)
    for child, xattrs in roots.items():
        keys = superblock.keys(other.mirror, positions=superblock.decode(other.mirror, xattrs).generations)
        for key in reversed(keys):  # the identity last, because the other keys are recognized by it
            if key in xattrs and not afr.replicas.keys.owned(key):
                await afr.children[child].removexattr(afr.replicas.own_call(), ROOT_LOC, key)
        await synced(afr.children[child])
