"""Filters for the internal xattrs of a GlusterFS brick.

The brick hides them from getxattr but not from fgetxattr. Without the filter, an application that copies the xattrs of
an open file would copy them or try to remove them.
"""

from __future__ import annotations

from collections.abc import Awaitable

from volgraph.graph import Xattrs


def is_unreadable(key: str) -> bool:
    """Return whether getxattr fails with ENODATA for this key: file names, times and geo-replication markers."""
    if key.startswith("trusted.glusterfs."):
        return key == "trusted.glusterfs.mdata" or key.endswith((".xtime", ".stime", ".entry_stime"))
    return key.startswith("trusted.gfid2path.")


def is_unlisted(key: str) -> bool:
    """Return whether getxattr omits this key from listings: unreadable keys, parent gfids and quota counters."""
    return is_unreadable(key) or key.startswith(("trusted.pgfid.", "trusted.glusterfs.quota"))


async def without_unlisted(answer: Awaitable[Xattrs]) -> Xattrs:
    reply = await answer
    reply.values = {key: value for key, value in reply.values.items() if not is_unlisted(key)}
    return reply
