"""Client-side tracking of the fcntl locks that protocol/client and cluster/afr have taken through fds.

A brick drops a lock when the connection that took it is lost. The holder must therefore track its own locks, in order
to reacquire them or to invalidate their fds. Ranges split and merge by the same rules as in a brick's lock table.
"""

import math
from collections.abc import Iterator

from attrs import define, field

from volgraph.graph import Call, Fd, Flock, Gfid, LockType

from .locks import END, Lock, Ranges, Tally, as_flock, byte_range, flock_of


@define(eq=False)
class FdLock(Lock):
    """A held lock, with the call and the fd that took it."""

    fd: Fd = field(factory=Fd)
    call: Call = field(factory=Call)
    on: frozenset[int] = frozenset()
    """The children that hold it, by index. Empty for protocol/client, which has no children."""
    refused_at: float = math.inf
    """The time at which a child that had lost the lock first refused it because another client held it there."""

    @property
    def flock(self) -> Flock:
        """The request that reacquires the lock."""
        return as_flock(self)


class FdRanges(Ranges):
    """Ranges that merge only if the same fd took them and the same children hold them."""

    __slots__ = ()

    @staticmethod
    def _joins(other: Lock, lock: Lock) -> bool:
        assert isinstance(other, FdLock)
        assert isinstance(lock, FdLock)
        return Ranges._joins(other, lock) and other.fd is lock.fd and other.on == lock.on


class FdLocks:
    """Every lock held through one node, by object."""

    def __init__(self) -> None:
        self._files: dict[Gfid, FdRanges] = {}
        self._tally = Tally()

    def __len__(self) -> int:
        return self._tally.held

    def __iter__(self) -> Iterator[FdLock]:
        for queue in list(self._files.values()):
            yield from list(queue.held)  # type: ignore[misc]

    def holds(self, lock: FdLock) -> bool:
        """Return whether the lock is still held, whole and unchanged."""
        queue = self._files.get(lock.fd.gfid)
        return queue is not None and lock in queue.held

    def through(self, fd: Fd) -> list[FdLock]:
        """Return the locks that were taken through this fd."""
        queue = self._files.get(fd.gfid)
        return [] if queue is None else [lock for lock in queue.held if lock.fd is fd]  # type: ignore[misc, attr-defined]

    def overlapping(self, client: str, owner: bytes, gfid: Gfid, flock: Flock) -> list[FdLock]:
        """Return an owner's locks that overlap a range."""
        queue = self._files.get(gfid)
        wanted = Lock("", client, owner, False, *byte_range(flock))
        held: list[FdLock] = [] if queue is None else queue.held  # type: ignore[assignment]
        return [lock for lock in held if lock.same_owner(wanted) and lock.overlaps(wanted)]

    def kept(self, client: str, owner: bytes, gfid: Gfid, flock: Flock) -> list[Flock]:
        """Return the requests that restore an owner's current locks in a range after it has locked the whole range.

        The parts that it holds now are returned as locks and the gaps as unlocks, so it never holds less than it does
        now. The list is empty if it holds nothing in the range.
        """
        start, end = byte_range(flock)
        held = self.overlapping(client, owner, gfid, flock)
        pieces: list[Flock] = []
        for lock in sorted(held, key=lambda each: each.start):
            if start < lock.start:
                pieces.append(flock_of(lock, LockType.UNLOCK, start, lock.start))
            pieces.append(flock_of(lock, lock.type, max(start, lock.start), min(end, lock.end)))
            start = lock.end
        if held and start < end:
            pieces.append(flock_of(held[-1], LockType.UNLOCK, start, end))
        return pieces

    def taken(self, call: Call, owner: bytes, fd: Fd, flock: Flock, on: frozenset[int] = frozenset()) -> None:
        """Record a granted lock. It replaces its owner's locks in that range, whichever fd took them."""
        queue = self._files.setdefault(fd.gfid, FdRanges(self._files, fd.gfid, self._tally))
        start, end = byte_range(flock)
        exclusive, call = flock.type == LockType.WRITE, call.with_xdata(None)
        queue.hold(FdLock("", call.client, owner, exclusive, start, end, pid=flock.pid, fd=fd, call=call, on=on))

    def unlocked(self, client: str, owner: bytes, gfid: Gfid, flock: Flock | None = None) -> None:
        """Record that an owner has unlocked a range, or the whole object if `flock` is None."""
        queue = self._files.get(gfid)
        if queue is not None:
            start, end = (0, END) if flock is None else byte_range(flock)
            queue.carve(Lock("", client, owner, False, start, end))
            self._drop_if_empty(queue)

    def forget(self, lock: FdLock) -> None:
        """Remove one lock, which must be held."""
        queue = self._files[lock.fd.gfid]
        queue.let_go(queue.held.index(lock))
        self._drop_if_empty(queue)

    def released(self, fd: Fd) -> list[FdLock]:
        """Remove and return the locks of a closed fd."""
        gone = self.through(fd)
        for lock in gone:
            self.forget(lock)
        return gone

    def disconnected(self, client: str) -> None:
        """Remove the locks of a disconnected client."""
        for queue in list(self._files.values()):
            queue.drop_client(client)
            self._drop_if_empty(queue)

    def clear(self) -> None:
        self._files.clear()
        self._tally = Tally()

    def _drop_if_empty(self, queue: FdRanges) -> None:
        if queue.empty:
            self._files.pop(queue.gfid, None)
