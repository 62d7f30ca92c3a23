"""The write transaction, which changes an object on all replicas.

A transaction carries one `Change`, or several if it is an `OpenTransaction` on a file's data or a directory's entries.
Each phase is sent to all replicas concurrently:

    phase      on disk afterwards
    lock       nothing
    pre-op     `trusted.afr.dirty` is incremented on every replica: a change is in flight
    changes    the new data, entries or attributes
    post-op    no dirty flag; replicas that applied the change blame those that missed it
    unlock     unchanged

The pre-op replies also show which replicas were already blamed; only the others are good. Overwritten data is fsynced
before the post-op.

The caller gets its reply after the unlock, or before the post-op if all replicas had the same result and accept
compound calls. In an open transaction it gets the reply right after its change, so the blame is written then too.
Either way, blame is on disk before the caller gets its reply.

A replica whose reply is lost may or may not have applied the change. The other replicas decide:

- If a quorum that includes a good replica applied it, the change succeeded. The replica whose reply was lost is blamed,
  is dropped from the transaction, and keeps its dirty flag.
- Otherwise the outcome is unknown, and the caller gets an error that says so. No replica is blamed for the change, and
  all keep their dirty flags until a healer has compared them. The next transaction finds the flags in its pre-op, and
  has that done before it changes anything (see `InDoubt`).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from volgraph.graph import (
    ROOT_LOC,
    Answers,
    Call,
    Fd,
    Gfid,
    Iatt,
    Loc,
    Outcome,
    Translator,
    XattropKind,
    Xdata,
    fail,
    outcome_unknown,
)
from volgraph.graph._attrs import define, field
from volgraph.graph.errors import ABSENT, ReplicasDiffer
from volgraph.graph.fanout import Chain, answers_of, wind_fast
from volgraph.graph.features import features_of, send_compound
from volgraph.graph.xdata import BYPASS_KEY, MISSED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import NO_REPLICAS, Changelog, Kind, Update, flag
from volgraph.translators.cluster.afr.mirror.heal.decisions import Step
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock, Lock
from volgraph.translators.cluster.afr.mirror.quorum import combined_error, is_unsettled
from volgraph.translators.common.missed_changes import PreImage, page_of

from ..inspection import partial_copy_error
from ..journal import contents_pre_images
from ..state import DefaultMirror
from .participants import Participants
from .runner import Outcomes, Phase, Phases, Steps, sent


def is_healthy(afr: DefaultMirror, gfids: Collection[Gfid] = ()) -> bool:
    """Return whether no replica is expected to miss a change to these objects, which the fast paths require.

    All members are online, including any that the spec omits, and all were good at the last inspection. Stragglers are
    not fenced either, since that needs to know which phase is late.
    """
    replicas = afr.replicas
    is_complete = len(replicas.up) == len(replicas.keys.pending)
    return is_complete and not afr.laggard_timeout and all(map(replicas.last_all_good, gfids))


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
    if not afr.servers or afr.laggard_timeout:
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
    dirty_counts = {child: max(0, len(steps) - len(locks)) for child, steps in done.items()}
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


# --- writes to stale copies on replicas that are back online but not yet healed ---------------------------------------
# Such a copy takes new writes, but it may have been edited out of band while the replica was offline. Before its first
# new write it is therefore compared with its journaled pre-image:
#
# - If it matches, the journal is updated to say that the volume writes this copy, so later differences are not mistaken
#   for an edit.
# - If it matches a good copy's current state, the same applies. It was healed while the replica with the journal was
#   offline.
# - Otherwise it was edited out of band, and is excluded until a heal has saved its contents.
#
# As in every phase, an unreachable child is dropped because it has lost its locks, and so is one that refuses the
# journal update. If only stale copies then remain, they are dropped too.


def check_stale_copies(transaction: Transaction, stale: Collection[int]) -> Phases[None]:
    """Compare the `stale` copies with their pre-images, and drop those that were edited out of band."""
    target, keys = transaction.marked[0], transaction.afr.replicas.keys
    outcomes = yield transaction.phase(
        "look", transaction.participants.live, partial(_stat_or_read_journal, transaction, stale)
    )
    _drop_failed(transaction, {child: each for child, each in outcomes.items() if each.errno == errno.ENOTCONN}, stale)
    witnesses = {child for child, outcome in outcomes.items() if outcome.ok and child not in stale}
    by_tag = contents_pre_images(outcomes[witness].reply for witness in sorted(witnesses))
    pre_images: dict[int, PreImage] = {}
    for child in stale:
        pre_image = by_tag.get(keys.tag(child))
        # A copy journaled as written by the volume was compared in an earlier transaction.
        if pre_image is not None and not pre_image.is_ours and child in outcomes:
            pre_images[child] = pre_image
    iatts = {child: outcomes[child].reply.iatt for child in pre_images if outcomes[child].ok}
    edited = yield from _edited_copies(transaction, iatts, pre_images, witnesses)
    unchanged = [child for child in iatts if child not in edited]
    transaction.participants.live -= pre_images.keys() - unchanged
    if unchanged:
        update = keys.heal_targets(target.gfid, unchanged)
        journaled = yield transaction.update_phase("pre-op", witnesses, target, update)
        _drop_failed(transaction, {child: each for child, each in journaled.items() if not each.ok}, stale)


def _stat_or_read_journal(
    transaction: Transaction, stale: Collection[int], to: Answers[Any], nodes: Sequence[Translator]
) -> None:
    """Request the attributes from the `stale` replicas, and the object's journal from the others."""
    target = transaction.marked[0]
    journal_call = transaction.call.with_xdata({MISSED_KEY: page_of(target.gfid)})
    for node in nodes:
        if transaction.afr.replicas.index[node] in stale:
            transaction.ask_for_attributes(to, [node], target)
        else:
            to.wind([node], Translator.getxattr, journal_call, ROOT_LOC, MISSED_KEY)


