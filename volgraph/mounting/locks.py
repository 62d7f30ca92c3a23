"""Requests about the locks of programs. The fops hold them, so they count on every machine that uses the volume.

Both kinds are fcntl locks below, as on NFS: one of flock(2) covers the whole file, and its owner is the open file.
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
    """What programs hold, as a request that is withdrawn may take it away."""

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
        """As setlk, but wait until the lock is free. A signal ends that: then this is cancelled."""
        file, call, flock = self._asked(caller, body)
        node.locked = True
        try:
            await self._change(call, file, LockCommand.WAIT, flock)
        except OSError:
            raise
        except BaseException:  # a cancellation
            # The program gets its answer afterwards. Otherwise this could release a lock that it takes next.
            await self.session.graph.tasks.start(self._withdraw(call, file, flock))
            raise
        return b""

    async def _change(self, call: Call, file: OpenFile, command: LockCommand, flock: Flock) -> None:
        await self.session.top.lk(call, file.fd, command, flock)
        if flock.type == LockType.UNLOCK:
            self._held.given_back(call.client, call.lk_owner, file.fd.gfid, flock)
        else:
            self._held.taken(call, call.lk_owner, file.fd, flock)
            if self.session.outdated is not None:  # the program is about to read what the last holder has written
                await self.session.outdated.all_told()

    async def _withdraw(self, call: Call, file: OpenFile, flock: Flock) -> None:
        """Unlock twice. The first unlock releases a lock that was granted meanwhile, or an earlier one that overlaps.
        The second one finds no lock, and so withdraws the request that still waits. Then take the earlier ones again,
        as an interrupted program still has them."""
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
        """A program has closed the file, and so gives back its fcntl locks."""
        call = self._owned(caller, owner)
        self._held.given_back(call.client, call.lk_owner, file.fd.gfid)
        await self.session.top.flush(call, file.fd)

    def released(self, fd: Fd) -> None:
        """The fd is closed, and the bricks release what was locked through it."""
        self._held.released(fd)

    async def give_back_flock(self, caller: Caller, file: OpenFile, owner: int) -> None:
        call = self._owned(caller, owner, b"flock")
        self._held.given_back(call.client, call.lk_owner, file.fd.gfid)
        with suppress(OSError):  # the release of the fd gives it back, too
            await self.session.top.lk(call, file.fd, LockCommand.SET, Flock(LockType.UNLOCK, owner=call.lk_owner))

    def _asked(self, caller: Caller, body: bytes) -> tuple[OpenFile, Call, Flock]:
        number, owner, start, end, type, pid, flags, _ = kernel.LOCK.unpack_from(body)
        call = self._owned(caller, owner, b"flock" if flags & kernel.LOCK_BY_FLOCK else b"fcntl")
        length = 0 if end >= kernel.OFFSET_MAX else end - start + 1
        return self.session.nodes.file(number), call, Flock(type, start, length, pid, call.lk_owner)
