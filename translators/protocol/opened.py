"""The fds that protocol/client has open at its server: their numbers, the fcntl locks taken through them, and how they
are opened again on a new connection."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from volgraph.graph import Call, Fd, Flock, Gfid, Loc, LockType, Translator, fail
from volgraph.graph.lazy_attrs import define

from ..storage.fd_locks import FdLocks
from ..storage.lock_table import WITHDRAW_KEY
from .calls import Calls, Pending
from .lock_owners import wire_owner
from .wire.procedures import ANONYMOUS, BY_FOP
from .wire.rpc import lock_owner

ONCE = os.O_CREAT | os.O_EXCL | os.O_TRUNC
"""Flags of an open that must not act a second time."""
REOPENED_AT_ONCE = 256
REOPENING = Call(pid=-1000)
"""The caller that opens an fd again: the system, as the permissions were checked at the first open. They may have
changed since, for example if a new file is made read-only while it is being written."""


@define(eq=False)
class OpenFd:
    """What the client keeps in its slot of one fd. `number` is the server's name for the fd. It is ANONYMOUS until the
    server has answered, and while there is no connection."""

    call: Call
    gfid: Gfid
    flags: int
    is_dir: bool
    number: int = ANONYMOUS
    lost: bool = False
    """The fd could not be opened again, or a lock that was taken through it was lost with a connection."""
    released: bool = False
    appending: Fd | None = None
    """The same file, opened with O_APPEND for writes that append although this fd does not (see `appending.py`)."""


class OpenFds:
    """Every fd in which `owner` has a slot."""

    def __init__(self, owner: Translator, strict_locks: bool) -> None:
        self._owner = owner
        self._strict_locks = strict_locks
        self._fds: dict[Fd, OpenFd] = {}
        self._locks = FdLocks()
        self.ever_locked = False
        """An fcntl lock was asked for, through any fd."""

    def __len__(self) -> int:
        return len(self._fds)

    def number(self, fd: Fd) -> int:
        """The server's number of an fd. EBADFD: the fd was lost with an earlier connection."""
        slot: OpenFd | None = fd.slots.get(self._owner)
        if slot is None:
            return ANONYMOUS
        if slot.lost:
            raise fail(
                errno.EBADFD, f"{self._owner.name}: the file or its locks were lost with a connection: open it again"
            )
        return slot.number

    def add(self, fd: Fd, call: Call, gfid: Gfid, flags: int, is_dir: bool) -> OpenFd:
        """An open was sent for this fd."""
        slot = OpenFd(call.with_xdata(None), gfid, flags, is_dir)
        fd.slots[self._owner] = self._fds[fd] = slot
        return slot

    def drop(self, fd: Fd) -> OpenFd | None:
        """Forget an fd that was released, or whose open has failed."""
        self._fds.pop(fd, None)
        self._locks.released(fd)
        slot: OpenFd | None = fd.slots.pop(self._owner, None)
        if slot is not None:
            slot.released = True
        return slot

    # --- locks -------------------------------------------------------------------------------------------------------

    def follow_lock(self, call: Call, fd: Fd, flock: Flock, answer: Pending) -> None:
        """Remember an fcntl lock from its grant to its unlock. If the connection ends before the answer, there is no
        lock: the server releases it, and the caller gets ENOTCONN."""
        self.ever_locked = True

        def succeeded() -> None:
            if flock.type != LockType.UNLOCK and fd in self._fds:
                self._locks.taken(call, wire_owner(call), fd, flock)
            elif not (call.xdata and WITHDRAW_KEY in call.xdata):  # a withdrawal may only have ended a waiting request
                self._locks.given_back(call.client, wire_owner(call), fd.gfid, flock)

        answer.when_settled(partial(_if_successful, answer, succeeded))

    def follow_flush(self, call: Call, fd: Fd, answer: Pending) -> None:
        """A flush releases all fcntl locks that its lock owner has on the file."""
        if len(self._locks):
            released = partial(self._locks.given_back, call.client, wire_owner(call), fd.gfid)
            answer.when_settled(partial(_if_successful, answer, released))

    def client_gone(self, client: str) -> None:
        self._locks.disconnected(client)

    # --- connections -------------------------------------------------------------------------------------------------

    def disconnected(self) -> None:
        """No number and no lock of the old connection counts any more."""
        for slot in self._fds.values():
            slot.number = ANONYMOUS
        self.locks_lost()

    def locks_lost(self) -> None:
        """The server has released all locks: the connection has ended, or the volume there has gone down. With
        strict-locks, the fds through which they were taken are lost, too."""
        for lock in self._locks:
            if self._strict_locks and lock.fd in self._fds:
                self._fds[lock.fd].lost = True
        self._locks.clear()

    async def reopen(self, calls: Calls) -> None:
        """Open all fds again on a new connection, by gfid. An fd that cannot be opened is lost: its next use fails."""
        waiting = [slot for slot in self._fds.values() if slot.gfid.strip(b"\0") and not slot.lost]
        for batch in _batches(waiting):
            for slot, answer in [(slot, _open_again(calls, slot)) for slot in batch]:
                try:
                    _, number = await answer
                except OSError as error:
                    if calls.ended.settled:
                        raise
                    slot.lost = error.errno != errno.ENOTCONN
                else:
                    slot.number = number
                    if slot.released:
                        release(calls, slot)


def _if_successful(answer: Pending, then: Callable[[], None]) -> None:
    try:
        answer.result()
    except OSError:
        return
    then()


def _batches(slots: list[OpenFd]) -> Iterator[list[OpenFd]]:
    for first in range(0, len(slots), REOPENED_AT_ONCE):
        yield slots[first : first + REOPENED_AT_ONCE]


def _open_again(calls: Calls, slot: OpenFd) -> Pending:
    procedure = BY_FOP["opendir" if slot.is_dir else "open"]
    args: Iterable[object] = (Loc(slot.gfid),) if slot.is_dir else (Loc(slot.gfid), slot.flags & ~ONCE)
    return calls.fop(procedure, REOPENING, lock_owner(slot.call), list(args), lambda fd: ANONYMOUS)


def release(calls: Calls, slot: OpenFd) -> None:
    """Tell the server to close an fd. Its answer is not waited for."""
    if slot.number >= 0 and not calls.ended.settled:
        procedure = BY_FOP["releasedir" if slot.is_dir else "release"]
        calls.fop(procedure, slot.call, lock_owner(slot.call), [Fd(slot.gfid)], lambda fd: slot.number)
