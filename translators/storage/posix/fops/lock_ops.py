"""The lock fops of storage/posix, and the dispatch of all fops under `io-mode worker`.

A lock fop resolves the fd or loc to an existing gfid and calls the lock table. Locks always stay on the event loop,
where callers wait for them.
"""

from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Any

from attrs import define, field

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
from volgraph.graph.runtime.running import CHANGING_FOPS, settle_with
from volgraph.translators.storage.base import strict_request

from ..fds import Slot
from ..lifecycle import Dispatch, PosixLifecycle, result_of
from .context import ObjectResolver


@define(eq=False)
class LockFops:
    """The lock fops of `Posix`."""

    node: PosixLifecycle
    objects: ObjectResolver

    def flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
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
        may_be_absent = flock.type == LockType.UNLOCK or strict_request(call) is not None
        gfid = loc.gfid if may_be_absent else self._gfid_at(call, loc)
        return self._inodelk(call, domain, gfid, command, flock)

    def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        gfid = self.objects.gfid_of(fd) if flock.type == LockType.UNLOCK else self.open_gfid(fd)
        return self._inodelk(call, domain, gfid, command, flock)

    def entrylk(
        self, call: Call, domain: str, loc: Loc, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        gfid = loc.gfid if command == EntryLockCommand.UNLOCK else self._gfid_at(call, loc)
        return self.node.locks.entrylk(call, domain, gfid, name, command, type)

    def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        gfid = self.objects.gfid_of(fd) if command == EntryLockCommand.UNLOCK else self.open_gfid(fd)
        return self.node.locks.entrylk(call, domain, gfid, name, command, type)

    def _inodelk(
        self, call: Call, domain: str, gfid: Gfid, command: LockCommand, flock: Flock
    ) -> ReadyReply[Acknowledged] | ReplyFuture[Acknowledged]:
        if flock.type == LockType.UNLOCK:
            self.node.seal_stamp(gfid)
        return self.node.locks.inodelk(call, domain, gfid, command, flock)

    def _gfid_at(self, call: Call, target: Loc | Fd) -> Gfid:
        if isinstance(target, Fd):
            return self.open_gfid(target)
        self.objects.check_named(call, target.gfid)
        return self.objects.found(target).gfid

    def open_gfid(self, fd: Fd) -> Gfid:
        """Return the gfid of an fd. If the fd was never opened here, the object must exist."""
        slot: Slot | None = fd.slots.get(self.node)
        return self.objects.unopened(fd).gfid if slot is None else slot.gfid


# --- dispatch to the worker thread ------------------------------------------------------------------------------------
# With `io-mode worker`, every fop runs on the brick's worker thread and replies asynchronously. For a lock fop the
# thread only checks that the object exists.


@define(eq=False)
class WorkerDispatch:
    """Sends fops to the worker thread, where `inner` calls them."""

    node: PosixLifecycle
    inner: Dispatch
    _thread: int = field(init=False, default=0, repr=False)
    """The ident of the worker thread, once it has run a fop. An override that runs there may call further fops."""

    def dispatch[R](self, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> Awaitable[R]:
        if get_ident() == self._thread and self.node.syncs_on_worker:
            return self.inner(fop, *args, **kwargs)
        return self._submit(fop.__name__, self._complete, fop, args, kwargs)

    def _submit(
        self, name: str, run: Callable[..., Any], fop: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Awaitable[Any]:
        reply = self.node.run_on_worker(run, fop, args, kwargs)
        if name in CHANGING_FOPS:
            self.node.running_changes.track(reply, (*args, *kwargs.values()))
        return reply

    def _complete(self, fop: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return result_of(self._call(self.inner, (fop, *args), kwargs))

    def run_override[R](
        self, name: str, fop: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any
    ) -> Awaitable[R]:
        """Call a subclass's method on the worker thread, and await what it returns on the event loop."""
        if get_ident() == self._thread:
            return fop(*args, **kwargs)
        return _await_result(self._submit(name, self._call, fop, args, kwargs))

    def _call[R](self, function: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        self._thread = get_ident()
        return function(*args, **kwargs)


async def _await_result[R](call: Awaitable[Awaitable[R]]) -> R:
    return await (await call)


@define(eq=False)
class WorkerLockFops(LockFops):
    """The lock fops under `io-mode worker`."""

    def flush(self, call: Call, fd: Fd) -> Awaitable[Acknowledged]:
        def released(gfid: Gfid) -> ReadyReply[Acknowledged]:
            self.node.locks.release_owner(call, gfid)
            return ReadyReply(Acknowledged())

        return self._with_object(call, fd, False, released)

    def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        return self._with_object(call, fd, False, lambda gfid: self.lk_on(gfid, call, fd, command, flock))

    def inodelk(
        self, call: Call, domain: str, target: Loc | Fd, command: LockCommand, flock: Flock
    ) -> Awaitable[Acknowledged]:
        may_be_absent = flock.type == LockType.UNLOCK or strict_request(call) is not None
        return self._with_object(
            call, target, may_be_absent, lambda gfid: self._inodelk(call, domain, gfid, command, flock)
        )

    def entrylk(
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
            call, target, unlocking, lambda gfid: self.node.locks.entrylk(call, domain, gfid, name, command, type)
        )

    def finodelk(self, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Acknowledged]:
        return self.inodelk(call, domain, fd, command, flock)

    def fentrylk(
        self, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
    ) -> Awaitable[Acknowledged]:
        return self.entrylk(call, domain, fd, name, command, type)

    def _with_object[R](
        self, call: Call, target: Loc | Fd, may_be_absent: bool, act: Callable[[Gfid], ReadyReply[R] | ReplyFuture[R]]
    ) -> ReadyReply[R] | ReplyFuture[R]:
        """Call `act` with the object's gfid once the worker thread has resolved it.

        An object that may be absent, or an fd that is open here, needs no resolution.
        """
        self.node.check_up()
        if isinstance(target, Fd) and self.node in target.slots:
            return act(self.objects.gfid_of(target))
        if may_be_absent:
            return act(target.gfid)
        found = self.node.run_on_worker(self._gfid_at, call, target)
        if isinstance(found, ReadyReply):
            return act(found.value)
        answer: ReplyFuture[R] = ReplyFuture()
        found.when_settled(lambda: settle_with(answer, lambda: act(found.result())))
        return answer
