"""The heal index of a brick: lists of the objects that replication may have to heal.

An object is listed as long as one of its `trusted.afr.*` counters is not zero. The list `dirty` is for counters of
changes in progress, the list `xattrop` for counters that blame a copy. A healer reads both through ordinary fops, as
directories whose names are gfids: `getxattr(root, XATTROP_KEY)` answers the gfid of such a directory.

One value blames nobody: `STANDS_IN` says that a copy of a file is to hold no bytes. A mirror that keeps fewer copies of
most files has it on most files, and the healer would look at each of them for ever.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache

from volgraph.graph import Gfid

XATTROP = "xattrop"
DIRTY = "dirty"
INDEXES = (XATTROP, DIRTY)

XATTROP_KEY = "glusterfs.xattrop_index_gfid"
DIRTY_KEY = "glusterfs.xattrop_dirty_gfid"
XATTROP_INDEX_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a01")
DIRTY_INDEX_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a02")

ENTRY_CHANGES = "entry-changes"
"""GlusterFS's third index. For each directory it lists the names that changed there (granular entry heal).

It is always empty here: our afr, and our server for clients of GlusterFS, blame a directory for all its names. The
names in missed_record.py are not shown in it. The index must exist all the same. A healer of GlusterFS that cannot open
it makes one round only, and leaves the objects that need a second one."""
ENTRY_CHANGES_KEY = "glusterfs.xattrop_entry_changes_gfid"
ENTRY_CHANGES_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a03")

INDEX_GFID_OF_KEY = {
    XATTROP_KEY: XATTROP_INDEX_GFID,
    DIRTY_KEY: DIRTY_INDEX_GFID,
    ENTRY_CHANGES_KEY: ENTRY_CHANGES_GFID,
}
INDEX_OF_GFID = {XATTROP_INDEX_GFID: XATTROP, DIRTY_INDEX_GFID: DIRTY, ENTRY_CHANGES_GFID: ENTRY_CHANGES}

COUNT_KEY = "link-count"
COUNT_VALUE = "glusterfs.xattrop_index_count"
"""In the xdata of a lookup, `link-count` with this value asks for the number of objects in the xattrop index."""

AFR_PREFIX = "trusted.afr."
MILESTONE_SUFFIX = ".volgraph-milestone"
ID_SUFFIX, ID_BYTES = ".volgraph-id", 16
NO_COUNTERS = (ID_SUFFIX, MILESTONE_SUFFIX)
"""Keys with these endings are no counters. Afr keeps the identities of its children there, and how far each has
come."""

STANDS_IN = struct.pack(">3I", 1 << 30, 0, 0)
"""The counters of a copy that is to hold no bytes of a file, and has missed nothing."""


@lru_cache(maxsize=1024)
def index_of(key: str) -> str | None:
    """The index that a counter under this key belongs to. None if the key is no counter."""
    if not key.startswith(AFR_PREFIX) or key.endswith(NO_COUNTERS):
        return None
    return DIRTY if key.rpartition(".")[2] == DIRTY else XATTROP


def says_it_stands_in(value: bytes) -> bool:
    """Is the copy that these counters are about to hold no bytes? It may have missed something besides."""
    return len(value) == len(STANDS_IN) and value[0] >> 6 == 1


def counts(value: bytes) -> bool:
    """Do these counters say that anything is to be healed?"""
    return bool(value.strip(b"\0")) and value != STANDS_IN


def marked(xattrs: Mapping[str, bytes]) -> set[str]:
    """The indexes that must list an object with these xattrs."""
    indexes = set()
    for key, value in xattrs.items():
        if (index := index_of(key)) is not None and counts(value):
            indexes.add(index)
    return indexes
