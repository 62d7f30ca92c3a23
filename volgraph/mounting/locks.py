"""Handlers for application lock requests. The volume holds the locks, so they apply on every machine that uses it.

As on NFS, both kinds become fcntl locks: a flock(2) lock covers the whole file and is owned by the open file.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import attrs

from volgraph.graph import Call, Fd, Flock, LockCommand, LockType
from volgraph.graph.lazy_attrs import define, field
from volgraph.translators.storage.fd_locks import FdLocks

from . import kernel
from .callers import Caller
from .nodes import Node, OpenFile
from .session import Session

log = logging.getLogger("volgraph.mount")


@define(eq=False)
class Locks:
    session: Session
    _held: FdLocks = field(init=False, factory=FdLocks)
    """The locks that applications hold. They are tracked because withdrawing a request may release them."""

    def _owned(self, caller: Caller, owner: int, kind: bytes = b"fcntl") -> Call:
        return caller.brief.owned_by(kind + owner.to_bytes(8, "big"))

    async def getlk(self, caller: Caller, node: Node, body: bytes) -> bytes:
        file, call, flock = self._asked(caller, body)
        found = (await self.session.top.lk(call, file.fd, LockCommand.GET, flock)).flock
        end = found.start + found.length - 1 if found.length else kernel.OFFSET_MAX
        return kernel.LOCK_ANSWER.pack(found.start, end, found.type, max(found.pid, 0))

    async def setlk(self, caller: Caller, node: Node, body: bytes) -> bytes:
        file, call, flock = self._asked(caller, body)
        node.locked = True
        await self._change(call, file, LockCommand.SET, flock)
        return b""

    async def setlkw(self, caller: Caller, node: Node, body: bytes) -> bytes:
        """Like `setlk`, but block until the lock is free. A signal to the application cancels this call."""
        file, call, flock = self._asked(caller, body)
        node.locked = True
        try:
            await self._change(call, file, LockCommand.WAIT, flock)
        except OSError:
            raise
        except BaseException:  # a cancellation
            # Reply only after the withdrawal, which could otherwise release the next lock that the process takes.
            await self.session.graph.tasks.start(self._withdraw(call, file, flock))
            raise
        return b""

    async def _change(self, call: Call, file: OpenFile, command: LockCommand, flock: Flock) -> None:
        await self.session.top.lk(call, file.fd, command, flock)
        if flock.type == LockType.UNLOCK:
            self._held.given_back(call.client, call.lk_owner, file.fd.gfid, flock)
        else:
            self._held.taken(call, call.lk_owner, file.fd, flock)
            if self.session.outdated is not None:  # the application is about to read what the previous holder wrote
                await self.session.outdated.all_told()

    async def _withdraw(self, call: Call, file: OpenFile, flock: Flock) -> None:
        """Withdraw a blocked lock request by unlocking twice.

        The first unlock releases a lock that was granted in the meantime, or an earlier one that overlaps. The second
        finds no lock and therefore withdraws the blocked request. The earlier locks are then reacquired, because an
        interrupted process keeps them.
        """
        earlier = self._held.kept(call.client, call.lk_owner, file.fd.gfid, flock)
        unlock = attrs.evolve(flock, type=LockType.UNLOCK)
        with suppress(OSError):
            for _ in range(2):
                await self._change(call, file, LockCommand.SET, unlock)
        try:
            for each in earlier:
                await self._change(call, file, LockCommand.SET, each)
        except OSError as error:
            log.warning("process %d was interrupted while it waited for a lock, and lost others: %s", flock.pid, error)

    async def flush(self, caller: Caller, file: OpenFile, owner: int) -> None:
        """Flush a file that a process has closed, which releases that process's fcntl locks."""
        call = self._owned(caller, owner)
        self._held.given_back(call.client, call.lk_owner, file.fd.gfid)
        await self.session.top.flush(call, file.fd)

    def released(self, fd: Fd) -> None:
        """Forget the locks taken through a closed fd, which the bricks release."""
        self._held.released(fd)

    async def give_back_flock(self, caller: Caller, file: OpenFile, owner: int) -> None:
        call = self._owned(caller, owner, b"flock")
        self._held.given_back(call.client, call.lk_owner, file.fd.gfid)
        with suppress(OSError):  # releasing the fd also releases the lock
            await self.session.top.lk(call, file.fd, LockCommand.SET, Flock(LockType.UNLOCK, owner=call.lk_owner))

    def _asked(self, caller: Caller, body: bytes) -> tuple[OpenFile, Call, Flock]:
        number, owner, start, end, type, pid, flags, _ = kernel.LOCK.unpack_from(body)
        call = self._owned(caller, owner, b"flock" if flags & kernel.LOCK_BY_FLOCK else b"fcntl")
        length = 0 if end >= kernel.OFFSET_MAX else end - start + 1
        return self.session.nodes.file(number), call, Flock(type, start, length, pid, call.lk_owner)
