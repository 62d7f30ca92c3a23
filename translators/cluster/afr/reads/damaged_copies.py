"""Protection against stale reads when the newest copy is damaged, or is on an offline disk of a unify.

The counters of a damaged copy cannot be read, but its brick's heal index still shows whether it blames any replica.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping

from volgraph.graph import Gfid, LookedUp, Outcome
from volgraph.graph.errors import DAMAGED
from volgraph.translators.cluster.remembered import OutOfReach, Remembered
from volgraph.translators.storage.heal_index import XATTROP_KEY

from ..replica_set import ReplicaSet
from ..verdict import Copy


async def may_be_newer(afr: ReplicaSet, gfid: Gfid, damaged: Collection[int], others: Mapping[int, Copy]) -> list[int]:
    """Return the damaged copies that may have changes which all `others` lack.

    There are none if the others are a majority, since every change reached one of them. A copy that the others blame is
    not newer either.
    """
    quorum = afr.copies.quorum
    if quorum.overlaps and quorum.met(others):
        return []
    unblamed = [child for child in damaged if not any(any(copy.record.pending[child]) for copy in others.values())]
    return [child for child in sorted(unblamed) if gfid in (await afr.healer.marked([XATTROP_KEY], [child]) or ())]


async def refuse_older(
    afr: ReplicaSet, gfid: Gfid, outcomes: Mapping[int, Outcome[LookedUp]], copies: Mapping[int, Copy]
) -> None:
    """Raise an error if the readable `copies` may be stale.

    The error is EUCLEAN if the newest copy is damaged, and ENOTCONN if it is unreachable.
    """
    for child, outcome in outcomes.items():
        if isinstance(error := outcome.error, OutOfReach) and _is_newest(afr, error.remembered, copies):
            why = f"its newest version is on {afr.copies.name_of(child)} alone ({error.filename})"
            raise OSError(errno.ENOTCONN, why)
    damaged = [child for child, outcome in outcomes.items() if outcome.errno in DAMAGED]
    if damaged and (newer := await may_be_newer(afr, gfid, damaged, copies)):
        names = " and ".join(map(afr.copies.name_of, newer))
        raise OSError(errno.EUCLEAN, f"its newest version is damaged on {names}: repair that disk (fsck)")


def _is_newest(afr: ReplicaSet, away: Remembered, copies: Mapping[int, Copy]) -> bool:
    return all(away.is_newer_than(afr.copies.keys.pending[child], copy.iatt) for child, copy in copies.items())
