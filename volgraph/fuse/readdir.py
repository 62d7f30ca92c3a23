"""FUSE handlers for open directories.

The kernel's offsets are positions in a `Listing`, which records the entries that one pass has returned. The volume's
own offsets would not do: an NFS server opens the directory again for each page, and by then a removal, a heal or a
failover may have renumbered them.
"""

from __future__ import annotations

import math
import os
from collections import OrderedDict
from collections.abc import Sequence

from volgraph.graph import Entry, Fd, Gfid, Iatt
from volgraph.graph._attrs import define, field
from volgraph.graph.helpers import entries_of
from volgraph.graph.replies import DIRECTORY
from volgraph.translators.storage.permissions import ACCESS

from . import abi
from .handles import require_path
from .session import Caller, Node, OpenFile, Session

DOTS = (b".", b"..")
REMEMBERED_MAX = 100_000
"""The number of entries in the listings that outlive their descriptors. The latest listing is kept at any size."""
LABEL = "security.selinux"
LS_KEYS = {ACCESS: 0, LABEL: 0}
"""The xattrs that `ls -l` queries for each entry."""
UNKNOWN = 0xFFFFFFFF
"""The inode number of an entry whose object is not known yet. Applications skip entries with inode 0."""


@define(eq=False)
class Listing:
    """One pass over a directory. An entry keeps its position for as long as the pass is remembered."""

    dirents: list[bytes]
    """The encoded entries, starting with the dots. An entry that was found to be removed is empty."""
    reader: int | None
    """The handle that is reading the pass from the volume, page by page. None once the pass has been completed."""
    resume_at: int = 0
    """The volume's offset of the last entry, on the fd of `reader`."""
    valid_until: float = -math.inf
    """The time until which another descriptor may resume the pass without listing the directory again."""


@define(eq=False)
class RecentListings:
    """The latest pass over each of the directories that were listed last."""

    _listings: OrderedDict[Gfid, tuple[Listing, int]] = field(factory=OrderedDict)
    """Each with its length when it was stored."""
    _entries: int = 0

    def get(self, directory: Gfid) -> Listing | None:
        return self._listings.get(directory, (None, 0))[0]

    def store(self, directory: Gfid, listing: Listing) -> None:
        self._entries += len(listing.dirents) - self._listings.pop(directory, (None, 0))[1]
        self._listings[directory] = listing, len(listing.dirents)
        while self._entries > REMEMBERED_MAX and len(self._listings) > 1:
            _, (_, length) = self._listings.popitem(last=False)
            self._entries -= length


