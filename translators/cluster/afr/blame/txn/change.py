"""A single change within a transaction: send the fop to all replicas, evaluate the replies and assign blame.

A change succeeds if a quorum that includes a good replica applied it (see `judge`).
"""

import errno
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from attrs import define, field

from volgraph.graph import (
    Answers,
    Call,
    Gfid,
    Iatt,
    Loc,
    Made,
    Outcome,
    Renamed,
    Xdata,
    is_outcome_unknown,
    outcome_unknown,
    wind,
)
from volgraph.graph.attempt import forbid_repeat
from volgraph.graph.xdata import PRE_IMAGE_KEY
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, Update
from volgraph.translators.cluster.afr.mirror.quorum import contents_of
from volgraph.translators.common.missed_changes import NOTHING, PreImage, PreImageXdata, ours

from ..rules import fail_gfid_mismatches, fail_short_writes, judge, unanimous
from ..state import BlameMirror
from .runner import Outcomes, Phase, Phases
from .transaction import Stage, Transaction

DATA, _, ENTRY = Kind


@define(eq=False)
class Change[R]:
    """One fop in a transaction. Afterwards `error` is None on success, and `done_on` are the good replicas with it."""

    transaction: Transaction
    call: Call
    fop: Callable[..., Awaitable[R]]
    args: Sequence[Any]
    """The fop's arguments after the call, the same for every replica."""
    makes_object: bool = False
    asks: Xdata | None = None
    """Extra xdata requests, in addition to those of the call."""
    only_reads: bool = field(default=False, kw_only=True)
    """Whether the fop changes nothing, so that no replica can miss it."""

    epoch: int = field(init=False)
    """The membership epoch when the fop was sent."""
    done_on: frozenset[int] = field(init=False, default=frozenset())
    blame: frozenset[int] = field(init=False, default=frozenset())
    """The replicas that missed the change."""
    adds_blame: bool = field(init=False, default=False)
    """Whether one of them was not yet blamed on disk."""
    missed_by: frozenset[int] = field(init=False, default=frozenset())
    """`blame` plus the replicas missing from the spec."""
    error: OSError | None = field(init=False, default=None)
    over: bool = field(init=False, default=False)
    """Whether the last phase is done. Used only in an open transaction."""
    _answers: Answers[R] = field(init=False)
    _outcomes: Sequence[Outcome[R]] | dict[int, Outcome[R]] = field(init=False, default=())
    """The outcomes by child index; a list if every child replied."""
    _reply: R | None = field(init=False, default=None)

    @property
    def reply(self) -> R:
        """The reply for the caller. Raises the change's error if it failed."""
        if self.error is not None:
            raise self.error
        if self._reply is None and not self.call.attributes and self.transaction.kind is DATA:
            self._reply = self._outcomes[min(self.done_on)].value  # without attributes all are identical
        if self._reply is None:
            about = self.transaction.marked[0].gfid
            if self.transaction.kind is ENTRY and isinstance(any_reply := self.any_reply, (Made, Renamed)):
                about = any_reply.iatt.gfid
            replicas = self.transaction.afr.replicas
            eligible = self.done_on - replicas.file_arbiters(about) or self.done_on  # arbiters do not know the size
            self._reply = self._outcomes[self.transaction.afr.read_child(eligible, about)].reply
        return self._reply

    def reply_from(self, copies: frozenset[int]) -> None:
        """Restrict the replicas whose reply may be returned to the caller."""
        self.done_on, self._reply = self.done_on & copies, None

    @property
    def stale_replicas(self) -> frozenset[int]:
        """The stale replicas, which get the change only after a good replica has applied it."""
        return self.transaction.participants.stale_entries

    @property
    def any_reply(self) -> R:
        """The reply of one of the good replicas that applied the change."""
        return self._outcomes[min(self.done_on)].reply

    def outcome_on(self, child: int) -> Outcome[R]:
        return self._outcomes[child]

    @property
    def object_is_new(self) -> bool:
        """Whether a creating fop made a new object. `create` may instead have opened an existing one."""
        return bool(self.any_reply.iatt.gfid == self.call.asked("gfid-req"))  # type: ignore[attr-defined]

    def operate(self) -> Phases[None]:
        """Send the fop to all participating replicas and evaluate the replies."""
        try:
            self.transaction.afr.application_locks.require_held(self.args[0])
        except OSError as error:
            self.error = error
            return
        if not self.try_sync():
            yield from self.judged()

    def try_sync(self) -> bool:
        """Send the fop to all participating replicas.

        Return True if all replicas replied immediately and identically, which leaves nothing to evaluate or record.
        Otherwise `judged` must be run.
        """
        transaction = self.transaction
        participants = transaction.participants
        self.epoch = transaction.afr.replicas.epoch
        live, every = participants.live, transaction.afr.children
        if participants.file_arbiters or self.stale_replicas:
            live = live - participants.file_arbiters - self.stale_replicas
        nodes = every if len(live) == len(every) else [every[child] for child in sorted(live)]
        if self.fop.__name__ != "fsync":  # see `note_failed_closes`
            forbid_repeat()
        answers = self._answers = wind(nodes, self.fop, transaction.owned(self.call, self.asks), *self.args)
        return answers.flawless and self._done_everywhere(answers.outcomes)

    def judged(self) -> Phases[None]:
        """Wait for the replies and evaluate them."""
        answers, transaction = self._answers, self.transaction
        if answers.ready:
            index = transaction.afr.replicas.index
            outcomes = {index[outcome.child]: outcome for outcome in answers.outcomes}
        else:
            outcomes = yield Phase("op", lambda: answers, before=transaction.participants.live_arbiters)
            if self._done_everywhere([*outcomes.values()]):
                return
        if stale_replicas := self.stale_replicas & transaction.participants.live:
            outcomes |= yield from self.apply_to_stale(outcomes, sorted(stale_replicas))
        note_failed_closes(transaction.afr, outcomes.values())
        yield from self.probe_before_verdict(outcomes)
        yield from self._judge(outcomes)

    def apply_to_stale(self, outcomes: Outcomes, stale_replicas: Sequence[int]) -> Phases[Outcomes]:
        """Apply the change to the stale replicas, provided that a good replica has applied it."""
        if not any(outcome.ok for outcome in outcomes.values()):
            return {}
        call = self.transaction.owned(self.call, self.asks)
        nodes = [self.transaction.afr.children[child] for child in stale_replicas]
        return (yield Phase("op", lambda: wind(nodes, self.fop, call, *self.args)))

    def probe_before_verdict(self, outcomes: Outcomes) -> Phases[None]:
        """Hook for subclasses to fetch what `journal_missed` needs when the replicas' outcomes differ."""
        yield from ()

    def conclude(self) -> None:
        """Finish the change after its last phase."""
        self.over = True

    def journal_missed(self) -> None:
        """Hook for subclasses to call `queue_pre_image` for the replicas that missed this change."""

    def queue_pre_image(self, gfid: Gfid, name: bytes, pre_image: PreImage, exceptions: Mapping[int, PreImage]) -> None:
        """Queue a journal entry at `name` of object `gfid` for each replica that missed this change.

        Each has `pre_image` unless it is listed in `exceptions`. The entries are written together with the blame.
        """
        held, queued = (
            {child: exceptions.get(child, pre_image) for child in sorted(self.missed_by)},
            self.transaction.queued,
        )
        queued[gfid] = queued.get(gfid, Update()) | self.transaction.afr.replicas.keys.journal_entries(
            {name: held}, held
        )

    def _outcome_unknown_on(self) -> list[int]:
        """Return the blamed replicas whose outcome is unknown, which may have applied the change anyway."""
        known = self._outcomes if isinstance(self._outcomes, dict) else {}
        errors = {child: known[child].error for child in known.keys() & self.blame}
        return [child for child, error in errors.items() if error is not None and is_outcome_unknown(error)]

    def _done_everywhere(self, outcomes: Sequence[Outcome[R]]) -> bool:
        """Return whether no replica is missing or blamed and all had the same result, and if so record the success."""
        transaction = self.transaction
        participants = transaction.participants
        replicas = transaction.afr.replicas
        missing = len(replicas.keys.pending) - len(outcomes) - len(participants.file_arbiters)
        if missing > 0 or participants.blamed or not unanimous(outcomes):
            return False
        if participants.file_arbiters and not replicas.quorum.met(participants.live):
            return False
        self._outcomes, self.done_on = outcomes, participants.fully_good or participants.good
        if participants.file_arbiters:
            self._outcomes = {replicas.index[outcome.child]: outcome for outcome in outcomes}
        return bool(self.done_on)

    def _judge(self, outcomes: Outcomes) -> Phases[None]:
        """Decide whether the change succeeded, and blame the replicas that missed it."""
        transaction = self.transaction
        participants = transaction.participants
        for child in outcomes.keys() & participants.blamed:
            del outcomes[child]  # it missed another change while this one was in flight
        fail_short_writes(outcomes)
        fail_gfid_mismatches(outcomes, participants.good, self.call.asked("gfid-req"))
        quorum, file_arbiters = transaction.afr.replicas.quorum, participants.file_arbiters
        witnesses, uncounted = participants.live_arbiters, transaction.uncounted
        verdict = judge(outcomes, participants.good, quorum, witnesses, file_arbiters, uncounted)
        self.error = verdict.error
        if verdict.error is not None:
            if verdict.outcome_unknown:
                transaction.set_outcome_unknown()
                self.error = outcome_unknown(verdict.error)
            return
        succeeded = verdict.succeeded
        self._outcomes = outcomes
        self.done_on = succeeded & participants.fully_good or succeeded & participants.good
        if self.only_reads:
            return
        self.blame, self.missed_by = verdict.blame, verdict.blame | transaction.afr.replicas.left_out
        if self.blame:
            self.adds_blame = bool(self.blame - participants.blame_stored - participants.stale_data)
            transaction.afr.outdated.missed(self._unaware(outcomes), self.done_on)
        if self.missed_by:
            self.journal_missed()
        transaction.note_success(self.missed_by)
        if self.missed_by and self.makes_object and self.object_is_new:
            yield from self._mark_new_object()
        elif self.missed_by and len(transaction.marked) > 1:
            yield from self._mark_moved_object()

    def _unaware(self, outcomes: Outcomes) -> frozenset[int]:
        """Return the blamed replicas that cannot know that they are stale.

        Only a replica that refused data gets its copy flagged as partial (see `Transaction`). One that refused the lock
        or an entry operation looks complete on its own.
        """
        if self.transaction.kind is not DATA:
            return self.blame
        up = self.transaction.afr.replicas.up
        replied = {child for child, outcome in outcomes.items() if child in up and outcome.errno != errno.ENOTCONN}
        self.transaction.participants.refused_data |= self.blame & replied
        return self.blame - self.transaction.participants.refused_data

    def _mark_new_object(self) -> Phases[None]:
        """Blame the replicas that missed an object's creation for its metadata and contents as well.

        Symlinks are skipped, since they are complete once created. GlusterFS's healer would interpret blame on a
        symlink as a second name that the blamed replica lacks, search for that name, and give up on the directory.
        """
        iatt: Iatt = self.any_reply.iatt  # type: ignore[attr-defined]
        if iatt.is_symlink:
            return
        if iatt.is_file:
            self.queue_pre_image(
                iatt.gfid, CONTENTS, NOTHING, dict.fromkeys(self._outcome_unknown_on(), ours(iatt.gfid))
            )
        keys = self.transaction.afr.replicas.keys
        update = keys.blame(self.missed_by, contents_of(iatt))
        if self.done_on <= (arbiters := keys.requested_arbiters(self.call.xdata)):
            update |= keys.promote_arbiters(arbiters)  # no intended data replica has the file
        yield from self._mark(Loc(iatt.gfid), update)

    def _mark_moved_object(self) -> Phases[None]:
        """Record a missed rename on the moved object, before the two directories are updated in turn.

        If the client dies between the two, the object's counter decides for both directories.
        """
        iatt: Iatt = self.any_reply.iatt  # type: ignore[attr-defined]
        self.transaction.moved = Loc(iatt.gfid)
        yield from self._mark(self.transaction.moved, self.transaction.afr.replicas.keys.move_blame(self.missed_by))

    def _mark(self, target: Loc, update: Update) -> Phases[None]:
        """Update an object's counters on the replicas that applied the change, and drop any that fail."""
        transaction = self.transaction
        outcomes = yield transaction.update_phase("post-op", transaction.participants.live, target, update)
        transaction.participants.live &= {child for child, outcome in outcomes.items() if outcome.ok}


