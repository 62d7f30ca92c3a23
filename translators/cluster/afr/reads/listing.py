"""Complete listings of a directory on one child, and the name prefixes that healers reserve."""

from __future__ import annotations

import errno

from volgraph.graph import Call, Entry, Gfid, Iatt, Loc, Translator
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.whole_listing import entries_of as entries_of

ASIDE = b".volgraph-healing-"
"""Name prefix of a parked object: one that was in the way of a heal and has not reached its new location."""
COPYING = b".volgraph-copying-"
"""Name prefix of a duplicate that a heal has not finished. If the healer is killed, the next one removes it."""
GLUSTERFS_OWN = b".glusterfs-anonymous-inode-"
"""Name prefix of the directory in which GlusterFS's healer keeps what it has yet to remove.

Its contents differ on each brick, and only that healer may change them.
"""
HIDDEN = (ASIDE, COPYING, GLUSTERFS_OWN)
"""Names with these prefixes are hidden from callers."""


async def list_directory(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt]]:
    """Return the names and attributes of all entries of a directory.

    Objects without a gfid, which were created out of band, are omitted. So are damaged and unusable ones, unless the
    caller `needs_all`, as before removing the directory; their error is raised then.
    """
    return [(name, iatt) for name, iatt in await list_all(child, call, gfid, needs_all) if iatt is not None]


async def inside(child: Translator, call: Call, gfid: Gfid) -> list[Iatt]:
    """Return the attributes of all objects in a directory on a child, or nothing if it has no such directory."""
    try:
        return [iatt for _, iatt in await list_directory(child, call, gfid)]
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE, errno.ENOTDIR):
            return []
        raise


async def list_all(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt | None]]:
    """Return the names and attributes of all entries of a directory.

    The attributes are None for an object that has no gfid yet. Unless the caller `needs_all`, they are also None for
    one that is removed out of band meanwhile, and for a damaged or unusable one.
    """
    found = list[tuple[bytes, Iatt | None]]()
    for entry in await entries_of(child, call, gfid, attributes=True):
        iatt = entry.iatt
        if iatt is None:
            try:
                iatt = await attributes_of(child, call, Loc(parent=gfid, name=entry.name))
            except OSError as error:
                if needs_all or error.errno not in (*DAMAGED, *UNUSABLE, errno.ENOENT):
                    raise
        found.append((entry.name, iatt))
    return found


async def attributes_of(child: Translator, call: Call, loc: Loc) -> Iatt | None:
    """Return the attributes of an object, or None if it has no gfid yet."""
    try:
        return (await child.lookup(call, loc)).iatt
    except OSError as error:
        if error.errno == errno.ENODATA:
            return None
        raise


async def entries_if_present(child: Translator, call: Call, gfid: Gfid) -> list[Entry]:
    """List a directory with attributes, for a walk of the tree. Return nothing if it has been removed meanwhile."""
    try:
        return await entries_of(child, call, gfid, attributes=True)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return []
        raise
