"""The lock table of both bricks: held and waiting inodelk, entrylk and fcntl locks.

**Owners.** A lock's owner is the client's connection together with the call's lk owner. An empty or all-zero lk owner
is rejected with EINVAL, because two tasks that both omitted it would share one lock.

**Waiting.** A blocking request that cannot be granted yet returns a `ReplyFuture`. Requests are granted in arrival
order: a newer one does not overtake an older one that waits for the same range or name.

**Cancellation.** A caller that is cancelled while waiting must withdraw its request, by sending an ordinary unlock. If
the owner holds no such lock, the unlock withdraws its request for exactly the same range or name, and that request
fails with ECANCELED. An unlock is used because it passes through every layer and over the wire, which the cancellation
of a `ReplyFuture` would not. An owner may both hold a lock there and wait for another; with `WITHDRAW_KEY` in its
xdata, the unlock then withdraws the request and keeps the lock. `disconnect` withdraws the requests of a disconnected
client.

**Contention notices.** The holder of an inodelk or entrylk is notified when another client's request has to wait for
it, and when it is granted a lock that others are still waiting for. Each lock causes at most one notice per
`notice_delay` seconds.

**Queue notices.** The clients that still wait are notified when such a lock changes hands, so that they can tell a long
queue from an abandoned lock without polling. Each request causes at most one notice per `Lock.move_interval`.
"""

import errno
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from enum import IntFlag
from itertools import chain
from typing import Any

import attrs
from attrs import define

from volgraph.graph import (
    Acknowledged,
    Call,
    EntryLockCommand,
    Flock,
    Gfid,
    LockCommand,
    Locked,
    LockType,
    ReadyReply,
    ReplyFuture,
    fail,
)
from volgraph.graph.xdata import QUEUE_NOTICE_KEY, WITHDRAW_KEY

# --- lock status, for session leases ----------------------------------------------------------------------------------

WANTED_SECONDS = 3.0
"""How long a lock counts as wanted after it has made a non-blocking request fail."""


class LockStatus(IntFlag):
    """What a client holds, and whether another client wants it. The values are sent over the wire."""

    NONE = 0
    HOLDS_FCNTL = 1
    FCNTL_WANTED = 2
    INTERNAL_WANTED = 4
    WANTED = FCNTL_WANTED | INTERNAL_WANTED


class LockKeeper(ABC):
    """A leaf that knows the locks of its callers: a brick, or a client that forwards them to a server."""

    @abstractmethod
    def has_locks(self, client: str) -> bool:
        """Return whether a client may hold or await a lock."""

    @abstractmethod
    async def lock_status(self, client: str, owners: Collection[bytes] | None) -> LockStatus:
        """Return the status of a client's locks.

        A client that is part of a server acts for several clients of its own. `owners` selects the lock owners of one
        of them, and all other owners then count as other clients.
        """


# --- lock queues ------------------------------------------------------------------------------------------------------
# The held and waiting locks of one object, and their conflict rules. `LockTable` deals with calls and errors.

END = 1 << 64
"""The end of a lock that extends to infinity, as one with length 0 does."""
MOVE_SECONDS = 1.0


@define(eq=False)
class Lock:
    """A lock, or a waiting request for one (`answer` is set).

    It covers either the bytes from `start` up to `end`, or one `name` in a directory (None: all names). Each kind of
    lock uses one of the two and leaves the other covering everything, so a single overlap rule serves all kinds.
    """

    domain: str
    client: str
    owner: bytes
    exclusive: bool
    start: int = 0
    end: int = END
    name: bytes | None = None
    pid: int = 0
    answer: ReplyFuture[Any] | None = None
    reply: Any = None
    """The value for `answer` once the lock is granted."""
    notified_at: float = -math.inf
    """The time of the last contention notice to its holder."""
    refusal: tuple[float, Lock] | None = None
    """The last non-blocking request that failed because of this lock, with its time."""
    move_interval: float | None = None
    """The seconds between queue notices that the request has asked for. The default is `MOVE_SECONDS`."""
    move_due: float = -math.inf
    """The earliest time of the next queue notice."""

    @property
    def type(self) -> LockType:
        return LockType.WRITE if self.exclusive else LockType.READ

    def overlaps(self, other: Lock) -> bool:
        return (
            self.start < other.end
            and other.start < self.end
            and (self.name is None or other.name is None or self.name == other.name)
            and self.domain == other.domain
        )

    def same_owner(self, other: Lock) -> bool:
        return self.owner == other.owner and self.client == other.client

    def excludes(self, other: Lock) -> bool:
        """Return whether the two locks conflict. Locks of the same owner never do."""
        return (self.exclusive or other.exclusive) and self.overlaps(other) and not self.same_owner(other)

    def same_request(self, other: Lock) -> bool:
        """Return whether both locks have the same owner and domain, and exactly the same range or name."""
        return (
            self.start == other.start
            and self.end == other.end
            and self.name == other.name
            and self.domain == other.domain
            and self.same_owner(other)
        )


