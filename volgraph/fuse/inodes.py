"""The inode table: the objects, cached directory entries and open files that the kernel knows."""

import errno
import marshal
import os
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from attrs import define

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Buffer,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    ReplyFuture,
    fail,
)

from . import abi

type Place = tuple[int, bytes]
"""A directory entry: the parent's node ID and the name."""

DEPTH_MAX = 1000
"""Limit on the depth of a path. It breaks the cycles that another client's renames can cause in cached entries."""
RECENT_NS = 3_000_000_000
"""For this long after a change, an object may still be under an eager lock."""
EVICTED_MAX = 1_000_000
"""The number of objects whose file handles stay valid after the kernel has forgotten them. The oldest expire first."""


class KnownXattrs(NamedTuple):
    """Which of the xattrs that `ls -l` queries an object has, and the time until which it is known to lack the rest."""

    present: tuple[str, ...]
    until: float


UNKNOWN_XATTRS = KnownXattrs((), 0.0)


@define(eq=False)
class OpenFile:
    """An open file or directory. `number` is never reused, so a stale handle cannot refer to another file."""

    number: int
    node: Node
    fd: Fd
    reader: Call | None = None
    """The call for reads, if the file was opened by a process that its mode does not allow to read it."""
    is_direct: bool = False
    """True if reads and writes bypass the page cache."""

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
    files: dict[bytes, Node] | None = None
    """For a directory, its known entries other than subdirectories. The least recently looked up come first."""
    locked: bool = False
    """True once a lock has been requested on it, so that a close may have to release locks."""

    written: bool = False
    """True if its data was modified since it was opened, so that a close must report write errors."""

    changes: int = 0
    changes_purged: int = 0
    """The number of change notifications for it, and how many of them a finished purge of the kernel's cache covers."""

    guard: Fd | None = None
    """The fd through which this mount holds the `SharedMemory` lock."""

    permissions: int = 0
    acl: bytes = b""
    """The `permissions_of` the attributes, and the access ACL, that were last reported to the kernel."""
    size: int = 0
    """The size that was last reported."""
    contents: ReplyFuture[Buffer | None] | None = None
    """What `ReadAhead` has requested. It lasts only while the file is open, has no writer, and shows no change."""

    named_until: float = 0.0
    """The time until which a path is known to lead to the object."""
    xattrs: KnownXattrs = UNKNOWN_XATTRS
    no_capability_until: float = 0.0
    """The time until which the object is known to have no file capabilities."""

    ctime_is_provisional: bool = False
    """True if the kernel may have a ctime from before a mirror's delayed post-op, which will advance it."""
    awaits_post_op: bool = False
    """True if the attributes that were last reported are those of this mount's own change, before its post-op."""
    newly_opened: bool = False
    """True from an open until a stat has asked for the final ctime of a write."""

    _volume_ctime_ns: int | None = None
    _reported_ctime_ns: int = 0
    """The volume's ctime at the last reported step, and the one that the kernel got for it."""
    _directory_mtime_ns: int | None = None
    """A directory's mtime at that step. None for a file, and once a later change is known."""
    _rest: int = 0
    """A hash of the other attributes, without the times."""

    @property
    def loc(self) -> Loc:
        return Loc(self.gfid)

    @property
    def has_writer(self) -> bool:
        """Whether it is open for writing. Its eager lock is then left to the writer, until the close."""
        return any(file.writable for file in self.opened)

    @property
    def may_have_dirty_pages(self) -> bool:
        """Whether the kernel may hold data that the bricks lack.

        write(2) goes straight through, so only a shared mapping dirties pages. FUSE does not report mappings, but one
        needs a file opened O_RDWR, and the kernel releases that file only after it has written the pages back.
        """
        return any(file.fd.flags & os.O_ACCMODE == os.O_RDWR for file in self.opened)

    def ctime_ns(self, iatt: Iatt, time_ns: Callable[[], int]) -> int:
        """Return the ctime to report. It advances whenever the volume's differs from its previous one.

        No step of a file is hidden, because a mirror's bookkeeping looks exactly like a rename or an edit that restores
        the mtime. A step back comes from another replica, which has a slower clock or has missed a rename.
        """
        ctime_ns, self.awaits_post_op = iatt.st.st_ctime_ns, False
        if self._volume_ctime_ns is None:
            self._reported_ctime_ns = ctime_ns
            self.ctime_is_provisional = abs(time_ns() - ctime_ns) < RECENT_NS
        elif self.was_last_reported(iatt):
            return self._reported_ctime_ns
        elif ctime_ns != self._volume_ctime_ns:
            self._reported_ctime_ns = max(ctime_ns, self._reported_ctime_ns + 1)
            self.ctime_is_provisional = True
        self._volume_ctime_ns, self._rest = ctime_ns, _rest_of(iatt)
        self._directory_mtime_ns = iatt.mtime_ns if self.is_directory else None
        self.size, self.contents = iatt.size, None
        return self._reported_ctime_ns

    @property
    def needs_final_ctime(self) -> bool:
        """Whether a stat of this file should end its eager lock first, so that the ctime then stays as it is.

        tar and git record the first fstat after an open. Later ones leave the lock to a process that keeps writing.
        """
        if self.is_directory:  # see `was_last_reported`
            return False
        if not self.places:  # it is unlinked
            return False
        if self.has_writer:
            return self.newly_opened and (self.written or self.ctime_is_provisional)
        return self.ctime_is_provisional

    def was_last_reported(self, iatt: Iatt) -> bool:
        """Return whether the kernel has got these attributes, apart from the post-op of a directory.

        A stat cannot end a directory's eager lock, because the kernel also asks between any two creates. So a step of
        its ctime counts as the post-op if it closely follows the last one, and nothing else indicates a change: neither
        the mtime, which shows changed entries, nor a request, a new name or a notification (see `ask_again`).
        """
        if self._volume_ctime_ns is None or _rest_of(iatt) != self._rest:
            return False
        step = iatt.st.st_ctime_ns - self._volume_ctime_ns
        may_be_post_op = 0 < step < RECENT_NS and iatt.st.st_mtime_ns == self._directory_mtime_ns
        return step == 0 or may_be_post_op

    def differs_in_time(self, iatt: Iatt) -> bool:
        """Return whether `iatt` differs only in its times from what was last reported, and no post-op explains that."""
        has_stepped = iatt.st.st_ctime_ns != self._volume_ctime_ns and not self.awaits_post_op
        return has_stepped and _rest_of(iatt) == self._rest

    def ask_again(self) -> None:
        """Record that the object may have changed: it may have an ACL, label or capabilities, and a new ctime."""
        self.xattrs, self.no_capability_until = UNKNOWN_XATTRS, 0.0
        self._directory_mtime_ns = self.contents = None


