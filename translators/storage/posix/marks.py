"""Changelog counters, kept consistent with the heal index.

The counters are stored in xattrs. An object is added to an index before its first counter for that index is set, and
removed after the last is cleared. A crash can therefore leave an extra entry but never a missing one.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from volgraph.graph import ROOT_GFID, Call, Gfid
from volgraph.graph.lazy_attrs import define, field

from ..drift import MirrorClients
from ..heal_index import AFR_PREFIX, DIRTY, INDEXES, index_of, marked
from .disk_index import DiskIndex
from .mark_changes import MarkChange, setting
from .metadata import InodeMetadata
from .places import Where
from .spare_room import FULL, SpareRoom

CHANGELOG_BYTES = 512
"""The xattr space of each object that is reserved for counters. That is enough for about nine of them."""
ROOT_CHANGELOG_BYTES = 1024
"""The root also stores a mirror's membership and history, which grow."""

_PRE_OPS = (struct.pack(">3I", 1, 0, 0), struct.pack(">3I", 0, 0, 1))
"""What the pre-op of a data or entry change adds. Metadata changes are exempt: `removexattr` must work."""


@define(eq=False)
class Marks:
    """Sets and removes xattrs, and updates the heal index for those that are changelog counters.

    A transaction updates the counters twice, in its pre-op and its post-op. In between, the counters of an open file
    are cached, because only this class writes them. At other times they are read from disk, because the operator may
    have repaired them out of band.
    """

    metadata: InodeMetadata
    index: DiskIndex
    opens: Mapping[Gfid, int]
    """The open count of each open file."""
    spare_room: SpareRoom
    _known: dict[Gfid, dict[str, bytes]] = field(factory=dict, init=False)
    """The cached counters of open files with a transaction in progress."""
    unchanged: dict[Gfid, None] = field(factory=dict, init=False)
    """Files whose counters have not changed since a healer read them. The healer adds them; any update removes them."""

    def made(self, gfid: Gfid) -> None:
        """Record that a new open file has no counters. Its first transaction is about to begin."""
        self._known[gfid] = {}

    def closed(self, gfid: Gfid) -> None:
        """Drop the cached counters of a file that is no longer open."""
        self._known.pop(gfid, None)

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """Return an object's counters. The caller must not modify the result."""
        known = self._known.get(gfid)
        return self.metadata.counters(gfid, at) if known is None else known

    def counters_before(self, gfid: Gfid, at: Where, sent: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the counters to which an xattrop applies. E2BIG: it is a pre-op, and its post-op might not fit.

        A pre-op names every counter that the transaction may set. Failing now leaves the object unchanged, whereas
        after the write there would be no way to record which replica missed it.
        """
        known = self._known.get(gfid)
        if known is not None:
            return known
        if len(sent) > 1 and any(value in _PRE_OPS and index_of(key) == DIRTY for key, value in sent.items()):
            return self.metadata.counters_with_space(gfid, at, sent)
        return self.metadata.counters(gfid, at)

    def reserving(
        self, call: Call, mirrors: MirrorClients, gfid: Gfid, at: Where, values: Mapping[str, bytes]
    ) -> AbstractContextManager[None]:
        """Return a context in which `values` cannot take the xattr space that is reserved for the changelog.

        The reserve applies only below a mirror. Healers are exempt, because they copy what a replica already has.
        """
        if call.pid < 0 or call.client not in mirrors or all(key.startswith(AFR_PREFIX) for key in values):
            return nullcontext()
        return self.metadata.reserving(gfid, at, values, ROOT_CHANGELOG_BYTES if gfid == ROOT_GFID else CHANGELOG_BYTES)

    def set(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set xattrs. Raises EEXIST or ENODATA according to the setxattr(2) `flags`, or ENOSPC."""
        if any(map(index_of, values)):
            self.count(gfid, at, setting(self.counters(gfid, at), values), flags)
        else:
            self._set_others(gfid, at, values, flags)

    def _set_others(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """Set xattrs that are not counters. On a full disk, other afr xattrs may also use the ballast."""
        for key in values:
            if key.startswith(AFR_PREFIX):
                return self.spare_room.lend(partial(self.metadata.set_all, gfid, at, values, flags))
        return self.metadata.set_all(gfid, at, values, flags)

    def set_first(self, gfid: Gfid, at: Where, values: Mapping[str, bytes]) -> None:
        """Like `set`, for a new object, which has no counters yet."""
        for key in values:
            if index_of(key):
                return self.count(gfid, at, setting({}, values))
        return self._set_others(gfid, at, values)

    def count(self, gfid: Gfid, at: Where, change: MarkChange, flags: int = 0) -> None:
        """Like `set`, for a precomputed change."""
        try:
            self._count(gfid, at, change, flags)
        except OSError as error:
            if error.errno not in FULL:
                raise
            is_new = any(map(any, change.values.values()))
            self.spare_room.lend(partial(self._count, gfid, at, change, flags), is_new)

    def _count(self, gfid: Gfid, at: Where, change: MarkChange, flags: int) -> None:
        self.unchanged.pop(gfid, None)
        if indexes := change.indexes:
            self.index.add(indexes, gfid)
        try:
            if self.spare_room.short:
                self._set_sparingly(gfid, at, change.before, change.values, flags)
            else:
                self.metadata.set_all(gfid, at, change.values, flags)
        except BaseException:
            self._unlist(gfid, at)  # some xattrs may have been set, so reread the counters
            raise
        if DIRTY in indexes and gfid in self.opens:
            self._known[gfid] = change.after
        else:
            self._known.pop(gfid, None)
        self.index.keep(indexes, gfid)

    def _set_sparingly(
        self, gfid: Gfid, at: Where, before: Mapping[str, bytes], values: Mapping[str, bytes], flags: int
    ) -> None:
        """Set xattrs on a full disk. A zeroed counter is removed, which is equivalent and frees its block."""
        zeros = {key for key, value in values.items() if index_of(key) and not any(value)}
        self.metadata.set_all(gfid, at, {key: values[key] for key in values if key not in zeros}, flags)
        for key in sorted(zeros & before.keys()):
            if self.metadata.get(gfid, at, key) is not None:
                self.metadata.remove(gfid, at, key)

    def remove(self, gfid: Gfid, at: Where, name: str) -> None:
        """Remove an xattr. Raises ENODATA if it does not exist."""
        if name.startswith(AFR_PREFIX):
            self.spare_room.lend(partial(self.metadata.remove, gfid, at, name))
        else:
            self.metadata.remove(gfid, at, name)
        if index_of(name) is not None:
            self._unlist(gfid, at)

    def relist(self, gfid: Gfid, at: Where) -> None:
        """List the object in exactly the indexes that its counters require.

        A power loss may keep a counter but lose its index entry. A killed heal leaves entries without counters, which
        no later heal would remove.
        """
        indexes = marked(self.metadata.counters(gfid, at))
        self.index.add(indexes, gfid)
        self.index.keep(indexes, gfid)

    def _unlist(self, gfid: Gfid, at: Where) -> None:
        """Remove the object from each index that its counters do not require."""
        self.unchanged.pop(gfid, None)
        self._known.pop(gfid, None)
        if any(gfid in self.index.listed[index] for index in INDEXES):
            self.index.keep(marked(self.metadata.counters(gfid, at)), gfid)
