"""Keeps the marks of replication on objects and the heal index consistent with each other.

Marks are counters in extended attributes. An object enters an index before its first counter there is set, and leaves
after the last is cleared. So a crash can leave an entry too many, but never one too few.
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
    """Sets and removes extended attributes of a brick's objects; some of them are marks.

    A transaction counts twice, before its first change and after its last. In between the brick remembers the counters
    of an open file, as only this class writes them. Else it reads them: a person may have repaired them by hand.
    """

    metadata: InodeMetadata
    index: DiskIndex
    opens: Mapping[Gfid, int]
    """The open files."""
    spare_room: SpareRoom
    _known: dict[Gfid, dict[str, bytes]] = field(factory=dict, init=False)
    """The counters of open files that are being changed."""
    unchanged: dict[Gfid, None] = field(factory=dict, init=False)
    """A healer puts files here whose counters it has read. Each change of a counter takes its file out."""

    def made(self, gfid: Gfid) -> None:
        """A file was made without counters, and is open. Its first transaction is about to begin."""
        self._known[gfid] = {}

    def closed(self, gfid: Gfid) -> None:
        """A file is no longer open."""
        self._known.pop(gfid, None)

    def counters(self, gfid: Gfid, at: Where) -> dict[str, bytes]:
        """The counters of an object. Not to be changed."""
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
        """Set attributes. EEXIST ENODATA (by the flags of setxattr(2)) ENOSPC."""
        if any(map(index_of, values)):
            self.count(gfid, at, setting(self.counters(gfid, at), values), flags)
        else:
            self._set_others(gfid, at, values, flags)

    def _set_others(self, gfid: Gfid, at: Where, values: Mapping[str, bytes], flags: int = 0) -> None:
        """None is a counter. The other notes of a mirror get room on a full disk, too."""
        for key in values:
            if key.startswith(AFR_PREFIX):
                return self.spare_room.lend(partial(self.metadata.set_all, gfid, at, values, flags))
        return self.metadata.set_all(gfid, at, values, flags)

    def set_first(self, gfid: Gfid, at: Where, values: Mapping[str, bytes]) -> None:
        """As `set`, for a new object: it has no counters yet."""
        for key in values:
            if index_of(key):
                return self.count(gfid, at, setting({}, values))
        return self._set_others(gfid, at, values)

    def count(self, gfid: Gfid, at: Where, change: MarkChange, flags: int = 0) -> None:
        """As `set`, for a caller that has worked out the change."""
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
            self._unlist(gfid, at)  # some attributes may be set: see which counters there are
            raise
        if DIRTY in indexes and gfid in self.opens:
            self._known[gfid] = change.after
        else:
            self._known.pop(gfid, None)
        self.index.keep(indexes, gfid)

    def _set_sparingly(
        self, gfid: Gfid, at: Where, before: Mapping[str, bytes], values: Mapping[str, bytes], flags: int
    ) -> None:
        """On a full disk, a counter that becomes zero is removed. That means the same, and gives its block back."""
        zeros = {key for key, value in values.items() if index_of(key) and not any(value)}
        self.metadata.set_all(gfid, at, {key: values[key] for key in values if key not in zeros}, flags)
        for key in sorted(zeros & before.keys()):
            if self.metadata.get(gfid, at, key) is not None:
                self.metadata.remove(gfid, at, key)

    def remove(self, gfid: Gfid, at: Where, name: str) -> None:
        """Remove an attribute. ENODATA."""
        if name.startswith(AFR_PREFIX):
            self.spare_room.lend(partial(self.metadata.remove, gfid, at, name))
        else:
            self.metadata.remove(gfid, at, name)
        if index_of(name) is not None:
            self._unlist(gfid, at)

    def relist(self, gfid: Gfid, at: Where) -> None:
        """List the object in each index that its counters ask for, and in no other. A power loss may keep a counter
        and lose the entry. A killed heal leaves entries without counters, which no later heal would remove."""
        indexes = marked(self.metadata.counters(gfid, at))
        self.index.add(indexes, gfid)
        self.index.keep(indexes, gfid)

    def _unlist(self, gfid: Gfid, at: Where) -> None:
        """Remove the object from each index that no counter asks for."""
        self.unchanged.pop(gfid, None)
        self._known.pop(gfid, None)
        if any(gfid in self.index.listed[index] for index in INDEXES):
            self.index.keep(marked(self.metadata.counters(gfid, at)), gfid)