class Tally:
    """The total number of held locks, and each client's number of held and waiting locks."""

    __slots__ = ("by_client", "held")

    def __init__(self) -> None:
        self.held = 0
        self.by_client: dict[str, int] = {}

    def count(self, client: str, held: int, waiting: int = 0) -> None:
        """Add to a client's counts. Negative values subtract."""
        self.held += held
        now = self.by_client.get(client, 0) + held + waiting
        if now:
            self.by_client[client] = now
        else:
            self.by_client.pop(client, None)


class Queue:
    """The inodelk or entrylk locks of one object. They stack: an owner that locks twice must unlock twice.

    `home` is the dictionary that holds all queues of this kind, by `gfid`.
    """

    __slots__ = ("gfid", "held", "home", "tally", "waiting")

    def __init__(self, home: dict[Gfid, Any], gfid: Gfid, tally: Tally) -> None:
        self.home = home
        self.gfid = gfid
        self.tally = tally
        self.held: list[Lock] = []
        self.waiting: list[Lock] = []

    @property
    def empty(self) -> bool:
        return not self.held and not self.waiting

    def blocking_holders(self, lock: Lock) -> list[Lock]:
        return [other for other in self.held if other.excludes(lock)]

    def blockers(self, lock: Lock, ahead: Sequence[Lock]) -> Iterator[Lock]:
        """Yield the locks that `lock` must wait for: conflicting held locks, and conflicting requests in `ahead`.

        An owner that already holds a lock in this domain does not wait for requests, because they may be waiting for
        that owner.
        """
        for other in self.held:
            if other.excludes(lock):
                yield other
        if ahead and not any(other.same_owner(lock) and other.domain == lock.domain for other in self.held):
            for other in ahead:
                if other.excludes(lock):
                    yield other

    def ahead_of(self, lock: Lock) -> list[Lock]:
        """Return the requests queued before `lock`, or all requests if it is not queued."""
        for at, other in enumerate(self.waiting):
            if other is lock:
                return self.waiting[:at]
        return self.waiting

    def hold(self, lock: Lock) -> None:
        self.held.append(lock)
        self.tally.count(lock.client, 1)

    def let_go(self, at: int) -> None:
        """Release the lock at this index of `held`."""
        self.tally.count(self.held.pop(at).client, -1)

    def enqueue(self, lock: Lock) -> None:
        self.waiting.append(lock)
        self.tally.count(lock.client, 0, 1)

    def withdraw(self, lock: Lock) -> None:
        """Remove a request from the queue."""
        self.waiting.remove(lock)
        self.tally.count(lock.client, 0, -1)

    def settle(self) -> list[Lock]:
        """Grant every request that can be granted now, oldest first, and return the granted locks.

        This repeats until nothing changes, because once an owner holds a lock, its older requests no longer wait for
        other requests.
        """
        granted: list[Lock] = []
        while self.waiting:
            still: list[Lock] = []
            for lock in self.waiting:
                if next(self.blockers(lock, still), None) is None:
                    self.tally.count(lock.client, 0, -1)
                    self.hold(lock)
                    granted.append(lock)
                else:
                    still.append(lock)
            changed = len(still) < len(self.waiting)
            self.waiting = still
            if not changed:
                break
        return granted

    def drop_client(self, client: str) -> list[Lock]:
        """Drop all locks and requests of a client, and return the requests."""
        held = [lock for lock in self.held if lock.client != client]
        gone = [lock for lock in self.waiting if lock.client == client]
        if gone:
            self.waiting = [lock for lock in self.waiting if lock.client != client]
        self.tally.count(client, len(held) - len(self.held), -len(gone))
        self.held = held
        return gone


