"""Conversion between a call's `Flock` and the byte range that it covers."""

from __future__ import annotations

import errno
from collections.abc import Sequence

from volgraph.graph import Flock, LockType, fail

from .lock_queue import END, Lock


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