def _edited_copies(
    transaction: Transaction, iatts: Mapping[int, Iatt], pre_images: Mapping[int, PreImage], witnesses: Collection[int]
) -> Phases[list[int]]:
    """Return the copies in `iatts` that match neither their pre-images nor the current state on a witness."""
    afr, incomplete = transaction.afr, transaction.participants.incomplete

    def is_unchanged(child: int, iatt: Iatt) -> bool:
        if child in incomplete and incomplete[child].unchanged_since_heal(iatt):
            return True  # a heal created it after its pre-image was journaled
        return any(afr.suspects.holds(child, iatt, each) for each in pre_images[child].each)

    differing = [child for child, iatt in iatts.items() if not is_unchanged(child, iatt)]
    if not differing or len(afr.replicas.keys.pending) <= 2:
        return differing
    stat = partial(transaction.ask_for_attributes, target=transaction.marked[0])
    outcomes = yield transaction.phase("look", witnesses, stat)
    current = [PreImage.of(each.reply.iatt) for each in outcomes.values() if each.ok]
    return [child for child in differing if not any(each.is_still(iatts[child]) for each in current)]


def _drop_failed(transaction: Transaction, failed: Outcomes, stale: Collection[int]) -> None:
    """Drop the children that failed, and also the `stale` copies if no other child remains."""
    transaction.failures += failed.values()
    transaction.participants.live -= failed.keys()
    if failed and transaction.participants.live <= frozenset(stale):
        transaction.participants.live.clear()


# --- the transaction --------------------------------------------------------------------------------------------------

LATE_OBJECTS_MAX = 3
"""How many times a transaction retakes its locks because the object has only just appeared on a replica."""


class InDoubt(OSError):
    """Nothing was changed, because it is not known which copies are good, usually after a change of unknown outcome.

    The caller has the object inspected and settled, and retries in a transaction that is `settled`.
    """

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, os.strerror(errno.ESTALE))


