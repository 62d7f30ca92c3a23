"""The directory listing fops of storage/memory. A heal index is also read as a directory, whose entries are gfids."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice

from volgraph.graph import NULL_GFID, Acknowledged, Call, Entries, Entry, Fd, Gfid, Loc, ReadyReply, fail

from .. import permission
from ..heal_index import INDEX_OF_GFID
from ..leaf import ENTRY_BYTES, ENTRY_BYTES_WITH_IATT, LISTING_BYTES_MAX
from .inode import Inode
from .node import MemoryNode


def opendir(self: MemoryNode, call: Call, loc: Loc, fd: Fd) -> ReadyReply[Acknowledged]:
    inode = self._inode_at(loc)
    if not inode.is_dir:
        raise fail(errno.ENOTDIR, loc.gfid)
    if call.uid:
        permission.check_access(call, inode, permission.READ)
    self._keep_open(fd, inode, os.O_DIRECTORY)
    return ReadyReply(Acknowledged())


def readdir(self: MemoryNode, call: Call, fd: Fd, size: int, offset: int) -> ReadyReply[Entries]:
    return ReadyReply(_list(self, call, fd, size, offset, with_iatt=False))


def readdirp(self: MemoryNode, call: Call, fd: Fd, size: int, offset: int) -> ReadyReply[Entries]:
    return ReadyReply(_list(self, call, fd, size, offset, with_iatt=True))


def fsyncdir(self: MemoryNode, call: Call, fd: Fd, datasync: int = 0) -> ReadyReply[Acknowledged]:
    directory = self._inode_of(fd)
    if not directory.is_dir:
        raise fail(errno.ENOTDIR, fd.gfid)
    self.store.sync_names(directory)
    return ReadyReply(Acknowledged())


def _list(node: MemoryNode, call: Call, fd: Fd, size: int, offset: int, with_iatt: bool) -> Entries:
    """Return the entries from position `offset` onwards: as many as fit in `size` bytes, but at least one.

    A caller that may not search the directory gets no attributes. Raises ENOTDIR or EACCES.
    """
    directory = node._inode_of(fd)
    if not directory.is_dir:
        raise fail(errno.ENOTDIR, fd.gfid)
    if call.uid:
        node._check_anonymous(call, fd, directory, os.O_RDONLY)
        with_iatt = with_iatt and permission.allows(call, directory, permission.SEARCH)
    if directory.gfid in INDEX_OF_GFID:
        entries, entry_bytes = _entries_of_index(node, directory.gfid, offset), ENTRY_BYTES
    else:
        entries = _entries(node, call, directory, offset, with_iatt)
        entry_bytes = ENTRY_BYTES_WITH_IATT if with_iatt else ENTRY_BYTES
    room = min(size, LISTING_BYTES_MAX)
    found: list[Entry] = []
    for entry in entries:
        room -= len(entry.name) + entry_bytes
        if room < 0 and found:
            return Entries(found)
        found.append(entry)
    return Entries(found, end=True)


def _entries(node: MemoryNode, call: Call, directory: Inode, offset: int, with_iatt: bool) -> Iterator[Entry]:
    cookies = directory.cookies
    first = bisect_left(list(cookies.values()), offset) if offset else 0
    for name, inode in islice(directory.names.items(), first, None):
        entry = Entry(name, cookies[name] + 1, inode.st.st_mode >> 12, inode.gfid)
        if with_iatt:
            entry.iatt = inode.iatt
            entry.xdata = node._answers(call, inode, directory, name)
        yield entry


# --- the heal index --------------------------------------------------------------------------------------------------


def _entries_of_index(node: MemoryNode, index: Gfid, offset: int) -> Iterator[Entry]:
    for gfid, place in node.store.index[INDEX_OF_GFID[index]].items():
        if place >= offset:
            yield Entry(gfid.text.encode(), place + 1, mode_bits.S_IFREG >> 12, NULL_GFID)


def unlist(node: MemoryNode, call: Call, loc: Loc) -> None:
    """Remove a stale heal index entry. An object that still has nonzero counters is listed again at its next xattrop.

    Raises ENOENT, or EACCES unless the caller is root or the call is internal.
    """
    node._check_up()
    if not permission.exempt(call):
        raise fail(errno.EACCES, loc.name)
    listed = node.store.index[INDEX_OF_GFID[loc.parent]]
    try:
        gfid = Gfid.from_text(os.fsdecode(loc.name))
    except ValueError:
        raise fail(errno.ENOENT, loc.name) from None
    if listed.pop(gfid, None) is None:
        raise fail(errno.ENOENT, loc.name)
