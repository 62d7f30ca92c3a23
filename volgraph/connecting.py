"""`volgraph.connect`, and the blocking variants `connect_sync` and `open_sync`.

A volume may be opened and closed in different tasks, but only the task that opened a graph may close it. So a `Keeper`
holds each graph open in a task of its own.

A local brick belongs to one graph at a time. Connecting to the same bricks again, as a rerun notebook cell does,
therefore returns a volume on the graph that is already open. On another event loop, it attaches to that graph.
"""

import asyncio
import atexit
import errno
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import cache, partial
from importlib import import_module
from typing import Any, NoReturn
from weakref import WeakSet, ref
lazy import multiprocessing
lazy from multiprocessing import util

import anyio
from attrs import define, field
lazy import trio

from volgraph.graph import Graph, ReplyFuture, Seams, Translator, host
from volgraph.graph.admin import LocalDisk, find_all
from volgraph.graph.graph import written_children, written_nodes
from volgraph.graph.linking.render import options_set
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime import log_queue
from volgraph.graph.runtime.futures import running_loop
from volgraph.volspec import Dialect, Params

from .errors import CLOSED
from .opening import SCHEME, Source, Types, address_of, chosen_user, graph_of, linked, seconds, started
from .sharing.owners import GraphThread, current_loop, refuse_deadlock
from .sharing.plugins import Setting, settings_of, warn_of_uncompared
from .sync.connection import Connection
from .sync.volume import VolumeSync
from .text import spec_file
from .unsynced import UnsyncedChanges, sync_file_systems
from .vfs.bricks import in_process_leaves
from .vfs.client import Caller
from .vfs.front import note_refusal
from .vfs.portal import require_native_threads
from .volume import Volume

# --- the cache of open graphs -----------------------------------------------------------------------------------------

log = get_logger()

type Use = list[tuple[type[Translator], str, dict[str, Any], Mapping[str, Setting], list[str]]]
"""A graph's fingerprint: each node's class, name, options, settings and children, children first."""

_graph_holders: list[Keeper] = []
_lock = threading.Lock()
"""Guards finding or creating a keeper."""


