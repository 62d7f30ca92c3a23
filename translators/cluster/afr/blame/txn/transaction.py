"""The write transaction, which changes an object on all replicas.

A transaction carries one `Change`, or several if it is an `OpenTransaction` on a file's data or a directory's entries.
`Transaction.phases` runs its five phases. Each is sent to all replicas concurrently:

    phase      on disk afterwards
    lock       nothing
    pre-op     `trusted.afr.dirty` is incremented on every replica: a change is in flight
    changes    the new data, entries or attributes
    post-op    no dirty flag; replicas that applied the change blame those that missed it
    unlock     unchanged

The pre-op replies also show which replicas were already blamed; only the others are good. Overwritten data is fsynced
before the post-op.

The caller gets its reply after the unlock. In an open transaction it gets the reply right after its change, so the
blame is written then too. Either way, blame is on disk before the caller gets its reply.

A replica whose reply is lost may or may not have applied the change. The other replicas decide:

- If a quorum that includes a good replica applied it, the change succeeded. The replica whose reply was lost is blamed,
  is dropped from the transaction, and keeps its dirty flag.
- Otherwise the outcome is unknown, and the caller gets an error that says so. No replica is blamed for the change, and
  all keep their dirty flags until a healer has compared them. The next transaction finds the flags in its pre-op, and
  has that done before it changes anything (see `InDoubt`).
"""

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any

from attrs import define, field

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
    Xdata,
    fail,
    host,
    outcome_unknown,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import BYPASS_KEY, CHECK_ONLY_KEY, MISSED_KEY
from volgraph.translators.cluster.afr.mirror.changelog import (
    NO_REPLICAS,
    Changelog,
    Kind,
    Update,
    flag,
    hide_foreign_blame,
)
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.lock_types import Lock
from volgraph.translators.cluster.afr.mirror.quorum import combined_error, is_unsettled
from volgraph.translators.common.missed_changes import PreImage, page_of

from ..inspection import blame_each_other, partial_copy_error, undecided
from ..journal import contents_pre_images
from ..state import BlameMirror
from ..tombstones import may_be_removed, require_existing
from .participants import Participants
from .runner import Outcomes, Phase, Phases, Steps, sent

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
        journaled = yield transaction.update_phase("pre-op", witnesses & transaction.participants.live, target, update)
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


class Stage(Enum):
    """The five phases, in order."""

    LOCK = auto()
    PRE_OP = auto()
    CHANGE = auto()
    POST_OP = auto()
    UNLOCK = auto()


class InDoubt(OSError):
    """Nothing was changed, because it is not known which copies are good, usually after a change of unknown outcome.

    The caller has the object inspected and settled, and retries in a transaction that is `settled`.
    """

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, host.strerror(errno.ESTALE))