@define(eq=False)
class Directories:
    session: Session
    _open: dict[int, Listing] = field(init=False, factory=dict)
    """The current pass of each open directory, by handle."""
    _recent: RecentListings = field(init=False, factory=RecentListings)

    async def opendir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        await require_path(self.session, caller, node)
        fd = Fd(node.gfid, os.O_RDONLY | os.O_DIRECTORY, is_dir=True)
        await self.session.top.opendir(caller.brief, node.loc, fd)
        return abi.OPENED.pack(self.session.nodes.opened(node, fd).number, 0, 0)

    async def readdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        return await self._page(caller, node, body, plus=False)

    async def readdirplus(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """List entries with their attributes. The kernel counts each such entry as a lookup."""
        return await self._page(caller, node, body, plus=True)

    async def _page(self, caller: Caller, node: Node, body: bytes, *, plus: bool) -> bytes:
        """Return the recorded entries from the requested position on, followed by new ones from the volume."""
        number, position, size, *_ = abi.IO.unpack_from(body)
        file, top = self.session.nodes.file(number), self.session.top
        listing = self._open[number] = await self._listing_at(caller, file, position)
        page = Page(size, position, abi.NO_ENTRY if plus else b"")
        if page.add_recorded(listing) and listing.reader == number:
            fop, call = (top.readdirp, caller.full.with_xdata(dict(LS_KEYS))) if plus else (top.readdir, caller.brief)
            reply = await fop(call, file.fd, page.free_bytes, listing.resume_at)
            if listing.reader == number and page.position == len(listing.dirents):
                self._extend(listing, page, node, reply.entries, plus=plus)
            else:  # another request has extended or completed the pass meanwhile
                page.add_recorded(listing)
        self._recent.store(node.gfid, listing)
        return b"".join(page.parts)

    async def _listing_at(self, caller: Caller, file: OpenFile, position: int) -> Listing:
        """Return the pass that a position refers to: a new one, the descriptor's own, or the directory's latest."""
        if position == 0:
            return _new_listing(file)
        listing = self._open.get(file.number)
        if listing is not None and position <= len(listing.dirents):
            return listing
        listing = listing or self._recent.get(file.node.gfid) or _new_listing(file)
        if self.session.now() >= listing.valid_until:
            self._complete(listing, file.node, await entries_of(self.session.top, caller.brief, file.node.gfid))
        return listing

    def _extend(self, listing: Listing, page: Page, node: Node, entries: Sequence[Entry], *, plus: bool) -> None:
        """Append to the pass and to the page as many of the volume's next entries as fit."""
        for entry in entries:
            dirent = self._dirent(node, entry, page.position)
            if not page.fits(dirent):
                return
            page.add(self._attributes(node, entry) + dirent if plus else dirent)
            listing.dirents.append(dirent)
            listing.resume_at = entry.offset

    def _complete(self, listing: Listing, node: Node, entries: Sequence[Entry]) -> None:
        """Update a pass to hold exactly `entries`, without moving those that it has already."""
        unlisted, dirents = {entry.name: entry for entry in entries}, listing.dirents
        for position in range(len(DOTS), len(dirents)):
            entry = unlisted.pop(abi.dirent_name(dirents[position]), None)
            dirents[position] = b"" if entry is None else self._dirent(node, entry, position)
        for entry in unlisted.values():
            dirents.append(self._dirent(node, entry, len(dirents)))
        listing.reader, listing.valid_until = None, self.session.cached_until

    def _attributes(self, parent: Node, entry: Entry) -> bytes:
        iatt = entry.iatt
        if iatt is None or self._may_differ_from_stat(iatt):
            return abi.NO_ENTRY
        found = self.session.found(iatt, parent, entry.name)
        if not entry.xdata or LS_KEYS.keys().isdisjoint(entry.xdata):
            self.session.has_no_acl(iatt.gfid)
        return found

    def _may_differ_from_stat(self, iatt: Iatt) -> bool:
        """Return whether a listed entry's attributes may differ from what a stat of the object would return.

        A whole listing comes from one replica, which is not always the one that serves the object itself. The mtimes of
        replicas differ slightly, and those of directories almost always do. The kernel must then look up the object
        itself, or applications would see its mtime alternate.
        """
        node = self.session.nodes.known(iatt.gfid)
        return iatt.is_dir or (node is not None and node.differs_in_time(iatt))

    def _dirent(self, parent: Node, entry: Entry, position: int) -> bytes:
        gfid = entry.gfid or self.session.nodes.loc(parent, entry.name).gfid
        return abi.dirent(gfid.ino or UNKNOWN, position + 1, entry.kind, entry.name)

    async def releasedir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        file = self.session.nodes.file(abi.RELEASE.unpack_from(body)[0])
        self._open.pop(file.number, None)
        if self.session.nodes.closed(file):
            self.session.top.release(file.fd)
        return b""

    async def fsyncdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        number, flags, _ = abi.FSYNC.unpack_from(body)
        await self.session.top.fsyncdir(caller.brief, self.session.nodes.file(number).fd, flags & abi.FSYNC_DATA)
        return b""


def _new_listing(file: OpenFile) -> Listing:
    node = file.node
    parent = node.places[-1][0] if node.places else node.number
    return Listing([abi.dirent(node.number, 1, DIRECTORY, b"."), abi.dirent(parent, 2, DIRECTORY, b"..")], file.number)


@define(eq=False)
class Page:
    """A size-limited buffer for a readdir reply."""

    free_bytes: int
    position: int
    """The position in the pass of the next entry to add."""
    prefix: bytes
    """What precedes an entry that has no attributes. Attributes have the same length."""
    parts: list[bytes] = field(factory=list)

    def fits(self, dirent: bytes) -> bool:
        return len(self.prefix) + len(dirent) <= self.free_bytes

    def add(self, part: bytes) -> None:
        self.parts.append(part)
        self.free_bytes -= len(part)
        self.position += 1

    def add_recorded(self, listing: Listing) -> bool:
        """Add the remaining entries of the pass. Return whether all of them fit."""
        while self.position < len(listing.dirents):
            dirent = listing.dirents[self.position]
            if not self.fits(dirent):
                return False
            self.add(self.prefix + dirent if dirent else b"")
        return True