@define(eq=False)
class Keeper:
    """Opens a graph, holds it open while any volume uses it, and then closes it."""

    graph: Graph
    wait: float
    loop: object
    """The event loop that the graph runs on."""
    thread: GraphThread | None
    """The thread of that loop, if it was started for this graph."""
    disks: Use | None
    """The key for sharing the graph. None if it has no local bricks or must not be shared."""
    _running: Graph = field(init=False)
    """The graph that volumes use. It differs from `graph` if another process owns the bricks."""
    _volumes: WeakSet[Volume] = field(init=False, factory=WeakSet)
    _watched: dict[Caller, ref[Volume]] = field(init=False, factory=dict)
    """The volumes to close when they are dropped. Each stays here until that is done."""
    _coming: int = field(init=False, default=0)
    """The number of callers waiting for a volume."""
    _opening: anyio.CancelScope | None = field(init=False, default=None)
    _task: asyncio.Task[None] | None = field(init=False, default=None)
    _opened: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _unused: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _ended: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    @classmethod
    def of(cls, graph: Graph, wait: float, *, shared: bool, thread: GraphThread | None = None) -> Keeper:
        """Return the keeper of this graph or of an identical one on the same local bricks, or create one.

        With `thread`, any keeper that has a thread qualifies, and a new one uses `thread`. Without it, the keeper must
        be on the running loop.
        """
        loop = current_loop() if thread is None else thread.loop
        disks = disks_of(graph) if shared else None
        with _lock:
            for keeper in _graph_holders:
                here = keeper.loop is loop if thread is None else keeper.thread is not None
                if here and (keeper.graph is graph or (disks is not None and keeper.current_disks == disks)):
                    if keeper.graph is not graph:
                        warn_of_uncompared(graph.nodes)
                    return keeper
            _graph_holders.append(cls(graph, wait, loop, thread, disks))
            return _graph_holders[-1]

    @property
    def current_disks(self) -> Use | None:
        """`disks`, or the key of the spec that a reload has put in its place."""
        return disks_of(self.graph) if self.disks is not None and self.graph.is_reloadable else self.disks

    async def volume(self) -> Volume | None:
        """Return a new volume once the graph is open. If it is closing, wait for that and return None."""
        if self._unused.settled or self.over:
            await self._end_awaited()
            return None
        if self._opening is None:
            self._opening = anyio.CancelScope()
            self._begin()
        self._coming += 1
        try:
            await self._opened
            volume = Volume(self._running)
            volume._track_changes()
            self._volumes.add(volume)
        finally:
            self._coming -= 1
            self._close_if_unused()
        volume._leave = self._left
        return volume

    def volume_sync(self) -> Volume | None:
        """Call `volume` from another thread. The thread of a closing graph may stop before it replies."""
        assert self.thread is not None
        try:
            return self.thread.wait(self.volume)
        except OSError as error:
            if error.errno == errno.ENOTCONN and self._unused.settled and self._opened.error is None:
                return None
            raise

    @property
    def over(self) -> bool:
        return self._ended.settled

    def stop_thread(self) -> None:
        """Stop the thread, if the graph is closed."""
        if self.over and self.thread is not None:
            self.thread.stop()

    def close_when_dropped(self, volume: Volume) -> None:
        """Close a blocking volume once nothing refers to it. Its open files do."""
        assert self.thread is not None
        assert volume._unsynced is not None
        finalize, close = self.thread.finalize, partial(self._dropped, volume._caller, volume._unsynced)
        self._watched[volume._caller] = ref(volume, lambda _: finalize(close))

    async def _dropped(self, caller: Caller, unsynced: UnsyncedChanges) -> None:
        await caller.release_leaked()
        try:
            if not self.over:
                await unsynced.sync()
        except OSError as error:
            log.warning("a volume was dropped without being closed: %s", error)
        del self._watched[caller]
        if not self.over:
            caller.close()
            self._close_if_unused()
        if self._unused.settled or self.over:
            self._ended.when_settled(self.stop_thread)

    async def _left(self, volume: Volume) -> None:
        """Unregister a closed volume. If it was the last, wait for the graph to close."""
        self._volumes.discard(volume)
        self._watched.pop(volume._caller, None)
        self._close_if_unused()
        caller = volume._caller
        if self._unused.settled:
            await self._ended
        elif caller.front.has_changed and not caller.has_remote and find_all(self.graph.nodes, LocalDisk):
            await sync_file_systems(self._running, caller.call)  # the bricks do not stop, which would sync them

    async def _end_awaited(self) -> None:
        try:
            await self._ended
        except Exception:
            return  # the error was raised where the last volume was closed

    def _close_if_unused(self) -> None:
        if self._coming or self._watched or any(self._volumes):
            return
        if self._opened.settled:
            self._unused.resolve(None)
        elif self._opening is not None:
            self._opening.cancel()

    def _begin(self) -> None:
        """Start the task that opens and closes the graph. It belongs to the loop, not to the caller."""
        loop = running_loop()
        if loop is not None:
            self._task = loop.create_task(self._hold())
            return
        trio.lowlevel.spawn_system_task(self._hold)

    async def _hold(self) -> None:
        assert self._opening is not None
        failed: Exception = OSError(errno.ENOTCONN, CLOSED)
        try:
            with self._opening:
                async with started(self.graph, self.wait) as self._running:
                    self._opened.resolve(None)
                    try:
                        await self._unused
                    finally:
                        for volume in self._volumes:
                            volume.close()
            self._ended.resolve(None)
        except Exception as error:
            failed = error
            if self._opened.settled and not self._unused.settled:
                log.exception("%s was closed by an error", self.graph.top.name)
        finally:
            with _lock:
                _graph_holders.remove(self)
            for volume in self._volumes:
                volume._caller.end(CLOSED)
            self._opened.reject(failed)
            self._ended.reject(failed)


def graph_in_use(source: Source, user: tuple[int, int] | None) -> Graph | None:
    """Return the open graph whose top is this very translator, if any. It cannot be linked again."""
    graph = next((keeper.graph for keeper in list(_graph_holders) if keeper.graph.top is source), None)
    if graph is not None and graph.options.user != user:
        raise OSError(errno.EBUSY, f"{graph.top.name} is already open with another uid or gid")
    return graph


def stop_threads() -> None:
    """Stop every thread that was started for a graph. That closes the graph."""
    for keeper in list(_graph_holders):
        if keeper.thread is not None:
            keeper.thread.finish_cleanups()
            keeper.thread.stop()


def disks_of(graph: Graph) -> Use | None:
    """Return a graph's fingerprint, or None if it has no local bricks."""
    if not find_all(graph.nodes, LocalDisk):
        return None
    return [
        (type(node), node.name, options_set(node), settings_of(node), [each.name for each in written_children(node)])
        for node in written_nodes(graph.top)
    ]


