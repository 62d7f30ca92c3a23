"""The state that all requests of one mount share: the volume, the inode table and the callers' credentials."""

from __future__ import annotations

import asyncio
import errno
import marshal
import os
import stat
from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol, TypeAlias

import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Gfid,
    Graph,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    Translator,
    fail,
)
from volgraph.graph._attrs import define, field
from volgraph.graph.features import NO_OBJECT, PathQuery, resolve_cached
from volgraph.graph.logs import get_logger
from volgraph.graph.xdata import fresh_gfid_xdata
from volgraph.volspec.errors import printable

from ..text import SpecWords
from . import abi
from .processes import groups_of, has_file_capabilities

# --- credentials ------------------------------------------------------------------------------------------------------
# A request has the credentials of the process that the kernel names. The kernel checks permissions first, and the
# bricks check them again, because the kernel's attributes may be stale. A fop cannot carry capabilities, so a request
# that the bricks refuse is repeated as root if the process has any. The kernel has then decided that they suffice.

GROUPS_SECONDS = 1.0
"""How long a process's groups are cached. Processes rarely change them."""
CALLERS_MAX = 4096


@define(eq=False)
class Caller:
    """A caller's credentials. `full` requests attributes in replies, and `brief` does not."""

    full: Call
    brief: Call
    until: float
    acts_for: int = 0
    """If root acts for a process, that process's uid, which must own any new object."""


@define(eq=False)
class Callers:
    """A cache of callers. `client` identifies the mount, so that bricks can release all its locks together."""

    client: str
    owner: bytes
    now: Callable[[], float]
    _known: dict[tuple[int, int, int], Caller] = field(init=False, factory=dict)

    def of(self, who: tuple[int, int, int]) -> Caller:
        """Return the caller for `(uid, gid, pid)`."""
        known = self._known.get(who)
        if known is not None and (not who[0] or known.until > self.now()):
            return known
        uid, gid, pid = who
        if len(self._known) >= CALLERS_MAX:
            self._known.clear()
        full = Call(uid, gid, groups_of(pid) if uid else (), pid, self.owner, self.client)
        brief = full.with_xdata(None)
        brief.attributes = False
        known = self._known[who] = Caller(full, brief, self.now() + GROUPS_SECONDS)
        return known

    def root_for(self, caller: Caller) -> Caller:
        """Return root, acting for a caller."""
        root = self.of((0, caller.full.gid, caller.full.pid))
        return Caller(root.full, root.brief, root.until, caller.full.uid)

    def privileged(self, caller: Caller) -> Caller | None:
        """Return root acting for a caller that is not root but has capabilities, or else None."""
        return self.root_for(caller) if caller.full.uid and has_file_capabilities(caller.full.pid) else None


# --- the inode table --------------------------------------------------------------------------------------------------
# The kernel's view of a mounted volume: objects by node ID, cached directory entries and open files.

Place: TypeAlias = tuple[int, bytes]
"""A directory entry: the parent's node ID and the name."""

DEPTH_MAX = 1000
"""Limit on the depth of a path. It breaks the cycles that another client's renames can cause in cached entries."""
EVICTED_MAX = 1_000_000
"""The number of objects whose file handles stay valid after the kernel has forgotten them. The oldest expire first."""


@define(eq=False)
class OpenFile:
    """An open file or directory. `number` is never reused, so a stale handle cannot refer to another file."""

    number: int
    node: Node
    fd: Fd
    reader: Call | None = None
    """The call for reads, if the file was opened by a process that its mode does not allow to read it."""
    appends_directly: bool = False
    """True if writes bypass the page cache, which would split an append at a page boundary.

    Another client's append could land between the pieces. A readable file keeps the cache, which mmap needs.
    """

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
    """The fd through which this mount holds the `SharedMemory` lock."""

    named_until: float = 0.0
    """The time until which a path is known to lead to the object."""
    no_acl_until: float = 0.0
    """The time until which the object is known to have neither an ACL nor an SELinux label."""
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
        """Forget that the object has no ACL, label or capabilities, because it may have acquired them."""
        self.no_acl_until = self.no_capability_until = 0.0


def _rest_of(iatt: Iatt) -> int:
    st = iatt.st
    return hash((st.st_size, st.st_mode, st.st_nlink, st.st_uid, st.st_gid))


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
            self._seen[place] = node
            node.places += (place,)
        return node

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
            node.ask_again()
            named = self._seen.get((node.number, name)) if name and gfid != NULL_GFID else node
            if named is not None:
                named.named_until = 0.0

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


# --- the session ------------------------------------------------------------------------------------------------------

NOT_CACHED = abi.Answers(0)
PATH_WALK_SECONDS = 1.0
"""The time allowed between the kernel's check of a cached entry and its request for the object."""


