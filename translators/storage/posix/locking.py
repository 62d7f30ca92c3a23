"""The lock fops of storage/posix. They resolve the fd or loc to an existing gfid and call the lock table."""

from __future__ import annotations

from collections.abc import Awaitable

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
from volgraph.graph.lazy_attrs import define

from .life import PosixLife
from .objects import Objects
from .open_files import Slot


@define(eq=False)
class LockFops:
    """The lock fops of `Posix`."""

    node: PosixLife
    objects: Objects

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
        return self.node._lk_through(call, fd, slot is not None, gfid, command, flock)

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
