"""The held and waiting locks of one object, and their conflict rules. `LockTable` deals with calls and errors."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import attrs

from volgraph.graph import Gfid, LockType, ReplyFuture
from volgraph.graph.lazy_attrs import define

END = 1 << 64
"""The end of a lock that extends to infinity, as one with length 0 does."""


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
    told_at: float = -math.inf
    """The time of the last contention notice to its holder."""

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

    def owned_like(self, other: Lock) -> bool:
        return self.owner == other.owner and self.client == other.client

    def excludes(self, other: Lock) -> bool:
        """Return whether the two locks conflict. Locks of the same owner never do."""
        return (self.exclusive or other.exclusive) and self.overlaps(other) and not self.owned_like(other)

    def covers_like(self, other: Lock) -> bool:
        """Return whether both locks have the same owner and domain, and exactly the same range or name."""
        return (
            self.start == other.start
            and self.end == other.end
            and self.name == other.name
            and self.domain == other.domain
            and self.owned_like(other)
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

    def holders_in_the_way(self, lock: Lock) -> list[Lock]:
        return [other for other in self.held if other.excludes(lock)]

    def in_the_way(self, lock: Lock, ahead: Sequence[Lock]) -> Iterator[Lock]:
        """Yield the locks that `lock` must wait for: conflicting held locks, and conflicting requests in `ahead`.

        An owner that already holds a lock in this domain does not wait for requests, because they may be waiting for
        that owner.
        """
        for other in self.held:
            if other.excludes(lock):
                yield other
        if ahead and not any(other.owned_like(lock) and other.domain == lock.domain for other in self.held):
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

    def await_turn(self, lock: Lock) -> None:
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
                if next(self.in_the_way(lock, still), None) is None:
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
            if not (other.owned_like(lock) and other.overlaps(lock)):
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
        return any(other.start < lock.start and lock.end < other.end and other.owned_like(lock) for other in self.held)

    @staticmethod
    def _joins(other: Lock, lock: Lock) -> bool:
        touches = other.start <= lock.end and lock.start <= other.end
        return touches and other.exclusive == lock.exclusive and other.owned_like(lock)