class Ranges(Queue):
    """The fcntl locks of one object.

    An owner has at most one lock on each byte, so a new lock replaces, splits or merges with its existing ones.
    """

    __slots__ = ()

    def hold(self, lock: Lock) -> None:
        self.carve(lock)
        for other in [other for other in self.held if self._joins(other, lock)]:
            lock.start, lock.end = min(lock.start, other.start), max(lock.end, other.end)
            self.let_go(self.held.index(other))
        super().hold(lock)

    def carve(self, lock: Lock) -> None:
        """Remove the range of `lock` from all locks of its owner."""
        kept: list[Lock] = []
        for other in self.held:
            if not (other.same_owner(lock) and other.overlaps(lock)):
                kept.append(other)
                continue
            if other.start < lock.start:
                kept.append(attrs.evolve(other, end=lock.start, answer=None))
            if other.end > lock.end:
                kept.append(attrs.evolve(other, start=lock.end, answer=None))
        self.tally.count(lock.client, len(kept) - len(self.held))
        self.held = kept

    def splits(self, lock: Lock) -> bool:
        """Return whether `carve` would split a lock in two, which increases the number of locks."""
        return any(other.start < lock.start and lock.end < other.end and other.same_owner(lock) for other in self.held)

    @staticmethod
    def _joins(other: Lock, lock: Lock) -> bool:
        touches = other.start <= lock.end and lock.start <= other.end
        return touches and other.exclusive == lock.exclusive and other.same_owner(lock)


# --- conversion between `Flock` and byte ranges -----------------------------------------------------------------------


def check_owner(lock: Lock) -> None:
    """Raise EINVAL if the lock has no owner, because two tasks that both omitted it would share one lock."""
    if not lock.owner.strip(b"\0"):
        raise fail(errno.EINVAL, "a lock without an owner")


def byte_range(flock: Flock) -> tuple[int, int]:
    """Return the half-open byte range that a flock covers. Raises EINVAL if it is invalid."""
    start, length = flock.start, flock.length
    if start < 0 or length < 0 or start >= END or flock.whence:
        raise fail(errno.EINVAL, f"lock of {length} bytes from {start}, whence {flock.whence}")
    return start, min(start + length, END) if length else END


def first(locks: Sequence[Lock]) -> Flock | None:
    """Return the lock with the lowest start as the reply to GET, or None if there are no locks."""
    return as_flock(min(locks, key=lambda each: each.start)) if locks else None


def as_flock(lock: Lock) -> Flock:
    """Return a request for the same lock."""
    return flock_of(lock, lock.type, lock.start, lock.end)


def flock_of(lock: Lock, type: LockType, start: int, end: int) -> Flock:
    """Return a request by the owner of `lock` for the bytes from `start` up to `end`."""
    return Flock(type, start, 0 if end == END else end - start, lock.pid, lock.owner)


# --- the lock table ---------------------------------------------------------------------------------------------------

LOCKS_MAX = 65536
WAITING_MAX = 16384
CLIENT_MAX = 16384
"""The maximum number of locks and requests per client, so that one client cannot exhaust the table."""

type OnContention = Callable[[Gfid, str, bytes | None, str], None]
"""Called with (gfid, domain, name, holding client) when another client wants a lock.

`name` is None for an inodelk, and b"" for an entrylk on the whole directory.
"""

type OnMove = Callable[[Gfid, str, str], None]
"""Called with (gfid, domain, waiting client) when a lock has changed hands."""

GET, SET, WAIT = LockCommand
READ, WRITE, UNLOCK = LockType
ENTRY_LOCK, ENTRY_UNLOCK, ENTRY_TRY = EntryLockCommand


