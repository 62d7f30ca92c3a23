"""Locks that protocol/client takes on behalf of the clients that its own graph serves.

The server releases all locks of a connection when the connection ends. When a served client disconnects, however, this
connection stays open, so that client's locks are released individually and its blocked requests are withdrawn.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from volgraph.graph import Call, EntryLockCommand, Flock, Gfid, Loc, LockCommand, LockType
from volgraph.graph.lazy_attrs import define

from ..storage.lock_table import WITHDRAW_KEY
from .calls import Pending
from .wire.procedures import ANONYMOUS, BY_FOP, Procedure

Send = Callable[[Procedure, Call, Sequence[Any]], None]
EVERY_TIME = 1 << 30
"""Larger than any real lock count. Subtracting it clears the count."""
Key = tuple[Any, ...]


@define(eq=False)
class ForwardedLock:
    """A lock that was taken `count` times, and the call that releases it."""

    unlock: Procedure
    call: Call
    args: tuple[Any, ...]
    count: int = 0
    in_flight: int = 0
    """The fcntl requests in `count` that await a reply. They may be granted after an unlock, so they stay counted."""


class ForwardedLocks:
    """The forwarded locks of all served clients."""

    def __init__(self) -> None:
        self._by_client: dict[str, dict[Key, ForwardedLock]] = {}
        self._waiting: dict[str, dict[Pending, ForwardedLock]] = {}
        """Blocked fcntl lock requests, each with the call that withdraws it.

        Unlocking the whole file would be wrong, because the lock owner may hold other locks.
        """

    def follow(self, procedure: Procedure, call: Call, args: Sequence[Any], pending: Pending, send: Send) -> None:
        """Track a lock fop that was just sent on behalf of a served client."""
        key, lock, change = _understood(procedure, call, args)
        if change < 0:
            self._released(call.client, key, -change)
        elif change:
            locks = self._by_client.setdefault(call.client, {})
            # counted before the grant: the same unlock withdraws a blocked request
            tracked, is_fcntl = locks.setdefault(key, lock), procedure.fop == "lk"
            tracked.count += 1
            tracked.in_flight += is_fcntl
            if is_fcntl and args[1] == LockCommand.WAIT:
                flock: Flock = args[2]
                unlock = (args[0], LockCommand.SET, Flock(LockType.UNLOCK, flock.start, flock.length))
                request = ForwardedLock(procedure, call.with_xdata({WITHDRAW_KEY: 1}), unlock)
                self._waiting.setdefault(call.client, {})[pending] = request

            def settled() -> None:
                tracked.in_flight -= is_fcntl
                self._waits_no_more(call.client, pending)
                try:
                    pending.result()
                except OSError:
                    self._released(call.client, key, 1)
                else:
                    if key not in self._by_client.get(call.client, {}):  # granted after its client disconnected
                        send(lock.unlock, lock.call, lock.args)

            pending.when_settled(settled)

    def _released(self, client: str, key: Key, count: int) -> None:
        locks = self._by_client.get(client, {})
        lock = locks.get(key)
        if lock is None:
            return
        lock.count = max(lock.count - count, lock.in_flight)
        if lock.count <= 0:
            del locks[key]
        if not locks:
            del self._by_client[client]

    def _waits_no_more(self, client: str, pending: Pending) -> None:
        waiting = self._waiting.get(client, {})
        if waiting.pop(pending, None) is not None and not waiting:
            del self._waiting[client]

    def holders(self, gfid: Gfid, domain: str, name: bytes | None) -> list[str]:
        """Return the served clients that hold or await an object's inodelk (`name` is None) or entrylk."""
        kind = "inodelk" if name is None else "entrylk"
        return [
            client
            for client, locks in self._by_client.items()
            if any(key[:3] == (kind, domain, gfid) and (not name or key[3] in (name, None, b"")) for key in locks)
        ]

    def client_gone(self, client: str, send: Send) -> None:
        """Withdraw a served client's blocked requests and release its locks."""
        for request in list(self._waiting.pop(client, {}).values()):
            send(request.unlock, request.call, request.args)
        for lock in self._by_client.pop(client, {}).values():
            for _ in range(1 if lock.unlock.fop == "lk" else lock.count):
                send(lock.unlock, lock.call, lock.args)

    def clear(self) -> None:
        """Forget all locks. The server released them when the connection ended."""
        self._by_client.clear()
        self._waiting.clear()


def _understood(procedure: Procedure, call: Call, args: Sequence[Any]) -> tuple[Key, ForwardedLock, int]:
    """Return the lock's key, the call that releases it, and the change in its count (negative for an unlock)."""
    call = call.with_xdata(None)
    key: Key
    if procedure.fop == "lk":
        fd, command, flock = args
        key = "lk", fd.gfid, call.lk_owner
        lock = ForwardedLock(procedure, call, (fd, LockCommand.SET, Flock(LockType.UNLOCK)))
        if command == LockCommand.GET:
            return key, lock, 0
        if flock.type != LockType.UNLOCK:
            return key, lock, 1
        whole = (flock.start, flock.length) == (0, 0)
        return key, lock, -EVERY_TIME if whole else 0  # after a partial unlock, other ranges may still be locked
    if procedure.fop in ("inodelk", "finodelk"):
        domain, where, _, flock = args
        key = "inodelk", domain, where.gfid, flock.start, flock.length, call.lk_owner
        unlock = Flock(LockType.UNLOCK, flock.start, flock.length)
        lock = ForwardedLock(BY_FOP["inodelk"], call, (domain, Loc(where.gfid), LockCommand.SET, unlock))
        return key, lock, -1 if flock.type == LockType.UNLOCK else 1
    domain, where, name, command, kind = args
    key = "entrylk", domain, where.gfid, name, call.lk_owner
    lock = ForwardedLock(BY_FOP["entrylk"], call, (domain, Loc(where.gfid), name, EntryLockCommand.UNLOCK, kind))
    return key, lock, -1 if command == EntryLockCommand.UNLOCK else 1


def anonymous(fd: object) -> int:
    """Return the fd number for an unlock. An unlock needs no open fd, and the fd may already be closed."""
    return ANONYMOUS
