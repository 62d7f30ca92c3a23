"""Deferred locking for transactions on an open file on local bricks. The lock is usually never taken.

The lock excludes other clients and healers. Bricks with `locks_at_once` have no client other than this afr, whose own
healers and strict reads announce themselves through `OpenTransactions.released`. The lock is taken only then, before
they can request it. The on-disk changelog is the same as in any other transaction.
"""

from __future__ import annotations

from typing import Any

from volgraph.graph import Answers, Fd, XattropKind
from volgraph.graph.answers import answers_of, replies_at_once

from ..locks.child_locks import InodeLock
from ..replica_set import ReplicaSet
from .transaction import Transaction

ADD = XattropKind.ADD_ARRAY


def may_put_off_lock(afr: ReplicaSet, fd: Fd) -> bool:
    """Return whether every replica is an exclusive local brick that is online, good and has the file open."""
    for child in afr.children:
        if not child.locks_at_once or child not in fd.slots:
            return False
    copies = afr.copies
    if not afr.is_alone or afr.laggard_timeout or afr.suspects.children or copies.keys.arbiters:
        return False
    state = copies.inodes.known(fd.gfid)
    if state is None or state.generation != copies.generation or state.missed_removal:
        return False
    return len(state.readable) == len(copies.up) == len(copies.keys.pending)


def announce(transaction: Transaction) -> bool:
    """Do the pre-op without the lock.

    Return False if a replica refused or has other counters set. The lock is then taken, and `Transaction.begin`
    evaluates the replies.
    """
    children, values = transaction.afr.children, transaction.announcement
    replies = replies_at_once(children, "fxattrop", (transaction.call, transaction.marked[0], ADD, values))
    if type(replies) is list and [reply.values for reply in replies].count(values) == len(children):
        transaction.announced = True
        return True
    transaction.pre_op_sent = answers_of(children, replies)
    take_lock(transaction)
    return False


def take_lock(transaction: Transaction) -> None:
    """Take the deferred lock, which turns the transaction into an ordinary one."""
    afr, answers = transaction.afr, Answers[Any]()
    lock = InodeLock.for_data(transaction.marked[0])
    lock.take(answers, afr.laggards.unfenced(transaction.live), transaction.call, transaction.domain, wait=False)
    outcomes = transaction.steps.by_child(answers.outcomes)
    transaction.locks = [lock]
    transaction.granted = [(lock, child) for child, outcome in outcomes.items() if outcome.ok]
    transaction.drop(outcomes)


def settle(transaction: Transaction) -> Answers[Any] | None:
    """Do the post-op of a transaction that `ends_plainly`. A replica that refuses keeps its dirty flag.

    Return None if all replicas succeeded immediately, else their answers.
    """
    afr = transaction.afr
    afr.changed()
    args = transaction.call, transaction.marked[0], ADD, transaction.settlement()
    replies = replies_at_once(afr.children, "fxattrop", args)
    return replies if isinstance(replies, Answers) else None
