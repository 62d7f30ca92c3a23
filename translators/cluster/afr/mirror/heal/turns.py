"""Turns among the healers of a mirror, so that a backlog is healed once.

A turn only saves work. Each heal still locks its objects, so overlapping healers are safe.

- The turn is a try-lock on the root of the first online replica. Its byte range is the next `LEASE_SECONDS` of wall
  time, and the holder keeps moving it. So the lock of a silent client stops conflicting, on any server.
- The lock domain names the servers that the client uses. A healer thus never keeps out one that reaches others.
- A requested heal posts a shared lock in a second domain, and the background healer stops when it sees that.
- Within one client, the background healer stops while a requested heal has or wants the turn. That needs no lock.
"""

import errno
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import Any

from attrs import define, field

from volgraph.graph import ROOT_LOC, Answers, Call, Flock, LockType, ReplyFuture, State, Translator, children_first

from ..lock_types import InodeLock
from ..replica_set import ReplicaSet

TURN_DOMAIN, REQUEST_DOMAIN = "volgraph-healer-1", "volgraph-heal-request-1"
LEASE_SECONDS = 10
"""How long a silent client keeps the turn. Clients whose clocks differ by more may heal concurrently."""
RENEW_SECONDS = 1.0
HANDOVER_PAUSES = (0.05, 0.15, 0.3, 0.5, 0.5, 0.5, 1.0)
"""A requested heal tries for the turn after each of these, and then works without it."""


@define(eq=False)
class _Lease:
    """A lock that expires unless it is renewed."""

    _turns: HealTurns
    _prefix: str
    _type: LockType = LockType.WRITE
    _unlock: Callable[[], None] | None = field(init=False, default=None)

    async def renew(self) -> bool:
        """Take or extend the lease. Return False only if another client has it: no error may prevent a heal."""
        while (place := self._turns.place()) is not None:
            code = await self._lock(*place)
            if place == self._turns.place():
                return code != errno.EAGAIN
        return True

    async def _lock(self, replica: int, suffix: str) -> int:
        afr, call, domain, answers = self._turns.afr, self._turns.call, self._prefix + suffix, Answers[Any]()
        lock = InodeLock(ROOT_LOC, Flock(self._type, afr.seams.clock.time_ns() // 10**9, LEASE_SECONDS))
        unlock = partial(afr.fencing.unlock, Answers(), [replica], lock, call, domain)
        lock.take(answers, [afr.children[replica]], call, domain, wait=False)
        replies, is_granted = [reply for _, reply in answers.missing()], False

        def undo_late_grant(reply: ReplyFuture[Any]) -> None:
            if reply.error is None:
                unlock()

        try:
            (outcome,) = await afr.fencing.gather_all(answers)
            is_granted = outcome.ok
        finally:
            self.release()
            if is_granted:
                self._unlock = unlock
            else:  # the replica may be fenced, or this task cancelled
                for reply in replies:
                    reply.when_settled(partial(undo_late_grant, reply))
        return outcome.errno

    def release(self) -> None:
        """Unlock without waiting for the reply."""
        unlock, self._unlock = self._unlock, None
        if unlock is not None:
            unlock()


class HealTurns:
    """One client's side of the turns. A mirror with a local brick has only one process, and takes no lock."""

    def __init__(self, afr: ReplicaSet) -> None:
        self.afr = afr
        self._requests = 0
        self._is_refused = False
        self._background_ended: ReplyFuture[None] | None = None
        """The end of this client's latest background heal. No lease excludes that one, since both have one owner."""
        self._gave_up_at = -math.inf
        """When a handover last timed out. A command runs several heals, which need not all wait for one healer."""

    @cached_property
    def call(self) -> Call:
        return self.afr.replicas.own_call()

    @cached_property
    def _servers(self) -> list[list[Translator]]:
        return [[node for node in children_first(child) if node.remote] for child in self.afr.children]

    def place(self) -> tuple[int, str] | None:
        """Return the replica that has the locks and the suffix of their domains, or None if none is online."""
        up = self.afr.replicas.up
        used = [each in up and node.state is State.UP for each, nodes in enumerate(self._servers) for node in nodes]
        mask = sum(is_used << position for position, is_used in enumerate(used))
        return (min(up), f":{mask:x}:{self.afr.stored_name}") if up else None

    def must_yield(self) -> bool:
        """Return whether the background heal should leave the remaining objects to another heal."""
        return self._is_refused or self._requests > 0

    @asynccontextmanager
    async def in_background(self) -> AsyncIterator[None]:
        """Try to have the turn during the block, which checks `must_yield` at its start and between objects."""
        turn, probe = _Lease(self, TURN_DOMAIN), _Lease(self, REQUEST_DOMAIN)

        async def renew() -> None:
            self._is_refused = not (await turn.renew() and await probe.renew())
            probe.release()

        ended = self._background_ended = ReplyFuture[None]()
        try:
            async with self._renewing(renew, renew, turn, probe):
                yield
        finally:
            ended.resolve(None)

    @asynccontextmanager
    async def on_request(self) -> AsyncIterator[None]:
        """Rule 75: take the turn from the background healers. The block also runs if one is slow to stop."""
        turn, request = _Lease(self, TURN_DOMAIN), _Lease(self, REQUEST_DOMAIN, LockType.READ)

        async def renew() -> bool:
            if has_turn := await turn.renew():
                request.release()
            else:
                await request.renew()
            return has_turn

        async def take_over() -> None:
            clock = self.afr.seams.clock
            pauses = iter(HANDOVER_PAUSES if clock.monotonic() - self._gave_up_at > LEASE_SECONDS else ())
            while not await renew():
                if (pause := next(pauses, None)) is None:
                    self._gave_up_at = clock.monotonic()
                    break
                await clock.sleep(pause)

        self._requests += 1
        try:
            if self._background_ended is not None and not self._background_ended.settled:
                await self.afr.seams.clock.within(sum(HANDOVER_PAUSES), self._background_ended)
            async with self._renewing(take_over, renew, turn, request):
                yield
        finally:
            self._requests -= 1

    @asynccontextmanager
    async def _renewing(
        self, take: Callable[[], Awaitable[object]], renew: Callable[[], Awaitable[object]], *leases: _Lease
    ) -> AsyncIterator[None]:
        """Hold leases during the block. Leaving it waits for nothing."""
        if not all(self._servers):
            yield
            return
        ended = ReplyFuture[None]()

        def release() -> None:
            for lease in leases:
                lease.release()

        async def keep() -> None:
            while not await self.afr.seams.clock.within(RENEW_SECONDS, ended):
                await renew()
            release()  # the last renewal may have outlasted the block

        try:
            await take()
            self.afr.tasks.start_daemon(keep())
            yield
        finally:
            ended.resolve(None)
            release()
