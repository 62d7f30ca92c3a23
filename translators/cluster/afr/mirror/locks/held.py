"""Internal locks on several replicas, as a context manager for commands, healers and some reads.

**No brick is changed without a lock on that brick.** A lock on one replica protects no other, because a client that
stalls loses each lock separately. So the holder obtains each brick from `HeldLocks`. A request then either is refused
here, or travels on the connection that has the lock, and a server releases that lock only after the request has ended.

Transactions take their locks in phases instead, and callers above an afr go through `CallerLocks`.
"""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Concatenate

import attrs

from volgraph.graph import ROOT_LOC, Answers, Call, Outcome, State, Translator, fail
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.translators.common.cluster import REFUSALS

from ..lock_types import InodeLock, Lock
from ..replica_set import ReplicaSet
from ..superblock import Root

log = get_logger("afr")


@attrs.define(eq=False)
class LockedBrick(Translator):
    """A view of its only child, under the same name, that passes on no fop unless the lock is held.

    It is not among the nodes of the graph. Since it checks each request, a step of many requests may keep it.
    """

    check: Callable[[], None] = attrs.field(kw_only=True)
    """Raises ENOTCONN if the lock is not held."""

    def __attrs_post_init__(self) -> None:
        self._graph = self.child.graph  # for its tasks and seams

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        self.check()
        return super().relay(fop, *args, **kwargs)


class HeldLocks:
    """The bricks that `held` has locked. A request to any other, or after a lock is lost, fails with ENOTCONN."""

    def __init__(self, afr: ReplicaSet, children: Collection[int], tolerates_offline: bool) -> None:
        self._afr, self._tolerates_offline = afr, tolerates_offline
        self._outages = {child: self._outages_of(child) for child in children}
        """The locked replicas, each with its counts from before the first lock request."""

    def node(self, child: int) -> Translator:
        self._require_all()
        brick = self._afr.children[child]
        return LockedBrick(brick.name, [brick], check=partial(self._check, child))

    def root(self, child: int, call: Call | None = None) -> Root:
        return attrs.evolve(self._afr.replicas.root(child, call), node=self.node(child))

    def end(self) -> None:
        self._outages.clear()

    def _outages_of(self, child: int) -> tuple[int, int]:
        member = self._afr.replicas.members[child]
        return member.departures, member.disconnections

    def _require_kept(self, children: Iterable[int]) -> None:
        for child in children:
            if self._outages_of(child) != self._outages[child]:
                raise fail(errno.ENOTCONN, f"{self._afr.children[child].name} was offline and has lost its lock")

    def _require_all(self) -> None:
        nodes = self._afr.children
        offline = {child for child in self._outages if nodes[child].state is not State.UP}
        self._require_kept(sorted(self._outages.keys() - offline if self._tolerates_offline else self._outages))

    def _check(self, child: int) -> None:
        if child not in self._outages:
            raise fail(errno.ENOTCONN, f"{self._afr.children[child].name} is not locked")
        self._require_kept([child])
        self._require_all()


@asynccontextmanager
async def held(
    afr: ReplicaSet,
    children: Sequence[int],
    call: Call,
    lock: Lock,
    domain: str,
    wait: bool,
    tolerates_offline: bool = False,
) -> AsyncIterator[HeldLocks]:
    """Hold a lock on all these replicas within the block. Raise the error of the first that refuses.

    The replicas are locked one at a time, in the order that all clients use. A cancellation leaves no lock behind, even
    during a blocking wait, because all unlocks are sent before anything is awaited.

    Once one lock is lost, all bricks refuse, since another client may need only that lock to outdate what this one has
    read. With `tolerates_offline`, the others continue until that replica returns.
    """
    locks = HeldLocks(afr, children, tolerates_offline)
    asked: list[int] = []
    answers: Answers[Any] = Answers()
    try:
        for child in afr.replicas.in_order(children):
            if child in afr.fencing.fenced:
                raise fail(errno.ENOTCONN, f"{afr.children[child].name} is fenced")
            # Only the first wait is unbounded. After it, other clients may be waiting for locks already held here.
            before = afr.replicas.up - {child} if asked or not wait else ()
            asked.append(child)
            # A healer tries without blocking first: a distant replica would not grant even a free lock before the
            # request is withdrawn.
            tries_first = wait and afr.mode.laggard_timeout and afr.fencing.fencing_suspended
            attempts = (False, True) if tries_first else (wait,)
            for waits in attempts:
                answers, node = Answers(), (afr.children[child],)
                lock.take(answers, node, call, domain, waits)
                withdraw = partial(lock.unlock, Answers(), node, call, domain) if waits else None
                (outcome,) = await afr.fencing.gather(answers, afr.replicas.up, before, withdraw)
                if outcome.errno != errno.EAGAIN:
                    break
            if outcome.error is not None:
                if child not in afr.fencing.fenced:
                    asked.remove(child)
                raise outcome.error
        yield locks
    finally:
        locks.end()
        unlocked = unlock(afr, asked, call, lock, domain)
        if not answers.complete:
            afr.tasks.start(_unlock_once_granted(afr, asked[-1], answers, call, lock, domain))
        await wait_for_unlocks(afr, unlocked)


def held_by_command(
    afr: ReplicaSet, children: Collection[int], wait: bool = True
) -> AbstractAsyncContextManager[HeldLocks]:
    """Hold the lock on these roots by which the commands that change the members exclude each other."""
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.stored_name}:accept"
    return held(afr, sorted(children), afr.replicas.own_call(), lock, domain, wait)


async def same_brick(afr: ReplicaSet, child: int) -> str:
    """Return the name of another child that reaches the same brick, or "".

    After a mistyped port, for example, one disk would count as two replicas. A lock held through one such child is
    refused through the other. This test writes nothing, and distinguishes a disk from its clone.
    """
    lock, domain = InodeLock.for_metadata(ROOT_LOC), f"{afr.name}:{afr.seams.new_gfid().text}"
    with ignoring(log, *REFUSALS, errno.ENOSYS, errno.EAGAIN):  # a child that cannot lock cannot be tested
        async with held(afr, [child], afr.replicas.own_call(), lock, domain, wait=False):
            for other, node in enumerate(afr.children):
                try:
                    if other != child:
                        async with held(afr, [other], afr.replicas.own_call(), lock, domain, wait=False):
                            pass
                except OSError as error:
                    if error.errno == errno.EAGAIN:
                        return node.name
                    log_ignored(log, error)
    return ""


async def _unlock_once_granted(
    afr: ReplicaSet, child: int, answers: Answers[Any], call: Call, lock: Lock, domain: str
) -> None:
    """Release a lock that is granted late by a child that cannot withdraw a blocked request."""
    (outcome,) = await answers.all()
    if outcome.ok:
        await wait_for_unlocks(afr, unlock(afr, [child], call, lock, domain))


def unlock(afr: ReplicaSet, children: Sequence[int], call: Call, lock: Lock, domain: str) -> Answers[Any]:
    """Send the unlocks without waiting for the replies."""
    answers: Answers[Any] = Answers()
    afr.fencing.unlock(answers, children, lock, call, domain)
    return answers


async def wait_for_unlocks(afr: ReplicaSet, unlocks: Answers[Any]) -> list[Outcome[Any]]:
    """Wait for the replies to the unlocks."""
    return await afr.fencing.gather(unlocks, frozenset(afr.replicas.up))
