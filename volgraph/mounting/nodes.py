"""What the kernel knows of a mounted volume: objects by their node number, the names that it has seen, open files."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import TypeAlias

from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Iatt, Loc, fail
from volgraph.graph.lazy_attrs import define

from . import kernel

Place: TypeAlias = tuple[int, bytes]
"""The node number of a directory, and a name in it."""

DEPTH_MAX = 1000
"""Directories from a name up to the root. Another client may have moved one of them below itself meanwhile."""


@define(eq=False)
class OpenFile:
    """An open file or directory. `number` is never used again: an old handle finds nothing, and not another file."""

    number: int
    node: Node
    fd: Fd
    dots_due: bool = True
    """A listing has not shown `.` and `..` yet."""

    @property
    def writable(self) -> bool:
        return self.fd.flags & os.O_ACCMODE != os.O_RDONLY


@define(eq=False)
class Node:
    """An object that the kernel knows. `lookups`: how often it was told of it, less what it has forgotten."""

    number: int
    gfid: Gfid
    lookups: int = 0
    places: tuple[Place, ...] = ()
    """Where the kernel has seen it. A file with hard links may have several."""
    opened: tuple[OpenFile, ...] = ()
    is_directory: bool = False
    locked: bool = False
    """A program has taken an fcntl lock on it: closing a file may have to give it back."""

    written: bool = False
    """Its contents were changed since a program opened it: the one that closes it has to hear of errors."""

    guard: Fd | None = None
    """Through this open file the mount has the lock of `shared_memory`."""

    no_acl_until: float = 0.0
    """Until then it is known that the object has no access control list."""
    no_capability_until: float = 0.0
    """The same of the capabilities of a program."""

    _ctime_ns: int = 0
    _mtime_ns: int = 0
    _rest: int = 0
    """What the kernel was told of it last: its times, and a number that stands for the rest."""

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
        """The ctime that programs see. It stays as long as nothing else changes that they can see.

        That of a copy also moves when an afr takes its marks back, a second or two after a change, and each copy has
        its own. Then tar would say that a file has changed while it was read, and git would read all files again.
        """
        rest, mtime_ns = _rest_of(iatt), iatt.st.st_mtime_ns
        if rest != self._rest or mtime_ns != self._mtime_ns:
            self._rest, self._mtime_ns, self._ctime_ns = rest, mtime_ns, iatt.st.st_ctime_ns
        return self._ctime_ns

    def differs_in_time(self, iatt: Iatt) -> bool:
        """All is as the kernel was told last, but for the mtime."""
        return iatt.st.st_mtime_ns != self._mtime_ns and _rest_of(iatt) == self._rest

    def touched(self) -> None:
        """A program has changed something that the rest does not show, such as an extended attribute."""
        self._rest = 0
        self.ask_again()

    def ask_again(self) -> None:
        """The object may have got a list or capabilities."""
        self.no_acl_until = self.no_capability_until = 0.0


def _rest_of(iatt: Iatt) -> int:
    st = iatt.st
    return hash((st.st_size, st.st_mode, st.st_nlink, st.st_uid, st.st_gid))


class Nodes:
    """The node number of an object is the low half of its gfid. So it is the same on every machine, and later.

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
        """ESTALE."""
        try:
            return self._by_number[number]
        except KeyError:
            raise fail(errno.ESTALE, f"node {number}") from None

    @property
    def numbers(self) -> list[int]:
        """Of all objects that the kernel knows. Any thread may ask."""
        return list(self._by_number)

    @property
    def names(self) -> list[Place]:
        """All that the kernel knows. Any thread may ask."""
        return list(self._seen)

    def known(self, gfid: Gfid) -> Node | None:
        """None: the kernel does not know the object."""
        return self._by_gfid.get(gfid)

    # --- what the kernel is told, and forgets ------------------------------------------------------------------------

    def found(self, iatt: Iatt, parent: Node, name: bytes) -> Node:
        """The kernel is told of an object at a name."""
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
        """If another object has this number already, which is most unlikely, the next free one is taken."""
        number = gfid.ino
        while number <= kernel.ROOT or number in self._by_number:
            number = number + 1 & 0xFFFFFFFFFFFFFFFF
        node = self._by_number[number] = self._by_gfid[gfid] = Node(number, gfid)
        return node

    def gone(self, parent: Node, name: bytes) -> None:
        """There is nothing at this name any more."""
        self.leave((parent.number, name))

    def moved(self, old_parent: Node, old: bytes, new_parent: Node, new: bytes) -> None:
        node = self._seen.get((old_parent.number, old))
        if node is None or node is self._seen.get((new_parent.number, new)):
            return  # two names of one file: a rename leaves both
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

    # --- names -------------------------------------------------------------------------------------------------------

    def loc(self, parent: Node, name: bytes) -> Loc:
        """A name, with the object that the kernel has seen there. So a caller never removes a newer object that another
        client has put there meanwhile."""
        seen = self._seen.get((parent.number, name))
        return Loc(NULL_GFID if seen is None else seen.gfid, parent.gfid, name)

    def path(self, parent: Node, name: bytes) -> bytes | None:
        """The path below the root, as far as the kernel knows it."""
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
        """The directory and the name where the kernel has seen an object last. None if it has forgotten the directory:
        it may still know a file by another hard link."""
        if not node.places:
            return None
        number, name = node.places[-1]
        directory = self._by_number.get(number)
        return None if directory is None else (directory, name)

    # --- open files --------------------------------------------------------------------------------------------------

    def file(self, number: int) -> OpenFile:
        """EBADF."""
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
        """Returns the fds that nothing uses any more."""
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
        """All that are open."""
        return {fd for file in self._files.values() for fd in _fds_of(file.node)}


def _fds_of(node: Node) -> set[Fd]:
    fds = {file.fd for file in node.opened}
    return fds if node.guard is None else fds | {node.guard}
