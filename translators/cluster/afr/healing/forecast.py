"""A forecast, for `status`, of what a heal will remove from a stale replica, so that the operator can save it first.

Only what is cheap to find is counted: the entries themselves, not the trees below them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice

from volgraph.graph import NULL_GFID, Gfid, Loc

from ..on_record import first_missed
from ..reads.inspecting import ABSENT
from ..replica_set import ReplicaSet

DIRECTORIES_MAX = 20
NAMES_MAX = 200


async def names_to_remove(afr: ReplicaSet, directories: Sequence[Gfid]) -> Counter[str]:
    """Count, by replica, the remaining entries whose objects the volume has removed. There may be more."""
    found = Counter[str]()
    for directory in directories[:DIRECTORIES_MAX]:
        missed = await first_missed(afr, afr.copies.own_call(), directory)
        for name, parts in islice(missed.items(), NAMES_MAX):
            for child, stood in parts.items():
                if child not in afr.copies.up or stood.gfid == NULL_GFID:
                    continue
                others = sorted(afr.copies.up - parts.keys())
                # If the name or the gfid still exists, the object was replaced or moved.
                places = (Loc(parent=directory, name=name), Loc(stood.gfid))
                gone = [await _is_gone(afr, other, place) for other in others for place in places]
                found[afr.copies.name_of(child)] += bool(gone) and all(gone)
    return +found


async def _is_gone(afr: ReplicaSet, child: int, place: Loc) -> bool:
    try:
        await afr.children[child].lookup(afr.copies.own_call(), place)
    except OSError as error:
        return error.errno in ABSENT
    return False
