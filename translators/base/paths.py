"""`PathTracker`: a translator that knows the path of each object, although fops carry only gfids and single names."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Entries,
    Fd,
    Features,
    Gfid,
    Inodes,
    Loc,
    LookedUp,
    Made,
    ReadyReply,
    Renamed,
    Translator,
    host,
)
from volgraph.graph.features import NO_OBJECT, HintedLoc, PathQuery, Resolved, Resolver
from volgraph.graph.translator import FopTable
from volgraph.graph.xdata import PATH_KEY
from volgraph.translators.storage.strict.parking import PARKING_GFID

from .files import Files

DEPTH_MAX = 2048
"""More ancestors than this mean a cycle of outdated entries."""

NAMING_FOPS = {"lookup": 0, "mknod": 0, "mkdir": 0, "create": 0, "symlink": 1, "link": 1, "rename": 1}
"""The fops whose reply describes the object at a directory entry, each with that entry's index after the call."""


@attrs.define
class _Entry:
    """The directory entry at which an object was last seen. The name is empty if there is none."""

    parent: Gfid = NULL_GFID
    name: bytes = b""


@attrs.define(eq=False)
class PathTracker(Translator):
    """A translator with paths: `path_of` returns that of a fop's target, and `files` uses them on the child.

    It records the names in the replies that pass through it, including those of fast path resolution, so `stat` keeps
    its speed. A subclass may override any fop. One that overrides `wrap_fops` or `features` must call `super()`.
    """

    _entries: Inodes[_Entry] = attrs.field(init=False, factory=lambda: Inodes(_Entry), repr=False)
    _files: Files | None = attrs.field(init=False, default=None, repr=False)
    _offered: tuple[Features, Features] | None = attrs.field(init=False, default=None, repr=False)
    """The child's last features, and this node's that were derived from them."""

    @property
    def files(self) -> Files:
        """The path-based API on the child, with the identity of this process. It works once the child is up."""
        if self._files is None:
            self._files = Files(self.child)
        return self._files

    async def path_of(self, target: Loc | Fd) -> str | None:
        """Return the last known absolute path of a fop's target, or None if it is unknown.

        A `Loc` with a name gives the path of that entry. Otherwise it is the path by which a caller last reached the
        object through this node. That may be any of its hard links, or one that has been removed or that another client
        has renamed since. It is unknown if no caller has, as for a file that a client reopens after a server restart.
        """
        gfid, names = (target.parent, [target.name]) if isinstance(target, Loc) and target.name else (target.gfid, [])
        while gfid != ROOT_GFID:
            entry = self._entries.known(gfid)
            if entry is None or not entry.name:
                return await self._path_from_brick(gfid, names)
            if len(names) > DEPTH_MAX:
                return None
            gfid = entry.parent
            names.append(entry.name)
        return host.fsdecode(b"/" + b"/".join(reversed(names)))

    async def _path_from_brick(self, gfid: Gfid, names: list[bytes]) -> str | None:
        """Return the path of `names`, last one first, below an object. Bricks know the paths of directories only."""
        try:
            path = bytes((await self.child.getxattr(Call(), Loc(gfid), PATH_KEY)).values.get(PATH_KEY, b""))
        except OSError:
            return None
        return host.fsdecode(b"/".join([path.rstrip(b"/\0"), *reversed(names)])) if path.startswith(b"/") else None

    # --- recording names ----------------------------------------------------------------------------------------------

    def features(self, inherited: Features) -> Features:
        """Keep every fast path of the child but compound requests, and observe the results of `resolve`."""
        if self._offered is None or self._offered[0] != inherited:
            resolver = inherited.resolve and partial(self._resolve, inherited.resolve)
            self._offered = inherited, inherited._replace(resolve=resolver, compound=None)
        return self._offered[1]

    def wrap_fops(self, fops: FopTable) -> FopTable:
        """Observe fops from outside the class's own methods, so that an override need not call `super()`."""
        wrapped: dict[str, Callable[..., Awaitable[Any]]] = {
            name: partial(self._naming, fops[name], index, "new" if name in ("link", "rename") else "loc")
            for name, index in NAMING_FOPS.items()
        }
        wrapped["readdirp"] = partial(self._listing, fops["readdirp"])
        wrapped["open"] = partial(self._opening, fops["open"])
        wrapped["create"] = partial(self._creating, wrapped["create"])
        return wrapped

    def release(self, fd: Fd) -> None:
        if (gfid := fd.slots.pop(self._entries, None)) is not None:
            self._entries.unpin(gfid)
        super().release(fd)

    def _record(self, gfid: Gfid, parent: Gfid, name: bytes) -> None:
        if name not in (b"", b".", b"..") and parent != PARKING_GFID:
            entry = self._entries[gfid]
            entry.parent, entry.name = parent, name

    def _resolve(
        self, resolver: Resolver, call: Call, queries: Sequence[PathQuery], cached: bool
    ) -> Awaitable[Resolved]:
        return _observed(resolver(call, queries, cached), self._resolved, queries)

    def _resolved(self, results: Resolved, queries: Sequence[PathQuery]) -> None:
        for query, iatt in zip(queries, results, strict=False):
            if iatt is not None and iatt is not NO_OBJECT:
                self._record(iatt.gfid, query.parent, query.path.rpartition(b"/")[2])

    def _naming(
        self, fop: Callable[..., Awaitable[Any]], index: int, keyword: str, /, call: Call, *args: Any, **kwargs: Any
    ) -> Awaitable[Any]:
        loc = args[index] if index < len(args) else kwargs[keyword]
        return _observed(fop(call, *args, **kwargs), self._named, loc)

    def _named(self, reply: LookedUp | Made | Renamed, loc: Loc) -> None:
        if isinstance(loc, HintedLoc):
            for directory in loc.hint[:-1]:
                self._record(directory.gfid, directory.parent, directory.name)
        self._record(reply.iatt.gfid, loc.parent, loc.name)

    def _listing(
        self, readdirp: Callable[..., Awaitable[Entries]], /, call: Call, fd: Fd, size: int, offset: int
    ) -> Awaitable[Entries]:
        return _observed(readdirp(call, fd, size, offset), self._listed, fd)

    def _listed(self, reply: Entries, fd: Fd) -> None:
        """A mount opens the files of a listing without looking them up."""
        for entry in reply.entries:
            if entry.iatt is not None:
                self._record(entry.iatt.gfid, fd.gfid, entry.name)

    def _opening[R](
        self, open: Callable[..., Awaitable[R]], /, call: Call, loc: Loc, flags: int, fd: Fd
    ) -> Awaitable[R]:
        return _observed(open(call, loc, flags, fd), lambda _, fd: self._pin(fd, loc.gfid), fd)

    def _creating(
        self, create: Callable[..., Awaitable[Made]], /, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd
    ) -> Awaitable[Made]:
        return _observed(create(call, loc, flags, mode, umask, fd), lambda made, fd: self._pin(fd, made.iatt.gfid), fd)

    def _pin(self, fd: Fd, gfid: Gfid) -> None:
        """Keep the entry of an open file in the cache. The slot under `self` is left to the subclass."""
        if self._entries not in fd.slots:
            fd.slots[self._entries] = gfid
            self._entries.pin(gfid)


def _observed[R](answer: Awaitable[R], observe: Callable[[R, Any], None], argument: object) -> Awaitable[R]:
    """Call `observe(reply, argument)` when a fop succeeds. A synchronous reply stays synchronous."""
    if isinstance(answer, ReadyReply):
        observe(answer.value, argument)
        return answer
    return _observed_later(answer, observe, argument)


async def _observed_later[R](answer: Awaitable[R], observe: Callable[[R, Any], None], argument: object) -> R:
    reply = await answer
    observe(reply, argument)
    return reply
