"""The fds that protocol/client has open on its server: their numbers, their fcntl locks, and reopening them."""

import errno
import os
from collections.abc import Callable, Iterable
from functools import partial
from itertools import batched

from attrs import define

from volgraph.graph import Buffer, Call, Fd, Flock, Gfid, Loc, LockType, Translator, Written, fail, host
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import WITHDRAW_KEY
from volgraph.translators.storage.fd_locks import FdLocks

from ..wire.procedures import ANONYMOUS, BY_FOP
from ..wire.rpc import lock_owner
from .connection import Calls, Pending
from .locks import wire_owner

ONE_TIME_FLAGS = os.O_CREAT | os.O_EXCL | os.O_TRUNC
"""Open flags that must not take effect again when a file is reopened."""
REOPEN_BATCH = 256
REOPENING = Call(pid=-1000)
"""The system caller that reopens fds.

Permissions were checked at the first open and may have changed since, for example if a new file is made read-only while
it is being written.
"""


@define(eq=False)
class OpenFd:
    """The client's state for one fd, stored in the fd's slot.

    `number` is the server's number for the fd. It is `ANONYMOUS` until the server replies and while there is no
    connection.
    """

    call: Call
    gfid: Gfid
    flags: int
    is_dir: bool
    number: int = ANONYMOUS
    lost: bool = False
    """True if the fd could not be reopened, or a lock taken through it was lost with a connection."""
    released: bool = False
    appending: Fd | None = None
    """A second fd for the same file, opened with O_APPEND, for appending writes on an fd without that flag."""


class OpenFds:
    """All fds in which `owner` has a slot."""

    def __init__(self, owner: Translator, strict_locks: bool) -> None:
        self._owner = owner
        self._strict_locks = strict_locks
        self._fds: dict[Fd, OpenFd] = {}
        self._locks = FdLocks()
        self.ever_locked = False
        """True once an fcntl lock has been requested through any fd."""

    def __len__(self) -> int:
        return len(self._fds)

    def gfids(self) -> set[Gfid]:
        return {slot.gfid for slot in self._fds.values()}

    def number(self, fd: Fd) -> int:
        """Return the server's number for an fd. Raise EBADFD if the fd was lost with an earlier connection."""
        slot: OpenFd | None = fd.slots.get(self._owner)
        if slot is None:
            return ANONYMOUS
        if slot.lost:
            raise fail(host.EBADFD, f"{self._owner.name}: the file or its locks were lost in a reconnect; reopen it")
        return slot.number

    def add(self, fd: Fd, call: Call, gfid: Gfid, flags: int, is_dir: bool) -> OpenFd:
        """Register an fd whose open has been sent."""
        slot = OpenFd(call.with_xdata(None), gfid, flags, is_dir)
        fd.slots[self._owner] = self._fds[fd] = slot
        return slot

    def drop(self, fd: Fd) -> OpenFd | None:
        """Forget an fd that was released or failed to open."""
        self._fds.pop(fd, None)
        self._locks.released(fd)
        slot: OpenFd | None = fd.slots.pop(self._owner, None)
        if slot is not None:
            slot.released = True
        return slot

    # --- locks -------------------------------------------------------------------------------------------------------

    def follow_lock(self, call: Call, fd: Fd, flock: Flock, answer: Pending) -> None:
        """Track an fcntl lock from its grant until its unlock.

        If the connection ends before the reply, no lock is held: the server releases it and the caller gets ENOTCONN.
        """
        self.ever_locked = True

        def succeeded() -> None:
            if flock.type != LockType.UNLOCK and fd in self._fds:
                self._locks.taken(call, wire_owner(call), fd, flock)
            elif not (call.xdata and WITHDRAW_KEY in call.xdata):  # a withdrawal may only cancel a blocked request
                self._locks.unlocked(call.client, wire_owner(call), fd.gfid, flock)

        answer.when_settled(partial(_if_successful, answer, succeeded))

    def follow_flush(self, call: Call, fd: Fd, answer: Pending) -> None:
        """Track a flush, which releases all fcntl locks that its lock owner holds on the file."""
        if len(self._locks):
            released = partial(self._locks.unlocked, call.client, wire_owner(call), fd.gfid)
            answer.when_settled(partial(_if_successful, answer, released))

    def client_gone(self, client: str) -> None:
        self._locks.disconnected(client)

    # --- connections -------------------------------------------------------------------------------------------------

    def disconnected(self) -> None:
        """Invalidate the fd numbers and locks of the connection that has ended."""
        for slot in self._fds.values():
            slot.number = ANONYMOUS
        self.locks_lost()

    def locks_lost(self) -> None:
        """Forget all locks, which the server released when the connection ended or the served volume went down.

        With `strict-locks`, the fds that held them become lost.
        """
        for lock in self._locks:
            if self._strict_locks and lock.fd in self._fds:
                self._fds[lock.fd].lost = True
        self._locks.clear()

    async def reopen(self, calls: Calls) -> None:
        """Reopen all fds by gfid on a new connection. An fd that cannot be reopened is lost and fails on next use."""
        waiting = [slot for slot in self._fds.values() if slot.gfid.strip(b"\0") and not slot.lost]
        for batch in batched(waiting, REOPEN_BATCH):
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


