"""`Volume.watch`: turns change notifications, which name gfids, into paths.

An `Index` maps the gfids of the watched tree to their paths. Two rules ensure that no change is missed, although
notifications for unknown gfids are dropped:

- A directory is indexed before it is listed, so a change to its entries is either listed or notified.
- A path is reported only after everything below it is indexed, so the application reads any earlier change itself.

Paths in this module are relative to the watched one: `TOP`, b"/a", b"/a/b".
"""

import errno
import posixpath
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import AnyStr, Self

import anyio
import anyio.lowlevel
from attrs import define, field

from volgraph.graph import NULL_GFID, ROOT_GFID, Gfid, Iatt, Loc, ObjectsChanged, ReplyFuture, Translator, fail, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.fops import FOPS
from volgraph.graph.helpers import subscribe_changes, unsubscribe_changes, why_changes_are_missed
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.plugins.class_checks import is_plugin
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.staging import is_staged
from volgraph.graph.transparency import is_transparent

from ..errors import CLOSED, at_path
from . import dirs
from .client import Caller
from .resolver import PathResolver, Place, as_bytes, as_given

log = get_logger()

TOP = b""
PENDING_MAX = 4096
"""More waiting paths than this are replaced by `TOP`."""
BATCH_SECONDS = 0.02
"""How long notifications are collected, since each replica reports the same change."""
RETRY_SECONDS, RETRY_SECONDS_MAX = 1.0, 30.0
CONCURRENT_CALLS = 16
NOTHING_TO_INDEX = frozenset((*ABSENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES))
"""Errors that last until the next change, which is notified. Any other error is retried."""