def _in_forked_child() -> None:
    """Disown the parent's graphs, but keep references: collecting their tasks would run their cleanup here."""
    global _lock
    _lock = threading.Lock()
    _inherited.extend(_graph_holders)
    _graph_holders.clear()


_inherited: list[Keeper] = []
host.register_at_fork(after_in_child=_in_forked_child)


# --- connections of blocking volumes ----------------------------------------------------------------------------------

type Link = Callable[[Source], Awaitable[Graph]]


@define(eq=False)
class Connector:
    """Connects a blocking volume, once in each process that uses it."""

    source: Source
    link: Link
    wait: float
    user: tuple[int, int] | None
    has_seams: bool
    _graph: Graph | None = field(init=False, default=None)
    """The latest graph. The next one gets its spec, since a forked worker may be unable to read the file."""
    _process: host.ProcessKey = field(init=False, factory=host.process_key)
    _why_unforkable: str = field(init=False, default="")

    def connect(self) -> Connection:
        host.notice_fork()
        unused = None
        while True:
            thread, keeper = GraphThread(), None
            try:
                graph = unused or graph_in_use(self.source, self.user) or thread.wait(self._linked)
                refuse_deadlock(graph)
                keeper = Keeper.of(graph, self.wait, shared=not self.has_seams, thread=thread)
                if (volume := keeper.volume_sync()) is not None:
                    return self._connection(keeper, volume, graph)
                unused = None if keeper.graph is graph else graph
            finally:
                if keeper is None or keeper.thread is not thread or keeper.over:
                    thread.stop()

    def _connection(self, keeper: Keeper, volume: Volume, graph: Graph) -> Connection:
        assert keeper.thread is not None
        keeper.thread.graph = volume.graph
        self.remember(graph)
        if volume.graph.is_reloadable:
            self._graph = volume.graph
        if not isinstance(self.source, Translator) and not graph.top.listens:  # those outlive their volumes
            keeper.close_when_dropped(volume)
        connection = Connection(volume, keeper.thread, keeper.stop_thread)
        _connections.add(connection)
        if "multiprocessing.util" in sys.modules:
            _hook_worker_exit(host.process_key())
        return connection

    def remember(self, graph: Graph) -> None:
        """Record a graph that was linked from the source, for the connections that follow."""
        self._graph = graph
        if leaves := in_process_leaves(graph):
            self._why_unforkable = f"{leaves[0].name} ({leaves[0].type_name}) may keep its files only in the parent"
        elif isinstance(self.source, Translator):
            self._why_unforkable = "its translators belong to the parent; open volgraph.to_spec(stack) instead"

    async def _linked(self) -> Graph:
        origin = None if self._graph is None else self._graph.origin
        if origin is None or origin.source.startswith(SCHEME):
            return await self.link(origin.source if origin else self.source)
        graph = await self.link(origin.spec)
        graph.origin = origin
        return graph

    def connect_in_call(self) -> Connection:
        """Connect for a call of the volume. A failure is ENOTCONN, lest a missing brick pass for a missing file."""
        require_native_threads()
        why = "its seams belong to the parent" if self.has_seams else self._why_unforkable
        if why and host.process_key() != self._process:
            raise OSError(errno.ENOTCONN, f"this volume cannot be used in a forked process: {why}")
        try:
            return self.connect()
        except OSError as error:
            if error.errno != errno.ENOTCONN:
                raise note_refusal(OSError(errno.ENOTCONN, f"cannot connect: {error}")) from error
            note_refusal(error)
            raise


# --- entry points -----------------------------------------------------------------------------------------------------


async def connect(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    *,
    reloadable: bool = False,
    uid: int | None = None,
    gid: int | None = None,
) -> Volume:
    """Open a volume without a context manager: `vol = await volgraph.connect("mirror.vol")`.

    This suits notebooks, web servers and REPLs, because any task on the loop may close the volume with `await
    vol.aclose()`. Otherwise it is closed when the loop ends. Other volumes of the same spec share its local
    bricks.

    The arguments and errors are those of `open`.
    """
    user = chosen_user(uid, gid)
    unused = None  # kept while another graph closes, since translators cannot be linked twice
    while True:
        graph = unused or graph_in_use(source, user)
        graph = graph or await linked(source, top, wait, params, types, dialect, seams, reloadable, user)
        keeper = Keeper.of(graph, seconds(wait), shared=seams is None)
        volume = await keeper.volume()
        if volume is not None:
            return volume
        unused = None if keeper.graph is graph else graph


