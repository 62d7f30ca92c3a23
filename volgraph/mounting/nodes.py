"""The kernel's view of a mounted volume: objects by node ID, cached directory entries and open files."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import TypeAlias

from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Iatt, Loc, fail
from volgraph.graph.lazy_attrs import define

from . import kernel

Place: TypeAlias = tuple[int, bytes]
"""A directory entry: the parent's node ID and the name."""

DEPTH_MAX = 1000
"""Limit on the depth of a path. It breaks the cycles that another client's renames can cause in cached entries."""


@define(eq=False)
class OpenFile:
    """An open file or directory. `number` is never reused, so a stale handle cannot refer to another file."""

    number: int
    node: Node
    fd: Fd
    dots_due: bool = True
    """True until a listing has returned `.` and `..`."""

    @property
    def writable(self) -> bool:
        return self.fd.flags & os.O_ACCMODE != os.O_RDONLY


@define(eq=False)
class Node:
    """An object that the kernel knows. `lookups` is its lookup count: replies sent, minus those forgotten."""

    number: int
    gfid: Gfid
    lookups: int = 0
    places: tuple[Place, ...] = ()
    """The directory entries under which the kernel has seen it. A file with hard links may have several."""
    opened: tuple[OpenFile, ...] = ()
    is_directory: bool = False
    locked: bool = False
    """True once a lock has been requested on it, so that a close may have to release locks."""

    written: bool = False
    """True if its data was modified since it was opened, so that a close must report write errors."""

    guard: Fd | None = None
    """The fd through which this mount holds the `shared_memory` lock."""

    no_acl_until: float = 0.0
    """The time until which the object is known to have no ACL."""
    no_capability_until: float = 0.0
    """The time until which the object is known to have no file capabilities."""

    _ctime_ns: int = 0
    _mtime_ns: int = 0
    _rest: int = 0
    """The ctime and mtime last reported to the kernel, and a hash of the other attributes."""

    @property
    def loc(self) -> Loc:
        return Loc(self.gfid)

    @property
    def may_have_dirty_pages(self) -> bool:
        """Whether the kernel may hold data that the bricks lack.

        write(2) goes straight through, so only a shared mapping dirties pages. FUSE does not report mappings, but one
        needs a file opened O_RDWR, and the kernel releases that file only after it has written the pages back.
        """
        return any(file.fd.flags & os.O_ACCMODE == os.O_RDWR for file in self.opened)

    def ctime_ns(self, iatt: Iatt) -> int:
        """Return the ctime to report, which changes only when another visible attribute changes.

        A replica's ctime also changes when an afr clears its dirty flag a second or two after a write, and it differs
        between replicas. tar would then report that a file changed while being read, and git would reread all files.
        """
        rest, mtime_ns = _rest_of(iatt), iatt.st.st_mtime_ns
        if rest != self._rest or mtime_ns != self._mtime_ns:
            self._rest, self._mtime_ns, self._ctime_ns = rest, mtime_ns, iatt.st.st_ctime_ns
        return self._ctime_ns

    def differs_in_time(self, iatt: Iatt) -> bool:
        """Return whether `iatt` differs only in its mtime from what was last reported to the kernel."""
        return iatt.st.st_mtime_ns != self._mtime_ns and _rest_of(iatt) == self._rest

    def touched(self) -> None:
        """Record a change that the other attributes do not show, such as to an xattr, so that the ctime advances."""
        self._rest = 0
        self.ask_again()

    def ask_again(self) -> None:
        """Forget that the object has no ACL or capabilities, because it may have acquired them."""
        self.no_acl_until = self.no_capability_until = 0.0


def _rest_of(iatt: Iatt) -> int:
    st = iatt.st
    return hash((st.st_size, st.st_mode, st.st_nlink, st.st_uid, st.st_gid))


