"""`MemoryStore`: the contents of a brick in memory, with the state that survives a loss of power, and the heal index.

A store outlives the node that works on it, as a disk outlives a process.
"""

from __future__ import annotations

import os
import random
import stat as mode_bits
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from volgraph.graph import ROOT_GFID, Gfid, Stat

from ..heal_index import AFR_PREFIX, ENTRY_CHANGES, INDEX_OF_GFID, INDEXES, index_of, marked
from .faults import Faults
from .inode import Inode
from .journal import Block, Contents, Journal, Keep, Names, Place
from .last_equal import LastEqualInMemory
from .missed_record import RecordInMemory
from .sparse import PAGE, SparseBytes

INTERNAL_XATTRS = (AFR_PREFIX, "trusted.gfid", "trusted.glusterfs.", "trusted.volgraph.disk")
"""Xattrs that begin so are volgraph's own. An image of the tree leaves them out, as no user stored them."""

KINDS = {
    mode_bits.S_IFREG: "file",
    mode_bits.S_IFDIR: "directory",
    mode_bits.S_IFLNK: "symlink",
    mode_bits.S_IFIFO: "fifo",
    mode_bits.S_IFSOCK: "socket",
    mode_bits.S_IFCHR: "character device",
    mode_bits.S_IFBLK: "block device",
}


class Item(NamedTuple):
    """One name of an image. `content` is the bytes of a file or the target of a symlink, and empty for the rest."""

    kind: str
    mode: int
    uid: int
    gid: int
    content: bytes
    xattrs: dict[str, bytes]
    gfid: Gfid