class InvalidatorProtocol(Protocol):
    """The part of `Invalidator` that the handlers use."""

    async def lock_granted(self, node: Node) -> None: ...
    async def purge(self, node: Node, offset: int, length: int) -> None: ...
    async def drop_name(self, place: Place) -> None: ...
    def invalidate(self, gfid: Gfid) -> None: ...


@define(eq=False)
class Session:
    """The state of one mount.

    `cache` is the number of seconds for which the kernel may cache directory entries and attributes. `spec` is how
    suggested commands refer to the volume.
    """

    graph: Graph
    cache: float
    spec: SpecWords = SpecWords("SPEC")
    flags: frozenset[str] = frozenset()
    """Mount flags, as mount(8) spells them. FUSE applies `sync` only to write(2), and `dirsync` not at all."""
    top: Translator = field(init=False)
    now: Callable[[], float] = field(init=False)
    nodes: Nodes = field(init=False)
    callers: Callers = field(init=False)
    outdated: InvalidatorProtocol | None = field(init=False, default=None)
    describing: set[int] = field(init=False, factory=set)
    """The IDs of the in-flight requests whose replies contain attributes."""
    overtaken: set[int] = field(init=False, factory=set)
    """The subset of `describing` that started before the latest change notification.

    Their replies may predate the change, and the kernel cannot invalidate what it has not cached yet. So while this set
    is not empty, no reply may be cached.
    """
    _answers: abi.Answers = field(init=False)

    def __attrs_post_init__(self) -> None:
        random = self.graph.seams.random
        self.top, self.now = self.graph.front, self.graph.seams.clock.monotonic
        client = f"mount-{os.getpid()}-{random.getrandbits(64):016x}"
        self.nodes = Nodes(self.top.forget)
        self.callers = Callers(client, random.getrandbits(64).to_bytes(8, "big"), self.now)
        self._answers = abi.Answers(self.cache)

    @property
    def answers(self) -> abi.Answers:
        return NOT_CACHED if self.overtaken else self._answers

    def creating(self, caller: Caller) -> Call:
        """Return a call that supplies the gfid for one new object."""
        return caller.brief.with_xdata(fresh_gfid_xdata(self.graph.seams.new_gfid()))

    async def lookup(self, caller: Caller, loc: Loc) -> Iatt:
        call = caller.brief.with_xdata({"gfid-req": self.graph.seams.new_gfid()})  # for an object added out of band
        return (await self.top.lookup(call, loc)).iatt

    def resolve_entry(self, caller: Caller, parent: Node, name: bytes) -> Iatt | None:
        """Resolve an entry synchronously. Return its attributes, `NO_OBJECT`, or None if a lookup is needed."""
        path = self.nodes.path(parent, name)
        return None if path is None else self._resolve_cached(caller, self.nodes.loc(parent, name), path)

    def _resolve_cached(self, caller: Caller, loc: Loc, path: bytes) -> Iatt | None:
        return resolve_cached(self.top, caller.brief, PathQuery(loc.parent, path, loc.gfid))

    def resolve_node(self, caller: Caller, node: Node) -> Iatt | None:
        """Return an object's attributes if the volume can supply them synchronously, else None."""
        if node is self.nodes.root:
            return self._resolve_cached(caller, node.loc, b"")
        place = self.nodes.place(node)
        found = None if place is None else self.resolve_entry(caller, *place)
        return found if found is not None and found is not NO_OBJECT and found.gfid == node.gfid else None

    def found(self, iatt: Iatt, parent: Node, name: bytes) -> bytes:
        """Register an object that was looked up or created under a name, and return the reply."""
        return self.entry(iatt, self.nodes.found(iatt, parent, name))

    def entry(self, iatt: Iatt, node: Node) -> bytes:
        node.named_until = self.named_until
        return self.answers.entry(node.number, iatt, node.ctime_ns(iatt))

    def attributes(self, node: Node, iatt: Iatt) -> bytes:
        return self.answers.attributes(node.number, iatt, node.ctime_ns(iatt))

    def has_no_acl(self, gfid: Gfid) -> None:
        """Cache that a listing showed no ACL or SELinux label for the object, which `ls -l` queries next."""
        node = self.nodes.known(gfid)
        if node is not None:
            node.no_acl_until = self.cached_until

    @property
    def cached_until(self) -> float:
        """The time until which a result obtained now may be cached."""
        return self.now() + (0 if self.overtaken else self.cache)

    @property
    def named_until(self) -> float:
        """The time until which a request may result from an entry that is looked up now."""
        return self.cached_until + PATH_WALK_SECONDS

    def opened(self, file: OpenFile, *, direct: bool = False) -> bytes:
        """Return the reply for an opened file.

        If `cache` is 0, the kernel discards the data that it has cached. With `direct` it caches no data and refuses
        shared mappings.
        """
        how = abi.DIRECT_IO if direct else abi.KEEP_CACHE if self.cache else 0
        return abi.OPENED.pack(file.number, how, 0)

    async def sync_entries(self, *directories: Node) -> None:
        """With `dirsync` or `sync`, make changed directory entries durable."""
        if "dirsync" in self.flags or "sync" in self.flags:
            for directory in dict.fromkeys(directories):
                await self._fsync(directory)

    async def sync_inode(self, node: Node) -> None:
        """With `sync`, make a change of data or attributes durable."""
        if "sync" in self.flags:
            await self._fsync(node)

    async def _fsync(self, node: Node) -> None:
        """Sync a file or directory as root: the caller may be allowed to change it but not to open it."""
        top, root = self.top, self.callers.of((0, 0, 0))
        if node.is_directory:
            fd = Fd(node.gfid, os.O_RDONLY | os.O_DIRECTORY, is_dir=True)
            await top.opendir(root.brief, node.loc, fd)
        elif node.opened:
            await top.fsync(root.brief, node.opened[-1].fd, 0)
            return
        elif stat.S_ISREG((await top.stat(root.full, node.loc)).iatt.mode):
            fd = Fd(node.gfid, os.O_RDONLY)
            await top.open(root.brief, node.loc, os.O_RDONLY, fd)
        else:
            return  # no fop syncs a symlink or a special file
        try:
            await (top.fsyncdir if fd.is_dir else top.fsync)(root.brief, fd, 0)
        finally:
            top.release(fd)

    def end(self) -> None:
        """Release all locks and open files."""
        for fd in self.nodes.fds:
            self.top.release(fd)
        self.top.disconnect(self.callers.client)


