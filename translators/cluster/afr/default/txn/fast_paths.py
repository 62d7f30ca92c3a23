"""The fast paths of a transaction, which combine or omit phases while no replica is expected to miss the change.

- Compound calls send the lock with the pre-op, and the post-op with the unlock.
- `optimistic-change-log` omits the pre-op.
- Deferred locking omits the lock and the unlock.
"""

import errno
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import define, field

from volgraph.graph import Answers, Fd, Gfid, Loc, Outcome, XattropKind
from volgraph.graph.fanout import Chain, answers_of, wind_fast
from volgraph.graph.features import features_of, send_compound
from volgraph.translators.cluster.afr.default.txn.transaction import Transaction
from volgraph.translators.cluster.afr.mirror.changelog import Kind, Update
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock

from ..state import DefaultMirror
from .runner import Phase, Phases
from .transaction import Stage


@define(eq=False, repr=False)
class FastTransaction(Transaction):
    """A transaction that takes a fast path wherever one applies, and otherwise runs the plain phase."""

    pre_op_sent: Answers[Any] | None = field(init=False, default=None)
    """The pre-op replies, if the lock and pre-op were sent before `begin`."""

    def begin(self) -> Phases[bool]:
        return self.phases(Stage.LOCK if self.pre_op_sent is None else Stage.PRE_OP)

    def _lock(self) -> Phases[bool]:
        is_compound = self.afr.servers and may_use_compound(self.afr, self.gfids) and not self._may_skip_pre_op()
        return bool(is_compound and (yield from self.begin_compound())) or (yield from super()._lock())

    def begin_compound(self) -> Phases[bool]:
        """Lock and pre-op in one compound call.

        Return False if a replica refused. No lock or dirty flag then remains, and the transaction may begin again
        stepwise.
        """
        self._register_dirty()
        for child, changelog in (yield from lock_and_pre_op(self)):
            self.pre_op_done = True
            self._read_blame(child, changelog)
        if not self.pre_op_done:
            yield from self._unlock()  # whatever `lock_and_pre_op` could not release
            self._renew_lock_owner()
        return self.pre_op_done

    def _pre_op(self) -> Phases[bool]:
        return self.pre_op_done or self._may_skip_pre_op() or (yield from super()._pre_op())

    def _may_skip_pre_op(self) -> bool:
        """Return whether `optimistic-change-log` lets this transaction skip the pre-op.

        That applies to entry and metadata changes while all replicas participate and are known to be good.
        """
        live, replicas = self.participants.live, self.afr.replicas
        if self.kind is Kind.DATA or not self.afr.optimistic_change_log or len(live) < len(replicas.keys.pending):
            return False
        return all(replicas.known_readable(gfid) == live for gfid in self.gfids)

    def _send_pre_op(self, target: Loc | Fd) -> Answers[Any]:
        return super()._send_pre_op(target) if self.pre_op_sent is None else self.pre_op_sent

    def _post_op(self) -> Phases[None]:
        participants = self.participants
        is_plain = self.pre_op_done and participants.blamed <= participants.blame_stored
        if not is_plain or not accept_compound(self.afr, participants.live):
            return super()._post_op()
        self._unregister_dirty()
        return post_op_and_unlock(self, dict.fromkeys(participants.live, len(self.marked)))

    @property
    def ends_cleanly(self) -> bool:
        """Whether ending needs only the post-op and unlock: all replicas agreed and no fsync is due.

        Always false with `laggard-timeout`, because the caller must learn of a late reply.
        """
        participants = self.participants
        everywhere = len(participants.live) == len(self.afr.replicas.keys.pending)
        return everywhere and not (
            self.outcome_unknown or participants.blamed or self.unstable or self.afr.mode.laggard_timeout
        )

    @property
    def ends_in_background(self) -> bool:
        """Whether the transaction ends plainly in one message, so that no caller has to wait for it.

        If this client dies first, identical replicas keep a dirty flag. GlusterFS bricks need two messages, the second
        after the reply to the first. A caller that did not wait for that and then computed for a long time would block
        all other clients with its locks.
        """
        return self.ends_cleanly and accept_compound(self.afr, self.participants.live)


