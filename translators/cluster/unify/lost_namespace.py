"""Reject an empty namespace over children that have files: the namespace was lost, or never built.

If an empty namespace were served, all files would appear deleted. It is rebuilt only at the operator's request, as no
child can tell whether a file's entry was lost with the namespace or removed by a client.
"""

from __future__ import annotations

import errno

from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Translator, fail
from volgraph.graph.whole_listing import NO_FILES

from .members import Members


async def refuse_lost_namespace(members: Members) -> None:
    """Raise EIO if the namespace is lost.

    The check is repeated on every call until the namespace has an entry, or all children are up and empty. Until then,
    a child that is down may have files.
    """
    if members.namespace_trusted:
        return
    call, down = members.own_call(), members.children_away
    if await is_empty(members.namespace, call):
        for child in members.children:
            if child in down or await is_empty(child, call):
                continue
            if await is_empty(members.namespace, call):  # another client may have created the first entry meanwhile
                raise fail(
                    errno.EIO,
                    f"{members.name}: the namespace is empty, but {child.name} is not (bring back the disk that had "
                    "it; if there is none: heal --adopt builds it from the files)",
                )
        if down:
            return
    members.namespace_trusted = True


async def is_empty(node: Translator, call: Call, gfid: Gfid = ROOT_GFID) -> bool:
    """Return whether a directory on this node is empty. In the root, `lost+found` is ignored."""
    fd = Fd(gfid, is_dir=True)
    await node.opendir(call, Loc(gfid), fd)
    try:
        names = {entry.name for entry in (await node.readdir(call, fd, 4096, 0)).entries}
        return not (names - NO_FILES if gfid == ROOT_GFID else names)
    finally:
        node.release(fd)
