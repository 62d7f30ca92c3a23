"""Handlers for requests on open directories."""

from __future__ import annotations

import os

from volgraph.graph import Entry, Fd, Iatt
from volgraph.graph.lazy_attrs import define
from volgraph.graph.replies import DIRECTORY
from volgraph.translators.storage.acl import ACCESS

from . import kernel
from .callers import Caller
from .nodes import Node, OpenFile
from .session import Session

EMPTY_OFFSET = 1
"""The offset after `.` and `..` in an empty directory."""
UNKNOWN = 0xFFFFFFFF
"""The inode number of an entry whose object is not known yet. Applications skip entries with inode 0."""


@define(eq=False)
class Directories:
    session: Session

    async def opendir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        fd = Fd(node.gfid, os.O_RDONLY | os.O_DIRECTORY, is_dir=True)
        await self.session.top.opendir(caller.brief, node.loc, fd)
        return kernel.OPENED.pack(self.session.nodes.opened(node, fd).number, 0, 0)

    async def readdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        number, offset, size, *_ = kernel.IO.unpack_from(body)
        file = self.session.nodes.file(number)
        listing = await self.session.top.readdir(caller.brief, file.fd, size, offset)
        shown = Shown(size)
        for entry in listing.entries:
            if not shown.add(self._bare(node, entry)):
                return shown.text
        if listing.end:
            self._add_dots(shown, file, offset, listing.entries, b"")
        return shown.text

    async def readdirplus(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """List entries with their attributes. The kernel counts each such entry as a lookup."""
        number, offset, size, *_ = kernel.IO.unpack_from(body)
        file = self.session.nodes.file(number)
        listing = await self.session.top.readdirp(caller.full.with_xdata({ACCESS: 0}), file.fd, size, offset)
        shown = Shown(size)
        for entry in listing.entries:
            bare, iatt = self._bare(node, entry), entry.iatt
            if not shown.has_room(len(kernel.NO_ENTRY) + len(bare)):
                return shown.text
            if iatt is None or self._may_be_of_another_copy(iatt):
                shown.add(kernel.NO_ENTRY + bare)
            else:
                shown.add(self.session.found(iatt, node, entry.name) + bare)
                if ACCESS not in (entry.xdata or ()):
                    self.session.has_no_acl(iatt.gfid)
        if listing.end:
            self._add_dots(shown, file, offset, listing.entries, kernel.NO_ENTRY)
        return shown.text

    def _may_be_of_another_copy(self, iatt: Iatt) -> bool:
        """Return whether a listed entry's attributes may differ from what a stat of the object would return.

        A whole listing comes from one replica, which is not always the one that serves the object itself. The mtimes of
        replicas differ slightly, and those of directories almost always do. The kernel must then look up the object
        itself, or applications would see its mtime alternate.
        """
        node = self.session.nodes.known(iatt.gfid)
        return iatt.is_dir or (node is not None and node.differs_in_time(iatt))

    def _bare(self, parent: Node, entry: Entry) -> bytes:
        gfid = entry.gfid or self.session.nodes.loc(parent, entry.name).gfid
        return kernel.dirent(gfid.ino or UNKNOWN, entry.offset, entry.kind, entry.name)

    def _add_dots(self, shown: Shown, file: OpenFile, offset: int, entries: list[Entry], before: bytes) -> None:
        """Append `.` and `..` after the last entry, because only the fops can supply offsets.

        If they do not fit, they make up the next page of the listing.
        """
        if entries or not offset:
            file.dots_due = True
        behind = entries[-1].offset if entries else offset or EMPTY_OFFSET
        dots = [before + kernel.dirent(file.node.number, behind, DIRECTORY, name) for name in (b".", b"..")]
        if file.dots_due and shown.has_room(sum(map(len, dots))):
            file.dots_due = False
            for each in dots:
                shown.add(each)

    async def releasedir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        file = self.session.nodes.file(kernel.RELEASE.unpack_from(body)[0])
        if self.session.nodes.closed(file):
            self.session.top.release(file.fd)
        return b""

    async def fsyncdir(self, caller: Caller, node: Node, body: bytes) -> bytes:
        number, flags, _ = kernel.FSYNC.unpack_from(body)
        await self.session.top.fsyncdir(caller.brief, self.session.nodes.file(number).fd, flags & kernel.FSYNC_DATA)
        return b""


class Shown:
    """A size-limited buffer for a readdir reply."""

    def __init__(self, size: int) -> None:
        self._room = size
        self._parts: list[bytes] = []

    def has_room(self, size: int) -> bool:
        return size <= self._room

    def add(self, part: bytes) -> bool:
        """Append `part`, or return False if it does not fit."""
        if not self.has_room(len(part)):
            return False
        self._parts.append(part)
        self._room -= len(part)
        return True

    @property
    def text(self) -> bytes:
        return b"".join(self._parts)