def _parent(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def _ancestors(path: bytes) -> Iterator[bytes]:
    while path:
        path = _parent(path)
        yield path


class Subtrees:
    """A bounded set of paths, each of which stands for everything below it."""

    def __init__(self) -> None:
        self._paths = set[bytes]()

    def __bool__(self) -> bool:
        return bool(self._paths)

    def add(self, *paths: bytes) -> None:
        self._paths.update(paths)
        if TOP in self._paths or len(self._paths) > PENDING_MAX:
            self._paths = {TOP}

    def take(self) -> list[bytes]:
        """Empty the set, and return the paths that no other one covers."""
        paths, self._paths = self._paths, set()
        return sorted(path for path in paths if paths.isdisjoint(_ancestors(path)))


@define(eq=False)
class Index:
    """The objects of the watched tree. The parent of every path is indexed too."""

    gfids: dict[bytes, Gfid] = field(factory=dict)
    paths: dict[Gfid, list[bytes]] = field(factory=dict)
    """A file with hard links has several paths."""
    directories: dict[bytes, set[bytes]] = field(factory=dict)
    """The paths of each directory's entries."""

    def add(self, path: bytes, iatt: Iatt) -> None:
        self.gfids[path] = iatt.gfid
        self.paths.setdefault(iatt.gfid, []).append(path)
        if path != TOP:
            self.directories[_parent(path)].add(path)
        if iatt.is_dir:
            self.directories[path] = set()

    def remove_tree(self, path: bytes) -> None:
        if path not in self.gfids:
            return
        if path != TOP:
            self.directories[_parent(path)].remove(path)
        todo = [path]
        while todo:
            path = todo.pop()
            gfid = self.gfids.pop(path)
            self.paths[gfid].remove(path)
            if not self.paths[gfid]:
                del self.paths[gfid]
            todo += self.directories.pop(path, ())


@define(eq=False)
class Route(PathResolver):
    """Resolves one path, and records the directory entries that lead to it, including those behind symlinks."""

    names: dict[Gfid, set[bytes]] = field(init=False, factory=dict)

    async def follow(self, path: bytes) -> Iatt:
        return (await self._walk(path, True, False)).found

    async def _next(self, trail: list[Loc], name: bytes) -> Place:
        self.names.setdefault(trail[-1].gfid, set()).add(name)
        return await self.child(trail[-1].gfid, name)


def _has_plugin_filter(nodes: Iterable[Translator]) -> bool:
    plugins = [node for node in nodes if node.below and is_plugin(type(node).__module__)]
    return not all(is_transparent(node, (*FOPS, "notify", "rise")) for node in plugins)


class Watcher:
    """Keeps the index current in a task of the graph, so that the application never waits for a replica."""

    def __init__(self, caller: Caller, path: bytes, max_entries: int) -> None:
        self._caller, self._path, self._max_entries = caller, path, max_entries
        self._clock = caller.graph.seams.clock
        self._index, self._route = Index(), Route(caller)
        self._is_too_large = False
        """The index is incomplete, so any notification may concern the tree."""
        self._has_plugin = False
        """A plugin may hide or encode any name."""
        self._route_changed = False
        self._modified = Subtrees()
        """Paths to report, whose index entries are still right."""
        self._outdated = Subtrees()
        """Paths to index again, and then report."""
        self._failed = Subtrees()
        """Paths to retry later."""
        self._probes = set[Gfid]()
        self._notified = ReplyFuture[None]()
        self.started = ReplyFuture[None]()
        self.ready = Subtrees()
        self.error: Exception | None = None
        """Why the watcher has stopped."""
        self.progress = ReplyFuture[None]()
        """Resolved and replaced when `ready` or `error` changes."""

    def on_change(self, event: ObjectsChanged) -> None:
        if not event.objects:
            self._outdated.add(TOP)
        for gfid, name in event.objects:
            self._probes.discard(gfid)
            self._record(gfid, name)
        self._notified.resolve(None)

    def _record(self, gfid: Gfid, name: bytes) -> None:
        index = self._index
        if gfid in self._route.names and (not name or name in self._route.names[gfid] or self._has_plugin):
            self._route_changed = True
            if name in self._route.names[gfid]:
                self._outdated.add(TOP)
        if is_staged(name):  # no listing shows it, and the rename to its final name is notified too
            return
        if self._is_too_large:
            self._modified.add(TOP)
            return
        for path in index.paths.get(gfid, ()):
            if path not in index.directories:
                self._modified.add(path)
            elif name in (b"", b".", b"..") or b"/" in name or 0 in name:
                self._outdated.add(path)
            else:
                self._outdated.add(entry := path + b"/" + name)
                if entry in index.gfids:  # a `create` may truncate a file that has other names
                    self._modified.add(*index.paths[index.gfids[entry]])

    async def run(self) -> None:
        graph = self._caller.graph
        error: Exception = OSError(errno.ENOTCONN, CLOSED)
        subscribe_changes(graph.top, self.on_change)
        try:
            self._outdated.take()  # the application has read nothing yet
            self._inspect_stack()
            await self._index_trees({TOP: await self._route.follow(self._path)})
            self._require_notifications()  # the servers have replied by now
            self.started.resolve(None)
            await self._follow_changes()
        except Exception as failure:  # raised in the application, instead of closing the graph
            error = failure
        finally:
            unsubscribe_changes(graph.top, self.on_change)
            self._index = Index()
            self.stop(error)

    def stop(self, error: Exception) -> None:
        self.error = self.error or error
        self.started.resolve(None)
        self.progress.resolve(None)

    def _require_notifications(self) -> None:
        if reason := why_changes_are_missed(self._caller.graph.top):
            raise OSError(errno.EOPNOTSUPP, f"Cannot be watched: {reason}")

    def _inspect_stack(self) -> None:
        """Raise EOPNOTSUPP if changes would be missed. Plugins declare nothing, so send a notification through them."""
        graph = self._caller.graph
        self._require_notifications()
        self._has_plugin = _has_plugin_filter(graph.nodes)
        for node in graph.nodes:
            if node.remote and self._has_plugin:
                self._probes.add(probe := graph.seams.new_gfid())
                node.rise(ObjectsChanged(node, ((probe, b""),)))
                if self._probes:
                    reason = f"a plugin above {node.name} does not forward ObjectsChanged events"
                    raise OSError(errno.EOPNOTSUPP, f"Cannot be watched: {reason}")

    async def _follow_changes(self) -> None:
        """Report changes until the volume is closed. Its graph may outlive it."""
        pause, retried_at = RETRY_SECONDS, self._clock.monotonic()
        while not self._caller._ended:
            if await self._clock.within(RETRY_SECONDS, self._notified):
                await self._clock.sleep(BATCH_SECONDS)
                self._notified = ReplyFuture()
            now = self._clock.monotonic()
            if not self._failed:
                pause, retried_at = RETRY_SECONDS, now
            elif now >= retried_at + pause:
                pause, retried_at = min(2 * pause, RETRY_SECONDS_MAX), now
                self._outdated.add(*self._failed.take())
            self._require_notifications()
            if changed := [*self._modified.take(), *await self._refresh()]:
                self.ready.add(*changed)
                progress, self.progress = self.progress, ReplyFuture()
                progress.resolve(None)

    async def _refresh(self) -> Collection[bytes]:
        """Index the outdated paths again. Return the paths to report."""
        outdated = self._outdated.take()
        if TOP in outdated or self._route_changed:
            top = await self._find_top()
            if TOP in outdated or (top and top.gfid) != self._index.gfids.get(TOP):
                self._inspect_stack()  # it may have been reloaded
                self._index, self._is_too_large = Index(), False
                await self._index_trees({} if top is None else {TOP: top})
                return [TOP]
        visible, unlisted = await self._without_hidden(outdated)
        found = dict[bytes, Iatt]()

        async def look_up(path: bytes) -> None:
            parent, _, name = path.rpartition(b"/")
            try:
                found[path] = (await self._route.child(self._index.gfids[parent], name)).found
            except OSError as error:
                self._note_failure(path, error)

        await run_concurrently(look_up, visible, CONCURRENT_CALLS)
        for path in unlisted & found.keys():  # hidden from listings only, as a trash is, or created since the listing
            del found[path]
            visible.remove(path)
            self._outdate_parent(path)
        for path in visible:
            self._index.remove_tree(path)
        await self._index_trees(found)
        return visible

    async def _find_top(self) -> Iatt | None:
        self._route, self._route_changed = Route(self._caller), False
        try:
            return await self._route.follow(self._path)
        except OSError as error:
            self._note_failure(TOP, error)
            return None

    async def _without_hidden(self, paths: Iterable[bytes]) -> tuple[list[bytes], set[bytes]]:
        """Return the paths to look up, and those among them that may be reported only if they are absent.

        Servers also notify of names that the nodes above them hide, and only a listing shows which those are. Built-in
        nodes hide names that start with a dot, and one directory in the root. Other names need no listing.
        """
        index, listings = self._index, dict[bytes, Collection[bytes]]()
        visible, unlisted = list[bytes](), set[bytes]()
        for path in paths:
            parent, _, name = path.rpartition(b"/")
            if parent not in index.directories:  # an ancestor has been reported since
                continue
            may_be_hidden = self._has_plugin or name.startswith(b".")
            if path not in index.gfids and (may_be_hidden or index.gfids[parent] == ROOT_GFID):
                if parent not in listings:
                    listings[parent] = await self._list(parent)
                if path not in listings[parent]:
                    if may_be_hidden or self._failed:
                        self._outdate_parent(path)
                        continue
                    unlisted.add(path)
            visible.append(path)
        return visible, unlisted

    def _outdate_parent(self, path: bytes) -> None:
        """Report the directory of an unlisted name. It may be hidden, or the application saw it before it vanished."""
        self._outdated.add(_parent(path))
        self._notified.resolve(None)

    async def _index_trees(self, tops: dict[bytes, Iatt]) -> None:
        index, todo = self._index, list[bytes]()

        def add(entries: dict[bytes, Iatt]) -> None:
            for path, iatt in entries.items():
                if len(index.gfids) >= self._max_entries:
                    self._overflow()
                    return
                is_cycle = iatt.is_dir and any(index.gfids[above] == iatt.gfid for above in _ancestors(path))
                if iatt.gfid == NULL_GFID or is_cycle:
                    self._failed.add(path)
                    continue
                index.add(path, iatt)
                if iatt.is_dir:
                    todo.append(path)

        async def scan(directory: bytes) -> None:
            if not self._is_too_large:
                add(await self._list(directory))

        add(tops)
        while todo:
            level, todo = todo, []
            await run_concurrently(scan, level, CONCURRENT_CALLS if self._caller.has_remote else 1)

    def _overflow(self) -> None:
        if not self._is_too_large:
            message = "%s has more than %d entries, so its watch reports only that path, after any change in the volume"
            log.warning(message, host.fsdecode(self._path), self._max_entries)
        self._is_too_large = True

    async def _list(self, directory: bytes) -> dict[bytes, Iatt]:
        """Return the readable entries of an indexed directory by path."""
        try:
            listed = await dirs.with_attributes(self._caller, self._index.gfids[directory])
        except OSError as error:
            listed = dirs.Listed([], error)
        if listed.error is not None:
            self._note_failure(directory, listed.error)
        return {directory + b"/" + name: iatt for name, iatt in listed.entries}

    def _note_failure(self, path: bytes, error: OSError) -> None:
        if error.errno not in NOTHING_TO_INDEX:
            log_ignored(log, error)
            self._failed.add(path)


class Changes[AnyStr: (str, bytes)]:
    """The changes that `Volume.watch` reports: `async for paths in changes`. Iteration ends when the block is left."""

    def __init__(self, watcher: Watcher, caller: Caller, path: AnyStr) -> None:
        self._watcher, self._caller = watcher, caller
        self._path: AnyStr = path
        self._is_closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> set[AnyStr]:
        if paths := await self.get():
            return paths
        raise StopAsyncIteration

    async def get(self, timeout: float | None = None) -> set[AnyStr]:  # noqa: ASYNC109 (the blocking API needs it)
        """Wait for the next set of paths. It is empty after `timeout` seconds, or once the block has been left.

        A cancelled call loses no path. Raise ENOTCONN if the volume has been closed, and EOPNOTSUPP if it can no longer
        report changes.
        """
        watcher = self._watcher
        await anyio.lowlevel.checkpoint()
        with anyio.move_on_after(timeout):
            while not watcher.ready and watcher.error is None:
                await watcher.progress
        if self._is_closed:
            return set()
        self._raise_error()
        top = self._path
        return {posixpath.join(top, as_given(top, path[1:])) if path else top for path in watcher.ready.take()}

    def _raise_error(self) -> None:
        error = self._watcher.error
        if isinstance(error, OSError):
            raise at_path(self._caller.explained(error), self._caller.named(self._path))
        if error is not None:
            raise error


@asynccontextmanager
async def watching[AnyStr: (str, bytes)](
    caller: Caller, path: AnyStr, max_entries: int
) -> AsyncIterator[Changes[AnyStr]]:
    """Implement `Volume.watch`. Leaving the block awaits nothing."""
    if max_entries < 1:
        raise ValueError(f"max_entries must be at least 1, not {max_entries}")
    await caller.yield_now()  # rejects a closed volume, and another thread's event loop
    tasks, watcher = caller.graph.tasks, Watcher(caller, as_bytes(path), max_entries)
    changes, work = Changes(watcher, caller, path), watcher.run()
    tasks.start_daemon(work)
    try:
        if not tasks.runs(work):
            watcher.stop(OSError(errno.ENOTCONN, CLOSED))
        await watcher.started
        changes._raise_error()
        yield changes
    finally:
        changes._is_closed = True
        watcher.stop(fail(errno.ECANCELED))
        tasks.end_daemon(work)