def note_failed_closes(afr: BlameMirror, outcomes: Iterable[Outcome[Any]]) -> None:
    """Let a sync or flush be repeated only if a second one cannot hide a loss. A disk reports its error only once."""
    if not afr.replicas.unsynced.sees_all_losses or any(each.errno not in (0, errno.ENOTCONN) for each in outcomes):
        forbid_repeat()


async def run_single_change[R](change: Change[R]) -> Change[R]:
    """Run a change in a transaction of its own, and raise its error if it fails."""
    transaction = change.transaction
    in_flight = transaction.afr.protocol.in_flight
    in_flight.add(transaction.participants)
    try:
        await transaction.run(transaction.phases(Stage.LOCK, change.operate()))
    finally:
        transaction.steps.when_over(partial(in_flight.discard, transaction.participants))
    error = change.error or transaction.error
    if error is not None:
        raise error
    return change


def without_pre_images[R](call: Call, reply: R) -> R:
    """Remove the pre-images from a reply if only this afr, and not the caller, asked for them."""
    xdata: Xdata | None = reply.xdata  # type: ignore[attr-defined]
    if type(xdata) is PreImageXdata and call.xdata is None:
        reply.xdata = None  # type: ignore[attr-defined]
    elif xdata is not None and PRE_IMAGE_KEY in xdata and call.asked(PRE_IMAGE_KEY) is None:
        others = {key: xdata[key] for key in xdata if key != PRE_IMAGE_KEY} if len(xdata) > 1 else None
        reply.xdata = others  # type: ignore[attr-defined]
    return reply
