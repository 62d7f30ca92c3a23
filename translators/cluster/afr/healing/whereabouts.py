"""Finding a name of an object on one child. An object does not know its names, so the tree is searched."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Mapping
from contextlib import suppress

import anyio.lowlevel
import attrs

from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, Translator, fail
from volgraph.graph.keys import PATH_KEY
from volgraph.graph.lazy_attrs import define

from ..reads.listing import list_directory
from ..replica_set import ReplicaSet


@define(eq=False)
class Whereabouts:
    """The tree of a child is walked once for a whole heal. It is walked again if an object is not at the name that was
    found."""

    _known: dict[Translator, dict[Gfid, Loc]] = attrs.field(factory=dict)

    async def find(self, child: Translator, call: Call, gfid: Gfid) -> Loc:
        """A place where the object stands. ENOENT: the child has no name for it."""
        for fresh in (False, True):
            if fresh or child not in self._known:
                self._known[child] = await _walk(child, call)
            place = self._known[child].get(gfid)
            if place is not None and await stands(child, call, place, gfid):
                return place
        raise fail(errno.ENOENT, f"{child.name} has no name for {gfid.text}")


async def stands(child: Translator, call: Call, place: Loc, gfid: Gfid) -> bool:
    try:
        return (await child.lookup(call, place)).iatt.gfid == gfid
    except OSError:
        return False


async def _walk(child: Translator, call: Call) -> dict[Gfid, Loc]:
    found: dict[Gfid, Loc] = {}
    directories = deque([ROOT_GFID])
    while directories:
        await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
        parent = directories.popleft()
        for name, iatt in await list_directory(child, call, parent):
            if iatt.gfid not in found:
                found[iatt.gfid] = Loc(parent=parent, name=name)
                if iatt.is_dir:
                    directories.append(iatt.gfid)
    return found


async def path_of_directory(afr: ReplicaSet, directory: Gfid) -> bytes:
    """Where a directory is. Empty if no copy tells."""
    for child in afr.copies.children_up():
        with suppress(OSError):
            values: Mapping[str, bytes] = (await child.getxattr(afr.copies.own_call(), Loc(directory), PATH_KEY)).values
            return bytes(values[PATH_KEY])
    return b""
