"""A program tells the servers which copies it does without, so that `status` on any machine can say it.

A server that was restarted may be healed, and look well, while a running program does not use it yet: the program has
not connected again, or has not learnt of the heal (see `behind`). If a person stopped the next server then, that
program would lose the volume. It could never learn of the heal either, as only the newer copy can prove it.

So for each such copy the program holds a shared lock of the root on the servers that it has. These locks block
no program: `status` only counts them. They end with the program, and leave nothing on a disk.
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
    """The copies that went down, and have not taken part again."""
    _locked: dict[int, set[int]] = field(init=False, factory=dict)
    """By server, the copies for which a lock was taken there."""
    _told: Collection[int] = field(init=False, default=())
    """The servers that took part at the last call. Any other one may have lost its locks."""
    _call: Call | None = field(init=False, default=None)

    def tell(self) -> None:
        """To be called when a copy comes or goes, falls behind, or is known to be healed. Nothing is waited for."""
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
        """Ask anew which copies of each object are good. This program may remember that one was blamed, which another
        program has healed since: a change would fail if the other copies went in its midst."""
        self.afr.copies.generation += 1
        self.afr.transactions.close_all_soon()

    def _own_call(self) -> Call:
        """One lock owner for all."""
        self._call = self._call or self.afr.copies.own_call()
        return self._call


async def not_used_by_all(afr: ReplicaSet) -> tuple[str, ...]:
    """The names of the copies that take part here, and that a running program does without."""
    if not _servers(afr):
        return ()
    keys = {copy: DOMAIN_PREFIX + _domain(afr, copy) for copy in sorted(afr.copies.up)}
    asking = afr.copies.own_call().with_xdata(dict.fromkeys(keys.values(), 0))
    outcomes = await afr.laggards.fan_out(Translator.lookup, asking, ROOT_LOC)
    counts = [outcome.value.xdata or {} for outcome in outcomes if outcome.value is not None]
    return tuple(afr.copies.name_of(copy) for copy, key in keys.items() if any(each.get(key) for each in counts))


async def require_used_by_none(afr: ReplicaSet, child: int) -> None:
    """Before a new disk takes the place of a copy. EBUSY: another program still uses the old one, as its spec has the
    old address. Its changes would go there, and would not be on record as missed by the new one.

    Such a program knows the copy, and does not say that it does without. One that has just started says so soon."""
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
    return isinstance(without, int) and knowing > max(0, without - 1)  # one of the locks is of this program


def _servers(afr: ReplicaSet) -> list[int]:
    """The children that take part, and that other programs can ask. A simulation has no person who would."""
    if not isinstance(afr.seams.network, Sockets):
        return []
    return [each for each in sorted(afr.copies.up) if any(node.remote for node in children_first(afr.children[each]))]


def _domain(afr: ReplicaSet, copy: int) -> str:
    return f"{afr.copies.keys.pending[copy]}.volgraph-unused"