@define(eq=False, repr=False)
class Transaction:
    """The locks and replica state held while an object is changed. Replicas are identified by child index."""

    afr: DefaultMirror
    kind: Kind
    locks: Sequence[Lock]
    """The locks to hold. Empty while the lock is deferred."""
    marked: Sequence[Loc | Fd]
    """The objects that carry the changelog: the file, or the directories whose entries change."""
    uses_own_dirty: bool = field(kw_only=True, default=False)
    """Whether the dirty flag goes under `Keys.own_dirty`, which only volgraph reads."""
    settled: bool = field(kw_only=True, default=False)
    """Whether the healer has just done what it can to settle earlier changes of unknown outcome."""

    gfids: list[Gfid] = field(init=False)
    """The gfids of `marked`."""
    call: Call = field(init=False)
    """The call for locks and changelog updates.

    It belongs to no client, because locks and counters must outlive the connection that requested the change.
    """
    steps: Steps = field(init=False)
    began: int = field(init=False)
    """The value of `Replicas.moment` when the transaction was created."""
    participants: Participants = field(init=False)
    pre_op_done: bool = field(init=False, default=False)
    """Whether the pre-op was sent, perhaps not to all replicas, so that the post-op must clear its dirty flags."""
    outcome_unknown: bool = field(init=False, default=False)
    """Whether a change's outcome is unknown. The dirty flags then stay until a healer has compared the replicas."""
    moved: Loc | None = field(init=False, default=None)
    """The object of a cross-directory rename that some replicas missed, once that is recorded on the object."""
    unstable: bool = field(init=False, default=False)
    """Whether data was overwritten and not yet fsynced."""
    sync_error: OSError | None = field(init=False, default=None)
    """The error of a failed fsync. The written data may not be on any disk."""
    error: OSError | None = field(init=False, default=None)
    """Why the transaction could not begin, or why fewer than a quorum stored the blame."""
    size: int | None = field(init=False, default=None)
    """The size of the file if known, which is the offset for appends."""
    failures: list[Outcome[Any]] = field(init=False, factory=list)
    """The outcomes of the replicas that failed a phase."""
    granted: list[tuple[Lock, int]] = field(init=False, factory=list)
    """The (lock, replica) pairs that are held."""
    queued: dict[Gfid, Update] = field(init=False, factory=dict)
    """Queued journal entries, by the object that carries the blame. They are sent with that object's next xattrop."""
    pre_op_sent: Answers[Any] | None = field(init=False, default=None)
    """The pre-op replies, if the lock and pre-op were sent before `begin`."""
    _own_dirty_max: int = field(init=False, default=1)
    """The most dirty counts that can belong to this client at its pre-op. Only a directory can have several."""
    _foreign_dirty: Mapping[int, Changelog] = field(init=False, default={})
    """The changelogs of the replicas whose dirty count exceeds `_own_dirty_max`."""
    _not_found: dict[int, Loc | Fd] = field(init=False, factory=dict)
    """By replica, the object that it did not find when locking. The cause is checked before the pre-op."""
    _last_call: Call | None = field(init=False, default=None)
    """The last call passed to `owned`. `_last_call_owned` caches the result."""
    _last_call_owned: Call = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.gfids = [target.gfid for target in self.marked]
        self._renew_lock_owner()
        self.steps = self.new_runner()
        self.began = self.afr.replicas.moment
        live = set(self.afr.replicas.up)
        unblamed = frozenset(live)
        for gfid in self.gfids:  # a replica that blames another may be down now, but the cache remembers
            unblamed &= self.afr.replicas.last_readable(gfid) or unblamed
        good = self.afr.suspects.prefer_trusted(unblamed)
        self.participants = Participants(self.kind, self.afr.suspects, live, unblamed, good=good, fully_good=good)
        if len(self.locks) > 1:
            self.locks = sorted(self.locks, key=lambda lock: lock.order)

    def _renew_lock_owner(self) -> None:
        """Switch to a lock owner that no other transaction has used."""
        self.call = Call(lk_owner=self.afr.replicas.new_lock_owner(), attributes=False)

    def new_runner(self) -> Steps:
        """Return a new runner for phases of this transaction."""
        afr = self.afr
        return Steps(afr.replicas.index, afr.tasks, afr.finishing, self._wait if afr.laggard_timeout else None)

    def _wait(self, answers: Answers[Any], phase: Phase) -> Awaitable[list[Outcome[Any]]]:
        """Wait for the replies of a phase, and fence the stragglers."""
        return self.afr.fencing.gather(answers, self._currently_good(), phase.before, phase.withdraw)

    def _currently_good(self) -> frozenset[int]:
        """Return the good replicas, without those that have since missed a change of another kind."""
        good = self.participants.good
        for gfid in self.gfids:
            good = good & self.afr.replicas.last_readable(gfid) or good
        return good

    @property
    def needs_blamed_copy(self) -> bool:
        """For entry operations: whether every replica is blamed, or the good ones are not a quorum."""
        if not self.participants.initially_unblamed:
            return True
        return bool(self.participants.stale_entries) and not self.afr.replicas.quorum.met(self.participants.live_good)

    @property
    def was_dirty(self) -> bool:
        """Whether the pre-op found the dirty flag of another transaction."""
        return bool(self._foreign_dirty)

    @property
    def in_doubt(self) -> bool:
        """For entry operations: whether good replicas may differ because of another client's unfinished operation.

        That client may be active or may have died.
        """
        if not self._foreign_dirty or self.participants.good.isdisjoint(self._foreign_dirty):
            return False
        return len(self.participants.live_good) > 1 or self.has_unblamed_offline

    @property
    def has_unblamed_offline(self) -> bool:
        """For a transaction `in_doubt`: whether an offline server would count as a good replica when it returns."""
        offline = set(range(len(self.afr.children))) - self.afr.replicas.up if self.afr.servers else ()
        return any(not each.pending[child][Kind.ENTRY] for each in self._foreign_dirty.values() for child in offline)

    def owned(self, call: Call, asks: Xdata | None = None) -> Call:
        """Return `call` with this transaction as lock owner and the xdata `asks` added.

        The last result is cached, because most changes to a file come from one caller.
        """
        if self.afr.is_inner and self.kind is not Kind.ENTRY and call.client not in self.afr.mirrors_above:
            asks = {**(asks or {}), BYPASS_KEY: 1}
        if asks:
            return call.owned_by(self.call.lk_owner, {**call.xdata, **asks} if call.xdata else asks)
        if call is not self._last_call:
            self._last_call, self._last_call_owned = call, call.owned_by(self.call.lk_owner, call.xdata)
        return self._last_call_owned

    # --- lock --------------------------------------------------------------------------------------------------------

    def begin(self) -> Phases[bool]:
        """Lock and pre-op. Raise ENOTCONN if there is no quorum.

        Return False if the transaction could not begin. `error` then says why, and no lock or dirty flag remains.
        """
        participants = self.participants
        if self.pre_op_sent is None and not self._check_quorum(participants.live):
            raise fail(errno.ENOTCONN, f"{self.afr.name}: quorum is not met")
        if self.afr.servers and may_use_compound(self.afr, self.gfids) and not self._may_skip_pre_op():
            yield from self.begin_compound()
        if not self.pre_op_done and not (yield from self._begin_step_by_step()):
            return False
        if self._foreign_dirty and self.kind is not Kind.ENTRY and (unsettled := self._unsettled_copies()):
            if not self.settled:
                yield from self._post_op(self.marked)
                self.error = InDoubt()
                return False
            if self.kind is Kind.DATA:
                yield from self._drop_shorter(unsettled)
        if participants.stale_inode:
            yield from self._prepare_stale_copies()
        if not self._may_proceed():
            yield from self._post_op(self.marked)
            return False
        if self.kind is Kind.ENTRY:
            participants.stale_entries = frozenset(participants.live - participants.good)
        return True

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

    def _begin_step_by_step(self) -> Phases[bool]:
        if self.pre_op_sent is not None:
            return (yield from self._pre_op())
        yield from self._lock()
        for _ in range(LATE_OBJECTS_MAX):
            if not self._not_found or not self._may_proceed() or not (yield from self._found_late()):
                break
            yield from self._lock()
        if not self._may_proceed():
            yield from self._unlock()
            return False
        return self._may_skip_pre_op() or (yield from self._pre_op())

    async def run(self, phases: Phases[object]) -> None:
        """Run phases of this transaction.

        An exception in the middle of them is a bug and is propagated. The outcome then counts as unknown, and all locks
        are released.
        """
        try:
            await self.steps.run(phases)
        except Exception:
            if self.steps.phase is not None or (self.granted and not self.steps.ended):
                self.set_outcome_unknown()
                self.steps.start(self.end())
            raise

    def _lock(self) -> Phases[None]:
        """Try each lock on all replicas concurrently. On contention, release all and block for them in order."""
        for lock in self.locks:
            answers: Answers[Any] = Answers()
            asked = sorted(self.participants.live - self.afr.fencing.fences.keys())
            lock.take(answers, self.afr.fencing.unfenced(asked), self.call, self.domain, False)
            if answers.flawless:
                self.granted += [(lock, child) for child in asked]
                continue
            outcomes = yield sent("lock", answers)
            failed = {child: outcome.errno for child, outcome in outcomes.items() if outcome.error is not None}
            fenced = self.afr.fencing.fenced  # a fenced replica may still grant the lock
            self.granted += [(lock, child) for child in outcomes if child not in failed or child in fenced]
            busy = {child for child, code in failed.items() if code == errno.EAGAIN}
            if busy:
                yield from self._unlock()
                yield from self._wait_for_locks(lock, busy, outcomes.keys() - failed.keys())
                return
            self._drop_refusing(lock.target, outcomes)

    def _wait_for_locks(self, contended: Lock, busy: Collection[int], free: Collection[int]) -> Phases[None]:
        """Acquire the locks one replica at a time. All clients use the same order, which prevents deadlock.

        `contended` is the lock that another client holds; it was `free` on some replicas and `busy` on others. The busy
        ones may be stragglers on which that client's fence keeps the lock. The free ones therefore count as holders: if
        they are a quorum, the busy ones are waited for only as long as stragglers are.
        """
        for lock, child in [(lock, child) for lock in self.locks for child in sorted(self.participants.live)]:
            if self.steps.abandoned:
                return
            if child not in self.participants.live:
                continue
            phase = self.phase("lock", [child], partial(lock.take, call=self.call, domain=self.domain, wait=True))
            phase.withdraw = partial(lock.unlock, Answers(), (self.afr.children[child],), self.call, self.domain)
            phase.before = {other for taken, other in self.granted if taken is lock}
            if lock is contended and child in busy:
                phase.before |= set(free)
            outcomes = yield phase
            if outcomes[child].ok or child in self.afr.fencing.fenced:
                self.granted.append((lock, child))
            self._drop_refusing(lock.target, outcomes)

    def _drop_refusing(self, target: Loc | Fd, outcomes: Outcomes) -> None:
        """Drop the replicas that refused the lock, noting those that lack the object."""
        absent = [child for child, outcome in outcomes.items() if outcome.errno in ABSENT]
        self._not_found |= dict.fromkeys(absent, target)
        self._drop_stale(outcomes)

    def _drop_stale(self, outcomes: Outcomes) -> None:
        """Drop the replicas that failed.

        ENOENT becomes ESTALE because the object was addressed by gfid. That makes the caller resolve the path again.
        """
        for outcome in outcomes.values():
            if outcome.errno == errno.ENOENT:
                outcome.error = fail(errno.ESTALE, outcome.child.name)
        self.drop(outcomes)

    def _found_late(self) -> Phases[bool]:
        """Find out why some replicas lack an object that is locked on others.

        - They missed its creation. The others continue without them.
        - Another client removed it everywhere while this transaction waited for the lock, which a brick grants anyway.
          Continuing on those bricks would blame replicas that missed nothing.
        - Another client was creating it, and these replicas were the last to do so. They have it now, and for the same
          reason the change must include them.

        In the last case, release all locks and return True, so that the caller takes them again.
        """
        participants = self.participants
        late: set[int] = set()
        absent, self._not_found = self._not_found, {}
        for target in {target.gfid: target for target in absent.values()}.values():
            asked = participants.live | {child for child in absent if absent[child].gfid == target.gfid}
            ask = partial(self.ask_for_attributes, target=target)
            outcomes = yield self.phase("look", asked & self.afr.replicas.up, ask)
            late |= {child for child, outcome in outcomes.items() if outcome.ok and child not in participants.live}
            self._drop_stale({child: outcome for child, outcome in outcomes.items() if child in participants.live})
        if not late or not self._may_proceed():
            return False
        yield from self._unlock()
        participants.live |= late & self.afr.replicas.up
        self.failures.clear()
        return True

    def ask_for_attributes(self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd) -> None:
        if isinstance(target, Fd):
            to.wind(children, Translator.fstat, self.call, target)
        else:
            to.wind(children, Translator.stat, self.call, target)

    def _may_skip_pre_op(self) -> bool:
        """Return whether `optimistic-change-log` lets this transaction skip the pre-op.

        That applies to entry and metadata changes while all replicas participate and are known to be good.
        """
        live, replicas = self.participants.live, self.afr.replicas
        if self.kind is Kind.DATA or not self.afr.optimistic_change_log or len(live) < len(replicas.keys.pending):
            return False
        return all(replicas.known_readable(gfid) == live for gfid in self.gfids)

    def _may_proceed(self) -> bool:
        """Return False and set `error` if the caller was cancelled, or no quorum or no good replica remains."""
        participants = self.participants
        if self.steps.abandoned:
            self.error = self.error or fail(errno.ECANCELED, self.afr.name)
            return False
        if participants.good.isdisjoint(participants.live) and self._cache_may_be_outdated():
            self.error = InDoubt()
            return False
        if participants.good and participants.good.isdisjoint(participants.live):
            index = self.afr.replicas.index  # a stale replica may have failed only because it lacks the object
            of_good = [failure for failure in self.failures if index[failure.child] in participants.good]
            self.error = combined_error(of_good or self.failures)
            return False
        if participants.incomplete and not participants.good:
            self.error = partial_copy_error(self.afr, participants.incomplete)
            return False
        if participants.file_arbiters and not participants.good:
            self.error = fail(errno.ENOTCONN, f"{self.afr.name}: no replica with the current data is online")
            return False
        if not self._check_quorum(participants.live):
            return False
        if not participants.good:
            self.error = ReplicasDiffer(f"{self.afr.name}: no copy of {self.gfids[0].text} is known to be good")
        return bool(participants.good)

    def _cache_may_be_outdated(self) -> bool:
        """Return whether only the cache rules out the participating copies, which another client may have healed.

        Inspecting them again is safe only on a majority, which includes a replica that stores any blame.
        """
        quorum = self.afr.replicas.quorum
        if self.settled or self.kind is Kind.ENTRY or not (quorum.overlaps and quorum.met(self.participants.live)):
            return False
        return bool(self.participants.current_on_disk)

    # --- pre-op ------------------------------------------------------------------------------------------------------

    def _pre_op(self) -> Phases[bool]:
        """Set the dirty flag on each object and read the existing blame.

        Return False, after clearing the flags and unlocking, if the change may not proceed.
        """
        self.pre_op_done = True
        self._register_dirty()
        pre_op = Update(self.pre_op_values)
        for number, target in enumerate(self.marked, 1):
            answers = self.pre_op_sent
            if answers is None:
                self.xattrop(answers := Answers(), self.afr.fencing.unfenced(self.participants.live), target, pre_op)
            outcomes = self.steps.by_child(answers.outcomes) if answers.flawless else (yield sent("pre-op", answers))
            if not answers.flawless:
                self.drop(outcomes)
            for child in self.participants.live:
                self._read_blame(child, outcomes[child].reply.values)
            if not self._may_proceed():
                yield from self._post_op(self.marked[:number])
                return False
        return True

    def _register_dirty(self) -> None:
        """Register this transaction's dirty flags on directories, just before the pre-op is sent."""
        if self.kind is not Kind.ENTRY:
            return
        for gfid in self.gfids:
            own = self.afr.protocol.dirtying.setdefault(gfid, set())
            own.add(self.participants)
            self._own_dirty_max = max(self._own_dirty_max, len(own))

    def _unregister_dirty(self) -> None:
        """Unregister this transaction's dirty flags, which are about to be cleared or left to a healer."""
        dirtying = self.afr.protocol.dirtying
        if not dirtying:
            return
        for gfid in self.gfids:
            if (own := dirtying.get(gfid)) is not None:
                own.discard(self.participants)
                if not own:
                    del dirtying[gfid]

    def _read_blame(self, child: int, changelog: Mapping[str, bytes]) -> None:
        """Record from a replica's pre-op reply whom it blames and whether its own copy is partial."""
        keys = self.afr.replicas.keys
        if changelog == self.pre_op_values and not keys.arbiters:
            self.participants.file_arbiters, self.participants.arbiters_known = NO_REPLICAS, True
            return  # it blames nobody, and no other change is in flight
        record = Changelog.read(keys, changelog)
        if record.dirty[self.kind] > self._own_dirty_max:
            self._foreign_dirty = {**self._foreign_dirty, child: record}
        self.participants.learn(child, record)

    def _unsettled_copies(self) -> frozenset[int]:
        """Return the participating copies that may differ although none is blamed.

        Other replicas do not matter: they are blamed for the coming change, and then healed from these.
        """
        current = self.afr.suspects.prefer_trusted(self.participants.current_on_disk)
        may_differ = len(current) > 1 and is_unsettled(current, self._foreign_dirty.keys(), self.afr.replicas.quorum)
        return current if may_differ else NO_REPLICAS

    def _drop_shorter(self, unsettled: frozenset[int]) -> Phases[None]:
        """Continue only on the longest copies of a file that could not be healed, such as one without a name.

        Those are what a heal would choose. An append at their end would leave a hole in the others.
        """
        outcomes = yield self.phase("look", unsettled, partial(self.ask_for_attributes, target=self.marked[0]))
        sizes = {child: outcome.reply.iatt.size for child, outcome in outcomes.items() if outcome.ok}
        shorter = [child for child, size in sizes.items() if size < max(sizes.values())]
        rule = "the longest copy wins after an interrupted write"
        self.afr.heal_log.record(Step.EXCLUDE, Loc(self.gfids[0]), shorter, sizes.keys() - shorter, rule)
        for child in shorter:
            error = ReplicasDiffer(f"{self.afr.name}: a failed write to {self.gfids[0].text} must be healed first")
            outcomes[child] = Outcome(outcomes[child].child, error=error)
        self.drop(outcomes)

    def _prepare_stale_copies(self) -> Phases[None]:
        """Check the live stale copies for out-of-band edits, and flag those that will mix old and new data."""
        participants = self.participants
        stale = (participants.stale_inode & participants.live) - participants.file_arbiters
        if not stale:
            return
        yield from check_stale_copies(self, stale)
        unflagged = (stale & participants.stale_data & participants.live).difference(participants.incomplete)
        if unflagged and self.kind is Kind.DATA and participants.live_good:
            yield from self._flag_partial(unflagged)

    def _flag_partial(self, children: frozenset[int]) -> Phases[None]:
        """Flag copies that missed data as partial before they take new writes.

        Otherwise a mixture of two versions would be read if no other replica were reachable.
        """
        self.drop(
            (yield self.update_phase("pre-op", children, self.marked[0], flag(self.afr.replicas.keys.incomplete)))
        )
        if self.afr.ensure_durability:
            self.drop((yield self._sync_phase(children & self.participants.live)))

    # --- results of changes ------------------------------------------------------------------------------------------

    def note_success(self, blame: frozenset[int]) -> None:
        """Record a successful change that the replicas `blame` missed. They are dropped and no longer read."""
        if blame - self.participants.blamed:
            self.participants.blame(blame)
            for gfid in self.gfids:
                self.afr.replicas.missed(gfid, blame)

    def set_outcome_unknown(self) -> None:
        """Record that a change failed but may have been applied on some replicas.

        The dirty flags then stay, so that a healer compares the replicas.
        """
        self.outcome_unknown = True
        for gfid in self.gfids:
            self.afr.replicas.invalidate(gfid)

    def record_blame(self, blame: frozenset[int]) -> Phases[None]:
        """Write the blame for the current change to disk while the transaction stays open.

        A replica is blamed once per missed entry operation, but only once for all the data it misses.
        """
        participants = self.participants
        if self.kind is Kind.ENTRY:
            participants.blame_stored -= blame
        to_blame = (blame if self.kind is Kind.ENTRY else participants.blamed) - participants.blame_stored
        if to_blame:
            yield from self._add_to_counters(self.marked, to_blame, self.afr.replicas.keys.blame(to_blame, [self.kind]))

    # --- post-op -----------------------------------------------------------------------------------------------------

    def end(self) -> Phases[None]:
        """Fsync overwritten data, then post-op and unlock. After an unknown outcome the dirty flags stay."""
        yield from self._close()
        if self.outcome_unknown or self.participants.blamed & self.afr.replicas.up:
            self.afr.healer.wake_later()  # a replica that stays online would not otherwise wake the healer

    @property
    def ends_cleanly(self) -> bool:
        """Whether ending needs only the post-op and unlock: all replicas agreed and no fsync is due.

        Always false with `laggard-timeout`, because the caller must learn of a late reply.
        """
        participants = self.participants
        everywhere = len(participants.live) == len(self.afr.replicas.keys.pending)
        return everywhere and not (
            self.outcome_unknown or participants.blamed or self.unstable or self.afr.laggard_timeout
        )

    @property
    def ends_in_background(self) -> bool:
        """Whether the transaction ends plainly in one message, so that no caller has to wait for it.

        If this client dies first, identical replicas keep a dirty flag. GlusterFS bricks need two messages, the second
        after the reply to the first. A caller that did not wait for that and then computed for a long time would block
        all other clients with its locks.
        """
        return self.ends_cleanly and accept_compound(self.afr, self.participants.live)

    def _close(self) -> Phases[None]:
        self.afr.changed()
        if self.outcome_unknown:
            if not self.pre_op_done:  # there was no pre-op, but the healer still needs a dirty flag
                yield from self._add_to_counters(
                    self.marked, NO_REPLICAS, flag(self.afr.replicas.keys.dirty, self.kind)
                )
            yield from self._unlock()
            return
        if self.unstable and self.afr.ensure_durability and not (yield from self._fsync()):
            yield from self._unlock()
            return
        yield from self._post_op(self.marked)

    def _fsync(self) -> Phases[bool]:
        """Fsync the file, and return whether a quorum made the data durable.

        - If a quorum did, every other replica is blamed.
        - Otherwise the outcome is unknown. If a good replica synced, the replicas that refused are blamed.

        In the second case an unreachable replica is not blamed, because it received all the writes. Another client may
        reach it, continue on it and blame the others, and the replicas would then blame each other.
        """
        participants = self.participants
        outcomes = yield self._sync_phase(participants.live - participants.file_arbiters)
        kept = frozenset(child for child, outcome in outcomes.items() if outcome.ok)
        if kept & participants.good and self.afr.replicas.quorum.met(kept | participants.live_arbiters):
            self.note_success(frozenset(range(len(self.afr.replicas.keys.pending))) - kept - participants.file_arbiters)
            return True
        refused = frozenset(outcomes) - kept - {c for c, each in outcomes.items() if each.errno == errno.ENOTCONN}
        self.sync_error = combined_error([outcome for outcome in outcomes.values() if not outcome.ok])
        self.set_outcome_unknown()
        if kept & participants.good:
            self.note_success(refused)
            yield from self.record_blame(refused)
        return False

    def _sync_phase(self, children: Collection[int]) -> Phase:
        fd = self.marked[0] if isinstance(self.marked[0], Fd) else Fd(self.marked[0].gfid, os.O_RDWR)
        return self.phase("fsync", children, lambda to, nodes: to.wind(nodes, Translator.fsync, self.call, fd, 1))

    def _post_op(self, marked: Sequence[Loc | Fd]) -> Phases[None]:
        """Clear the dirty flags, blame the replicas that missed a change, and unlock."""
        participants = self.participants
        self._unregister_dirty()
        to_blame = participants.blamed - participants.blame_stored
        if self.pre_op_done and not to_blame and accept_compound(self.afr, participants.live):
            yield from post_op_and_unlock(self, dict.fromkeys(participants.live, len(marked)))
        elif self.pre_op_done or to_blame:
            # One xattrop, so that no crash leaves a replica with neither the dirty flag nor the blame.
            post_op = Update(self.post_op_values if self.pre_op_done else {})
            yield from self._add_to_counters(
                marked, to_blame, post_op | self.afr.replicas.keys.blame(to_blame, [self.kind])
            )
        if self.granted:
            yield from self._unlock()

    def _add_to_counters(self, marked: Sequence[Loc | Fd], to_blame: frozenset[int], update: Update) -> Phases[None]:
        """Update the counters of the marked objects, one object at a time.

        The second update goes only to replicas that applied the first. If a rename is recorded in only one of its two
        directories, the counter on the moved object decides.
        """
        participants = self.participants
        children: Collection[int] = participants.live
        for target in marked:
            answers: Answers[Any] = Answers()
            self.xattrop(answers, self.afr.fencing.unfenced(children), target, update)
            if answers.flawless and not to_blame and self.moved is None:
                continue
            outcomes = yield sent("post-op", answers)
            self.drop(outcomes)  # a replica that fails here keeps its dirty flag
            children = {child for child, outcome in outcomes.items() if outcome.ok}
        if participants.to_flag_partial:
            # If a replica cannot store even this flag, the others' blame has to suffice.
            refusing, participants.to_flag_partial = participants.to_flag_partial & self.afr.replicas.up, frozenset()
            yield self.update_phase("post-op", refusing, marked[0], flag(self.afr.replicas.keys.incomplete))
        # Invalidate again: a reader may have inspected the replicas after the change but before the blame was stored.
        if to_blame:
            for gfid in self.gfids:
                self.afr.replicas.missed(gfid, to_blame)
        if not to_blame or self._check_quorum(children):
            participants.confirm_blame(to_blame)
            if self.moved is not None:
                yield from self._forget_move(self.moved, children)
        else:
            self.set_outcome_unknown()  # the change succeeded, but fewer than a quorum stored the blame
            self.error = outcome_unknown(self.error or fail(errno.EIO))

    def _forget_move(self, moved: Loc, children: Collection[int]) -> Phases[None]:
        """Clear the moved object's counter now that both directories record the rename. A healer does it on failure."""
        yield self.update_phase(
            "post-op", children, moved, self.afr.replicas.keys.move_blame(self.participants.blamed, -1)
        )

    # --- unlock ------------------------------------------------------------------------------------------------------

    def _unlock(self) -> Phases[None]:
        """Release all locks. An unreachable child drops its locks when its connection ends."""
        self._unregister_dirty()
        granted, self.granted = self.granted, []
        answers: Answers[Any] = Answers()
        for lock in self.locks:
            holders = [child for taken, child in granted if taken is lock]
            self.afr.fencing.unlock(answers, holders, lock, self.call, self.domain)
        if not answers.flawless:
            yield sent("unlock", answers)

    # --- helpers for the phases --------------------------------------------------------------------------------------

    @property
    def domain(self) -> str:
        return self.afr.name

    @property
    def pre_op_values(self) -> dict[str, bytes]:
        """The xattrop values of the pre-op."""
        keys = self.afr.replicas.keys
        if self.kind is Kind.ENTRY and not self.uses_own_dirty and self.afr.reaches_only_our_servers:
            return keys.entry_pre_op
        return keys.pre_op(self.kind, self.uses_own_dirty)

    @property
    def post_op_values(self) -> dict[str, bytes]:
        """The xattrop values of a post-op that blames no replica."""
        return self.afr.replicas.keys.post_op(self.kind, self.uses_own_dirty)

    def phase(
        self,
        name: str,
        children: Collection[int],
        wind: Callable[[Answers[Any], Sequence[Translator]], None],
    ) -> Phase:
        """Return a phase that sends a fop to those of `children` that are not fenced."""

        def send() -> Answers[Any]:
            answers: Answers[Any] = Answers()
            wind(answers, self.afr.fencing.unfenced(children))
            return answers

        return Phase(name, send)

    def update_phase(self, name: str, children: Collection[int], target: Loc | Fd, update: Update) -> Phase:
        """Return a phase that applies a changelog update to `target`."""
        return self.phase(name, children, partial(self.xattrop, target=target, update=update))

    def xattrop(self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd, update: Update) -> None:
        """Send a changelog update, along with the journal entries that are queued for the object."""
        if target.gfid in self.queued:
            update = self.queued.pop(target.gfid) | update
        update.send(to, children, self.call, target)

    def drop(self, outcomes: Outcomes) -> None:
        """Drop the replicas that failed a phase. They are blamed for any change they miss from now on."""
        for child, outcome in outcomes.items():
            if outcome.error is not None:
                self.failures.append(outcome)
                self.participants.live.discard(child)

    def _check_quorum(self, children: Collection[int]) -> bool:
        """Return whether `children` are a quorum. If not, set `error` from the failures so far."""
        if self.afr.replicas.quorum.met(children):
            return True
        self.error = combined_error(self.failures)
        return False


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


def pre_op_unlocked(transaction: Transaction) -> bool:
    """Do the pre-op without the lock.

    Return False if a replica refused or has other counters set. The lock is then taken, and `Transaction.begin`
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
