"""The transaction of an open file on local bricks. Its lock is put off, and mostly never taken.

The lock keeps off other clients and healers. Bricks that `locks_at_once` have no other client than this afr. Its own
healers and strict reads say that they come (`OpenTransactions.released`). Only then is the lock taken, before they can
ask for it. The marks on disk are those of any other transaction.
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
    """True if every copy is such a brick, is up, has the file open, and is known to be good."""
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
    """The pre-op. False: a copy has refused it, or bears other marks. Then `Transaction.begin` judges the answers."""
    children, values = transaction.afr.children, transaction.announcement
    replies = replies_at_once(children, "fxattrop", (transaction.call, transaction.marked[0], ADD, values))
    if type(replies) is list and [reply.values for reply in replies].count(values) == len(children):
        transaction.announced = True
        return True
    transaction.pre_op_sent = answers_of(children, replies)
    take_lock(transaction)
    return False


def take_lock(transaction: Transaction) -> None:
    """Take the lock that was put off. From now on the transaction is like any other."""
    afr, answers = transaction.afr, Answers[Any]()
    lock = InodeLock.for_data(transaction.marked[0])
    lock.take(answers, afr.laggards.unfenced(transaction.live), transaction.call, transaction.domain, wait=False)
    outcomes = transaction.steps.by_child(answers.outcomes)
    transaction.locks = [lock]
    transaction.granted = [(lock, child) for child, outcome in outcomes.items() if outcome.ok]
    transaction.drop(outcomes)


def settle(transaction: Transaction) -> Answers[Any] | None:
    """The post-op of a transaction that `ends_plainly`. Returns the answers, unless all have succeeded at once. A copy
    that refuses keeps its mark."""
    afr = transaction.afr
    afr.changed()
    args = transaction.call, transaction.marked[0], ADD, transaction.settlement()
    replies = replies_at_once(afr.children, "fxattrop", args)
    return replies if isinstance(replies, Answers) else None