class Nodes:
    """The inode table. An object's node ID is the low half of its gfid, so it is stable across machines and mounts.

    `forget` is called with the gfid of each object that the kernel has forgotten.
    """

    def __init__(self, forget: Callable[[Gfid], None]) -> None:
        self._forget = forget
        self.root = Node(kernel.ROOT, ROOT_GFID, lookups=1, is_directory=True)
        self._by_number = {kernel.ROOT: self.root}
        self._by_gfid = {ROOT_GFID: self.root}
        self._seen: dict[Place, Node] = {}
        self._files: dict[int, OpenFile] = {}
        self._files_ever = 0

    def __len__(self) -> int:
        return len(self._by_number)

    def __getitem__(self, number: int) -> Node:
        """Return the node with this ID. Raise ESTALE if there is none."""
        try:
            return self._by_number[number]
        except KeyError:
            raise fail(errno.ESTALE, f"node {number}") from None

    @property
    def numbers(self) -> list[int]:
        """The IDs of all nodes that the kernel knows. Safe to read from any thread."""
        return list(self._by_number)

    @property
    def names(self) -> list[Place]:
        """All directory entries that the kernel knows. Safe to read from any thread."""
        return list(self._seen)

    def known(self, gfid: Gfid) -> Node | None:
        """Return the object's node, or None if the kernel does not know it."""
        return self._by_gfid.get(gfid)

    # --- lookups and forgets ------------------------------------------------------------------------------------------

    def found(self, iatt: Iatt, parent: Node, name: bytes) -> Node:
        """Record a reply that gives the kernel an object under a name, and increment its lookup count."""
        node = self._by_gfid.get(iatt.gfid)
        if node is None:
            node = self._added(iatt.gfid)
        node.lookups += 1
        node.is_directory = iatt.is_dir
        place = parent.number, name
        seen = self._seen.get(place)
        if seen is not node:
            if seen is not None:
                self.leave(place)
            self._seen[place] = node
            node.places += (place,)
        return node

    def _added(self, gfid: Gfid) -> Node:
        """Add a node. In the unlikely case that its ID is taken, use the next free one."""
        number = gfid.ino
        while number <= kernel.ROOT or number in self._by_number:
            number = number + 1 & 0xFFFFFFFFFFFFFFFF
        node = self._by_number[number] = self._by_gfid[gfid] = Node(number, gfid)
        return node

    def gone(self, parent: Node, name: bytes) -> None:
        """Record that this directory entry no longer exists."""
        self.leave((parent.number, name))

    def moved(self, old_parent: Node, old: bytes, new_parent: Node, new: bytes) -> None:
        node = self._seen.get((old_parent.number, old))
        if node is None or node is self._seen.get((new_parent.number, new)):
            return  # renaming between two links to one file keeps both
        self.leave((old_parent.number, old))
        self.gone(new_parent, new)
        place = new_parent.number, new
        self._seen[place] = node
        node.places += (place,)

    def leave(self, place: Place) -> None:
        if (node := self._seen.pop(place, None)) is not None:
            node.places = tuple(each for each in node.places if each != place)

    def forgotten(self, number: int, lookups: int) -> None:
        node = self._by_number.get(number)
        if node is not None and node is not self.root:
            node.lookups -= lookups
            self._drop_unused(node)

    def _drop_unused(self, node: Node) -> None:
        if node.lookups > 0 or node.opened:
            return
        for place in node.places:
            del self._seen[place]
        del self._by_number[node.number], self._by_gfid[node.gfid]
        self._forget(node.gfid)

    # --- directory entries --------------------------------------------------------------------------------------------

    def loc(self, parent: Node, name: bytes) -> Loc:
        """Return the loc of an entry, with the gfid that the kernel has seen there.

        The gfid keeps a caller from removing a newer object that another client has put there in the meantime.
        """
        seen = self._seen.get((parent.number, name))
        return Loc(NULL_GFID if seen is None else seen.gfid, parent.gfid, name)

    def path(self, parent: Node, name: bytes) -> bytes | None:
        """Return an entry's path relative to the root, or None if the kernel's entries do not lead there."""
        names, root, by_number = [name], self.root, self._by_number
        while parent is not root:
            if not parent.places or len(names) == DEPTH_MAX:
                return None
            number, name = parent.places[-1]
            if number not in by_number:
                return None
            parent = by_number[number]
            names.append(name)
        return b"/".join(names[::-1])

    def place(self, node: Node) -> tuple[Node, bytes] | None:
        """Return the parent and name under which the kernel last saw an object.

        Return None if there is none or the kernel has forgotten the parent; it may still know a file by another link.
        """
        if not node.places:
            return None
        number, name = node.places[-1]
        directory = self._by_number.get(number)
        return None if directory is None else (directory, name)

    # --- open files --------------------------------------------------------------------------------------------------

    def file(self, number: int) -> OpenFile:
        """Return the open file with this handle. Raise EBADF if there is none."""
        try:
            return self._files[number]
        except KeyError:
            raise fail(errno.EBADF, f"file {number}") from None

    def opened(self, node: Node, fd: Fd) -> OpenFile:
        self._files_ever += 1
        file = self._files[self._files_ever] = OpenFile(self._files_ever, node, fd)
        node.opened += (file,)
        return file

    def closed(self, file: OpenFile) -> set[Fd]:
        """Remove an open file, and return the fds that are no longer used."""
        node = file.node
        del self._files[file.number]
        if len(node.opened) > 1:
            node.opened = tuple(other for other in node.opened if other is not file)
            return {file.fd} - _fds_of(node)
        unused = {file.fd} if node.guard is None else {file.fd, node.guard}
        node.opened, node.written, node.guard = (), False, None
        self._drop_unused(node)
        return unused

    @property
    def fds(self) -> set[Fd]:
        """All open fds."""
        return {fd for file in self._files.values() for fd in _fds_of(file.node)}


def _fds_of(node: Node) -> set[Fd]:
    fds = {file.fd for file in node.opened}
    return fds if node.guard is None else fds | {node.guard}
