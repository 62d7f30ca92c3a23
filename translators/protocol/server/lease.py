"""Session leases: when a server stops waiting for a silent client that holds locks.

A client is probed only while it holds or awaits a lock. Its lease runs from the first probe that it ignores, whether or
not the lock is wanted, so the leases on all replicas run out together. After that the session ends as soon as another
client wants one of its locks.

Time is counted in ticks instead of being read from the clock, so a server that was frozen does not blame its clients.
"""

from collections.abc import Collection
from typing import Protocol

from attrs import define, field

from volgraph.graph import Translator, children_first
from volgraph.graph.admin import find_all
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.runtime.tasks import Tasks
from volgraph.translators.storage.locks import LockKeeper, LockStatus

TICK_SECONDS = 1.0


def _keepers(volume: Translator) -> Collection[LockKeeper]:
    return find_all(children_first(volume), LockKeeper).values()


async def lock_status(volume: Translator, client: str, owners: Collection[bytes] | None = None) -> LockStatus:
    """Return the combined `LockKeeper.lock_status` of all nodes of a volume."""
    status = LockStatus.NONE
    for keeper in _keepers(volume):
        status |= await keeper.lock_status(client, owners)
    return status


class Holder(Protocol):
    """The interface that a lease needs from its session."""

    client: str
    ended: bool

    @property
    def lock_grace(self) -> float: ...
    def is_throttled(self) -> bool: ...
    def probe(self) -> None: ...
    def expire(self, silent_seconds: float) -> None: ...


@define(eq=False)
class Lease:
    """The lease of one session. `of_server` is true if the client is part of an inner server."""

    session: Holder
    volume: Translator
    seconds: float
    of_server: bool
    clock: Clock
    tasks: Tasks
    _idle_seconds: float = field(init=False, default=0.0)
    _ignored_seconds: float | None = field(init=False, default=None)
    """The age of the unanswered probe, or None if there is none."""
    _watching: bool = field(init=False, default=False)

    def renew(self) -> None:
        self._idle_seconds, self._ignored_seconds = 0.0, None

    def watch(self) -> None:
        """Run the lease until the client has no locks. Call this when a lock request starts and when it completes."""
        if not self._watching and not self.session.ended:
            self._watching = True
            self.tasks.start_daemon(self._run())

    async def _run(self) -> None:
        session, probe_after = self.session, self.seconds / 4
        tick = min(TICK_SECONDS, probe_after)
        while True:
            await self.clock.sleep(tick)
            if session.ended or not any(keeper.has_locks(session.client) for keeper in _keepers(self.volume)):
                break
            if session.is_throttled():
                self.renew()
            elif self._ignored_seconds is not None:
                self._ignored_seconds += tick
                if self._ignored_seconds >= self.seconds:
                    await self._expire_if_wanted()
            elif self._idle_seconds + tick > probe_after:
                self._ignored_seconds = 0.0
                session.probe()
            else:
                self._idle_seconds += tick
        self._watching = False

    async def _expire_if_wanted(self) -> None:
        status = await lock_status(self.volume, self.session.client)
        ignored = self._ignored_seconds  # the client may have answered meanwhile
        if ignored is not None and status & LockStatus.WANTED and ignored >= self._limit(status):
            self.session.expire(ignored)

    def _limit(self, status: LockStatus) -> float:
        """Return how long a client with these locks may ignore a probe.

        The grace covers the whole session. An application that writes under an fcntl lock also has an eager lock on the
        file, and would otherwise lose both to the next client that needs that. An inner server is the exception, since
        one application's lock must not delay the failover of all its other clients.
        """
        blocks_failover = self.of_server and LockStatus.INTERNAL_WANTED in status
        return self.session.lock_grace if LockStatus.HOLDS_FCNTL in status and not blocks_failover else self.seconds
