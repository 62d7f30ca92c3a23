"""The extended attributes that a brick of GlusterFS keeps for itself. It hides them from getxattr, but not from
fgetxattr. A program that copies the attributes of an open file would take them along, or try to remove them."""

from __future__ import annotations

from collections.abc import Awaitable

from volgraph.graph import Xattrs


def is_unreadable(key: str) -> bool:
    """getxattr answers ENODATA: the names of a file, its times, and the marks of geo-replication."""
    if key.startswith("trusted.glusterfs."):
        return key == "trusted.glusterfs.mdata" or key.endswith((".xtime", ".stime", ".entry_stime"))
    return key.startswith("trusted.gfid2path.")


def is_unlisted(key: str) -> bool:
    """getxattr leaves it out of the list: also the parents of a file, and the counts of quota."""
    return is_unreadable(key) or key.startswith(("trusted.pgfid.", "trusted.glusterfs.quota"))


async def without_unlisted(answer: Awaitable[Xattrs]) -> Xattrs:
    reply = await answer
    reply.values = {key: value for key, value in reply.values.items() if not is_unlisted(key)}
    return reply
