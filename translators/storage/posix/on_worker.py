"""`io-mode worker`: every fop runs on the brick's worker thread and replies asynchronously.

Locks stay on the event loop, where callers wait for them. For a lock fop the thread only checks that the object exists.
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
from volgraph.graph.lazy_attrs import define, field

from .life import FopTable, PosixLife
from .locking import LockFops
from .objects import Objects

R = TypeVar("R")


@define(eq=False)
class WorkerFops:
    """Dispatches fops to the worker thread."""

    node: PosixLife
    objects: Objects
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
