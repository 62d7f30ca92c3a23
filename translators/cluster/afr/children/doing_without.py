"""Degraded-client locks, which tell `status` on any host which replicas a running client is not using.

A restarted server may be healed and look healthy while a client still does not use it, because the client has not
reconnected or has not learned of the heal. If the operator then stopped the next server, that client would lose the
volume. It could never learn of the heal either, since only the newer replica can prove it.

For each unused replica, the client holds a shared lock on the root of every server it is using. These locks block
nobody; `status` only counts them. They end with the client and leave nothing on disk.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from volgraph.graph import ROOT_LOC, Answers, Call, Flock, LockType, State, Translator, children_first, fail
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.sockets import Sockets
from volgraph.translators.storage.leaf import DOMAIN_PREFIX

from ..locks.child_locks import InodeLock
from ..replica_set import ReplicaSet
from .new_copies import others_that_know

SHARED = InodeLock(ROOT_LOC, Flock(LockType.READ))
ASKED_MAX = 10
AGAIN_SECONDS = 0.3


@define(eq=False)
class DoingWithout:
    afr: ReplicaSet
    kept_out: set[int] = field(init=False, factory=set)
    _away: set[int] = field(init=False, factory=set)
    """The replicas that went down and have not come back online."""
    _locked: dict[int, set[int]] = field(init=False, factory=dict)
    """By server, the replicas for which a lock was taken there."""
    _told: Collection[int] = field(init=False, default=())
    """The servers that were online at the last update. Any other server may have lost its locks."""
    _call: Call | None = field(init=False, default=None)

    def tell(self) -> None:
        """Update the locks, without waiting. Call when a replica comes, goes, becomes outdated or is known healed."""
        afr = self.afr
        self._away |= {number for number, child in enumerate(afr.children) if child.state is State.DOWN}
        self._away -= afr.copies.up
        unused, servers = self._away | afr.behind.children | self.kept_out, _servers(afr)
        if any(self._locked.get(server, set()) - unused for server in servers):
            self._count_on_all()
        for server in servers:
            locked = self._locked.get(server, set())
            kept = locked & unused if server in self._told else set()
            for copy in sorted(locked - kept):
                SHARED.give(Answers(), [afr.children[server]], self._own_call(), _domain(afr, copy))
            for copy in sorted(unused - kept):
                SHARED.take(Answers(), [afr.children[server]], self._own_call(), _domain(afr, copy), wait=False)
            self._locked[server] = unused
        self._told = servers

    def _count_on_all(self) -> None:
        """Invalidate the cached good copies of all objects.

        The cache may still blame a replica that another client has healed. A change would then fail if the other
        replicas went offline in the middle of it.
        """
        self.afr.copies.generation += 1
        self.afr.transactions.close_all_soon()

    def _own_call(self) -> Call:
        """Return the internal call whose lock owner holds all these locks."""
        self._call = self._call or self.afr.copies.own_call()
        return self._call


async def not_used_by_all(afr: ReplicaSet) -> tuple[str, ...]:
    """Return the names of the replicas that are online here but that some running client is not using."""
    if not _servers(afr):
        return ()
    keys = {copy: DOMAIN_PREFIX + _domain(afr, copy) for copy in sorted(afr.copies.up)}
    asking = afr.copies.own_call().with_xdata(dict.fromkeys(keys.values(), 0))
    outcomes = await afr.laggards.fan_out(Translator.lookup, asking, ROOT_LOC)
    counts = [outcome.value.xdata or {} for outcome in outcomes if outcome.value is not None]
    return tuple(afr.copies.name_of(copy) for copy, key in keys.items() if any(each.get(key) for each in counts))


async def require_used_by_none(afr: ReplicaSet, child: int) -> None:
    """Raise EBUSY if another client may still use the disk that is about to be replaced.

    Such a client has the old address in its spec. Its changes would go to the old disk and would not be recorded as
    missed by the new one. It is recognized by knowing the replica without holding a degraded-client lock for it. A
    client that has just started takes that lock shortly, so the check is retried.
    """
    for _ in range(ASKED_MAX):
        if not any([await _others_using(afr, server, child) for server in _servers(afr)]):
            return
        await afr.seams.clock.sleep(AGAIN_SECONDS)
    name = afr.copies.name_of(child)
    raise fail(
        errno.EBUSY,
        f"another program may still use the old disk of {name}: stop the old server, or end all programs that were "
        "started with its address or are stopped (Ctrl-Z), on all machines; then type this again",
    )


async def _others_using(afr: ReplicaSet, server: int, child: int) -> bool:
    key = DOMAIN_PREFIX + _domain(afr, child)
    knowing = await others_that_know(afr, server, child)
    locks = (await afr.children[server].lookup(afr.copies.own_call().with_xdata({key: 0}), ROOT_LOC)).xdata or {}
    without = locks.get(key)
    return isinstance(without, int) and knowing > max(0, without - 1)  # one of the locks is this client's


def _servers(afr: ReplicaSet) -> list[int]:
    """Return the online children that other clients can reach. Empty in a simulation, which has no operator."""
    if not isinstance(afr.seams.network, Sockets):
        return []
    return [each for each in sorted(afr.copies.up) if any(node.remote for node in children_first(afr.children[each]))]


def _domain(afr: ReplicaSet, copy: int) -> str:
    return f"{afr.copies.keys.pending[copy]}.volgraph-unused"