def is_healthy(afr: DefaultMirror, gfids: Collection[Gfid] = ()) -> bool:
    """Return whether no replica is expected to miss a change to these objects, which the fast paths require.

    All members are online, including any that the spec omits, and all were good at the last inspection. Stragglers are
    not fenced either, since that needs to know which phase is late.
    """
    replicas = afr.replicas
    is_complete = len(replicas.up) == len(replicas.keys.pending)
    return is_complete and not afr.mode.laggard_timeout and all(map(replicas.last_all_good, gfids))


# --- compound calls ---------------------------------------------------------------------------------------------------
# The lock is sent in one message with the pre-op, and the post-op with the unlock. Each saves a round trip.
#
# The first message is used only while all replicas are online and, as far as this client knows, good. If another client
# holds a lock or a replica lacks the object, the completed steps are undone and the transaction starts again stepwise.
# Nothing has changed by then, except that some replicas briefly had a dirty flag.
#
# The change itself is never part of the message. If two clients each got the lock on one replica, they would create two
# objects with the same name.


def accept_compound(afr: DefaultMirror, children: Collection[int]) -> bool:
    """Return whether these children can be sent compound calls.

    They are not used with `laggard-timeout`, which needs to know which step is late.
    """
    if not afr.servers or afr.mode.laggard_timeout:
        return False
    return all(features_of(afr.children[child]).compound for child in children)


def may_use_compound(afr: DefaultMirror, gfids: Collection[Gfid]) -> bool:
    return is_healthy(afr, gfids) and accept_compound(afr, afr.replicas.up)


def lock_and_pre_op(transaction: Transaction) -> Phases[Sequence[tuple[int, Mapping[str, bytes]]]]:
    """Lock and pre-op in one message. Return a (child, changelog) pair for each child and marked object.

    An empty result means that a child refused a step and everything was undone, except on children that are now
    unreachable.
    """
    locks, marked = transaction.locks, transaction.marked
    chain = Chain()
    for lock in locks:
        lock.take(chain, (), transaction.call, transaction.domain, wait=False)
    for target in marked:
        transaction.xattrop(chain, (), target, Update(transaction.pre_op_values))
    outcomes = yield _phase("lock and pre-op", transaction, dict.fromkeys(transaction.participants.live, chain))
    done = {child: _successes(outcome) for child, outcome in outcomes.items()}
    transaction.granted = [
        (lock, child) for child, steps in done.items() for lock, _ in zip(locks, steps, strict=False)
    ]
    if all(len(steps) == len(locks) + len(marked) for steps in done.values()):
        return [(child, step.values) for child, steps in done.items() for step in steps[len(locks) :]]
    live = transaction.participants.live
    dirty_counts = {child: max(0, len(steps) - len(locks)) for child, steps in done.items() if child in live}
    yield from post_op_and_unlock(transaction, dirty_counts)
    transaction.drop({child: outcome for child, outcome in outcomes.items() if _error(outcome) == errno.ENOTCONN})
    return ()


def post_op_and_unlock(transaction: Transaction, dirty_counts: Mapping[int, int]) -> Phases[None]:
    """Post-op and unlock in one message, when no replica is to be blamed.

    `dirty_counts` gives, by child, how many of the marked objects carry the pre-op's dirty flag.
    """
    post_op = Update(transaction.post_op_values)
    held = {child: [lock for lock, holder in transaction.granted if holder == child] for child in dirty_counts}
    chains: dict[int, Chain] = {}
    before = None
    for child, count in dirty_counts.items():
        if (count, held[child]) != before:  # usually all children get the same chain
            chain, before = Chain(), (count, held[child])
            for target in transaction.marked[:count]:
                transaction.xattrop(chain, (), target, post_op)
            for lock in held[child]:
                lock.unlock(chain, (), transaction.call, transaction.domain)
        if chain.steps:
            chains[child] = chain
    outcomes = yield _phase("post-op and unlock", transaction, chains)
    transaction.granted = [(lock, child) for lock, child in transaction.granted if child not in dirty_counts]
    for child, outcome in outcomes.items():
        if _error(outcome):  # the steps after the failed one were not executed
            tried = len(outcome.value or ()) - dirty_counts[child]
            transaction.granted += [(lock, child) for lock in held[child][max(0, tried) :]]


