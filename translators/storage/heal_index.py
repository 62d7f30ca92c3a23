"""The heal indexes of a brick, which list the objects that may need healing.

An object is listed while any of its `trusted.afr.*` counters is nonzero. The `dirty` index covers counters of changes
in progress, and the `xattrop` index covers counters that blame a replica. A healer reads both through ordinary fops, as
virtual directories whose entries are gfids: `getxattr(root, XATTROP_KEY)` returns the gfid of such a directory.

One nonzero value is not blame: `STANDS_IN` marks a replica as a file's arbiter, which holds no data. If a mirror stores
most files on only some of its replicas, most files have this value, and the healer would revisit them all forever.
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
"""GlusterFS's third index, which lists the changed names of each directory (granular entry heal).

It is always empty here, because volgraph's afr, and its server for GlusterFS clients, blame a directory as a whole. The
entries of `MissedRecord` are not exposed through it. The index must still exist: a GlusterFS healer that cannot open it
makes only one pass, and leaves the objects that need a second one unhealed.
"""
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
"""In the xdata of a lookup, `link-count` with this value requests the number of objects in the xattrop index."""

AFR_PREFIX = "trusted.afr."
MILESTONE_SUFFIX = ".volgraph-milestone"
ID_SUFFIX, ID_BYTES = ".volgraph-id", 16
NO_COUNTERS = (ID_SUFFIX, MILESTONE_SUFFIX)
"""The suffixes of afr keys that are not counters. They hold the ids and generation numbers of its replicas."""

STANDS_IN = struct.pack(">3I", 1 << 30, 0, 0)
"""The counters of a replica that is a file's arbiter and has missed nothing."""


@lru_cache(maxsize=1024)
def index_of(key: str) -> str | None:
    """Return the index to which the counter `key` belongs, or None if the key is not a counter."""
    if not key.startswith(AFR_PREFIX) or key.endswith(NO_COUNTERS):
        return None
    return DIRTY if key.rpartition(".")[2] == DIRTY else XATTROP


def says_it_stands_in(value: bytes) -> bool:
    """Return whether these counters mark their replica as an arbiter. It may also have missed changes."""
    return len(value) == len(STANDS_IN) and value[0] >> 6 == 1


def counts(value: bytes) -> bool:
    """Return whether these counters indicate that something needs healing."""
    return bool(value.strip(b"\0")) and value != STANDS_IN


def marked(xattrs: Mapping[str, bytes]) -> set[str]:
    """Return the indexes that must list an object with these xattrs."""
    indexes = set()
    for key, value in xattrs.items():
        if (index := index_of(key)) is not None and counts(value):
            indexes.add(index)
    return indexes
