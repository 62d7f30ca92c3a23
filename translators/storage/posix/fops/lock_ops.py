"""The lock fops of storage/posix, and the dispatch of all fops under `io-mode worker`.

A lock fop resolves the fd or loc to an existing gfid and calls the lock table. Locks always stay on the event loop,
where callers wait for them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from threading import get_ident
from typing import Any, TypeVar

from volgraph.graph import (
    Acknowledged,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    Locked,
    LockType,
    ReadyReply,
    ReplyFuture,
)
from volgraph.graph._attrs import define, field

from ..fds import Slot
from ..lifecycle import FopTable, PosixLifecycle
from .context import ObjectResolver


@define(eq=False)
class LockFops:
    """The lock fops of `Posix`."""

    node: PosixLifecycle
    objects: ObjectResolver

    def flush(self, call: Call, fd: Fd) -> ReadyReply[Acknowledged]:
        """Release the caller's fcntl locks. Only fsync writes data to the disk."""
        node = self.node
        slot = fd.slots.get(node)
        if slot is None:
            node.brick.find(fd.gfid)
        node.locks.release_owner(call, fd.gfid if slot is None else slot.gfid)
        return ReadyReply(Acknowledged())

    def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        return self.lk_on(self.open_gfid(fd), call, fd, command, flock)

    def lk_on(
        self, gfid: Gfid, call: Call, fd: Fd, command: LockCommand, flock: Flock
    ) -> ReadyReply[Locked] | ReplyFuture[Locked]:
        slot = fd.slots.get(self.node)
        return self.node._lk_on_fd(call, fd, slot is not None, gfid, command, flock)

    def inodelk(self, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        gfid = loc.gfid if flock.type == LockType.UNLOCK else self.objects.found(loc).gfid
        return self.node.locks.inodelk(call, domain, gfid, command, flock)

    def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        gfid = self.objects.gfid_of(fd) if flock.type == LockType.UNLOCK else self.open_gfid(fd)
        return self.node.locks.inodelk(call, domain, gfid, command, flock)

    def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        gfid = loc.gfid if command == EntryLockCommand.UNLOCK else self.objects.found(loc).gfid
        return self.node.locks.entrylk(call, domain, gfid, name, command, type)

    def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        gfid = self.objects.gfid_of(fd) if command == EntryLockCommand.UNLOCK else self.open_gfid(fd)
        return self.node.locks.entrylk(call, domain, gfid, name, command, type)

    def open_gfid(self, fd: Fd) -> Gfid:
        """Return the gfid of an fd. If the fd was never opened here, the object must exist."""
        slot: Slot | None = fd.slots.get(self.node)
        return self.objects.unopened(fd).gfid if slot is None else slot.gfid


# --- dispatch to the worker thread ------------------------------------------------------------------------------------
# With `io-mode worker`, every fop runs on the brick's worker thread and replies asynchronously. For a lock fop the
# thread only checks that the object exists.

R = TypeVar("R")


@define(eq=False)
class WorkerFops:
    """Dispatches fops to the worker thread."""

    node: PosixLifecycle
    objects: ObjectResolver
    locking: LockFops
    _thread: int = field(init=False, default=0, repr=False)
    """The ident of the worker thread, once it has run a fop."""

    def sending(self, fops: FopTable) -> FopTable:
        """Wrap `fops` to run on the worker thread. Lock fops stay on the event loop."""
        return {name: partial(self._send, fop) for name, fop in fops.items()} | {
            "flush": self._flush,
            "lk": self._lk,
            "inodelk": self._inodelk,
            "finodelk": self._inodelk,
            "entrylk": self._entrylk,
            "fentrylk": self._entrylk,
        }

    def _send(self, fop: Callable[..., Any], *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if get_ident() == self._thread:  # a subclass of `Posix` may call one fop from another
            done: ReadyReply[Any] = fop(*args, **kwargs)
            return done
        return self.node.run_on_worker(self._done, fop, args, kwargs)

    def _done(self, fop: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run a fop on the worker thread, where its reply is always ready immediately."""
        self._thread = get_ident()
        return fop(*args, **kwargs).value

    # --- locks -------------------------------------------------------------------------------------------------------

    def _flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
        def released(gfid: Gfid) -> ReadyReply[Acknowledged]:
            self.node.locks.release_owner(call, gfid)
            return ReadyReply(Acknowledged())

        return self._with_object(fd, False, released)

    def _lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        return self._with_object(fd, False, lambda gfid: self.locking.lk_on(gfid, call, fd, command, flock))

    def _inodelk(
        self, call: Call, domain: str, target: Loc | Fd, command: LockCommand, flock: Flock
    ) -> Awaitable[Acknowledged]:
        unlocking = flock.type == LockType.UNLOCK
        return self._with_object(
            target, unlocking, lambda gfid: self.node.locks.inodelk(call, domain, gfid, command, flock)
        )

    def _entrylk(
        self,
        call: Call,
        domain: str,
        target: Loc | Fd,
        name: bytes | None,
        command: EntryLockCommand,
        type: LockType,
    ) -> Awaitable[Acknowledged]:
        unlocking = command == EntryLockCommand.UNLOCK
        return self._with_object(
            target, unlocking, lambda gfid: self.node.locks.entrylk(call, domain, gfid, name, command, type)
        )

    def _with_object(
        self, target: Loc | Fd, unlocking: bool, act: Callable[[Gfid], ReadyReply[R] | ReplyFuture[R]]
    ) -> ReadyReply[R] | ReplyFuture[R]:
        """Call `act` with the object's gfid once the worker thread has resolved it.

        An unlock, or an fd that is open here, needs no resolution.
        """
        self.node.check_up()
        if isinstance(target, Fd) and self.node in target.slots:
            return act(self.objects.gfid_of(target))
        if unlocking:
            return act(target.gfid)
        found = self.node.run_on_worker(self._gfid_at, target)
        if isinstance(found, ReadyReply):
            return act(found.value)
        answer: ReplyFuture[R] = ReplyFuture()
        found.when_settled(lambda: _act_on_found(found, act, answer))
        return answer

    def _gfid_at(self, target: Loc | Fd) -> Gfid:
        return self.locking.open_gfid(target) if isinstance(target, Fd) else self.objects.found(target).gfid


def _act_on_found(
    found: ReplyFuture[Gfid], act: Callable[[Gfid], ReadyReply[R] | ReplyFuture[R]], answer: ReplyFuture[R]
) -> None:
    """Call `act` with the resolved gfid, and forward the outcome to `answer`."""
    try:
        acted = act(found.result())
    except BaseException as error:
        answer.reject(error)
        return
    if isinstance(acted, ReadyReply):
        answer.resolve(acted.value)
    else:
        acted.when_settled(lambda: _pass_on(acted, answer))


def _pass_on(acted: ReplyFuture[R], answer: ReplyFuture[R]) -> None:
    try:
        answer.resolve(acted.result())
    except BaseException as error:
        answer.reject(error)
