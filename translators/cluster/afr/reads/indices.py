"""The objects that bear marks, as the bricks below one child list them."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence

from volgraph.graph import ROOT_LOC, Call, Entry, Gfid, State, Translator

from .listing import entries_of

MISSED, UNDER_CHANGE = "glusterfs.xattrop_index_gfid", "glusterfs.xattrop_dirty_gfid"
INDICES = (MISSED, UNDER_CHANGE)
"""The virtual directories in which a brick lists the objects that bear marks."""


async def index_of(node: Translator, call: Call, indices: Sequence[str] = INDICES) -> set[Gfid] | None:
    """The objects that bear marks, as the bricks below `node` list them. None: one of them keeps no index that can be
    seen from here.

    Below a cluster only the children that are up are asked. What another one knows is healed when it is back.
    """
    if len(node.below) > 1:
        everything: set[Gfid] = set()
        for below in node.below:
            if below.state is not State.UP:
                continue
            part = await index_of(below, call, indices)
            if part is None:
                return None
            everything |= part
        return everything
    gfids: set[Gfid] = set()
    for index in indices:
        try:
            where = Gfid((await node.getxattr(call, ROOT_LOC, index)).values[index])
            gfids |= _gfids_of(await entries_of(node, call, where))
        except OSError as error:
            if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOENT, errno.ESTALE):
                return None
            raise
    return gfids


def _gfids_of(entries: Iterable[Entry]) -> set[Gfid]:
    """The gfids among the names of an index. Its base file has a name that is no gfid."""
    found: set[Gfid] = set()
    for entry in entries:
        try:
            found.add(Gfid.from_text(entry.name.decode()))
        except ValueError:
            continue
    return found
