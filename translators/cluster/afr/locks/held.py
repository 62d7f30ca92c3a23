"""How healers, and some reads, hold a lock on several children. A transaction takes its locks in phases instead, and
callers above an afr have `caller_locks`."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from volgraph.graph import Answers, Call, Outcome, fail

from ..replica_set import ReplicaSet
from .child_locks import Lock


@asynccontextmanager
async def held(
    afr: ReplicaSet, children: Sequence[int], call: Call, lock: Lock, domain: str, wait: bool
) -> AsyncIterator[None]:
    """Hold a lock on all these children while the context lasts. Raises the error of the first child that refuses.

    The children are asked one after the other, in the order that all clients keep. A cancellation leaves no lock
    behind, even in the midst of a wait: all unlocks are sent before anything is awaited.
    """
    asked: list[int] = []
    answers: Answers[Any] = Answers()
    try:
        for child in children:
            if child in afr.laggards.fenced:
                raise fail(errno.ENOTCONN, f"{afr.children[child].name} is fenced")
            # Only the first wait is unlimited. After it, other clients may wait for locks that are held here already.
            before = afr.copies.up - {child} if asked or not wait else ()
            asked.append(child)
            # A healer tries first: a distant child would not grant even a free lock before the request is withdrawn.
            for waits in (False, True) if wait and afr.laggard_timeout and afr.laggards.is_patient else (wait,):
                answers, node = Answers(), (afr.children[child],)
                lock.take(answers, node, call, domain, waits)
                withdraw = partial(lock.give, Answers(), node, call, domain) if waits else None
                (outcome,) = await afr.laggards.gather(answers, afr.copies.up, before, withdraw)
                if outcome.errno != errno.EAGAIN:
                    break
            if outcome.error is not None:
                if child not in afr.laggards.fenced:
                    asked.remove(child)
                raise outcome.error
        yield
    finally:
        unlocked = give(afr, asked, call, lock, domain)
        if not answers.complete:
            afr.tasks.start(_give_once_granted(afr, asked[-1], answers, call, lock, domain))
        await given(afr, unlocked)


async def _give_once_granted(
    afr: ReplicaSet, child: int, answers: Answers[Any], call: Call, lock: Lock, domain: str
) -> None:
    """Give back a lock that a child still grants, because it does not let a waiting request be withdrawn."""
    (outcome,) = await answers.all()
    if outcome.ok:
        await given(afr, give(afr, [child], call, lock, domain))


def give(afr: ReplicaSet, children: Sequence[int], call: Call, lock: Lock, domain: str) -> Answers[Any]:
    """Send the unlocks, without waiting for the answers."""
    answers: Answers[Any] = Answers()
    afr.laggards.give(answers, children, lock, call, domain)
    return answers


async def given(afr: ReplicaSet, unlocks: Answers[Any]) -> list[Outcome[Any]]:
    """Wait for the answers to the unlocks."""
    return await afr.laggards.gather(unlocks, frozenset(afr.copies.up))
