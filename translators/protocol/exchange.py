"""A node whose child can be replaced while applications have files open and locked."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Concatenate, ParamSpec, TypeVar

import anyio
import attrs

from volgraph.graph import (
    Call,
    ChangesWanted,
    ChildUp,
    Event,
    Fd,
    Flock,
    Graph,
    Iatt,
    Loc,
    LockCommand,
    Locked,
    LockType,
    LookedUp,
    ObjectsChanged,
    ReplyFuture,
    State,
    Translator,
    fail,
)
from volgraph.graph.ways import Way

from ..features.read_only import CHANGING_FOPS
from ..storage.fd_locks import FdLocks

R = TypeVar("R")
P = ParamSpec("P")

log = logging.getLogger("volgraph")

OPENING = frozenset(("open", "create", "opendir"))
ONCE = os.O_CREAT | os.O_EXCL | os.O_TRUNC
"""Open flags that must not take effect again when a file is reopened."""
DRAIN_SECONDS = 10.0
"""How long in-flight calls may take before the child is replaced. After that they fail with ENOTCONN."""
LOCKING_SECONDS = 3.0
"""How long a server may take to notice that the old connection has ended and release its locks."""


@attrs.define(eq=False, repr=False, on_setattr=attrs.setters.NO_OP)
class Exchange(Translator):
    """Forwards every fop to the current child and counts the calls in flight."""

    exchanges_child: ClassVar[bool] = True

    _under_way: int = attrs.field(init=False, default=0)
    _idle: ReplyFuture[None] = attrs.field(init=False, factory=ReplyFuture)
    """Settled when no call is in flight."""
    _no_calls: ReplyFuture[None] | None = attrs.field(init=False, default=None)
    """Set while the child is being replaced. Every call waits for it."""
    _no_changes: ReplyFuture[None] | None = attrs.field(init=False, default=None)
    """Set while the current child must not make changes. Modifying fops wait for it."""
    _fds: dict[Fd, int] = attrs.field(init=False, factory=dict)
    """Open files and directories, with their flags."""
    _lost: dict[Fd, int] = attrs.field(init=False, factory=dict)
    """The fds that could not be reopened on the new child, with the errno that their callers get."""
    _locks: FdLocks = attrs.field(init=False, factory=FdLocks)
    _changes_wanted: bool = attrs.field(init=False, default=False)

    # --- calls -------------------------------------------------------------------------------------------------------

    def relay(
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        return self._through(fop.__name__, args, kwargs)

    async def _through(self, name: str, args: Any, kwargs: Any) -> Any:
        await self._turn(name, args)
        self._under_way += 1
        try:
            reply = await getattr(self.child, name)(*args, **kwargs)
        finally:
            self._under_way -= 1
            if not self._under_way:
                self._idle.resolve(None)
        if name in OPENING:
            self._fds[args[-1]] = 0 if name == "opendir" else args[2]
        return reply

    async def _turn(self, name: str, args: Any) -> None:
        """Wait until the call may be sent to the child. Raise EBADFD, ENOTCONN or ESTALE if its fd is lost."""
        while self._no_calls is not None or (self._no_changes is not None and name in CHANGING_FOPS):
            await (self._no_calls or self._no_changes)  # type: ignore[misc]
        if self._lost:
            for fd in args:
                if isinstance(fd, Fd) and fd in self._lost:
                    raise fail(self._lost[fd], fd.gfid)

    def glance(self, call: Call, loc: Loc, path: bytes) -> Iatt | None:
        return self.child.glance(call, loc, path) if self._no_calls is None else None

    def lookup_along(self, call: Call, way: Way) -> Awaitable[LookedUp]:
        return self._through("lookup_along", (call, way), {})

    async def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Locked:
        """Forward an fcntl lock request, and retry it on the new child if the child is replaced in the meantime.

        The call is not counted as in flight, because an application may wait hours for a lock.
        """
        while True:
            await self._turn("lk", (fd,))
            child = self.child
            try:
                reply = await child.lk(call, fd, command, flock)
            except OSError as error:
                if error.errno == errno.ENOTCONN and (self.child is not child or self._no_calls is not None):
                    continue
                raise
            if command != LockCommand.GET:
                if flock.type == LockType.UNLOCK:
                    self._locks.given_back(call.client, call.lk_owner, fd.gfid, flock)
                else:
                    self._locks.taken(call, call.lk_owner, fd, flock)
            return reply

    async def flush(self, call: Call, fd: Fd) -> Any:
        self._locks.given_back(call.client, call.lk_owner, fd.gfid)
        return await self._through("flush", (call, fd), {})

    def release(self, fd: Fd) -> None:
        self._fds.pop(fd, None)
        self._lost.pop(fd, None)
        self._locks.released(fd)
        super().release(fd)

    def disconnect(self, client: str) -> None:
        self._locks.disconnected(client)
        super().disconnect(client)

    # --- replacing the child ------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        if event.rises and event.source is not self.child:
            return  # from the old child stopping or the new one starting
        self._changes_wanted |= isinstance(event, ChangesWanted)
        super().notify(event)

    async def _exchange(self, new: Translator) -> None:
        """Replace the child with `new`, which must be up. No call uses both."""
        graph, old = self.graph, self.child
        assert isinstance(graph, Graph)
        self._no_calls = ReplyFuture()
        try:
            with anyio.move_on_after(DRAIN_SECONDS):
                while self._under_way:
                    self._idle = ReplyFuture()
                    await self._idle
            for fd, flags in list(self._fds.items()):
                await self._open_below(new, fd, flags)
            graph.exchange_child(self, new)
            for fd in self._fds:
                old.release(fd)
            await graph.stop_below(old)
            await self._lock_again()
        finally:
            waiting, self._no_calls = self._no_calls, None
            waiting.resolve(None)
        if self._changes_wanted:
            new.notify(ChangesWanted(self))
        if self.state is not State.UP:
            self.rise(ChildUp(self))
        self.rise(ObjectsChanged(self))

    async def _open_below(self, new: Translator, fd: Fd, flags: int) -> None:
        """Reopen an fd on the new child. A directory fd is lost, because its offsets are not valid there."""
        if fd.is_dir:
            self._lost[fd] = errno.ENOTCONN
        elif fd not in self._lost:
            try:
                await new.open(Call(pid=-1, attributes=False), Loc(fd.gfid), flags & ~ONCE, fd)
            except OSError as error:
                self._lost[fd] = error.errno or errno.EIO
            if fd not in self._fds:  # closed in the meantime
                self._lost.pop(fd, None)
                new.release(fd)

    async def _lock_again(self) -> None:
        """Reacquire the fcntl locks. If another client has taken one, its fd fails with EBADFD from then on."""
        deadline = self.seams.clock.monotonic() + LOCKING_SECONDS
        for lock in self._locks:
            while lock.fd not in self._lost:
                try:
                    await self.child.lk(lock.call, lock.fd, LockCommand.SET, lock.flock)
                    break
                except OSError as error:
                    if error.errno != errno.EAGAIN or self.seams.clock.monotonic() > deadline:
                        self._lost[lock.fd] = errno.EBADFD
                await self.seams.clock.sleep(0.1)