def _rest_of(iatt: Iatt) -> int:
    st = iatt.st
    return hash((st.st_size, st.st_mode, st.st_nlink, st.st_uid, st.st_gid))


def permissions_of(iatt: Iatt) -> int:
    """Return the owner, group and mode as one number, which takes less memory than a tuple."""
    st = iatt.st
    return st.st_uid << 48 | st.st_gid << 16 | st.st_mode


class Nodes:
    """The inode table. An object's node ID is the low half of its gfid, so it is stable across machines and mounts.

    `forget` is called with the gfid of each object that the kernel has forgotten. The gfid and directory entries of
    such an *evicted* object are kept, because a file handle holds only its node ID.
    """

    def __init__(self, forget: Callable[[Gfid], None]) -> None:
        self._forget = forget
        self.root = Node(abi.ROOT, ROOT_GFID, lookups=1, is_directory=True)
        self._by_number = {abi.ROOT: self.root}
        self._by_gfid = {ROOT_GFID: self.root}
        self._seen: dict[Place, Node] = {}
        self._evicted: OrderedDict[int, bytes] = OrderedDict()
        """The gfid and places of each evicted object, marshalled to halve their size."""
        self._files: dict[int, OpenFile] = {}
        self._file_counter = 0

    def __len__(self) -> int:
        return len(self._by_number)

    def __contains__(self, number: int) -> bool:
        """Return whether the kernel knows this node."""
        return number in self._by_number

    def __getitem__(self, number: int) -> Node:
        """Like `recall`, but raise ESTALE if there is no such node."""
        node = self._by_number.get(number) or self.recall(number)
        if node is None:
            raise fail(errno.ESTALE, f"node {number}")
        return node

    def recall(self, number: int) -> Node | None:
        """Return the node with this ID, or None. That of an evicted object is a copy that is not in the table."""
        record = self._evicted.get(number)
        if record is None:
            return self._by_number.get(number)
        gfid, places = marshal.loads(record)
        return Node(number, Gfid(gfid), places=places)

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
            node = self._added(iatt)
        node.lookups += 1
        node.is_directory = iatt.is_dir
        place = parent.number, name
        seen = self._seen.get(place)
        if seen is not node:
            if seen is not None:
                self.leave(place)
            self._add_place(node, place)
        if not node.is_directory:
            files = parent.files = parent.files or {}
            files.pop(name, None)
            files[name] = node
        return node

    def _add_place(self, node: Node, place: Place) -> None:
        self._seen[place] = node
        node.places += (place,)
        if node.is_directory:  # unless it is new, it was renamed
            node.ask_again()

    def _added(self, iatt: Iatt) -> Node:
        """Add a node. In the unlikely case that another object has its ID, use the next free one."""
        gfid, number = iatt.gfid, iatt.gfid.ino
        while number <= abi.ROOT or ((former := self.recall(number)) is not None and former.gfid != gfid):
            number = number + 1 & 0xFFFFFFFFFFFFFFFF
        node = self._by_number[number] = self._by_gfid[gfid] = Node(number, gfid)
        if former is not None:
            del self._evicted[number]
            if not iatt.is_dir:  # its handles must outlive the removal of one hard link
                node.places = tuple(place for place in former.places if place not in self._seen)
                self._seen.update(dict.fromkeys(node.places, node))
        return node

    def changed(self, gfid: Gfid, name: bytes) -> None:
        """Record that another client has changed an object, its entry `name`, or anything if the gfid is null."""
        for node in self._by_number.values() if gfid == NULL_GFID else filter(None, [self.known(gfid)]):
            node.changes += 1
            node.ask_again()
            named = self._seen.get((node.number, name)) if name and gfid != NULL_GFID else node
            if named is not None:
                named.named_until = 0.0
                named.ask_again()

    def gone(self, parent: Node, name: bytes) -> None:
        """Record that this directory entry no longer exists."""
        self.leave((parent.number, name))

    def moved(self, old_parent: Node, old: bytes, new_parent: Node, new: bytes) -> None:
        node = self._seen.get((old_parent.number, old))
        if node is None or node is self._seen.get((new_parent.number, new)):
            return  # renaming between two links to one file keeps both
        self.leave((old_parent.number, old))
        self.gone(new_parent, new)
        self._add_place(node, (new_parent.number, new))

    def leave(self, place: Place) -> None:
        if (node := self._seen.pop(place, None)) is not None:
            node.places = tuple(each for each in node.places if each != place)
            self._unlist(*place)

    def _unlist(self, number: int, name: bytes) -> None:
        if (parent := self._by_number.get(number)) is not None and parent.files:
            parent.files.pop(name, None)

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
            self._unlist(*place)
        del self._by_number[node.number], self._by_gfid[node.gfid]
        if node.places:
            self._evicted[node.number] = marshal.dumps((bytes(node.gfid), node.places))
            if len(self._evicted) > EVICTED_MAX:
                self._evicted.popitem(last=False)
        self._forget(node.gfid)

    # --- directory entries --------------------------------------------------------------------------------------------

    def loc(self, parent: Node, name: bytes) -> Loc:
        """Return the loc of an entry, with the gfid that the kernel has seen there.

        The gfid keeps a caller from removing a newer object that another client has put there in the meantime.
        """
        seen = self._seen.get((parent.number, name))
        return Loc(NULL_GFID if seen is None else seen.gfid, parent.gfid, name)

    def path(self, parent: Node, name: bytes, *, evicted: bool = False) -> bytes | None:
        """Return an entry's path relative to the root, or None if the kernel's entries do not lead there.

        With `evicted`, the entries that it has forgotten count too.
        """
        names, root, node_of = [name], self.root, self.recall if evicted else self._by_number.get
        while parent is not root:
            if not parent.places or len(names) == DEPTH_MAX:
                return None
            number, name = parent.places[-1]
            if (above := node_of(number)) is None:
                return None
            parent = above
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
        self._file_counter += 1
        file = self._files[self._file_counter] = OpenFile(self._file_counter, node, fd)
        node.opened += (file,)
        node.newly_opened = True
        if file.writable:
            node.contents = None
        return file

    def closed(self, file: OpenFile) -> set[Fd]:
        """Remove an open file, and return the fds that are no longer used."""
        node = file.node
        del self._files[file.number]
        if len(node.opened) > 1:
            node.opened = tuple(other for other in node.opened if other is not file)
            return {file.fd} - _fds_of(node)
        unused = {file.fd} if node.guard is None else {file.fd, node.guard}
        node.opened, node.written, node.guard, node.contents = (), False, None, None
        self._drop_unused(node)
        return unused

    @property
    def fds(self) -> set[Fd]:
        """All open fds."""
        return {fd for file in self._files.values() for fd in _fds_of(file.node)}


def _fds_of(node: Node) -> set[Fd]:
    fds = {file.fd for file in node.opened}
    return fds if node.guard is None else fds | {node.guard}
