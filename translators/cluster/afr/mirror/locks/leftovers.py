"""Leftovers: fcntl locks that a minority of the replicas keeps after the majority has released them.

An unlock does not pass a silent link, so that replica keeps the lock until the connection times out. A request may
treat such a replica as offline. That is always safe, because a holder needs a majority. But it leaves the new lock
without a spare replica, so a lock that is merely changing hands must not pass for a leftover.

A lock is *outvoted* on a replica if a majority reports that its holder does not have it. It is a leftover once the same
holder has been outvoted in two surveys that are `CONFIRM_SECONDS` apart, and until that replica reports anything else.
"""

import math
from collections.abc import Collection

from attrs import define, field

from volgraph.graph import Call, Flock, LockCommand, LockType, Translator, wind

from ..lock_types import FcntlLock
from ..replica_set import ReplicaSet

CONFIRM_SECONDS = 0.5
MEMORY_SECONDS = 60.0
"""How long a survey is kept, and so the longest pause after which a retried non-blocking request passes a leftover."""


def follows_majority(afr: ReplicaSet) -> bool:
    """Return whether a mirror passes leftovers.

    Without rule 27 it would gain little, because the new holder's first change would wait for the same silent client.
    """
    return afr.mode.is_strict and bool(afr.mode.laggard_timeout)


@define(eq=False)
class Survey:
    """What the replicas last reported about one kind of request. Times are monotonic."""

    started_at: float = -math.inf
    holders: dict[int, Flock] = field(factory=dict)
    """The conflicting lock on each busy replica."""
    outvoted_since: dict[int, float] = field(factory=dict)
    leftovers: set[int] = field(factory=set)

    def record(self, replies: dict[int, Flock], outvoted: Collection[int], now: float) -> None:
        self.forget([replica for replica, holder in self.holders.items() if replies.get(replica) != holder])
        self.holders = {replica: flock for replica, flock in replies.items() if flock.type != LockType.UNLOCK}
        for replica in outvoted:
            if now - self.outvoted_since.setdefault(replica, now) >= CONFIRM_SECONDS:
                self.leftovers.add(replica)

    def forget(self, replicas: Collection[int]) -> None:
        for replica in replicas:
            self.outvoted_since.pop(replica, None)
            self.leftovers.discard(replica)


class Surveys:
    """The recent surveys of one afr. Requests that conflict with the same locks share one."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self._surveys: dict[tuple[object, ...], Survey] = {}
        """Oldest first."""

    def latest(self, call: Call, lock: FcntlLock) -> Survey:
        """Return the last survey for this request, or an empty one."""
        expired = self._afr.seams.clock.monotonic() - MEMORY_SECONDS
        while self._surveys and self._surveys[oldest := next(iter(self._surveys))].started_at < expired:
            del self._surveys[oldest]
        return self._surveys.get(_key(call, lock)) or Survey()

    def is_due(self, call: Call, lock: FcntlLock) -> bool:
        """Return whether the last survey is old. Otherwise the traffic would grow with the number of waiters."""
        return self._afr.seams.clock.monotonic() - self.latest(call, lock).started_at >= CONFIRM_SECONDS

    def granted(self, call: Call, lock: FcntlLock, replicas: Collection[int]) -> None:
        """Record that these replicas have no leftover."""
        if self._surveys:
            self.latest(call, lock).forget(replicas)

    async def take(self, call: Call, lock: FcntlLock) -> None:
        """Ask every online replica for a conflicting lock. This takes no lock, so it disturbs no holder."""
        afr, survey, key = self._afr, self.latest(call, lock), _key(call, lock)
        self._surveys.pop(key, None)
        self._surveys[key] = survey
        survey.started_at = afr.seams.clock.monotonic()
        answers = wind(afr.replicas.children_up(), Translator.lk, call, lock.target, LockCommand.GET, lock.flock)
        outcomes = await afr.fencing.gather(answers, frozenset(afr.replicas.up))
        replies = {afr.replicas.index[each.child]: each.reply.flock for each in outcomes if each.ok}
        outvoted = [replica for replica, holder in replies.items() if self._is_outvoted(holder, replies)]
        survey.record(replies, outvoted, afr.seams.clock.monotonic())

    def _is_outvoted(self, holder: Flock, replies: dict[int, Flock]) -> bool:
        if holder.type == LockType.UNLOCK:
            return False
        # A replica reports only one of several shared locks, so another shared lock proves nothing.
        against = [replica for replica, other in replies.items() if other != holder and not _are_shared(other, holder)]
        return self._afr.replicas.quorum.met(against)


def _are_shared(first: Flock, second: Flock) -> bool:
    return first.type == second.type == LockType.READ


def _key(call: Call, lock: FcntlLock) -> tuple[object, ...]:
    """An owner that holds part of the range sees other conflicts than the rest, because its own locks are none."""
    owner = (call.client, call.lk_owner) if lock.kept() else None
    return (*lock.covers, lock.flock.type, owner)
