"""Compound calls: lock with pre-op, and post-op with unlock, each in one message, which saves a round trip.

The first message is used only while all replicas are online and, as far as this client knows, good. If another client
holds a lock or a replica lacks the object, the completed steps are undone and the transaction starts again stepwise.
Nothing has changed by then, except that some replicas briefly had a dirty flag.

The change itself is never part of the message. If two clients each got the lock on one replica, they would create two
objects with the same name.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from volgraph.graph import Answers, Call, Fd, Gfid, Loc, Outcome, Translator
from volgraph.graph.chains import Chain, Chaining

from ..locks.child_locks import Lock
from ..replica_set import ReplicaSet
from .phases import Outcomes, Phase, Phases


class Transacting(Protocol):
    """The interface of `Transaction` that compound calls use."""

    afr: ReplicaSet
    call: Call
    locks: Sequence[Lock]
    marked: Sequence[Loc | Fd]
    live: set[int]
    granted: list[tuple[Lock, int]]

    @property
    def domain(self) -> str: ...
    @property
    def announcement(self) -> dict[str, bytes]: ...
    def settlement(self) -> dict[str, bytes]: ...
    def xattrop(
        self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd, values: dict[str, bytes]
    ) -> None: ...
    def drop(self, outcomes: Outcomes) -> None: ...


def take_chains(afr: ReplicaSet, children: Collection[int]) -> bool:
    """Return whether these children can be sent compound calls.

    They are not used with `laggard-timeout`, which needs to know which step is late.
    """
    if not afr.servers or afr.laggard_timeout:
        return False
    return all(getattr(afr.children[child], "chains", False) for child in children)


def may_lock_and_mark(afr: ReplicaSet, gfids: Collection[Gfid]) -> bool:
    """Return whether all replicas are online, accept compound calls, and were good at the last inspection."""
    up = afr.copies.up
    if len(up) < len(afr.copies.keys.pending) or not take_chains(afr, up):
        return False
    return all(map(afr.copies.all_good_at_last, gfids))


def lock_and_mark(transaction: Transacting) -> Phases[Sequence[tuple[int, Mapping[str, bytes]]]]:
    """Lock and pre-op in one message. Return a (child, changelog) pair for each child and marked object.

    An empty result means that a child refused a step and everything was undone, except on children that are now
    unreachable.
    """
    locks, marked = transaction.locks, transaction.marked
    chain = Chain()
    for lock in locks:
        lock.take(chain, (), transaction.call, transaction.domain, wait=False)
    for target in marked:
        transaction.xattrop(chain, (), target, transaction.announcement)
    outcomes = yield _phase("lock and pre-op", transaction, dict.fromkeys(transaction.live, chain))
    done = {child: _successes(outcome) for child, outcome in outcomes.items()}
    transaction.granted = [
        (lock, child) for child, steps in done.items() for lock, _ in zip(locks, steps, strict=False)
    ]
    if all(len(steps) == len(locks) + len(marked) for steps in done.values()):
        return [(child, step.values) for child, steps in done.items() for step in steps[len(locks) :]]
    marks = {child: max(0, len(steps) - len(locks)) for child, steps in done.items()}
    yield from unmark_and_unlock(transaction, marks)
    transaction.drop({child: outcome for child, outcome in outcomes.items() if _error(outcome) == errno.ENOTCONN})
    return ()


def unmark_and_unlock(transaction: Transacting, marks: Mapping[int, int]) -> Phases[None]:
    """Post-op and unlock in one message, when no replica is to be blamed.

    `marks` gives, by child, how many of the marked objects carry the pre-op's dirty flag.
    """
    values = transaction.settlement()
    held = {child: [lock for lock, holder in transaction.granted if holder == child] for child in marks}
    chains: dict[int, Chain] = {}
    before = None
    for child, count in marks.items():
        if (count, held[child]) != before:  # usually all children get the same chain
            chain, before = Chain(), (count, held[child])
            for target in transaction.marked[:count]:
                transaction.xattrop(chain, (), target, values)
            for lock in held[child]:
                lock.give(chain, (), transaction.call, transaction.domain)
        if chain.steps:
            chains[child] = chain
    outcomes = yield _phase("post-op and unlock", transaction, chains)
    transaction.granted = [(lock, child) for lock, child in transaction.granted if child not in marks]
    for child, outcome in outcomes.items():
        if _error(outcome):  # the steps after the failed one were not executed
            tried = len(outcome.value or ()) - marks[child]
            transaction.granted += [(lock, child) for lock in held[child][max(0, tried) :]]


def _phase(name: str, transaction: Transacting, chains: Mapping[int, Chain]) -> Phase:
    """Return a phase that sends each child its chain."""

    def send() -> Answers[Any]:
        answers: Answers[Any] = Answers()
        for child in sorted(chains):
            answers.wind((transaction.afr.children[child],), Chaining.chain, chains[child].steps)
        return answers

    return Phase(name, send)


def _successes(outcome: Outcome[Sequence[Outcome[Any]]]) -> list[Any]:
    """Return the replies of the steps that a child completed."""
    return [step.value for step in outcome.value or () if step.error is None]


def _error(outcome: Outcome[Sequence[Outcome[Any]]]) -> int:
    """Return the errno of the failed step or of the whole message, or 0."""
    return outcome.errno or (outcome.value[-1].errno if outcome.value else 0)
