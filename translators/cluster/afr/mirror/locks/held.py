"""Internal locks on several replicas, as a context manager for healers and some reads.

Transactions take their locks in phases instead, and callers above an afr go through `CallerLocks`.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from volgraph.graph import ROOT_LOC, Answers, Call, Outcome, State, fail
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.translators.common.cluster import REFUSALS

from ..lock_types import InodeLock, Lock
from ..replica_set import ReplicaSet

log = get_logger("afr")


@asynccontextmanager
async def held(
    afr: ReplicaSet, children: Sequence[int], call: Call, lock: Lock, domain: str, wait: bool
) -> AsyncIterator[Callable[[], None]]:
    """Hold a lock on all these replicas within the block. Raise the error of the first that refuses.

    The replicas are locked one at a time, in the order that all clients use. A cancellation leaves no lock behind, even
    during a blocking wait, because all unlocks are sent before anything is awaited.

    Call the yielded function before each change. It raises ENOTCONN if a replica has returned without the lock.
    """
    departures = afr.replicas.departures

    def require_lock() -> None:
        for child in children:
            if afr.replicas.departures[child] != departures[child] and afr.children[child].state is State.UP:
                raise fail(errno.ENOTCONN, f"{afr.children[child].name} was offline and has lost its lock")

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
            tries_first = wait and afr.laggard_timeout and afr.fencing.fencing_suspended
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
        yield require_lock
    finally:
        unlocked = unlock(afr, asked, call, lock, domain)
        if not answers.complete:
            afr.tasks.start(_unlock_once_granted(afr, asked[-1], answers, call, lock, domain))
        await wait_for_unlocks(afr, unlocked)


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
