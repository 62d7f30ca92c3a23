"""The lock fops of storage/memory. They resolve the loc or fd to a gfid and call the lock table."""

from __future__ import annotations

from collections.abc import Awaitable

from volgraph.graph import Acknowledged, Call, EntryLockCommand, Fd, Flock, Gfid, Loc, LockCommand, Locked, LockType

from .node import MemoryNode


def lk(self: MemoryNode, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
    gfid, slot = self._inode_of(fd).gfid, fd.slots.get(self)
    return self._lk_through(call, fd, slot is not None, gfid, command, flock)


def inodelk(
    self: MemoryNode, call: Call, domain: str, loc: Loc, command: LockCommand, flock: Flock
) -> Awaitable[Acknowledged]:
    gfid = _to_unlock(self, loc.gfid) if flock.type == LockType.UNLOCK else self._inode_at(loc).gfid
    return self.locks.inodelk(call, domain, gfid, command, flock)


def finodelk(
    self: MemoryNode, call: Call, domain: str, fd: Fd, command: LockCommand, flock: Flock
) -> Awaitable[Acknowledged]:
    gfid = _to_unlock(self, fd.gfid) if flock.type == LockType.UNLOCK else self._inode_of(fd).gfid
    return self.locks.inodelk(call, domain, gfid, command, flock)


def entrylk(
    self: MemoryNode,
    call: Call,
    domain: str,
    loc: Loc,
    name: bytes | None,
    command: EntryLockCommand,
    type: LockType,
) -> Awaitable[Acknowledged]:
    gfid = _to_unlock(self, loc.gfid) if command == EntryLockCommand.UNLOCK else self._inode_at(loc).gfid
    return self.locks.entrylk(call, domain, gfid, name, command, type)


def fentrylk(
    self: MemoryNode, call: Call, domain: str, fd: Fd, name: bytes | None, command: EntryLockCommand, type: LockType
) -> Awaitable[Acknowledged]:
    gfid = _to_unlock(self, fd.gfid) if command == EntryLockCommand.UNLOCK else self._inode_of(fd).gfid
    return self.locks.entrylk(call, domain, gfid, name, command, type)


def _to_unlock(node: MemoryNode, gfid: Gfid) -> Gfid:
    """Return `gfid` unresolved, so that a lock can be released even if its object is gone. May raise ENOTCONN."""
    node._check_up()
    return gfid
