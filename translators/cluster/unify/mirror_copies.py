"""Reject children that are replicas of a mirror: two replicas as two disks, or one replica in place of its mirror.

A single replica may be stale, and there is no mirror to detect it. Two replicas have the same files under the same
gfids. A unify would treat every file as a duplicate and empty one of the disks, and if one replica had missed changes,
it might keep the stale data.
"""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import ROOT_LOC, State, Translator, Xdata, fan_out
from volgraph.translators.storage.heal_index import AFR_PREFIX, ID_BYTES, ID_SUFFIX

from .lost_namespace import is_empty
from .members import Members


async def second_copies(members: Members, new: Collection[str]) -> dict[str, str]:
    """Map each new, non-empty child that is a replica of the same mirror as another child to that other child."""
    up = sorted((child for child in members.children if child.state is State.UP), key=lambda child: child.name in new)
    outcomes = await fan_out(up, Translator.lookup, members.own_call({"list-xattr": 1}), ROOT_LOC)
    copy_of, found = dict[bytes, str](), dict[str, str]()
    for outcome in outcomes:
        child, ids = outcome.child, _ids_in_mirrors(outcome.reply.xdata if outcome.ok else None)
        if not ids or await is_empty(child, members.own_call()):
            continue
        other = next((copy_of[own] for own, *_ in ids if own in copy_of), None)
        if other is not None and child.name in new:
            found[child.name] = other
        else:
            copy_of |= {id: child.name for _, *everyone in ids for id in everyone}
    return found


async def is_one_of_several_copies(members: Members, child: Translator) -> bool:
    """Return whether the child is one replica of a mirror that has others. A mirror itself exposes no replica ids."""
    reply = await child.lookup(members.own_call({"list-xattr": 1}), ROOT_LOC)
    return any(sum(map(any, everyone)) > 1 for _, *everyone in _ids_in_mirrors(reply.xdata))


def _ids_in_mirrors(xattrs: Xdata | None) -> list[list[bytes]]:
    """Return one list for each mirror of which this root is a replica: its own id, then the ids of all replicas."""
    found = (xattrs or {}).items()
    values = [bytes(value) for key, value in found if key.startswith(AFR_PREFIX) and key.endswith(ID_SUFFIX)]
    lists = [[value[at : at + ID_BYTES] for at in range(0, len(value), ID_BYTES)] for value in values]
    return [ids for ids in lists if ids and any(ids[0]) and ids[0] in ids[1:]]
