"""The owners of bricks within this process, and the waits for them that would never end.

A second event loop attaches to such an owner as another process does. But the owner of an async volume runs on the
application's loop, which may be waiting for that very client. So a client checks first:

    the owner's loop                      the call
    runs in the calling thread            fails immediately with EDEADLK, unless it is a task of that loop
    has ended                             fails immediately with EBUSY
    is blocked or stopped elsewhere       is not sent until the loop runs, and fails after `BLOCKED_SECONDS`
"""

import errno
import os
import threading
from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from attrs import define, field
lazy import trio

from volgraph.graph import Graph, ReplyFuture, host
from volgraph.graph.runtime.futures import running_loop
from volgraph.graph.status import Remedy, refusal

from ..vfs.bricks import bricks_of
from ..vfs.portal import LoopThread
from .address import on_network_filesystem

type Loop = AbstractEventLoop | trio.lowlevel.TrioToken

BLOCKED_SECONDS = 10.0
"""How long a call waits for an owner's loop that does not run. That loop may be busy, or waiting for the caller."""
LOOK_SECONDS = 0.1

IN_THREAD = Remedy("in a coroutine, make blocking calls in a thread: await asyncio.to_thread(pandas.read_csv, url)")
OWN_THREAD = Remedy("or call volgraph.connect_sync before you open the async volume, and keep both open")


def current_loop() -> Loop:
    """Return asyncio's running loop, or trio's token."""
    return running_loop() or trio.lowlevel.current_trio_token()


def _call_soon(loop: Loop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # the loop has ended
        if isinstance(loop, AbstractEventLoop):
            loop.call_soon_threadsafe(callback)
        else:
            loop.run_sync_soon(callback)


class _Ping(NamedTuple):
    answer: ReplyFuture[None]
    deadline: float


@define(eq=False)
class _Owner:
    """The application's event loop on which a graph owns bricks."""

    loop: Loop = field(factory=current_loop)
    thread: threading.Thread = field(factory=threading.current_thread)
    is_client: WeakKeyDictionary[Graph, bool] = field(factory=WeakKeyDictionary)
    """Whether each other graph uses these bricks. Finding that out takes system calls."""
    pings: WeakKeyDictionary[Graph, _Ping] = field(factory=WeakKeyDictionary)
    """The latest ping of each client. Its calls share one, so that they reach the deadline together."""

    @property
    def has_ended(self) -> bool:
        is_closed = isinstance(self.loop, AbstractEventLoop) and self.loop.is_closed()
        return is_closed or not self.thread.is_alive()

    def deadlock(self) -> OSError | None:
        """Return the error for a wait of this thread, if that certainly cannot end."""
        if self.has_ended:
            hint = Remedy("restart this process, and close each async volume before its event loop ends")
            return refusal(errno.EBUSY, "the bricks belong to an async volume whose event loop has ended", hint)
        if self.thread is threading.current_thread():
            fact = "this call would block the event loop of the async volume that owns the bricks"
            return refusal(errno.EDEADLK, fact, IN_THREAD, OWN_THREAD)
        return None

    def ping(self, client: Graph) -> _Ping:
        """Return the client's unanswered ping, or send one."""
        ping = self.pings.get(client)
        if ping is None or ping.answer.settled:
            ping = self.pings[client] = _Ping(ReplyFuture(), client.seams.clock.monotonic() + BLOCKED_SECONDS)
            _call_soon(self.loop, partial(_call_soon, current_loop(), partial(ping.answer.resolve, None)))
        return ping


_owners: dict[Graph, _Owner] = {}
"""The owners on the application's loops. Nothing blocks the loop of a `GraphThread`."""
_graph_loops: WeakSet[Loop] = WeakSet()
host.register_at_fork(after_in_child=_owners.clear)


def is_graph_thread() -> bool:
    """Return whether the caller runs in a `GraphThread`."""
    return running_loop() in _graph_loops


@contextmanager
def owning(graph: Graph) -> Iterator[None]:
    """Register a graph that holds its bricks on the current event loop."""
    if not is_graph_thread():
        _owners[graph] = _Owner()
    try:
        yield
    finally:
        _owners.pop(graph, None)


def _owner_for(client: Graph) -> _Owner | None:
    for graph, owner in _owners.copy().items():
        if client not in owner.is_client:
            owner.is_client[client] = not _places(client).isdisjoint(_places(graph))
        if owner.is_client[client]:
            return owner
    return None


def _places(graph: Graph) -> set[str]:
    directories = bricks_of(graph).values()
    return {os.path.abspath(each) if on_network_filesystem(each) else os.path.realpath(each) for each in directories}


def _deadlock(client: Graph) -> OSError | None:
    owner = _owner_for(client)
    return None if owner is None else owner.deadlock()


def refuse_deadlock(client: Graph) -> None:
    """Raise EDEADLK or EBUSY if this thread would wait forever for the owner of a graph's bricks."""
    if _owners and (error := _deadlock(client)) is not None:
        raise error


async def wait_for_owner_loop(client: Graph) -> None:
    """Return once the owner of a graph's bricks is known to run, or is not on another loop of the application.

    Call this before sending a request, because a change that was sent could take effect after its call has failed.
    """
    clock = client.seams.clock
    while (owner := _owner_for(client)) is not None and owner.loop is not current_loop():
        refuse_deadlock(client)
        ping = owner.ping(client)
        if await clock.within(LOOK_SECONDS, ping.answer):
            return
        if clock.monotonic() >= ping.deadline:
            fact = "the event loop of the async volume that owns the bricks is blocked or stopped"
            raise refusal(errno.EDEADLK, fact, IN_THREAD, OWN_THREAD)


class GraphThread(LoopThread):
    """The thread of a blocking volume's graph. It refuses the callers that would block the owner of its bricks."""

    graph: Graph | None = None
    """Set once the graph is open."""

    def __init__(self) -> None:
        super().__init__()
        _graph_loops.add(self.loop)

    def refuse_deadlock(self) -> None:
        if self.graph is not None:
            refuse_deadlock(self.graph)

    def wait[**P, R](self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        self.refuse_deadlock()
        return super().wait(function, *args, **kwargs)

    def finalize(self, work: Callable[[], Awaitable[None]], has_data: bool = False, client: str = "") -> None:
        may_wait = has_data and (self.graph is None or _deadlock(self.graph) is None)
        super().finalize(work, may_wait, client)
