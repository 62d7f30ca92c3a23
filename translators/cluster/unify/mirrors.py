"""What a unify asks of the mirrors above and below it, through the `Replicating` protocol.

A mirror replies like a single disk, even while a replica is missing or its replicas differ. So an irreversible step,
such as removing the old copy of a migrated file, queries the mirror first.
"""

import errno
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from volgraph.graph import Gfid, State, Translator, children_first
from volgraph.graph.admin import Replicating, find_all
from volgraph.graph.healing import HealRequest
from volgraph.graph.status import Problem
from volgraph.graph.status.diagnosis import retried

from . import problems

# --- mirrors within a member ------------------------------------------------------------------------------------------


def mirrors_in(member: Translator) -> dict[Translator, Replicating]:
    """Return the mirrors within a member that are up, lowest first."""
    if not member.below:
        return {}
    return find_all((node for node in children_first(member) if node.state is State.UP), Replicating)


def staleness(member: Translator) -> Problem | None:
    """Return why a member may be stale: a mirror in it is missing a replica that may have been written on its own."""
    for node, mirror in mirrors_in(member).items():
        if missing := mirror.missing_replicas():
            return problems.stale_mirror(node.name, missing[0])
    return None


async def has_replica_conflict(member: Translator, gfid: Gfid) -> bool:
    """Return whether a file's replicas conflict, comparing all bytes. A read might return the corrupted replica.

    Raise EIO if a replica cannot be compared. One that is merely too full to be healed does not count.
    """

    async def compare() -> bool:
        for node, mirror in mirrors_in(member).items():
            report = await mirror.heal(HealRequest(verify=True, scope={gfid: b""}))
            if report.split_brain:
                return True
            if any(code == errno.EIO for item in report.failed for _, code in item.errors):
                raise OSError(errno.EIO, f"its replicas in {node.name} cannot be compared")
        return False

    return await retried(compare)


def replica_count(node: Translator, name: bytes) -> int:
    """Return the number of replicas of a file with this name. A server counts as one, as its graph is unknown."""
    if (mirror := find_all([node], Replicating).get(node)) is not None:
        return sum(replica_count(child, name) for child in mirror.replicas_for(name))
    return min((replica_count(each, name) for each in node.below), default=1)


def has_too_few(data_child: Translator, wanted_on: Sequence[Translator], name: bytes) -> bool:
    """Return whether every child in `wanted_on` would keep more replicas of the file than `data_child` does."""
    return replica_count(data_child, name) < min(replica_count(child, name) for child in wanted_on)


# --- mirrors above the unify ------------------------------------------------------------------------------------------


class MirrorAbove(NamedTuple):
    """A mirror, and its replica that contains a given node."""

    node: Translator
    mirror: Replicating
    replica: Translator


def mirrors_above(node: Translator) -> Iterator[MirrorAbove]:
    """Yield each mirror above a node, nearest first."""
    for parent, mirror in find_all(node.parents, Replicating).items():
        yield MirrorAbove(parent, mirror, node)
    for parent in node.parents:
        yield from mirrors_above(parent)


def domains_above(node: Translator) -> list[str]:
    """Return the lock domains that the mirrors above a node use for changes and for heals."""
    return [domain for above in mirrors_above(node) for domain in above.mirror.lock_domains()]
