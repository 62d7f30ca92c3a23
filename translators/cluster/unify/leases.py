"""Placement leases, which make online migration safe at almost no cost while no migration runs.

Normally each client holds a shared lock on the root of each child: its lease. No file leaves the child while the lease
is held, so the client can cache the location of a file.

A migration requests that lock exclusively. Each client is notified, waits for its in-flight calls, and releases its
lease. From then on the client takes a shared lock on the file for each call, and asks the namespace where the file is.
The migration locks one file at a time exclusively while it moves that file.

Both locks are on the child that has the data. So a client that is disconnected loses its locks together with its access
to the data, and cannot write to an old location.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from attrs import define

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Contention,
    Flock,
    LockCommand,
    LockType,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
    is_outcome_unknown,
)
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.tasks import discard

log = get_logger("unify")

RETRY_SECONDS = 1.0
"""Minimum interval between attempts to take a lease that a migration holds."""


UNLOCK_RETRY_SECONDS = (0.0, 1.0)
"""The delays between successive attempts to unlock."""


async def unlock_with_retry(node: Translator, unlock: Callable[[], Awaitable[Any]]) -> None:
    """Release a lock, and retry on failure. A leaked lock would block other clients forever."""
    for pause in (*UNLOCK_RETRY_SECONDS, None):
        try:
            await unlock()
        except OSError as error:
            if error.errno in (errno.ENOTCONN, errno.EINVAL):  # the child is gone, and so is the lock
                return
            if pause is None:
                log.warning("%s: cannot release a lock, which may block other clients: %s", node.name, error)
            else:
                await node.seams.clock.sleep(pause)
        else:
            return


async def acquire(node: Translator, lock: Callable[[], Awaitable[Any]], unlock: Callable[[], Awaitable[Any]]) -> None:
    """Request a lock. If this raises OSError, the lock is not held.

    A request whose reply is lost may have been granted. The connection, and with it the lock, can outlive that error,
    as after a frame timeout. So such a request is followed by an unlock.
    """
    try:
        await lock()
    except OSError as error:
        if is_outcome_unknown(error):
            await unlock_with_retry(node, unlock)
        raise


@define(eq=False)
class Lease:
    """A lease on one member. A cached location is valid while the lease under which it was found is held.

    `place` is a child, or the namespace, from which nothing ever migrates.
    """

    place: Translator
    held: bool = True
    number: int = 0
    """Sequence number; later leases have higher numbers."""
    call: Call | None = None
    """Identifies the lock owner."""
    in_progress: int = 0
    """Number of in-flight calls on files of the child."""
    idle: ReplyFuture[None] | None = None
    """If set, resolved when no call is in flight any more."""

    def counted[R](self, answer: Awaitable[R], otherwise: Callable[[], Awaitable[R]]) -> Awaitable[R]:
        """Return `answer`, and count it as in flight until it completes.

        If `answer` is a coroutine, it has not started yet. If the lease is gone by the time it starts, `otherwise` is
        run instead.
        """
        if isinstance(answer, ReadyReply):
            return answer
        if isinstance(answer, ReplyFuture):
            self.in_progress += 1
            answer.when_settled(self._answered)
            return answer
        return self._run(answer, otherwise)

    async def _run[R](self, answer: Awaitable[R], otherwise: Callable[[], Awaitable[R]]) -> R:
        if not self.held:
            if isinstance(answer, Coroutine):
                discard(answer)
            return await otherwise()
        self.in_progress += 1
        try:
            return await answer
        finally:
            self._answered()

    def _answered(self) -> None:
        self.in_progress -= 1
        if not self.in_progress and self.idle is not None:
            self.idle.resolve(None)


class Leases:
    """The leases of one client."""

    def __init__(self, unify: Translator, namespace: Translator, own_call: Callable[[], Call]) -> None:
        self._unify = unify
        self._namespace = namespace
        self._own_call = own_call
        self.domain = f"{unify.name}:moves"
        """The lock domain in which migrations and clients exclude each other."""
        self.number = 0
        """The sequence number of the newest lease."""
        self._held = {namespace: Lease(namespace)}
        self._retry_at: dict[Translator, float] = {}
        self.losses = Counter[Translator]()
        """Per child, how often its locks may have been lost because it, or a node below it, went up or down."""
        self._disturbed = 0
        """Incremented whenever a lock that is being acquired may have been lost, or requested by a migration."""

    def known_since(self, place: Translator | None, number: int) -> Lease | None:
        """Return the lease on `place` if it has been held since before a search began.

        `number` is the value that `self.number` had when the search began.
        """
        lease = None if place is None else self._held.get(place)
        return lease if lease is not None and lease.number <= number else None

    def has(self, child: Translator) -> bool:
        return child in self._held

    @property
    def has_all(self) -> bool:
        return len(self._held) == len(self._unify.children) + 1  # + 1 for the namespace

    async def take(self, child: Translator) -> bool:
        """Take the lease on a child, unless a migration holds or wants the lock. Return whether the lease is held."""
        now = self._unify.seams.clock.monotonic()
        if child in self._held:
            return True
        if now < self._retry_at.get(child, 0.0) or child.state is not State.UP:
            return False
        self._retry_at[child] = now + RETRY_SECONDS
        call, disturbed = self._own_call(), self._disturbed
        lock = partial(self.lock, call, child, LockCommand.SET)
        with best_effort(log):
            await acquire(self._unify, partial(lock, LockType.READ), partial(lock, LockType.UNLOCK))
            if disturbed != self._disturbed:
                await lock(LockType.UNLOCK)
                return False
            self.number += 1
            self._held[child] = Lease(child, number=self.number, call=call)
        return child in self._held

    async def take_all(self, children: Iterable[Translator]) -> None:
        for answer in [self._unify.tasks.start(self.take(child)) for child in children]:
            await answer

    def lose(self, child: Translator) -> None:
        """Drop the lease on a child that went up or down, or had a node below it do so: the lock may be gone."""
        if child is self._namespace:
            return
        self._disturbed += 1
        self.losses[child] += 1
        self._retry_at.pop(child, None)
        if (lease := self._held.pop(child, None)) is not None:
            lease.held = False
            if child.state is State.UP:
                self._unify.tasks.start(self._release(lease))

    def on_contention(self, event: Contention) -> bool:
        """Release a lease whose lock a migration has requested. Return False for events of other lock domains."""
        if event.domain != self.domain:
            return False
        if event.gfid != ROOT_GFID:
            return True
        self._disturbed += 1
        if (lease := self._held.pop(event.source, None)) is not None:
            lease.held = False
            self._retry_at[lease.place] = self._unify.seams.clock.monotonic() + RETRY_SECONDS
            self._unify.tasks.start(self._release(lease))
        return True

    async def _release(self, lease: Lease) -> None:
        if lease.in_progress:
            lease.idle = ReplyFuture()
            await lease.idle
        assert lease.call is not None
        call = lease.call
        await unlock_with_retry(self._unify, lambda: self.lock(call, lease.place, LockCommand.SET, LockType.UNLOCK))

    def lock(self, call: Call, child: Translator, command: LockCommand, type: LockType) -> Awaitable[Any]:
        """Lock or unlock the root of a child."""
        return child.inodelk(call, self.domain, ROOT_LOC, command, Flock(type))
