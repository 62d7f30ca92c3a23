"""Directory listings of one child, and the name prefixes that healers reserve."""

import errno
from collections.abc import Callable

from volgraph.graph import Call, Entry, Gfid, Iatt, Loc, Translator
from volgraph.graph.errors import DAMAGED, UNUSABLE
from volgraph.graph.helpers import entries_of as entries_of
from volgraph.translators.common.cluster import cut

PARKED_PREFIX = b".volgraph-healing-"
"""Name prefix of a parked object: one that was in the way of a heal and has not reached its new location."""
COPYING = b".volgraph-copying-"
"""Name prefix of a duplicate that a heal has not finished. If the healer is killed, the next one removes it."""
GLUSTERFS_OWN = b".glusterfs-anonymous-inode-"
"""Name prefix of the directory in which GlusterFS's healer keeps what it has yet to remove.

Its contents differ on each brick, and only that healer may change them.
"""
HIDDEN = (PARKED_PREFIX, COPYING, GLUSTERFS_OWN)
"""Names with these prefixes are hidden from callers."""


def parked_name(name: bytes, gfid: Gfid) -> bytes:
    """Return the name that an object has while it is parked."""
    return cut(PARKED_PREFIX + gfid.hex().encode() + b"-" + name)


async def list_directory(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt]]:
    """Return the names and attributes of all entries of a directory.

    Objects without a gfid, which were created out of band, are omitted. So are damaged and unusable ones, unless the
    caller `needs_all`, as before removing the directory; their error is raised then.
    """
    return [(name, iatt) for name, iatt in await list_all(child, call, gfid, needs_all) if iatt is not None]


async def list_all(
    child: Translator, call: Call, gfid: Gfid, needs_all: bool = False
) -> list[tuple[bytes, Iatt | None]]:
    """Like `list_entries`, but return only the name and attributes of each entry."""
    return [(entry.name, entry.iatt) for entry in await list_entries(child, call, gfid, needs_all)]


async def list_entries(
    child: Translator,
    call: Call,
    gfid: Gfid,
    needs_all: bool = False,
    on_error: Callable[[OSError], None] | None = None,
    keep: Callable[[Entry], bool] | None = None,
) -> list[Entry]:
    """Return all entries of a directory, with their attributes and the xdata that `call` requests.

    The attributes are None for an object that has no gfid yet. Unless the caller `needs_all`, they are also None for
    one that is removed out of band meanwhile, and for a damaged or unusable one. Any other error of an entry is
    raised, or passed to `on_error` if that is given. `keep` filters the entries as they are listed, to save memory.
    """
    entries = await entries_of(child, call, gfid, attributes=True, _keep=keep)
    tolerated = (errno.ENODATA,) if needs_all else (errno.ENODATA, errno.ENOENT, *DAMAGED, *UNUSABLE)
    for entry in entries:
        if entry.iatt is None:
            try:
                found = await child.lookup(call, Loc(parent=gfid, name=entry.name))
                entry.iatt, entry.xdata = found.iatt, found.xdata
            except OSError as error:
                if error.errno in tolerated:
                    continue
                if on_error is None:
                    raise
                on_error(error)
    return entries
