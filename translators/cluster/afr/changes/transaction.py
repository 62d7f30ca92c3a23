"""The write transaction: how an object is changed on all its copies.

It carries one change (see `change`). The changes of one file's contents, or of one directory's names, share an open
transaction (see `open_transactions`). Each phase is sent to all copies at once:

    phase      on disk after it
    lock       nothing
    pre-op     on every copy `trusted.afr.dirty` is one higher: a change is under way
    changes    the new bytes, names or attributes
    post-op    no dirty mark; the copies that have the change blame those that missed it
    unlock     the same

The answers to the pre-op also tell which copies were blamed before: only the others are good. Overwritten bytes are
fsynced before the post-op.

The caller gets its answer after the unlock, or before the post-op if every copy has done the same over the wire (see
`one_message`). In an open transaction it gets the answer earlier, right after its change,
and so the blame is written right after the change, too. In both cases the blame is on disk before the answer.

If a copy's reply to the change is lost, the copy may have the change or not. The other copies decide:

- If a quorum has the change, and a good copy is among them, the change succeeded. The copy whose reply was lost is
  blamed, takes no further part, and keeps its dirty mark.
- Else the outcome is unknown. The caller gets an error that says so, and all copies keep their dirty marks until a
  healer has compared them. No copy is blamed for that change.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from volgraph.graph import Answers, Call, Fd, Gfid, Loc, Outcome, Translator, XattropKind, Xdata, fail, outcome_unknown
from volgraph.graph.drift import BYPASS_KEY
from volgraph.graph.errors import CopiesDiffer
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import MISSED_KEY, Missed, pack

from ..changelog import NOBODY, Kind, Record, packed
from ..locks.child_locks import Lock
from ..reads.inspecting import only_a_part
from ..replica_set import ReplicaSet
from ..verdict import combined_error
from .one_message import lock_and_mark, may_lock_and_mark, take_chains, unmark_and_unlock
from .phases import Outcomes, Phase, Phases, Steps, sent
from .returned_copies import look_at_returned

LATE_OBJECTS_MAX = 3
"""How often a transaction takes its locks anew because a child has got the object only now."""


@define(eq=False, repr=False)
class Transaction:
    """What is locked and known while an object is changed. Children are given by their index."""

    afr: ReplicaSet
    kind: Kind
    locks: Sequence[Lock]
    """Empty while the lock is put off (see `unlocked`)."""
    marked: Sequence[Loc | Fd]
    """The objects that carry the changelog: the file, or the directories whose names change."""
    own_mark: bool = field(kw_only=True, default=False)
    """The marks stand under a key that only volgraph reads (see `changelog`)."""

    gfids: list[Gfid] = field(init=False)
    """Those of `marked`."""
    call: Call = field(init=False)
    """For locks and the changelog. It belongs to no client, because locks and marks must outlive the connection that
    asked for the change."""
    steps: Steps = field(init=False)
    began: int = field(init=False)
    """The value of `Copies.moment` at the beginning."""
    live: set[int] = field(init=False)
    """The children that still take part: none of them has gone, failed a phase or missed a change."""
    good: frozenset[int] = field(init=False)
    """The children whose copies are good for this kind of change."""
    good_in_all: frozenset[int] = field(init=False)
    """The good children that no copy blames for any kind of change. Their replies also tell the right attributes."""
    behind: frozenset[int] = field(init=False, default=NOBODY)
    """For names: the children that take part though they are not good for this directory (docs/replication.md)."""
    blamed: frozenset[int] = field(init=False, default=frozenset())
    """The children that missed a change which succeeded."""
    on_record: frozenset[int] = field(init=False, default=frozenset())
    """Those of `blamed` against which a quorum has the blame on disk."""
    announced: bool = field(init=False, default=False)
    """The pre-op was sent, perhaps not to all children: the post-op has to take its marks back."""
    outcome_unknown: bool = field(init=False, default=False)
    """The outcome of some change is unknown: the marks of the pre-op stay until a healer has compared the copies."""
    moved: Loc | None = field(init=False, default=None)
    """An object that some copies did not move to its new directory, once this is on record on the object itself."""
    unstable: bool = field(init=False, default=False)
    """Bytes were overwritten, and not fsynced yet."""
    unsaved: OSError | None = field(init=False, default=None)
    """Why the fsync failed: the written bytes may be on no disk."""
    error: OSError | None = field(init=False, default=None)
    """Why the transaction could not begin, or why too few copies have the blame on disk."""
    size: int | None = field(init=False, default=None)
    """The size of the file, if it is known. Appended bytes go there."""
    failures: list[Outcome[Any]] = field(init=False, factory=list)
    """The outcomes of the children that failed a phase."""
    granted: list[tuple[Lock, int]] = field(init=False, factory=list)
    """Which child holds which lock."""
    missed: dict[Gfid, list[Missed]] = field(init=False, factory=dict)
    """What exactly the blamed copies missed, by the object that carries the blame. It goes out with the next xattrop of
    that object."""
    stand_ins: frozenset[int] = field(init=False, default=NOBODY)
    """For the bytes of a file: the copies that are to hold none. They get no change, and count as witnesses."""
    pre_op_sent: Answers[Any] | None = field(init=False, default=None)
    """The answers, if lock and pre-op were sent before `begin`."""
    _own_marks: int = field(init=False, default=1)
    """For names: how many dirty marks of this client its pre-op meets on a directory, at most."""
    _left_marked: Mapping[int, Record] = field(init=False, default={})
    """The children that have more dirty marks than these, with their marks."""
    _asked: bool = field(init=False, default=False)
    """A child has answered the pre-op."""
    _not_found: dict[int, Loc | Fd] = field(init=False, factory=dict)
    """By child, the object that it did not find when it was to lock it. Before the pre-op it is checked why."""
    _unblamed: frozenset[int] = field(init=False)
    """The children that were not blamed for this kind of change when the transaction began. Suspects may be among
    them."""
    _lacking_bytes: frozenset[int] = field(init=False, default=frozenset())
    """The children that are blamed for bytes that they missed before this transaction."""
    _returned: frozenset[int] = field(init=False, default=frozenset())
    """These, and the children that are blamed for attributes: their size or mtime may be on record."""
    _incomplete: Mapping[int, Record] = field(init=False, default={})
    """The children that say of themselves that they have only a part of the file, with their marks."""
    _refusing: frozenset[int] = field(init=False, default=frozenset())
    """The children that are in reach, and have refused bytes, as a full disk does. They may hold the first of several
    changes, or a part of one. They are told so together with the blame."""
    refused_bytes: frozenset[int] = field(init=False, default=frozenset())
    """The same, also after they were told. They get no later change of this transaction, and need not be told again."""
    _last_call: Call | None = field(init=False, default=None)
    """The last call that `owned` was asked for, and what it returned."""
    _last_call_owned: Call = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.gfids = [target.gfid for target in self.marked]
        self._know_owner()
        self.steps = self.new_steps()
        self.began = self.afr.copies.moment
        self.live = set(self.afr.copies.up)
        self._unblamed = frozenset(self.live)
        for gfid in self.gfids:  # a child that blames a copy may be down now, but this client has heard it before
            self._unblamed &= self.afr.copies.last_readable(gfid) or self._unblamed
        self.good = self.good_in_all = self.afr.suspects.prefer_trusted(self._unblamed)
        if len(self.locks) > 1:
            self.locks = sorted(self.locks, key=lambda lock: lock.order)

    def _know_owner(self) -> None:
        """Begin as a lock owner that no other transaction has had."""
        self.call = Call(lk_owner=self.afr.copies.new_lock_owner(), attributes=False)

    def new_steps(self) -> Steps:
        """Runs phases of this transaction."""
        afr = self.afr
        wait = afr.laggards.wait_policy(self._good_by_now) if afr.laggard_timeout else None
        return Steps(afr.copies.index, afr.tasks, afr.finishing, wait)

    def _good_by_now(self) -> frozenset[int]:
        """`good` without the copies that have missed a change of another kind since."""
        good = self.good
        for gfid in self.gfids:
            good = good & self.afr.copies.last_readable(gfid) or good
        return good

    @property
    def needs_blamed_copy(self) -> bool:
        """For names: each copy has missed some, or those that have not are no quorum."""
        return not self._unblamed or (bool(self.behind) and not self.afr.copies.quorum.met(self.good & self.live))

    @property
    def in_doubt(self) -> bool:
        """For names: another client is changing some, or has died while it did. So good copies may differ."""
        if not self._left_marked or self.good.isdisjoint(self._left_marked):
            return False
        return len(self.good & self.live) > 1 or self.has_unblamed_away

    @property
    def has_unblamed_away(self) -> bool:
        """For a transaction `in_doubt`: a server is away that will count as a good copy when it is back."""
        away = set(range(len(self.afr.children))) - self.afr.copies.up if self.afr.servers else ()
        return any(not marks.pending[child][Kind.ENTRY] for marks in self._left_marked.values() for child in away)

    @property
    def witnesses(self) -> frozenset[int]:
        """The stand-ins that take part."""
        return self.stand_ins & self.live

    def owned(self, call: Call, asks: Xdata | None = None) -> Call:
        """The same call with this transaction as lock owner, and with the questions `asks`. The last result is kept,
        because most changes of a file come from one caller."""
        if self.afr.is_inner and self.kind is not Kind.ENTRY and call.client not in self.afr.mirrors_above:
            asks = {**(asks or {}), BYPASS_KEY: 1}
        if asks:
            return call.owned_by(self.call.lk_owner, {**call.xdata, **asks} if call.xdata else asks)
        if call is not self._last_call:
            self._last_call, self._last_call_owned = call, call.owned_by(self.call.lk_owner, call.xdata)
        return self._last_call_owned

    # --- lock --------------------------------------------------------------------------------------------------------

    def begin(self) -> Phases[bool]:
        """Lock and pre-op. Returns False if the transaction could not begin: `error` says why, and no lock and no mark
        is left. Raises ENOTCONN if too few children are up."""
        if self.pre_op_sent is None and not self._enough(self.live):
            raise fail(errno.ENOTCONN, f"{self.afr.name}: too few children are up")
        if self.afr.servers and may_lock_and_mark(self.afr, self.gfids) and not self._may_go_unannounced():
            yield from self.begin_in_one_message()
        if not self.announced and not (yield from self._begin_step_by_step()):
            return False
        if self._returned and (returned := (self._returned & self.live) - self.stand_ins):
            yield from look_at_returned(self, returned, self._incomplete)
            silent = (returned & self._lacking_bytes & self.live).difference(self._incomplete)
            if silent and self.kind is Kind.DATA and self.good & self.live:
                yield from self._have_say_incomplete(silent)
        if not self._may_go_on():
            yield from self._post_op(self.marked)
            return False
        if self.kind is Kind.ENTRY:
            self.behind = frozenset(self.live - self.good)
        return True

    def begin_in_one_message(self) -> Phases[bool]:
        """Lock and pre-op. False: a child has refused, and no lock or mark is left. The transaction may begin again,
        step by step."""
        self._count_own_marks()
        for child, changelog in (yield from lock_and_mark(self)):
            self.announced = True
            self._read_blame(child, changelog)
        if not self.announced:
            yield from self._unlock()  # what `lock_and_mark` could not give back
            self._know_owner()
        return self.announced

    def _begin_step_by_step(self) -> Phases[bool]:
        if self.pre_op_sent is not None:
            return (yield from self._pre_op())
        yield from self._lock()
        for _ in range(LATE_OBJECTS_MAX if self._not_found else 0):
            if not self._not_found or not self._may_go_on() or not (yield from self._found_late()):
                break
            yield from self._lock()
        if not self._may_go_on():
            yield from self._unlock()
            return False
        return self._may_go_unannounced() or (yield from self._pre_op())

    async def run(self, phases: Phases[object]) -> None:
        """Run phases of this transaction. An exception in the midst of them is a bug in this program, and is raised.
        Then the outcome counts as unknown, and all locks are given back."""
        try:
            await self.steps.run(phases)
        except Exception:
            if self.steps.phase is not None or (self.granted and not self.steps.ended):
                self.leave_unknown()
                self.steps.start(self.end())
            raise

    def _lock(self) -> Phases[None]:
        """Take each lock on all children at once. If another client holds one, give all back, and wait for all of them
        in order."""
        for lock in self.locks:
            answers: Answers[Any] = Answers()
            asked = sorted(self.live - self.afr.laggards.fences.keys())
            lock.take(answers, self.afr.laggards.unfenced(asked), self.call, self.domain, False)
            if answers.flawless:
                self.granted += [(lock, child) for child in asked]
                continue
            outcomes = yield sent("lock", answers)
            failed = {child: outcome.errno for child, outcome in outcomes.items() if outcome.error is not None}
            fenced = self.afr.laggards.fenced  # a fenced child may still grant the lock
            self.granted += [(lock, child) for child in outcomes if child not in failed or child in fenced]
            busy = {child for child, code in failed.items() if code == errno.EAGAIN}
            if busy:
                yield from self._unlock()
                yield from self._wait_for_locks(lock, busy, outcomes.keys() - failed.keys())
                return
            self._drop_refusing(lock.target, outcomes)

    def _wait_for_locks(self, contended: Lock, busy: Collection[int], free: Collection[int]) -> Phases[None]:
        """Take one lock on one child at a time. All clients keep the same order, so no two of them wait for each other.

        `contended` is the lock that another client holds. It was `free` on some children and `busy` on others. Perhaps
        the busy ones are laggards of that client, and keep its lock. So the free ones count as holders: if they are a
        quorum, the busy ones are waited for only as long as laggards are.
        """
        for lock, child in [(lock, child) for lock in self.locks for child in sorted(self.live)]:
            if self.steps.abandoned:
                return
            if child not in self.live:
                continue
            phase = self.phase("lock", [child], partial(lock.take, call=self.call, domain=self.domain, wait=True))
            phase.withdraw = partial(lock.give, Answers(), (self.afr.children[child],), self.call, self.domain)
            phase.before = {other for taken, other in self.granted if taken is lock}
            if lock is contended and child in busy:
                phase.before |= set(free)
            outcomes = yield phase
            if outcomes[child].ok or child in self.afr.laggards.fenced:
                self.granted.append((lock, child))
            self._drop_refusing(lock.target, outcomes)

    def _drop_refusing(self, target: Loc | Fd, outcomes: Outcomes) -> None:
        """Go on without the children that refused the lock."""
        absent = [child for child, outcome in outcomes.items() if outcome.errno in (errno.ESTALE, errno.ENOENT)]
        self._not_found |= dict.fromkeys(absent, target)
        self._drop_stale(outcomes)

    def _drop_stale(self, outcomes: Outcomes) -> None:
        """Go on without the children that failed. ENOENT becomes ESTALE, because the object was given by its gfid.
        ESTALE makes the caller look up the path again."""
        for outcome in outcomes.values():
            if outcome.errno == errno.ENOENT:
                outcome.error = fail(errno.ESTALE, outcome.child.name)
        self.drop(outcomes)

    def _found_late(self) -> Phases[bool]:
        """Some children do not have an object that is locked on others. There are three cases:

        - They missed that it was made. Then the others go on without them.
        - Another client removed it everywhere while this transaction waited for the lock. A child grants such a lock
          all the same. If the change went on with the children that still answer, it would blame copies that missed
          nothing.
        - Another client was making it, and these children were the last to do so. They have it by now. For the same
          reason the change must not go on without them. Returns True: all locks are given back, and must be taken
          again.
        """
        late: set[int] = set()
        absent, self._not_found = self._not_found, {}
        for target in {target.gfid: target for target in absent.values()}.values():
            asked = self.live | {child for child in absent if absent[child].gfid == target.gfid}
            ask = partial(self.ask_for_attributes, target=target)
            outcomes = yield self.phase("look", asked & self.afr.copies.up, ask)
            late |= {child for child, outcome in outcomes.items() if outcome.ok and child not in self.live}
            self._drop_stale({child: outcome for child, outcome in outcomes.items() if child in self.live})
        if not late or not self._may_go_on():
            return False
        yield from self._unlock()
        self.live |= late & self.afr.copies.up
        self.failures.clear()
        return True

    def ask_for_attributes(self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd) -> None:
        if isinstance(target, Fd):
            to.wind(children, Translator.fstat, self.call, target)
        else:
            to.wind(children, Translator.stat, self.call, target)

    def _may_go_unannounced(self) -> bool:
        """With `optimistic-change-log`, names and attributes are changed without a pre-op while all copies take part
        and are known to be good."""
        copies = self.afr.copies
        if self.kind is Kind.DATA or not self.afr.optimistic_change_log or len(self.live) < len(copies.keys.pending):
            return False
        return all(copies.known_readable(gfid) == self.live for gfid in self.gfids)

    def _may_go_on(self) -> bool:
        """False, with `error` set, if the caller was cancelled, too few children are left, or no good copy is."""
        if self.steps.abandoned:
            self.error = self.error or fail(errno.ECANCELED, self.afr.name)
            return False
        if self.good and self.good.isdisjoint(self.live):
            index = self.afr.copies.index  # another copy may have failed only because it lacks the object
            of_good = [failure for failure in self.failures if index[failure.child] in self.good]
            self.error = combined_error(of_good or self.failures)
            return False
        if self._incomplete and not self.good:
            self.error = only_a_part(self.afr, self.gfids[0], self._incomplete)
            return False
        if self.stand_ins and not self.good:
            self.error = fail(errno.ENOTCONN, f"{self.afr.name}: no good copy with bytes is up")
            return False
        if not self._enough(self.live):
            return False
        if not self.good:
            self.error = CopiesDiffer(f"{self.afr.name}: no copy of {self.gfids[0].text} is known to be good")
        return bool(self.good)

    # --- pre-op ------------------------------------------------------------------------------------------------------

    def _pre_op(self) -> Phases[bool]:
        """Mark each object as changing, and read which copies are blamed. Returns False if the change may not go on.
        Then the marks are taken back, and the locks given back."""
        self.announced = True
        self._count_own_marks()
        values = self.announcement
        for number, target in enumerate(self.marked, 1):
            answers = self.pre_op_sent
            if answers is None:
                self.xattrop(answers := Answers(), self.afr.laggards.unfenced(self.live), target, values)
            outcomes = self.steps.by_child(answers.outcomes) if answers.flawless else (yield sent("pre-op", answers))
            if not answers.flawless:
                self.drop(outcomes)
            for child in self.live:
                self._read_blame(child, outcomes[child].reply.values)
            if not self._may_go_on():
                yield from self._post_op(self.marked[:number])
                return False
        return True

    def _count_own_marks(self) -> None:
        """The pre-op is about to be sent."""
        for gfid in self.gfids if self.kind is Kind.ENTRY else ():
            own = self.afr.copies.announcing.setdefault(gfid, set())
            own.add(self)
            self._own_marks = max(self._own_marks, len(own))

    def _disown_marks(self) -> None:
        """The marks are about to be taken back, or are left to a healer."""
        announcing = self.afr.copies.announcing
        for gfid in self.gfids if announcing else ():
            if (own := announcing.get(gfid)) is not None:
                own.discard(self)
                if not own:
                    del announcing[gfid]

    def _read_blame(self, child: int, changelog: Mapping[str, bytes]) -> None:
        """Take in which copies one child blames, and whether it is complete itself. `changelog` is its answer to the
        pre-op."""
        keys = self.afr.copies.keys
        if changelog == self.announcement and not keys.arbiters:
            self.stand_ins, self._asked = NOBODY, True
            return  # it blames no copy, and no other change is announced
        record = Record.read(keys, changelog)
        lacks = [*enumerate(record.pending)]
        if self.kind is Kind.ENTRY and record.dirty[Kind.ENTRY] > self._own_marks:
            self._left_marked = {**self._left_marked, child: record}
        if self.kind is Kind.DATA and record.stand_ins:
            self._unblamed -= record.stand_ins
            self.good, self.good_in_all = self.good - record.stand_ins, self.good_in_all - record.stand_ins
        if self.kind is Kind.DATA:  # a copy gets the bytes unless every copy says that it needs none
            self.stand_ins = record.stand_ins if not self._asked else self.stand_ins & record.stand_ins
            self._asked = True
        if any(record.incomplete) and child not in record.stand_ins:
            self._incomplete = {**self._incomplete, child: record}
            lacks.append((child, record.incomplete))
        for other, counters in lacks:
            if any(counters):
                if counters[Kind.DATA] and self.kind is not Kind.ENTRY:
                    self._lacking_bytes |= {other}
                if (counters[Kind.DATA] or counters[Kind.METADATA]) and self.kind is not Kind.ENTRY:
                    self._returned |= {other}
                self.good_in_all -= {other}
                if counters[self.kind]:
                    self._unblamed -= {other}
                    # If all copies of a directory are blamed, each lacks some names. Then all count as good, and each
                    # name is judged by itself.
                    unblamed = self._unblamed or frozenset(self.live if self.kind is Kind.ENTRY else ())
                    self.good = self.afr.suspects.prefer_trusted(unblamed)

    def _have_say_incomplete(self, children: frozenset[int]) -> Phases[None]:
        """These copies have missed bytes. Before they take new ones, they say themselves that they are not complete:
        otherwise a mixture of two versions would be read where no other copy is in reach."""
        values, target = {self.afr.copies.keys.incomplete: packed(Kind.DATA, 1)}, self.marked[0]
        self.drop((yield self.phase("pre-op", children, partial(self.xattrop, target=target, values=values))))
        if self.afr.ensure_durability:
            self.drop((yield self._sync_phase(children & self.live)))

    # --- what changes report -----------------------------------------------------------------------------------------

    def happened(self, blame: frozenset[int]) -> None:
        """A change succeeded, and the copies `blame` missed it. They take no further part, and are not read any
        more."""
        if blame - self.blamed:
            self.blamed |= blame
            if self.kind is Kind.DATA:
                self._refusing |= blame & self.live
            self.live -= blame
            self.good -= blame
            self.good_in_all -= blame
            for gfid in self.gfids:
                self.afr.copies.missed(gfid, blame)

    def leave_unknown(self) -> None:
        """The outcome of a change is unknown: it failed, and some copies may have it. So the marks of the pre-op stay,
        and a healer compares the copies."""
        self.outcome_unknown = True
        for gfid in self.gfids:
            self.afr.copies.ask_again(gfid)

    def put_on_record(self, blame: frozenset[int]) -> Phases[None]:
        """Write the blame to disk while the transaction stays open. `blame` are the copies that missed the present
        change. A copy is blamed once for each name that it missed, but only once for all bytes."""
        if self.kind is Kind.ENTRY:
            self.on_record -= blame
        owed = (blame if self.kind is Kind.ENTRY else self.blamed) - self.on_record
        if owed:
            yield from self._add_to_counters(self.marked, owed, self.afr.copies.keys.owed(owed, (self.kind,)))

    # --- post-op: the changes are over -------------------------------------------------------------------------------

    def end(self) -> Phases[None]:
        """Fsync what was overwritten, then post-op and unlock. After an unknown outcome the marks of the pre-op
        stay."""
        yield from self._close()
        if self.outcome_unknown or self.blamed & self.afr.copies.up:
            self.afr.healer.wake_later()  # a child that stays up would wake no healer

    @property
    def ends_plainly(self) -> bool:
        """True if every copy has done the same, and nothing is to be fsynced: then only marks and locks are to be taken
        back. False with `laggard-timeout`, as a caller must hear of a late answer."""
        everywhere = len(self.live) == len(self.afr.copies.keys.pending)
        return everywhere and not (self.outcome_unknown or self.blamed or self.unstable or self.afr.laggard_timeout)

    @property
    def ends_unwatched(self) -> bool:
        """True if that takes one message. No caller has to wait until servers have carried it out. If this client dies
        first, equal copies keep a mark.

        Bricks of GlusterFS take two messages, the second after the answer to the first. If the caller did not wait for
        that, and then computed for long, its locks would keep all other clients waiting."""
        return self.ends_plainly and take_chains(self.afr, self.live)

    def _close(self) -> Phases[None]:
        self.afr.changed()
        if self.outcome_unknown:
            if not self.announced:  # there was no pre-op: a healer needs its marks all the same
                yield from self._add_to_counters(
                    self.marked, frozenset(), {self.afr.copies.keys.dirty: packed(self.kind, 1)}
                )
            yield from self._unlock()
            return
        if self.unstable and self.afr.ensure_durability and not (yield from self._fsync()):
            yield from self._unlock()
            return
        yield from self._post_op(self.marked)

    def _fsync(self) -> Phases[bool]:
        """Returns True if a quorum has kept the bytes. The answers decide which copies are blamed:

        - A quorum kept the bytes: each other copy missed the change.
        - Less than a quorum kept them: the outcome is unknown. If a good copy is among those, the copies that refused
          to keep them are blamed.

        In the second case a copy that is out of reach is not blamed, because it has taken all writes. Another client
        may reach it, go on with it, and blame the others. Then the copies would blame each other.
        """
        outcomes = yield self._sync_phase(self.live - self.stand_ins)
        kept = frozenset(child for child, outcome in outcomes.items() if outcome.ok)
        if kept & self.good and self.afr.copies.quorum.met(kept | self.witnesses):
            self.happened(frozenset(range(len(self.afr.copies.keys.pending))) - kept - self.stand_ins)
            return True
        refused = frozenset(outcomes) - kept - {c for c, each in outcomes.items() if each.errno == errno.ENOTCONN}
        self.unsaved = combined_error([outcome for outcome in outcomes.values() if not outcome.ok])
        self.leave_unknown()
        if kept & self.good:
            self.happened(refused)
            yield from self.put_on_record(refused)
        return False

    def _sync_phase(self, children: Collection[int]) -> Phase:
        fd = self.marked[0] if isinstance(self.marked[0], Fd) else Fd(self.marked[0].gfid, os.O_RDWR)
        return self.phase("fsync", children, lambda to, nodes: to.wind(nodes, Translator.fsync, self.call, fd, 1))

    def _post_op(self, marked: Sequence[Loc | Fd]) -> Phases[None]:
        """Take back the marks of the pre-op, blame the copies that missed a change, and unlock."""
        self._disown_marks()
        owed = self.blamed - self.on_record
        if self.announced and not owed and take_chains(self.afr, self.live):
            yield from unmark_and_unlock(self, dict.fromkeys(self.live, len(marked)))
        elif self.announced or owed:
            keys = self.afr.copies.keys
            values = self.settlement(owed) if self.announced else keys.owed(owed, (self.kind,))
            yield from self._add_to_counters(marked, owed, values)
        if self.granted:
            yield from self._unlock()

    def _add_to_counters(
        self, marked: Sequence[Loc | Fd], owed: frozenset[int], values: dict[str, bytes]
    ) -> Phases[None]:
        """Change the counters of the marked objects, one object after the other. The second one is told only to
        children that took the first. If a rename is on record in only one of its two directories, the record on the
        moved object decides."""
        children: Collection[int] = self.live
        for target in marked:
            answers: Answers[Any] = Answers()
            self.xattrop(answers, self.afr.laggards.unfenced(children), target, values)
            if answers.flawless and not owed and self.moved is None:
                continue
            outcomes = yield sent("post-op", answers)
            self.drop(outcomes)  # a child that fails here keeps the mark of the pre-op
            children = {child for child, outcome in outcomes.items() if outcome.ok}
        if self._refusing:
            # If one cannot even store this, the blame of the others has to be enough.
            refusing, self._refusing = self._refusing & self.afr.copies.up, frozenset()
            told = {self.afr.copies.keys.incomplete: packed(self.kind, 1)}
            yield self.phase("post-op", refusing, partial(self.xattrop, target=marked[0], values=told))
        # Once more: a reader may have asked the copies after the change, and before the blame was on disk.
        for gfid in self.gfids if owed else ():
            self.afr.copies.missed(gfid, owed)
        if not owed or self._enough(children):
            self.on_record |= owed
            if self.moved is not None:
                yield from self._forget_move(self.moved, children)
        else:
            self.leave_unknown()  # the change succeeded, but too few copies have the blame
            self.error = outcome_unknown(self.error or fail(errno.EIO))

    def _forget_move(self, moved: Loc, children: Collection[int]) -> Phases[None]:
        """Both directories have the move on record now, so the record on the object is taken back. If this fails, a
        healer does it."""
        values = self.afr.copies.keys.owed_move(self.blamed, -1)
        yield self.phase("post-op", children, partial(self.xattrop, target=moved, values=values))

    # --- unlock ------------------------------------------------------------------------------------------------------

    def _unlock(self) -> Phases[None]:
        """Give back every lock. A child that is out of reach drops its locks when the connection ends."""
        self._disown_marks()
        granted, self.granted = self.granted, []
        answers: Answers[Any] = Answers()
        for lock in self.locks:
            holders = [child for taken, child in granted if taken is lock]
            self.afr.laggards.give(answers, holders, lock, self.call, self.domain)
        if not answers.flawless:
            yield sent("unlock", answers)

    # --- what the phases share ---------------------------------------------------------------------------------------

    @property
    def domain(self) -> str:
        return self.afr.name

    @property
    def announcement(self) -> dict[str, bytes]:
        """The xattrop values of the pre-op."""
        keys = self.afr.copies.keys
        if self.kind is Kind.ENTRY and not self.own_mark and self.afr.reaches_only_our_servers:
            return keys.beside_own_mark
        return keys.pre_op(self.kind, self.own_mark)

    def settlement(self, owed: Collection[int] = ()) -> dict[str, bytes]:
        """The xattrop values of the post-op, which blames the copies `owed`."""
        return self.afr.copies.keys.post_op(self.kind, owed, self.own_mark)

    def phase(
        self,
        name: str,
        children: Collection[int],
        wind: Callable[[Answers[Any], Sequence[Translator]], None],
    ) -> Phase:
        """A phase that winds a fop to these children, without those that are fenced."""

        def send() -> Answers[Any]:
            answers: Answers[Any] = Answers()
            wind(answers, self.afr.laggards.unfenced(children))
            return answers

        return Phase(name, send)

    def xattrop(
        self, to: Answers[Any], children: Sequence[Translator], target: Loc | Fd, values: dict[str, bytes]
    ) -> None:
        """Add `values` to the counters of one object, and send along what the blamed copies missed there."""
        missed = self.missed.pop(target.gfid, None)
        call = self.call if missed is None else self.call.with_xdata({MISSED_KEY: pack(missed)})
        if isinstance(target, Fd):
            to.wind(children, Translator.fxattrop, call, target, XattropKind.ADD_ARRAY, values)
        else:
            to.wind(children, Translator.xattrop, call, target, XattropKind.ADD_ARRAY, values)

    def drop(self, outcomes: Outcomes) -> None:
        """Children that failed a phase take no further part. They are blamed for what they miss from now on."""
        for child, outcome in outcomes.items():
            if outcome.error is not None:
                self.failures.append(outcome)
                self.live.discard(child)

    def _enough(self, children: Collection[int]) -> bool:
        """Is this a quorum? If not, `error` is set to what the failed children answered."""
        if self.afr.copies.quorum.met(children):
            return True
        self.error = combined_error(self.failures)
        return False
