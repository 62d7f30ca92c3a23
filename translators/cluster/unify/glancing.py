"""Synchronous path resolution, for members that support it."""

from __future__ import annotations

from volgraph.graph import Call, Iatt, Loc
from volgraph.graph.translator import NO_OBJECT

from .members import Members
from .verdict import merged


def glance(members: Members, call: Call, loc: Loc, path: bytes) -> Iatt | None:
    """Implement `Translator.glance`.

    Return None, which forces a lookup, if the object may have an intent, or if it is a directory that has not been
    compared across the children since one of them came up. The comparison is not required while a child is offline.
    """
    if not (members.knows_its_disks and members.is_alone):
        return None
    entry = members.namespace.glance(call, loc, path)
    if entry is None or entry is NO_OBJECT:
        return entry
    place = members.settled_place(entry.gfid)
    if place is None:
        return None
    if entry.is_dir:
        is_compared = members.inodes[entry.gfid].compared == members.generation
        return entry if is_compared or members.children_away else None
    held = place.glance(call, loc, path)
    if held is None or held.gfid != entry.gfid or held.kind != entry.kind:
        return None
    return merged(entry, held)