class LockTable:
    def __init__(
        self,
        on_contention: OnContention | None = None,
        *,
        on_move: OnMove = lambda gfid, domain, client: None,
        now: Callable[[], float] = lambda: 0.0,
        notice_delay: float = 0.0,
        locks_max: int = LOCKS_MAX,
        waiting_max: int = WAITING_MAX,
        client_max: int = CLIENT_MAX,
    ) -> None:
        self.on_contention = on_contention
        self.notice_delay = notice_delay
        self._on_move = on_move
        self._now = now
        self._locks_max = locks_max
        self._waiting_max = waiting_max
        self._client_max = client_max
        self._tally = Tally()
        self._inodes: dict[Gfid, Queue] = {}
        self._entries: dict[Gfid, Queue] = {}
        self._files: dict[Gfid, Ranges] = {}
        self._waiting: dict[Lock, Queue] = {}

    # --- the fops ----------------------------------------------------------------------------------------------------

    def inodelk(
        self, call: Call, domain: str, gfid: Gfid, command: LockCommand | int, flock: Flock
    ) -> ReadyReply[Acknowledged] | ReplyFuture[Acknowledged]:
        """Lock or unlock a byte range in a domain. Locks of the same owner stack.

        Raises EAGAIN if a SET conflicts with another owner, EINVAL, or ENOLCK.
        """
        start, end = byte_range(flock)
        kind = flock.type
        if command not in (SET, WAIT) or kind not in (READ, WRITE, UNLOCK):
            raise fail(errno.EINVAL, f"inodelk command {command}, type {kind}")
        lock = Lock(domain, call.client, call.lk_owner, kind == WRITE, start, end, None, flock.pid)
        if kind == UNLOCK:
            return self._unlock(call, self._inodes, gfid, lock)
        if command == WAIT and isinstance(milliseconds := call.asked(QUEUE_NOTICE_KEY), int):
            lock.move_interval = milliseconds / 1000
        return self._lock(self._inodes, gfid, lock, command == WAIT)

    def entrylk(
        self,
        call: Call,
        domain: str,
        gfid: Gfid,
        name: bytes | None,
        command: EntryLockCommand | int,
        type: LockType | int,
    ) -> ReadyReply[Acknowledged] | ReplyFuture[Acknowledged]:
        """Lock or unlock one name in a directory, or all names if `name` is None or empty.

        Raises EAGAIN if a TRY conflicts with another owner, EINVAL, or ENOLCK.
        """
        if command not in (ENTRY_LOCK, ENTRY_UNLOCK, ENTRY_TRY) or type not in (READ, WRITE):
            raise fail(errno.EINVAL, f"entrylk command {command}, type {type}")
        lock = Lock(domain, call.client, call.lk_owner, type == WRITE, 0, END, name or None, call.pid)
        if command == ENTRY_UNLOCK:
            return self._unlock(call, self._entries, gfid, lock)
        return self._lock(self._entries, gfid, lock, command == ENTRY_LOCK)

    def lk(
        self, call: Call, gfid: Gfid, command: LockCommand | int, flock: Flock
    ) -> ReadyReply[Locked] | ReplyFuture[Locked]:
        """Handle an application's byte-range lock like fcntl(2): ranges split and merge, and GET returns a conflict.

        Raises EAGAIN if a SET conflicts with another owner's lock, EDEADLK if waiting would deadlock, EINVAL, or
        ENOLCK.
        """
        start, end = byte_range(flock)
        kind = flock.type
        if command not in (GET, SET, WAIT) or kind not in (READ, WRITE, UNLOCK):
            raise fail(errno.EINVAL, f"lk command {command}, type {kind}")
        lock = Lock("", call.client, call.lk_owner, kind == WRITE, start, end, None, flock.pid)
        queue = self._files.get(gfid) or Ranges(self._files, gfid, self._tally)
        if command == GET:
            return ReadyReply(Locked(first(queue.blocking_holders(lock)) or attrs.evolve(flock, type=UNLOCK)))
        if kind == UNLOCK:
            self._unlock_range(call, queue, lock)
            return ReadyReply(Locked(flock))
        check_owner(lock)
        # As in fcntl(2), only a held lock makes SET fail. A blocking request also queues behind older requests.
        blockers = queue.blockers(lock, queue.waiting if command == WAIT else ())
        if next(blockers, None) is None:
            self._check_limits(lock)
            queue.hold(lock)
            self._files[gfid] = queue
            self._settle(queue)
            return ReadyReply(Locked(flock))
        if command == SET:
            self._note_refusal(queue, lock)
            raise fail(errno.EAGAIN, gfid)
        if self._would_deadlock(queue, lock):
            raise fail(errno.EDEADLK, gfid)
        answer: ReplyFuture[Locked] = ReplyFuture()
        self._wait(queue, lock, answer, Locked(flock))
        return answer

    # --- fast path for an in-process healer, which locks thousands of files ------------------------------------------

    def lock_if_free(self, gfid: Gfid, lock: Lock) -> None:
        """Take an inodelk on an object that has none in any domain. Raises EAGAIN if it has one, or ENOLCK."""
        if gfid in self._inodes:
            self._note_refusal(self._inodes[gfid], lock)
            raise fail(errno.EAGAIN, gfid)
        self._check_limits(lock)
        queue = self._inodes[gfid] = Queue(self._inodes, gfid, self._tally)
        queue.hold(lock)

    def let_go(self, gfid: Gfid, lock: Lock) -> None:
        """Undo `lock_if_free`. The lock may already be gone, because a brick drops its locks when it goes down."""
        queue = self._inodes.get(gfid)
        if queue is not None and lock in queue.held:
            queue.let_go(queue.held.index(lock))
            self._settle(queue)

    # --- releases without an unlock ----------------------------------------------------------------------------------

    def release_owner(self, call: Call, gfid: Gfid) -> None:
        """Release the caller's fcntl locks on the object, because it has closed the file (flush)."""
        queue = self._files.get(gfid)
        if queue is not None:
            queue.carve(Lock("", call.client, call.lk_owner, False))
            self._settle(queue)

    def abandon(self, client: str, owner: bytes, gfid: Gfid) -> None:
        """Release an owner's fcntl locks and fail its requests with ECANCELED, because their fd is gone."""
        queue = self._files.get(gfid)
        if queue is None:
            return
        whole = Lock("", client, owner, False)
        gone = [lock for lock in queue.waiting if lock.same_owner(whole)]
        for lock in gone:
            self._forget_request(queue, lock)
        queue.carve(whole)
        self._settle(queue)
        for lock in gone:
            _reject(lock, fail(errno.ECANCELED, gfid))

    def disconnect(self, client: str) -> None:
        """Release the locks of a disconnected client, and fail its requests with ENOTCONN."""
        if client not in self._tally.by_client:
            return
        for queue in list(self._queues()):  # an index by client would avoid this scan, but slow down every lock
            if any(lock.client == client for lock in _all(queue)):
                gone = queue.drop_client(client)
                for lock in gone:
                    del self._waiting[lock]
                self._settle(queue)
                for lock in gone:
                    _reject(lock, fail(errno.ENOTCONN, client))

    def close(self) -> None:
        """Drop all locks and fail all requests with ENOTCONN, because the brick is going down."""
        waiting = list(self._waiting)
        self._inodes, self._entries, self._files, self._waiting = {}, {}, {}, {}
        self._tally = Tally()
        for lock in waiting:
            _reject(lock, fail(errno.ENOTCONN, "the brick went down"))

    # --- queries -----------------------------------------------------------------------------------------------------

    def inodelk_count(self, gfid: Gfid, domain: str | None = None) -> int:
        """Return the number of held and waiting inodelks. A client with an eager lock detects contention this way."""
        queue = self._inodes.get(gfid)
        if queue is None:
            return 0
        return sum(1 for lock in _all(queue) if domain is None or lock.domain == domain)

    def entrylk_count(self, gfid: Gfid, name: bytes | None = None) -> int:
        """Return the number of held and waiting entrylks in a directory, or of those that cover `name`."""
        queue = self._entries.get(gfid)
        if queue is None:
            return 0
        return sum(1 for lock in _all(queue) if name is None or lock.name is None or lock.name == name)

    def lk_count(self, gfid: Gfid) -> int:
        """Return the number of held and waiting fcntl locks."""
        queue = self._files.get(gfid)
        return 0 if queue is None else len(queue.held) + len(queue.waiting)

    def lk_held(self, client: str, owner: bytes, gfid: Gfid) -> bool:
        """Return whether this owner holds an fcntl lock on the object."""
        queue = self._files.get(gfid)
        return queue is not None and any(lock.client == client and lock.owner == owner for lock in queue.held)

    def has_inodelk(self, gfid: Gfid) -> bool:
        """Return whether the object has a held or waiting inodelk in any domain."""
        return gfid in self._inodes

    def holders(self, gfid: Gfid) -> list[Lock]:
        """Return all locks of all three kinds that are held on an object."""
        return [lock for queue in self._queues() if queue.gfid == gfid for lock in queue.held]

    def conflicting(self) -> list[tuple[Lock, Lock]]:
        """Return the pairs of held locks that conflict. Any such pair indicates a bug in the table."""
        pairs: list[tuple[Lock, Lock]] = []
        for queue in self._queues():
            pairs += [(a, b) for at, a in enumerate(queue.held) for b in queue.held[at + 1 :] if a.excludes(b)]
        return pairs

    def has_locks(self, client: str) -> bool:
        """Return whether a client holds or awaits a lock."""
        return client in self._tally.by_client

    def status(self, client: str, owners: Collection[bytes] | None = None) -> LockStatus:
        """Implement `LockKeeper.lock_status`."""

        def is_own(lock: Lock) -> bool:
            return lock.client == client and (owners is None or lock.owner in owners)

        status, recently = LockStatus.NONE, self._now() - WANTED_SECONDS
        for queue in self._queues():
            is_fcntl = queue.home is self._files
            for lock in filter(is_own, queue.held):
                if is_fcntl:
                    status |= LockStatus.HOLDS_FCNTL
                refused = [lock.refusal[1]] if lock.refusal is not None and lock.refusal[0] >= recently else []
                if any(not is_own(other) and lock.excludes(other) for other in chain(refused, queue.waiting)):
                    status |= LockStatus.FCNTL_WANTED if is_fcntl else LockStatus.INTERNAL_WANTED
        return status

    @property
    def held(self) -> int:
        """The total number of held locks."""
        return self._tally.held

    @property
    def waiting(self) -> int:
        """The total number of waiting requests."""
        return len(self._waiting)

    # --- inodelk and entrylk -----------------------------------------------------------------------------------------

    def _lock(
        self, home: dict[Gfid, Queue], gfid: Gfid, lock: Lock, wait: bool
    ) -> ReadyReply[Acknowledged] | ReplyFuture[Acknowledged]:
        check_owner(lock)
        queue = home.get(gfid)
        if queue is None or next(queue.blockers(lock, queue.waiting), None) is None:
            self._check_limits(lock)
            if queue is None:
                queue = home[gfid] = Queue(home, gfid, self._tally)
            queue.hold(lock)
            if queue.waiting:
                self._settle(queue)
                self._notify_new_holders(queue, [lock])
            return ReadyReply(Acknowledged())
        if not wait:
            self._note_refusal(queue, lock)
            self._notify_holders(queue, queue.blocking_holders(lock))
            raise fail(errno.EAGAIN, gfid)
        answer: ReplyFuture[Acknowledged] = ReplyFuture()
        if lock.move_interval is None:  # it only warns about long waits, so short ones need no notice
            lock.move_due = self._now() + MOVE_SECONDS
        self._wait(queue, lock, answer, Acknowledged())
        self._notify_holders(queue, queue.blocking_holders(lock))
        return answer

    def _unlock(self, call: Call, home: dict[Gfid, Queue], gfid: Gfid, lock: Lock) -> ReadyReply[Acknowledged]:
        """Release the newest matching lock. If there is none, withdraw the newest matching request."""
        queue = home.get(gfid)
        if queue is None:
            raise fail(errno.EINVAL, gfid)
        if call.xdata and WITHDRAW_KEY in call.xdata and self._withdraw(queue, lock):
            return ReadyReply(Acknowledged())
        held = queue.held
        for at in range(len(held) - 1, -1, -1):
            if held[at].same_request(lock):
                queue.let_go(at)
                self._settle(queue)
                return ReadyReply(Acknowledged())
        if not self._withdraw(queue, lock):
            raise fail(errno.EINVAL, gfid)
        return ReadyReply(Acknowledged())

    def _notify_new_holders(self, queue: Queue, locks: list[Lock]) -> None:
        """Notify the holders of newly granted `locks` that other requests are already waiting for."""
        wanted = [lock for lock in locks if any(other.excludes(lock) for other in queue.waiting)]
        self._notify_holders(queue, [lock for lock in wanted if lock in queue.held])

    def _notify_holders(self, queue: Queue, holders: list[Lock]) -> None:
        """Send a contention notice for each of these locks, at most once per `notice_delay`."""
        if self.on_contention is None:
            return
        now, names = self._now(), queue.home is self._entries
        notices: set[tuple[str, str, bytes]] = set()
        for lock in holders:
            if lock.notified_at + self.notice_delay <= now:
                lock.notified_at = now
                notices.add((lock.client, lock.domain, lock.name or b""))
        for client, domain, name in sorted(notices):
            self.on_contention(queue.gfid, domain, name if names else None, client)

    def _notify_waiters(self, queue: Queue, granted: list[Lock]) -> None:
        """Send the queue notices that are due. One covers all requests of a client in a domain."""
        now = self._now()
        due = [lock for lock in queue.waiting if lock.move_due <= now and any(map(lock.excludes, granted))]
        if notices := {(lock.domain, lock.client) for lock in due}:
            for lock in queue.waiting:
                if (lock.domain, lock.client) in notices:
                    lock.move_due = now + (lock.move_interval or MOVE_SECONDS)
            for domain, client in sorted(notices):
                self._on_move(queue.gfid, domain, client)

    # --- fcntl -------------------------------------------------------------------------------------------------------

    def _unlock_range(self, call: Call, queue: Ranges, lock: Lock) -> None:
        if call.xdata and WITHDRAW_KEY in call.xdata and self._withdraw(queue, lock):
            return
        if any(other.same_owner(lock) and other.overlaps(lock) for other in queue.held):
            if queue.splits(lock):
                self._check_limits(lock)
            queue.carve(lock)
            self._settle(queue)
        else:
            self._withdraw(queue, lock)

    def _would_deadlock(self, queue: Queue, lock: Lock) -> bool:
        """Return whether `lock` would wait for its own owner, directly or through other requests."""
        waits: dict[tuple[str, bytes], list[tuple[Queue, Lock]]] = {}
        for other, place in self._waiting.items():
            if place.home is self._files:
                waits.setdefault((other.client, other.owner), []).append((place, other))
        seen: set[tuple[str, bytes]] = set()
        rest = list(queue.blockers(lock, queue.waiting))
        while rest:
            other = rest.pop()
            if other.same_owner(lock):
                return True
            owner = (other.client, other.owner)
            if owner not in seen:
                seen.add(owner)
                for place, waiting in waits.get(owner, ()):
                    rest += place.blockers(waiting, place.ahead_of(waiting))
        return False

    # --- bookkeeping -------------------------------------------------------------------------------------------------

    def _queues(self) -> Iterator[Queue]:
        return chain(self._inodes.values(), self._entries.values(), self._files.values())

    def _note_refusal(self, queue: Queue, request: Lock) -> None:
        for holder in queue.blocking_holders(request):
            holder.refusal = self._now(), request

    def _check_limits(self, lock: Lock) -> None:
        """Raise ENOLCK if the table or the lock's client has reached its limit."""
        held, of_client = self._tally.held, self._tally.by_client.get(lock.client, 0)
        if held >= self._locks_max or of_client >= self._client_max:
            raise fail(errno.ENOLCK, f"{held} locks are held, {of_client} by this client")

    def _wait[R](self, queue: Queue, lock: Lock, answer: ReplyFuture[R], reply: R) -> None:
        if len(self._waiting) >= self._waiting_max or self._tally.by_client.get(lock.client, 0) >= self._client_max:
            raise fail(errno.ENOLCK, f"{len(self._waiting)} lock requests are waiting")
        lock.answer, lock.reply = answer, reply
        queue.enqueue(lock)
        self._waiting[lock] = queue

    def _withdraw(self, queue: Queue, lock: Lock) -> bool:
        """Withdraw the newest request that matches `lock`. Return False if there is none."""
        found = next((each for each in reversed(queue.waiting) if each.same_request(lock)), None)
        if found is None:
            return False
        self._forget_request(queue, found)
        self._settle(queue)
        _reject(found, fail(errno.ECANCELED, queue.gfid))
        return True

    def _forget_request(self, queue: Queue, lock: Lock) -> None:
        queue.withdraw(lock)
        del self._waiting[lock]

    def _settle(self, queue: Queue) -> None:
        """After a change to a queue, grant the requests that can now proceed, and drop the queue if it is empty.

        Replies are sent last, because a caller may re-enter immediately and must find the table consistent.
        """
        granted = queue.settle() if queue.waiting else []
        if queue.empty:
            queue.home.pop(queue.gfid, None)
        for lock in granted:
            del self._waiting[lock]
        for lock in granted:
            if lock.answer is not None:
                lock.answer.resolve(lock.reply)
        if granted and queue.waiting and queue.home is not self._files:
            self._notify_new_holders(queue, granted)
            self._notify_waiters(queue, granted)


def _all(queue: Queue) -> Iterator[Lock]:
    return chain(queue.held, queue.waiting)


def _reject(lock: Lock, error: OSError) -> None:
    if lock.answer is not None:
        lock.answer.reject(error)
