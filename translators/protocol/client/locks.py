"""Client-side lock handling: forwarded locks, lock owners on the wire, and warnings about long waits.

A forwarded lock is one that protocol/client takes on behalf of a client that its own graph serves. The server releases
all locks of a connection when the connection ends. When a served client disconnects, however, this connection stays
open, so that client's locks are released individually and its blocked requests are withdrawn.
"""

import math
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any, NamedTuple

from attrs import define, field

from volgraph.graph import Call, EntryLockCommand, Flock, Gfid, Loc, LockCommand, LockType, Translator, host
from volgraph.graph.logs import get_logger
from volgraph.graph.status import Remedy, one_line
from volgraph.graph.xdata import WITHDRAW_KEY

from ..wire.procedures import ANONYMOUS, BY_FOP, Procedure
from ..wire.rpc import lock_owner
from .connection import Pending

type Send = Callable[[Procedure, Call, Sequence[Any]], None]
EVERY_TIME = 1 << 30
"""Larger than any real lock count. Subtracting it clears the count."""


class LockKey(NamedTuple):
    """Identifies one of a served client's locks. All fcntl locks of an owner on a file share a key."""

    fop: str
    gfid: Gfid
    lk_owner: bytes
    domain: str = ""
    name: bytes | None = None
    start: int = 0
    length: int = 0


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
        self._by_client: dict[str, dict[LockKey, ForwardedLock]] = {}
        self._waiting: dict[str, dict[Pending, ForwardedLock]] = {}
        """Blocked fcntl lock requests, each with the call that withdraws it.

        Unlocking the whole file would be wrong, because the lock owner may hold other locks.
        """

    def follow(self, procedure: Procedure, call: Call, args: Sequence[Any], pending: Pending, send: Send) -> None:
        """Track a lock fop that was just sent on behalf of a served client."""
        key, lock, change = _parse_lock(procedure, call, args)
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
                self._forget_waiter(call.client, pending)
                try:
                    pending.result()
                except OSError:
                    self._released(call.client, key, 1)
                else:
                    if key not in self._by_client.get(call.client, {}):  # granted after its client disconnected
                        send(lock.unlock, lock.call, lock.args)

            pending.when_settled(settled)

    def _released(self, client: str, key: LockKey, count: int) -> None:
        locks = self._by_client.get(client, {})
        lock = locks.get(key)
        if lock is None:
            return
        lock.count = max(lock.count - count, lock.in_flight)
        if lock.count <= 0:
            del locks[key]
        if not locks:
            del self._by_client[client]

    def _forget_waiter(self, client: str, pending: Pending) -> None:
        waiting = self._waiting.get(client, {})
        if waiting.pop(pending, None) is not None and not waiting:
            del self._waiting[client]

    def has_locks(self, client: str) -> bool:
        return client in self._by_client

    def wire_owners(self, client: str, owners: Collection[bytes] | None) -> set[bytes]:
        """Return the owners under which the server knows the locks of a served client, or of some of its `owners`."""
        calls = (lock.call for lock in self._by_client.get(client, {}).values())
        return {wire_owner(call) for call in calls if owners is None or call.lk_owner in owners}

    def holders(self, gfid: Gfid, domain: str, name: bytes | None) -> list[str]:
        """Return the served clients that hold or await an object's inodelk (`name` is None) or entrylk."""
        kind = "inodelk" if name is None else "entrylk"
        return [
            client
            for client, locks in self._by_client.items()
            if any(
                (key.fop, key.domain, key.gfid) == (kind, domain, gfid) and (not name or key.name in (name, None, b""))
                for key in locks
            )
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


def _parse_lock(procedure: Procedure, call: Call, args: Sequence[Any]) -> tuple[LockKey, ForwardedLock, int]:
    """Return the lock's key, the call that releases it, and the change in its count (negative for an unlock)."""
    call = call.with_xdata(None)
    if procedure.fop == "lk":
        fd, command, flock = args
        key = LockKey("lk", fd.gfid, call.lk_owner)
        lock = ForwardedLock(procedure, call, (fd, LockCommand.SET, Flock(LockType.UNLOCK)))
        if command == LockCommand.GET:
            return key, lock, 0
        if flock.type != LockType.UNLOCK:
            return key, lock, 1
        whole = (flock.start, flock.length) == (0, 0)
        return key, lock, -EVERY_TIME if whole else 0  # after a partial unlock, other ranges may still be locked
    if procedure.fop in ("inodelk", "finodelk"):
        domain, where, _, flock = args
        key = LockKey("inodelk", where.gfid, call.lk_owner, domain, start=flock.start, length=flock.length)
        unlock = Flock(LockType.UNLOCK, flock.start, flock.length)
        lock = ForwardedLock(BY_FOP["inodelk"], call, (domain, Loc(where.gfid), LockCommand.SET, unlock))
        return key, lock, -1 if flock.type == LockType.UNLOCK else 1
    domain, where, name, command, kind = args
    key = LockKey("entrylk", where.gfid, call.lk_owner, domain, name)
    lock = ForwardedLock(BY_FOP["entrylk"], call, (domain, Loc(where.gfid), name, EntryLockCommand.UNLOCK, kind))
    return key, lock, -1 if command == EntryLockCommand.UNLOCK else 1


def anonymous(fd: object) -> int:
    """Return the fd number for an unlock. An unlock needs no open fd, and the fd may already be closed."""
    return ANONYMOUS


# --- lock owners on the wire ------------------------------------------------------------------------------------------
# The server treats everything on one connection as coming from one client. But a graph that serves clients of its own
# forwards all their calls over one connection, and two of them may use the same lock owner. The owner on the wire
# therefore also depends on the client. Otherwise one client could acquire or release another's lock.

OWNER_BYTES_MAX = 64
DIGEST_BYTES = 16


def wire_owner(call: Call) -> bytes:
    """Return the caller's lock owner, or a digest of client and owner for a forwarded call or an overlong owner."""
    owner = call.lk_owner or lock_owner(call)
    if not call.client and len(owner) <= OWNER_BYTES_MAX:
        return owner
    return _digest(call.client, owner)


@lru_cache(maxsize=4096)
def _digest(client: str, owner: bytes) -> bytes:
    return blake2b(owner, digest_size=DIGEST_BYTES, key=blake2b(client.encode(), digest_size=32).digest()).digest()


# --- warnings about long lock waits -----------------------------------------------------------------------------------
# The protocol does not reveal who holds a lock, so a warning blames no one: it may be a healer, even in this process.
# A server reports when a lock changes hands, unless it is GlusterFS.
#
# Application (fcntl) locks are not watched, because an application may hold them for as long as it likes.

log = get_logger()

LONG_SECONDS = 3.0
AGAIN_SECONDS = 60.0
"""Minimum interval between warnings."""
REMEDIES = (
    Remedy("a heal or a queue of other calls ends by itself"),
    Remedy('if the wait does not end, see "Calls hang" in the troubleshooting guide'),
)
IN_A_CLUSTER = Remedy("to see whether GlusterFS is migrating it", ("gluster", "volume", "status", "VOLUME", "tasks"))


class Wait(NamedTuple):
    since: float
    """When the request was sent, or its queue last moved."""
    gfid: Gfid
    domain: str
    subject: str


@define(eq=False)
class LongWaits:
    """Watches the blocking lock requests of one client."""

    client: Translator
    server: str
    in_cluster: bool = False
    _waiting: dict[Pending, Wait] = field(init=False, factory=dict)
    """Requests that no warning has covered yet, in the order of `Wait.since`."""
    _watching: bool = field(init=False, default=False)
    _warned_at: float = field(init=False, default=-math.inf)

    def follow(self, fop: str, args: Sequence[Any], request: Pending) -> None:
        """Watch a request. Call this for every blocking lock request."""
        if fop == "lk":
            return
        self._waiting[request] = Wait(self.client.seams.clock.monotonic(), args[1].gfid, args[0], _subject(fop, args))
        request.when_settled(lambda: self._forget(request))
        if not self._watching:
            self._watching = True
            self.client.tasks.start_daemon(self._watch())

    def queue_moved(self, gfid: Gfid, domain: str) -> None:
        """Restart the waits for a lock that has changed hands."""
        now = self.client.seams.clock.monotonic()
        for request, wait in list(self._waiting.items()):
            if (wait.gfid, wait.domain) == (gfid, domain):
                self._waiting[request] = self._waiting.pop(request)._replace(since=now)

    def _forget(self, request: Pending) -> None:
        self._waiting.pop(request, None)

    async def _watch(self) -> None:
        clock = self.client.seams.clock
        while self._waiting:
            request, wait = next(iter(self._waiting.items()))
            due = max(wait.since + LONG_SECONDS, self._warned_at + AGAIN_SECONDS)
            await clock.sleep(max(0.0, due - clock.monotonic()))
            if self._waiting.get(request) is wait:
                self._warned_at = clock.monotonic()
                self._waiting.clear()
                where = f"{self.client.name} ({self.server})"
                fact = f"waiting for a lock: another call has locked {wait.subject} on {where}"
                log.warning("%s", one_line(fact, (*REMEDIES, IN_A_CLUSTER) if self.in_cluster else REMEDIES))
        self._watching = False


def _subject(fop: str, args: Sequence[Any]) -> str:
    """Describe the locked object for a warning. `args` starts with the domain, the object and any entry name."""
    if fop in ("entrylk", "fentrylk"):
        return f"the name {host.fsdecode(args[2])!r}" if args[2] else "a directory"
    return "a file or directory"
