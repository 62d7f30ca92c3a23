"""The state that all requests of one mount share."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from typing import Protocol

from volgraph.graph import Fd, Gfid, Graph, Iatt, Translator
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.translator import NO_OBJECT

from ..shell_words import SpecWords
from . import kernel
from .callers import Caller, Callers
from .nodes import Node, Nodes, OpenFile, Place

NOT_CACHED = kernel.Answers(0)


class Telling(Protocol):
    """The part of `Outdated` that the handlers use."""

    async def all_told(self) -> None: ...
    async def drop_name(self, place: Place) -> None: ...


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
    outdated: Telling | None = field(init=False, default=None)
    describing: set[int] = field(init=False, factory=set)
    """The IDs of the in-flight requests whose replies contain attributes."""
    overtaken: set[int] = field(init=False, factory=set)
    """The subset of `describing` that started before the latest change notification.

    Their replies may predate the change, and the kernel cannot invalidate what it has not cached yet. So while this set
    is not empty, no reply may be cached.
    """
    _answers: kernel.Answers = field(init=False)

    def __attrs_post_init__(self) -> None:
        random = self.graph.seams.random
        self.top, self.now = self.graph.top, self.graph.seams.clock.monotonic
        client = f"mount-{os.getpid()}-{random.getrandbits(64):016x}"
        self.nodes = Nodes(self.top.forget)
        self.callers = Callers(client, random.getrandbits(64).to_bytes(8, "big"), self.now)
        self._answers = kernel.Answers(self.cache)

    @property
    def answers(self) -> kernel.Answers:
        return NOT_CACHED if self.overtaken else self._answers

    def glance(self, caller: Caller, parent: Node, name: bytes) -> Iatt | None:
        """Resolve an entry synchronously. Return its attributes, `NO_OBJECT`, or None if a lookup is needed."""
        path = self.nodes.path(parent, name)
        return None if path is None else self.top.glance(caller.brief, self.nodes.loc(parent, name), path)

    def glance_at(self, caller: Caller, node: Node) -> Iatt | None:
        """Return an object's attributes if the volume can supply them synchronously, else None."""
        if node is self.nodes.root:
            return self.top.glance(caller.brief, node.loc, b"")
        place = self.nodes.place(node)
        found = None if place is None else self.glance(caller, *place)
        return found if found is not None and found is not NO_OBJECT and found.gfid == node.gfid else None

    def found(self, iatt: Iatt, parent: Node, name: bytes) -> bytes:
        """Register an object that was looked up or created under a name, and return the reply."""
        return self.entry(iatt, self.nodes.found(iatt, parent, name))

    def entry(self, iatt: Iatt, node: Node) -> bytes:
        return self.answers.entry(node.number, iatt, node.ctime_ns(iatt))

    def attributes(self, node: Node, iatt: Iatt) -> bytes:
        return self.answers.attributes(node.number, iatt, node.ctime_ns(iatt))

    def has_no_acl(self, gfid: Gfid) -> None:
        """Cache that a listing showed no ACL for the object. `ls -l` queries each entry right after the listing."""
        node = self.nodes.known(gfid)
        if node is not None:
            node.no_acl_until = self.cached_until

    @property
    def cached_until(self) -> float:
        """The time until which a result obtained now may be cached."""
        return self.now() + (0 if self.overtaken else self.cache)

    def opened(self, file: OpenFile, *, direct: bool = False) -> bytes:
        """Return the reply for an opened file.

        If `cache` is 0, the kernel discards the data that it has cached. With `direct` it caches no data and refuses
        shared mappings.
        """
        how = kernel.DIRECT_IO if direct else kernel.KEEP_CACHE if self.cache else 0
        return kernel.OPENED.pack(file.number, how, 0)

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