class MemoryStore:
    """A tree of inodes. `pages` counts the space that is taken, in units of `PAGE` bytes.

    With a `journal` the store remembers every change that is not synced, so that a crash can lose some of them. Without
    one, a crash loses all or none. `xattr_bytes_max` limits the xattrs of one object, `faults` says which calls fail.
    While the store is `lying`, fsync does nothing, and answers as if it had synced.
    """

    def __init__(
        self, *, journal: bool = False, xattr_bytes_max: int | None = None, faults: Faults | None = None
    ) -> None:
        self.journal = Journal() if journal else None
        self.xattr_bytes_max = xattr_bytes_max
        self.faults = faults
        self.lying = False
        self.suspect = False
        """True after a loss of power, until the healer says that the missing changes are healed."""
        self.root = Inode(ROOT_GFID, Stat(mode_bits.S_IFDIR | 0o755, 2, os.geteuid(), os.getegid(), st_size=PAGE))
        self.root.pin()
        self.inodes: dict[Gfid, Inode] = {ROOT_GFID: self.root}
        self.unlinked: dict[Gfid, Inode] = {}
        """Objects without a name that are still open."""
        self.pages = 0
        self.index: dict[str, dict[Gfid, int]] = {index: {} for index in (*INDEXES, ENTRY_CHANGES)}
        """For each heal index: the objects that it lists, each with its place in the listing."""
        self.missed = RecordInMemory()
        """The changes that other copies missed. The record survives a loss of power, as it is written before the marks
        that it explains."""
        self.last_equal = LastEqualInMemory()
        """How each file looked when all copies were last known to be equal."""
        self._next_place = 1
        virtual = Stat(mode_bits.S_IFDIR | 0o700, 2, st_size=PAGE)
        self.virtual = {gfid: Inode(gfid, virtual) for gfid in INDEX_OF_GFID}
        """Directories through which callers read the heal indexes. They are no part of the tree."""

    # --- changes -----------------------------------------------------------------------------------------------------

    def add(self, parent: Inode, name: bytes, inode: Inode, now_ns: int) -> None:
        """Put a new object into the tree. The object is durable as soon as its name is, but its contents are not."""
        inode.pin()
        self.inodes[inode.gfid] = inode
        parent.put(name, inode)
        self.renamed((), [(parent, name, inode)])
        if inode.is_dir:
            inode.parent = parent
            parent.restat(st_nlink=parent.st.st_nlink + 1)
        parent.touch(now_ns)
        if inode.xattrs:
            self.list_marks(inode)

    def take_away(self, parent: Inode, name: bytes, now_ns: int, *, replaced: bool = False) -> None:
        """Remove a name. With its last name the object goes too, unless an fd is open. `replaced`: as part of a
        rename."""
        inode = parent.drop(name)
        if not replaced:
            self.renamed([(parent, name, inode)], ())
        if inode.is_dir:
            parent.restat(st_nlink=parent.st.st_nlink - 1)
            inode.restat(st_nlink=0, st_ctime_ns=now_ns)
        else:
            inode.restat(st_nlink=inode.st.st_nlink - 1, st_ctime_ns=now_ns)
        parent.touch(now_ns)
        if not inode.st.st_nlink:
            del self.inodes[inode.gfid]
            self.unlinked[inode.gfid] = inode
            for index in self.index.values():
                index.pop(inode.gfid, None)
            self.missed.removed(inode.gfid, inode.iatt)
            self.last_equal.removed(inode.gfid)
            self.free(inode)

    def free(self, inode: Inode) -> None:
        """Give back the space of an object that has neither a name nor an open fd."""
        if not inode.st.st_nlink and not inode.open_fds:
            self.pages -= len(inode.contents.pages)
            if self.unlinked.get(inode.gfid) is inode:
                del self.unlinked[inode.gfid]

    def list_marks(self, inode: Inode) -> None:
        """Bring the heal index in line with an object's xattrs."""
        wanted = marked(inode.xattrs) if inode.gfid in self.inodes else ()
        for index, listed in self.index.items():
            if index not in wanted:
                listed.pop(inode.gfid, None)
            elif inode.gfid not in listed:
                listed[inode.gfid] = self._next_place
                self._next_place += 1

    def change(self, inode: Inode, how: Callable[..., None], *args: Any) -> None:
        """Change the contents of a file by `how(contents, *args)`."""
        how(inode.contents, *args)
        if self.journal is not None:
            self.journal.add(Contents(inode, how, args))

    def write(self, inode: Inode, offset: int, data: bytes | bytearray | memoryview) -> None:
        if self.journal is None:
            inode.contents.write(offset, data)
        else:
            self.change(inode, SparseBytes.write, offset, bytes(data))

    def described(self, inode: Inode) -> None:
        """To call after a change of an object's attributes or xattrs."""
        if self.journal is not None:
            self.journal.add(Block(inode, inode.st, inode.xattrs.copy()))

    def renamed(self, gone: Sequence[Place], come: Sequence[Place]) -> None:
        """To call after names have gone and come in one change."""
        if self.journal is not None:
            self.journal.add(Names(gone, come))

    # --- to the disk -------------------------------------------------------------------------------------------------

    def sync(self, inode: Inode) -> None:
        """fsync of a file: its contents, size, attributes and xattrs."""
        if not self.lying:
            inode.pin()
            self._cannot_be_lost([inode])

    def sync_names(self, directory: Inode) -> None:
        """fsyncdir. Two directories between which an object was moved are pinned together: otherwise a loss of power
        could leave the object in both, or in none. The directories above them are pinned too, if their names are not
        durable yet, as the moved object would be lost with them."""
        if self.lying:
            return
        pinned: list[Inode] = []
        rest = [(directory, False)]
        while rest:
            each, must_be_found = rest.pop()
            tied, each.tied = each.tied, set()
            each.pin()
            pinned.append(each)
            rest += [(other, True) for other in tied]
            if (must_be_found or tied) and each.parent is not None and not each.parent.has_for_good(each):
                rest.append((each.parent, True))
        self._cannot_be_lost(pinned)

    def _cannot_be_lost(self, pinned: list[Inode]) -> None:
        if self.journal is not None:
            self.journal.synced(pinned)

    # --- the end of a process, and of the power ----------------------------------------------------------------------

    def forget_fds(self) -> None:
        """The process is gone, and with it all objects that had no name but an open fd."""
        for inode in self.inodes.values():
            inode.open_fds = 0
        self.unlinked.clear()
        self._recount()

    def lose(self, keep: Keep, rng: random.Random) -> None:
        """The power is gone. `keep` and the seed of `rng` say which of the changes that were not synced are left."""
        if keep == "all":
            return
        if self.journal is not None:
            self.journal.lose(keep, rng)
        elif keep != "synced":
            raise ValueError(f"a store without a journal cannot keep {keep!r}")
        self.last_equal.lose()
        self._fall_back()
        if keep in ("synced", "subset"):  # in the other cases the stamp reached the disk, possibly ahead of its file
            for inode in self.inodes.values():
                inode.stamp = inode.previous_stamp
        self.suspect = True

    def flip_bit(self, rng: random.Random, gfid: Gfid | None = None) -> tuple[Gfid, int] | None:
        """Flip one bit of a random file, or of the given one, as a bad disk does. Returns the file and the offset of
        the byte, or None if no file holds data."""
        files = [inode for _, inode in self.walk() if inode.is_file and inode.contents.stored]
        files = [inode for inode in files if gfid in (None, inode.gfid)]
        if not files:
            return None
        inode = rng.choice(files)
        page, piece = rng.choice(inode.contents.stored)
        at = rng.randrange(len(piece))
        bad = piece[:at] + bytes([piece[at] ^ 1 << rng.randrange(8)]) + piece[at + 1 :]
        for image in (inode, inode.durable):
            if image is not None and image.contents.pages.get(page) == piece:
                image.contents.pages[page] = bad
        return inode.gfid, page * PAGE + at

    def _fall_back(self) -> None:
        """Bring every inode back to its durable state, and count links, lists and space anew."""
        self.root.restore()
        self.unlinked.clear()
        self.inodes = {ROOT_GFID: self.root}
        links: dict[Gfid, int] = {}
        rest = [self.root]
        while rest:
            directory = rest.pop()
            subdirectories = 0
            for inode in directory.names.values():
                links[inode.gfid] = links.get(inode.gfid, 0) + 1
                if inode.gfid not in self.inodes:
                    self.inodes[inode.gfid] = inode
                    inode.restore()
                if inode.is_dir:
                    inode.parent = directory
                    subdirectories += 1
                    rest.append(inode)
            directory.restat(st_nlink=2 + subdirectories)
        for gfid, count in links.items():
            if not self.inodes[gfid].is_dir:
                self.inodes[gfid].restat(st_nlink=count)
        for listed in self.index.values():
            listed.clear()
        for inode in self.inodes.values():
            self.list_marks(inode)
        self._recount()

    def _recount(self) -> None:
        self.pages = sum(len(inode.contents.pages) for inode in self.inodes.values())

    # --- for tests ---------------------------------------------------------------------------------------------------

    def walk(self) -> Iterator[tuple[str, Inode]]:
        """Every name as a path, from the root down. A directory comes before the names in it."""
        rest = [("/", self.root)]
        while rest:
            path, inode = rest.pop()
            yield path, inode
            before = path if path == "/" else path + "/"
            rest += [(before + os.fsdecode(name), each) for name, each in sorted(inode.names.items(), reverse=True)]

    def image(self) -> dict[str, Item]:
        """The whole tree without times and internal xattrs, so that two trees can be compared."""
        return {path: _item(inode) for path, inode in self.walk()}

    def marks(self) -> dict[Gfid, dict[str, tuple[int, ...]]]:
        """The counters of afr that are not all zero, by object and key, each as (data, metadata, entry)."""
        found: dict[Gfid, dict[str, tuple[int, ...]]] = {}
        for gfid, inode in self.inodes.items():
            for key, value in inode.xattrs.items():
                if any(value) and index_of(key) is not None:
                    found.setdefault(gfid, {})[key] = _counters(value)
        return found


def _item(inode: Inode) -> Item:
    content = inode.target if inode.is_symlink else inode.contents.read(0, inode.contents.size)
    xattrs = {key: value for key, value in inode.xattrs.items() if not key.startswith(INTERNAL_XATTRS)}
    st = inode.st
    kind = KINDS[mode_bits.S_IFMT(st.st_mode)]
    return Item(kind, st.st_mode & 0o7777, st.st_uid, st.st_gid, content, xattrs, inode.gfid)


def _counters(value: bytes) -> tuple[int, ...]:
    whole = len(value) - len(value) % 4
    return struct.unpack(f">{whole // 4}I", value[:whole])
