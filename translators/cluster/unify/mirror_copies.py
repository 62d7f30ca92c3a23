"""Two copies of one mirror cannot be two disks of a unify, and one copy cannot stand for its mirror.

One copy alone may have old files, and no mirror is there to tell. Two have the same files under the same gfids. A
unify would take each file for one that is there twice, and empty one of the disks; and if one copy has missed changes,
it might keep the old bytes.
"""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import ROOT_LOC, State, Translator, Xdata, fan_out
from volgraph.translators.storage.heal_index import AFR_PREFIX, ID_BYTES, ID_SUFFIX

from .lost_namespace import is_empty
from .members import Members


async def second_copies(members: Members, new: Collection[str]) -> dict[str, str]:
    """By the name of each new child that has files as a copy of a mirror: the other child that is a copy of it."""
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
    """Is the child a disk of a mirror that has other disks? A mirror itself shows no such ids."""
    reply = await child.lookup(members.own_call({"list-xattr": 1}), ROOT_LOC)
    return any(sum(map(any, everyone)) > 1 for _, *everyone in _ids_in_mirrors(reply.xdata))


def _ids_in_mirrors(xattrs: Xdata | None) -> list[list[bytes]]:
    """For each mirror of which this root is a copy: its own id, and then those of all copies."""
    found = (xattrs or {}).items()
    values = [bytes(value) for key, value in found if key.startswith(AFR_PREFIX) and key.endswith(ID_SUFFIX)]
    lists = [[value[at : at + ID_BYTES] for at in range(0, len(value), ID_BYTES)] for value in values]
    return [ids for ids in lists if ids and any(ids[0]) and ids[0] in ids[1:]]