def _phase(name: str, transaction: Transaction, chains: Mapping[int, Chain]) -> Phase:
    """Return a phase that sends each child its chain."""

    def send() -> Answers[Any]:
        answers: Answers[Any] = Answers()
        for child in sorted(chains):
            answers.call((transaction.afr.children[child],), send_compound, chains[child].steps)
        return answers

    return Phase(name, send)


def _successes(outcome: Outcome[Sequence[Outcome[Any]]]) -> list[Any]:
    """Return the replies of the steps that a child completed."""
    return [step.value for step in outcome.value or () if step.error is None]


def _error(outcome: Outcome[Sequence[Outcome[Any]]]) -> int:
    """Return the errno of the failed step or of the whole message, or 0."""
    return outcome.errno or (outcome.value[-1].errno if outcome.value else 0)


# --- deferred locking -------------------------------------------------------------------------------------------------
# A transaction on an open file on local bricks defers its lock, and usually never takes it.
#
# The lock excludes other clients and healers. Bricks with `local_locks` have no client other than this afr, whose own
# healers and strict reads announce themselves through `OpenTransactions.released`. The lock is taken only then, before
# they can request it. The on-disk changelog is the same as in any other transaction.

ADD = XattropKind.ADD_ARRAY


def may_defer_lock(afr: DefaultMirror, fd: Fd) -> bool:
    """Return whether every replica is an exclusive local brick that is online, good and has the file open."""
    for child in afr.children:
        if child not in fd.slots or not features_of(child).local_locks:
            return False
    replicas = afr.replicas
    if not is_healthy(afr) or not afr.is_alone or afr.suspects.children or replicas.keys.arbiters:
        return False
    state = replicas.inodes.known(fd.gfid)
    if state is None or state.epoch != replicas.epoch or state.missed_removal:
        return False
    return len(state.readable) == len(replicas.up)


def pre_op_unlocked(transaction: FastTransaction) -> bool:
    """Do the pre-op without the lock.

    Return False if a replica refused or has other counters set. The lock is then taken, and `begin`
    evaluates the replies.
    """
    children, values = transaction.afr.children, transaction.pre_op_values
    replies = wind_fast(children, "fxattrop", (transaction.call, transaction.marked[0], ADD, values))
    if type(replies) is list and [reply.values for reply in replies].count(values) == len(children):
        transaction.pre_op_done = True
        return True
    transaction.pre_op_sent = answers_of(children, replies)
    take_lock(transaction)
    return False


def take_lock(transaction: Transaction) -> None:
    """Take the deferred lock, which turns the transaction into an ordinary one."""
    afr, answers = transaction.afr, Answers[Any]()
    lock = InodeLock.for_data(transaction.marked[0])
    lock.take(
        answers, afr.fencing.unfenced(transaction.participants.live), transaction.call, transaction.domain, wait=False
    )
    outcomes = transaction.steps.by_child(answers.outcomes)
    transaction.locks = [lock]
    transaction.granted = [(lock, child) for child, outcome in outcomes.items() if outcome.ok]
    transaction.drop(outcomes)


def post_op_unlocked(transaction: Transaction) -> Answers[Any] | None:
    """Do the post-op of a transaction that `ends_cleanly`. A replica that refuses keeps its dirty flag.

    Return None if all replicas succeeded immediately, else their answers.
    """
    afr = transaction.afr
    afr.changed()
    args = transaction.call, transaction.marked[0], ADD, transaction.post_op_values
    replies = wind_fast(afr.children, "fxattrop", args)
    return replies if isinstance(replies, Answers) else None