def _open_again(calls: Calls, slot: OpenFd) -> Pending:
    procedure = BY_FOP["opendir" if slot.is_dir else "open"]
    args: Iterable[object] = (Loc(slot.gfid),) if slot.is_dir else (Loc(slot.gfid), slot.flags & ~ONE_TIME_FLAGS)
    return calls.fop(procedure, REOPENING, lock_owner(slot.call), list(args), lambda fd: ANONYMOUS)


def release(calls: Calls, slot: OpenFd) -> None:
    """Ask the server to close an fd, without waiting for the reply."""
    if calls.release_batch is not None and 0 <= slot.number < 2**32:
        calls.release_batch.append(slot.number)
    elif slot.number >= 0 and not calls.ended.settled:
        procedure = BY_FOP["releasedir" if slot.is_dir else "release"]
        calls.fop(procedure, slot.call, lock_owner(slot.call), [Fd(slot.gfid)], lambda fd: slot.number)


# --- per-write O_APPEND on GlusterFS bricks ---------------------------------------------------------------------------
# A write with O_APPEND in its flags must go to the end of the file, however its fd was opened. A GlusterFS brick
# ignores the flags of a write and appends only through an fd that was opened with O_APPEND. Otherwise it writes at the
# given offset and overwrites what another client has appended in the meantime. Such writes therefore use a second fd.


def needs_second_fd(slot: OpenFd | None) -> bool:
    """Return whether an append needs a second fd. A lost or read-only fd gets none, because the write must fail."""
    return slot is None or not (slot.lost or slot.flags & os.O_APPEND or slot.flags & host.O_ACCMODE == os.O_RDONLY)


async def append(client: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Written:
    """Append through a second fd that is opened with O_APPEND.

    The second fd is closed together with `fd`, or right after the write if `fd` is anonymous.
    """
    slot: OpenFd | None = fd.slots.get(client)
    second = slot.appending if slot is not None else None
    if second is None:
        second = await _second_fd(client, call, fd, slot)
        if second is None:
            return await client.writev(call, fd, data, offset, flags & ~os.O_APPEND)
        if slot is not None and slot.appending is None and not slot.released:
            slot.appending = second
    kept = slot is not None and slot.appending is second
    try:
        return await client.writev(call, second, data, offset, flags)
    finally:
        if not kept:
            client.release(second)


async def _second_fd(client: Translator, call: Call, fd: Fd, slot: OpenFd | None) -> Fd | None:
    """Open the file again with O_APPEND.

    Return None if `fd` is open but the file cannot be opened again, because it is unlinked or the brick squashes root.
    """
    second = Fd(fd.gfid, (os.O_WRONLY if slot is None else slot.flags & ~ONE_TIME_FLAGS) | os.O_APPEND)
    for caller in (call.with_xdata(None), REOPENING):  # the caller may have lost access since the first open
        try:
            await client.open(caller, Loc(fd.gfid), second.flags, second)
            return second
        except OSError as error:
            if slot is None or error.errno not in (errno.EACCES, *ABSENT):
                raise
        except BaseException:
            client.release(second)  # the server completes the open regardless
            raise
    return None
