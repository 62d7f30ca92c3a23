"""All names that one child has in a directory."""

from __future__ import annotations

import errno

from volgraph.graph import Call, Entry, Gfid, Iatt, Loc, Translator
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.whole_listing import entries_of as entries_of

ASIDE = b".volgraph-healing-"
"""Begins the name of an object that was in the way of a heal, and has not got its new place yet."""
COPYING = b".volgraph-copying-"
"""Begins the name of a copy that a heal has not finished. If the healer is killed, the next one removes the copy."""
GLUSTERFS_OWN = b".glusterfs-anonymous-inode-"
"""Begins the name of the directory in which GlusterFS's healer keeps what it has yet to remove. Each brick has its own
contents there: only that healer may change them."""
HIDDEN = (ASIDE, COPYING, GLUSTERFS_OWN)
"""Names that begin so are hidden from callers."""


async def list_directory(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt]]:
    """All names of a directory, with their attributes. Objects without a gfid are left out: a person has put them
    there. So are damaged and unusable ones, unless the caller `needs_all`, as before the directory is removed: then the
    error is raised."""
    return [(name, iatt) for name, iatt in await list_all(child, call, gfid, needs_all) if iatt is not None]


async def inside(child: Translator, call: Call, gfid: Gfid) -> list[Iatt]:
    """The attributes of all objects that a child has in a directory. Empty if the child has no such directory."""
    try:
        return [iatt for _, iatt in await list_directory(child, call, gfid)]
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE, errno.ENOTDIR):
            return []
        raise


async def list_all(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt | None]]:
    """All names of a directory, with their attributes. These are None for an object that has no gfid yet, for one that
    a program on the disk itself takes away meanwhile, and for a damaged or unusable one, unless the caller
    `needs_all`."""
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
    """None if the object has no gfid yet."""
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