@define(eq=False, repr=False)
class Transaction:
    """The locks and replica state held while an object is changed. Replicas are identified by child index."""

    afr: BlameMirror
    kind: Kind
    locks: Sequence[Lock]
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
    """Whether overwritten data, or the blame for a missed fsync, is not yet fsynced."""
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
        self.call = Call(lk_owner=self.afr.replicas.new_lock_owner(), attributes=False)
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

    def new_runner(self) -> Steps:
        """Return a new runner for phases of this transaction."""
        afr = self.afr
        return Steps(afr.replicas.index, afr.tasks, afr.finishing, self._wait if afr.mode.laggard_timeout else None)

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
        if asks and call.xdata:
            xdata = {**call.xdata, **asks}
            xdata.pop(CHECK_ONLY_KEY, None)  # from a pool above; this mirror needs the pre-images
            return call.owned_by(self.call.lk_owner, xdata)
        if asks:
            return call.owned_by(self.call.lk_owner, asks)
        if call is not self._last_call:
            self._last_call, self._last_call_owned = call, call.owned_by(self.call.lk_owner, call.xdata)
        return self._last_call_owned

    # --- the five phases ---------------------------------------------------------------------------------------------

    def phases(self, stage: Stage, change: Iterable[Phase] | None = None) -> Phases[bool]:
        """Run the transaction from `stage` on. A phase that fails skips to the one that undoes its work.

        Without a `change`, return True before the third phase: the transaction is open, until `end` resumes it.
        Otherwise return False when no lock remains. If the changes could not begin, `error` says why.
        """
        if stage is Stage.LOCK:
            if not self._check_quorum(self.participants.live):
                raise fail(errno.ENOTCONN, f"{self.afr.name}: quorum is not met")
            stage = Stage.PRE_OP if (yield from self._lock()) else Stage.UNLOCK
        if stage is Stage.PRE_OP:
            may_change = (yield from self._pre_op()) and (yield from self._check_copies())
            stage = Stage.CHANGE if may_change else Stage.POST_OP
        if stage is Stage.CHANGE:
            if change is None:
                return True
            yield from change
            stage = Stage.POST_OP if (yield from self._conclude_changes()) else Stage.UNLOCK
        if stage is Stage.POST_OP:
            yield from self._post_op()
        if stage is Stage.UNLOCK or self.granted:
            yield from self._unlock()
        if self.outcome_unknown or self.participants.blamed & self.afr.replicas.up:
            self.afr.healer.wake_later()  # a replica that stays online would not otherwise wake the healer
        return False

    def begin(self) -> Phases[bool]:
        """Lock and pre-op, for changes that the caller runs itself. Return whether they may."""
        return self.phases(Stage.LOCK)

    def end(self) -> Phases[bool]:
        """Post-op and unlock, after the last change of an open transaction."""
        return self.phases(Stage.CHANGE, ())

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

    # --- lock --------------------------------------------------------------------------------------------------------

    def _lock(self) -> Phases[bool]:
        """Take the locks on the replicas that have the object. Return whether the transaction may continue."""
        yield from self._take_locks()
        for _ in range(LATE_OBJECTS_MAX):
            if not self._not_found or not self._may_proceed() or not (yield from self._found_late()):
                break
            yield from self._take_locks()
        return self._may_proceed()

    def _take_locks(self) -> Phases[None]:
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
        children = self.afr.replicas.in_order(self.participants.live)
        for lock, child in [(lock, child) for lock in self.locks for child in children]:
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
        - The others missed its removal. Continuing on them would restore the object.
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
            if not late and may_be_removed(self.afr, participants.live):
                yield from self._drop_removed_copies(target.gfid)
        if not late or not self._may_proceed():
            return False
        yield from self._unlock()
        participants.live |= late & self.afr.replicas.up
        self.failures.clear()
        return True

    def _drop_removed_copies(self, gfid: Gfid) -> Phases[None]:
        """Drop all replicas if they have the object only because they missed its removal."""
        live, answers = self.participants.live, Answers[None]()
        answers.expect(self.afr.children[min(live)], require_existing(self.afr, gfid))
        (outcome,) = (yield sent("look", answers)).values()
        self.drop({child: Outcome(self.afr.children[child], error=outcome.error) for child in live})

    def ask_for_attributes(self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd) -> None:
        if isinstance(target, Fd):
            to.wind(children, Translator.fstat, self.call, target)
        else:
            to.wind(children, Translator.stat, self.call, target)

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
            fact = f"no copy of {self.gfids[0].text} is known to be good"
            self.error = undecided(self.afr, fact, in_conflict=True)
        return bool(participants.good)

    def _cache_may_be_outdated(self) -> bool:
        """Return whether only the cache rules out the participating copies, which another client may have healed.

        Inspecting them again is safe only on a majority, which includes a replica that stores any blame.
        """
        quorum = self.afr.replicas.quorum
        if self.settled or self.kind is Kind.ENTRY or not quorum.is_decisive(self.participants.live):
            return False
        return bool(self.participants.current_on_disk)

    # --- pre-op ------------------------------------------------------------------------------------------------------

    def _pre_op(self) -> Phases[bool]:
        """Set the dirty flag on each object and read the existing blame. Return whether the change may proceed."""
        if self._may_skip_pre_op():
            return True
        self.pre_op_done = True
        self._register_dirty()
        for number, target in enumerate(self.marked, 1):
            answers = Answers[Any]()
            self.xattrop(answers, self.afr.fencing.unfenced(self.participants.live), target, Update(self.pre_op_values))
            outcomes = self.steps.by_child(answers.outcomes) if answers.flawless else (yield sent("pre-op", answers))
            if not answers.flawless:
                self.drop(outcomes)
            for child in self.participants.live:
                self._read_blame(child, outcomes[child].reply.values)
            if not self._may_proceed():
                self.marked = self.marked[:number]  # the others have no dirty flag to clear
                return False
        return True

    def _may_skip_pre_op(self) -> bool:
        """Return whether `optimistic-change-log` lets this transaction skip the pre-op.

        That applies to entry and metadata changes while all replicas participate and are known to be good.
        """
        live, replicas = self.participants.live, self.afr.replicas
        if self.kind is Kind.DATA or not self.afr.optimistic_change_log or len(live) < len(replicas.keys.pending):
            return False
        return all(replicas.known_readable(gfid) == live for gfid in self.gfids)

    def _check_copies(self) -> Phases[bool]:
        """Act on the counters that the pre-op has found. Return whether the change may proceed."""
        participants = self.participants
        if self._foreign_dirty and self.kind is not Kind.ENTRY and (unsettled := self._unsettled_copies()):
            if not self.settled:
                self.error = InDoubt()
                return False
            if self.kind is Kind.DATA:
                yield from self._drop_shorter(unsettled)
        if not self._check_current_copies():  # before a stale copy is flagged as partial
            return False
        if participants.stale_inode:
            yield from self._prepare_stale_copies()
        if not self._may_proceed() or not self._check_current_copies():
            return False
        if self.kind is Kind.ENTRY:
            participants.stale_entries = frozenset(participants.live - participants.good)
        return True

    @property
    def uncounted(self) -> frozenset[int]:
        """Rule M6: the replicas of a guarded mirror that take a change to a file, but do not count towards its quorum.

        These are the stale ones, and the suspect ones that may have lost earlier data. An inner mirror counts the
        latter: it reports itself as suspect if they matter, and the mirror above must then write to it to heal it.
        """
        afr, participants = self.afr, self.participants
        if not afr.mode.is_guarded or self.kind is Kind.ENTRY:
            return NO_REPLICAS
        uncounted = participants.stale_on_disk - participants.file_arbiters
        if afr.suspects.children and self.kind is Kind.DATA and not afr.is_inner:
            current = participants.current_on_disk
            uncounted |= current - afr.suspects.prefer_trusted(current)
        return uncounted

    @property
    def lacks_current_quorum(self) -> bool:
        """Whether the participants would be a quorum only with the `uncounted` ones."""
        uncounted = self.uncounted
        return bool(uncounted) and not self.afr.replicas.quorum.met(self.participants.live - uncounted)

    def _check_current_copies(self) -> bool:
        """Return False and set `error` if the object must be healed first, or if a heal has not helped."""
        if not self.lacks_current_quorum:
            return True
        fact = f"too few copies of {self.gfids[0].text} are current"
        in_conflict = blame_each_other(self.afr, self.gfids[0])
        self.error = undecided(self.afr, fact, in_conflict) if self.settled else InDoubt()
        return False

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
        hide_foreign_blame(keys, {child: record})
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
        self.afr.heal_log.record(HealStep.EXCLUDE, Loc(self.gfids[0]), shorter, sizes.keys() - shorter, rule)
        for child in shorter:
            error = undecided(self.afr, f"a failed write to {self.gfids[0].text} must be healed first")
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

    def _conclude_changes(self) -> Phases[bool]:
        """Fsync overwritten data. Return False if the outcome is unknown, and the dirty flags must therefore stay."""
        self.afr.changed()
        if self.outcome_unknown:
            if not self.pre_op_done:  # there was no pre-op, but the healer still needs a dirty flag
                dirty = flag(self.afr.replicas.keys.dirty, self.kind)
                yield from self._add_to_counters(self.marked, NO_REPLICAS, dirty)
            return False
        return not (self.unstable and self.afr.ensure_durability) or (yield from self._fsync())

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
        voters = (kept - self.uncounted) | participants.live_arbiters
        if kept & participants.good and self.afr.replicas.quorum.met(voters):
            self.note_success(frozenset(range(len(self.afr.replicas.keys.pending))) - kept - participants.file_arbiters)
            return True
        refused = frozenset(outcomes) - kept - {c for c, each in outcomes.items() if each.errno == errno.ENOTCONN}
        self.sync_error = combined_error([outcome for outcome in outcomes.values() if not outcome.ok])
        self.set_outcome_unknown()
        if refused:
            self.afr.protocol.repairs.rewrite_soon(self.gfids[0])
        if kept & participants.good:
            self.note_success(refused)
            yield from self.record_blame(refused)
        return False

    def _sync_phase(self, children: Collection[int]) -> Phase:
        fd = self.marked[0] if isinstance(self.marked[0], Fd) else Fd(self.marked[0].gfid, os.O_RDWR)
        args = self.call, fd, int(not self.participants.blamed)  # fdatasync need not store the pending counters
        return self.phase("fsync", children, lambda to, nodes: to.wind(nodes, Translator.fsync, *args))

    def _post_op(self) -> Phases[None]:
        """Clear the dirty flags, and blame the replicas that missed a change."""
        self._unregister_dirty()
        to_blame = self.participants.blamed - self.participants.blame_stored
        if self.pre_op_done or to_blame:
            # One xattrop, so that no crash leaves a replica with neither the dirty flag nor the blame.
            post_op = Update(self.post_op_values if self.pre_op_done else {})
            blame = self.afr.replicas.keys.blame(to_blame, [self.kind])
            yield from self._add_to_counters(self.marked, to_blame, post_op | blame)

    def _add_to_counters(self, marked: Sequence[Loc | Fd], to_blame: frozenset[int], update: Update) -> Phases[None]:
        """Update the counters of the marked objects, one object at a time.

        The second update goes only to replicas that applied the first. If a rename is recorded in only one of its two
        directories, the counter on the moved object decides.
        """
        participants = self.participants
        children: Collection[int] = participants.live
        for target in marked:
            answers: Answers[Any] = Answers()
            self.xattrop(answers, self.afr.fencing.unfenced(participants.live & {*children}), target, update)
            if answers.flawless and not to_blame and self.moved is None:
                continue
            outcomes = yield sent("post-op", answers)
            self.drop(outcomes)  # a replica that fails here keeps its dirty flag
            children = {child for child, outcome in outcomes.items() if outcome.ok}
        if participants.to_flag_partial:
            # The flag needs no lock: it only withholds a copy until the next heal.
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
                yield from self._forget_move(self.moved, participants.live & {*children})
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
        return self.afr.stored_name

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
