"""Requests whose process is being killed.

Once the mount has read a request, the kernel waits for the reply whatever signal arrives. So a process with a fatal
signal pending gets EINTR early, which it never sees. Any other process keeps waiting, because it would take EINTR to
mean that nothing has changed.

Such an *abandoned* request still runs to its end. The kernel has released its inode locks by then, so the mount keeps
the order itself: otherwise a dead process's write could land on top of a later one. A request that still waits for
a quorum ends there.

A process that exits during such a wait could not be killed, and would block a shutdown. It ignores the results of its
flushes, so they are abandoned too, but keep waiting.
"""

import asyncio
from collections.abc import Callable, Iterator

from attrs import define, field

from volgraph.graph import Buffer, ReplyFuture

from ..vfs.front import WaitScope
from . import abi
from .abi import Request
from .inodes import Node
from .processes import has_fatal_signal, is_exiting
from .session import Session

POLL_SECONDS = 0.1
"""How often an interrupted process is checked. The kernel reports only the first signal during a request."""

UNORDERED = frozenset((Request.GETATTR, Request.GETXATTR, Request.STATFS))
"""The requests that wait for no abandoned change. `volgraph status` needs them when the volume hangs."""
READING = (
    UNORDERED
    | {Request.LOOKUP, Request.READLINK, Request.LISTXATTR, Request.OPEN, Request.READ, Request.LSEEK, Request.GETLK}
    | {Request.OPENDIR, Request.READDIR, Request.READDIRPLUS, Request.FSYNC, Request.FSYNCDIR}
)
"""The requests that change nothing. If one is abandoned, only the release of its file waits for it."""
RELEASING = frozenset((Request.RELEASE, Request.RELEASEDIR))
NAMING = frozenset((Request.LOOKUP, Request.CREATE, Request.MKNOD, Request.MKDIR, Request.SYMLINK, Request.LINK))
"""The requests whose replies start with an entry."""


@define(eq=False)
class Abandoned:
    kind: int
    nodes: list[Node]
    """The objects that it concerns. Each has an extra lookup count, as the kernel may forget it meanwhile."""
    done: ReplyFuture[None] = field(factory=ReplyFuture)


@define(eq=False)
class Interrupts:
    """Abandons the requests of dying processes. `reply_eintr` is called with the ID of each."""

    session: Session
    reply_eintr: Callable[[int], None]
    running: dict[int, tuple[int, int, int, Buffer]] = field(init=False, factory=dict)
    """The pid, opcode, node ID and body of each request that awaits its reply, by request ID."""
    abandoned: dict[int, Abandoned] = field(init=False, factory=dict)
    wait_scopes: dict[int, WaitScope] = field(init=False, factory=dict)
    """With `quorum-wait`, the scope of each request."""
    _watched: set[int] = field(init=False, factory=set)
    _timer: asyncio.TimerHandle | None = field(init=False, default=None)

    def watch(self, unique: int) -> None:
        """Abandon this request if its process has a fatal signal pending at any time before the reply."""
        self._watched.add(unique)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _poll(self) -> None:
        watched, self._watched, self._timer = self._watched, set(), None
        calls_wait = any(scope.waiters for scope in self.wait_scopes.values())
        for unique in watched & self.running.keys():
            pid, kind, *_ = self.running[unique]
            if has_fatal_signal(pid):
                self._abandon(unique)
                self.cancel_wait(unique)
            elif calls_wait and kind == Request.FLUSH and is_exiting(pid):
                self._abandon(unique)
            else:
                self.watch(unique)

    def _abandon(self, unique: int) -> None:
        _, kind, number, body = self.running.pop(unique)
        nodes = self._nodes(kind, number, body)
        for node in nodes:
            node.lookups += 1
        self.abandoned[unique] = Abandoned(kind, nodes)
        self.reply_eintr(unique)

    def cancel_wait(self, unique: int) -> None:
        if unique in self.wait_scopes:
            self.wait_scopes[unique].cancel()

    def _nodes(self, kind: int, number: int, body: Buffer) -> list[Node]:
        """Return the objects that a request concerns, as far as the kernel knows them."""
        numbers = {number}
        if kind in (Request.RENAME, Request.RENAME2, Request.LINK):
            numbers.add(abi.NODE.unpack_from(body)[0])
        elif kind == Request.COPY_FILE_RANGE:
            numbers.add(abi.COPY_FILE_RANGE.unpack_from(body)[2])
        return [self.session.nodes[each] for each in numbers if each in self.session.nodes]

    async def wait_for_predecessors(self, kind: int, number: int, body: Buffer) -> None:
        """Wait for the abandoned requests that a new request must not overtake."""
        nodes = set(() if kind in UNORDERED else self._nodes(kind, number, body))
        for earlier in list(self.abandoned.values()):
            if (kind in RELEASING or earlier.kind not in READING) and not nodes.isdisjoint(earlier.nodes):
                await earlier.done

    def finished(self, unique: int, reply: Buffer | int) -> int | None:
        """Discard the reply to an abandoned request. Return the handle of the file that it has opened, if any."""
        request, session, opened = self.abandoned.pop(unique), self.session, None
        if not isinstance(reply, int):
            if request.kind in (Request.OPEN, Request.OPENDIR, Request.CREATE):
                opened = abi.OPENED.unpack_from(reply, len(reply) - abi.OPENED.size)[0]
            for number in _looked_up(request.kind, reply):
                session.nodes.forgotten(number, 1)
        for node in request.nodes:
            if request.kind not in READING and session.outdated is not None:
                session.outdated.invalidate(node.gfid)
            session.nodes.forgotten(node.number, 1)
        request.done.resolve(None)
        return opened


def _looked_up(kind: int, reply: Buffer) -> Iterator[int]:
    """Yield the node IDs whose lookup counts a reply has incremented."""
    if kind in NAMING:
        yield abi.ENTRY.unpack_from(reply)[0]
    elif kind == Request.READDIRPLUS:
        start = 0
        while start < len(reply):
            yield abi.ENTRY.unpack_from(reply, start)[0]
            length = abi.DIRENT.unpack_from(reply, start + abi.ENTRY.size)[2]
            start += abi.ENTRY.size + abi.DIRENT.size + length + -length % 8