def connect_sync(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    *,
    reloadable: bool = False,
    uid: int | None = None,
    gid: int | None = None,
    lazy: bool = False,
) -> VolumeSync:
    """Open a volume for blocking use: `vol = volgraph.connect_sync("mirror.vol")`.

    The event loop runs in its own thread. Close the volume with `vol.close()`; otherwise it is closed when the process
    exits. Other volumes of the same spec share its local bricks. If an async volume owns them, a call from the thread
    of its event loop raises EDEADLK.

    A volume from a spec connects again in a forked child, and is closed when it and its files are garbage-collected.
    With `lazy`, the spec is only checked now, so an application can start while its servers are down. Each call then
    tries to connect until one succeeds, and raises ENOTCONN if it cannot.

    The other arguments and errors are those of `open`. Under gevent's monkey patches this raises EOPNOTSUPP.
    """
    require_native_threads()
    user = chosen_user(uid, gid)

    def link(source: Source) -> Awaitable[Graph]:
        return linked(source, top, wait, params, types, dialect, seams, reloadable, user)

    connector, connection = Connector(source, link, seconds(wait), user, seams is not None), None
    if lazy and threading.main_thread().is_alive():
        import_module("concurrent.futures.thread")  # uvloop needs it, and it cannot be imported at exit
    if not lazy:
        connection = connector.connect()
        name = connection._wrapped._caller.volume_name
    elif isinstance(source, Translator):
        raise TypeError("lazy needs a spec, since a translator starts only once: pass volgraph.to_spec(stack)")
    elif isinstance(source, str) and source.startswith(SCHEME):
        address_of(name := source)  # only to check it
    else:
        connector.remember(graph := graph_of(source, top, params, types, dialect, seams))
        name = spec_file(graph) or graph.top.name
    _connectors.add(connector)
    return VolumeSync._connecting(name, connection, connector.connect_in_call)


class OpenedSync(AbstractContextManager[VolumeSync]):
    """The context manager that `open_sync` returns. Using it as the volume raises an error with a hint."""

    def __init__(self, opening: Callable[[], VolumeSync]) -> None:
        self._opening = opening

    def __enter__(self) -> VolumeSync:
        self._volume = self._opening()
        return self._volume

    def __exit__(self, kind: object = None, raised: BaseException | None = None, trace: object = None) -> None:
        self._volume.__exit__(kind, raised, trace)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"no {name!r} here: write `with volgraph.open_sync(...) as vol:`, or `vol = volgraph.connect_sync(...)`"
        )


def open_sync(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    *,
    reloadable: bool = False,
    uid: int | None = None,
    gid: int | None = None,
    lazy: bool = False,
) -> OpenedSync:
    """Open a volume for blocking use, as a context manager: `with volgraph.open_sync("mirror.vol") as vol`.

    The event loop runs in its own thread. The arguments and errors are those of `connect_sync`.
    """
    return OpenedSync(
        lambda: connect_sync(
            source, top, wait, params, types, dialect, seams, reloadable=reloadable, uid=uid, gid=gid, lazy=lazy
        )
    )


# --- the end of the process -------------------------------------------------------------------------------------------

_connectors: WeakSet[Connector] = WeakSet()
_connections: WeakSet[Connection] = WeakSet()


@atexit.register
def _close_all() -> None:
    """Close the volumes still open at exit, so that buffers are flushed and bricks record a clean shutdown."""
    if _connectors or _connections:
        log_queue.wait_for_delivery()
        for handler in log_queue.handlers_to_flush():
            with best_effort(log), suppress(ValueError):  # its stream is closed
                handler.flush()
    for connection in list(_connections):
        try:
            connection.close(is_exiting=True)
        except Exception as error:
            log.warning("a volume was left open, and its last writes may be lost: %s", error)
    stop_threads()
    log_queue.wait_for_delivery()


@cache
def _hook_worker_exit(process: host.ProcessKey) -> None:
    """Use the exit hook of `multiprocessing`, once per process. Its forked workers drop inherited exit handlers."""

    def register(close: Callable[[], None]) -> None:
        util.Finalize(None, close, exitpriority=-sys.maxsize)

    register(_close_in_worker)
    util.register_after_fork(_close_in_worker, register)  # a worker clears the hooks after importing `__main__`


def _close_in_worker() -> None:
    if multiprocessing.parent_process() is None or multiprocessing.get_start_method() == "spawn":
        return  # our own exit handler runs
    _close_all()