# --- files used as shared memory --------------------------------------------------------------------------------------
# SQLite in WAL mode maps `NAME-shm` with mmap, and LMDB maps `lock.mdb`. Processes on one mount see each other's
# changes immediately, but a process on another machine does not. It would overwrite committed rows or crash with
# SIGBUS. So opening such a file for writing fails while another mount has it open for writing. A mount that only reads
# the file cannot map it, because it uses direct I/O, for which the kernel refuses shared mappings.

log = get_logger("mount")

ENDINGS = (b"-shm", b"lock.mdb")
GUARD = Flock(LockType.WRITE, abi.OFFSET_MAX - 1, 1)
"""The lock held by the mount that may map the file. No application locks a byte at so high an offset."""
GRACE_SECONDS = 0.5
"""How long to wait for another mount to release the lock after its last close of the file."""
PAUSE_SECONDS = 0.02


@define(eq=False)
class SharedMemory:
    session: Session
    _one_at_a_time: asyncio.Lock = field(init=False, factory=asyncio.Lock)

    async def opened(self, caller: Caller, node: Node, fd: Fd, flags: int) -> bytes:
        """Register an opened file and return the reply. Raise EBUSY if another mount holds the file's lock."""
        file = self.session.nodes.opened(node, fd)
        file.reader = caller.brief if caller.acts_for else None
        for _, name in node.places:
            if name.endswith(ENDINGS):
                break
        else:
            only_appends = flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY | os.O_APPEND
            file.appends_directly = only_appends and any(each.remote for each in self.session.graph.nodes)
            return self.session.opened(file, direct=file.appends_directly)
        if file.writable:
            try:
                await self._guard(caller, file)
            except BaseException:
                self.closed(file)
                raise
        return self.session.opened(file, direct=node.guard is None)

    def closed(self, file: OpenFile) -> set[Fd]:
        """Close an open file, release the fds that are no longer used and return them."""
        unused = self.session.nodes.closed(file)
        for fd in unused:
            self.session.top.release(fd)
        return unused

    async def _guard(self, caller: Caller, file: OpenFile) -> None:
        """Take the lock through the first writable fd, which stays open until the file's last handle is closed."""
        clock, node = self.session.graph.seams.clock, file.node
        flock = attrs.evolve(GUARD, owner=caller.brief.lk_owner)
        async with self._one_at_a_time:
            until = clock.monotonic() + GRACE_SECONDS
            while node.guard is None:
                try:
                    await self.session.top.lk(caller.brief, file.fd, LockCommand.SET, flock)
                    node.guard = file.fd
                except OSError as error:
                    if error.errno != errno.EAGAIN:
                        raise
                    if clock.monotonic() > until:
                        raise self._refused(node) from error
                    await clock.sleep(PAUSE_SECONDS)

    def _refused(self, node: Node) -> OSError:
        """Log the cause and a remedy, because applications report only an I/O error. Return the EBUSY to raise."""
        name = printable(os.fsdecode(node.places[-1][1])) if node.places else "a file"
        why = "another mount has it open, and processes on different mounts cannot share memory"
        log.warning("%s: %s (SQLite works on both after PRAGMA journal_mode=delete)", name, why)
        return fail(errno.EBUSY, name)
