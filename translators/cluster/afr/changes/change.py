"""One change of an object or of names, on all copies: wind the fop, and judge the answers."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, TypeVar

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
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import NOTHING, Missed, Stood, copy_tag, ours

from ..changelog import Kind
from ..verdict import contents_of, judge, shortest_fails, strangers_fail, unanimous
from .phases import Outcomes, Phase, Phases
from .transaction import Transaction

R = TypeVar("R")

DATA, _, ENTRY = Kind
NOT_TOLD: Mapping[str, Stood] = {}


@define(eq=False)
class Change(Generic[R]):
    """When its phases are done, `error` is None for success, and `done_on` are the good copies that have the change."""

    transaction: Transaction
    call: Call
    fop: Callable[..., Awaitable[R]]
    args: Sequence[Any]
    """Those after the call. Every child gets the same."""
    makes_object: bool = False
    asks: Xdata | None = None
    """Questions for the children, besides those in the xdata of the call."""

    generation: int = field(init=False)
    """The value of `Copies.generation` when the fop was wound."""
    done_on: frozenset[int] = field(init=False, default=frozenset())
    blame: frozenset[int] = field(init=False, default=frozenset())
    """The children that missed the change."""
    owed: frozenset[int] = field(init=False, default=frozenset())
    """`blame`, and the copies that the spec leaves out."""
    error: OSError | None = field(init=False, default=None)
    over: bool = field(init=False, default=False)
    """The last phase is done. Only for a change in an open transaction."""
    _answers: Answers[R] = field(init=False)
    _outcomes: Sequence[Outcome[R]] | dict[int, Outcome[R]] = field(init=False, default=())
    """By the index of the child. A list if every child has answered."""
    _reply: R | None = field(init=False, default=None)

    @property
    def reply(self) -> R:
        """The reply for the caller. Raises the error if the change failed."""
        if self.error is not None:
            raise self.error
        if self._reply is None and not self.call.attributes and self.transaction.kind is DATA:
            self._reply = self._outcomes[min(self.done_on)].value  # without attributes all say the same
        if self._reply is None:
            about = self.transaction.marked[0].gfid
            if self.transaction.kind is ENTRY and isinstance(any_reply := self.any_reply, (Made, Renamed)):
                about = any_reply.iatt.gfid
            copies = self.transaction.afr.copies
            telling = self.done_on - copies.stand_ins(about) or self.done_on  # the others do not know the size
            self._reply = self._outcomes[self.transaction.afr.choice.of(telling, about)].reply
        return self._reply

    def tell_from(self, copies: frozenset[int]) -> None:
        """From now on only these copies may tell the reply."""
        self.done_on, self._reply = self.done_on & copies, None

    @property
    def behind(self) -> frozenset[int]:
        """The copies that get the change only when a good copy has made it."""
        return self.transaction.behind

    @property
    def any_reply(self) -> R:
        """The reply of one of the good copies that have the change."""
        return self._outcomes[min(self.done_on)].reply

    def outcome_on(self, child: int) -> Outcome[R]:
        return self._outcomes[child]

    @property
    def object_is_new(self) -> bool:
        """For a fop that makes an object: True if the change made it. `create` may have found an older one at the
        name."""
        return bool(self.any_reply.iatt.gfid == self.call.asked("gfid-req"))  # type: ignore[attr-defined]

    def operate(self) -> Phases[None]:
        """Wind the fop to all children that still take part, and judge the answers."""
        if not self.done_at_once():
            yield from self.judged()

    def done_at_once(self) -> bool:
        """Wind the fop to all children that still take part. True: every copy has answered at once, and all did the
        same. Then there is nothing to judge or to put on record. False: `judged` does the rest."""
        transaction = self.transaction
        self.generation = transaction.afr.copies.generation
        live, every = transaction.live, transaction.afr.children
        if transaction.stand_ins or self.behind:
            live = live - transaction.stand_ins - self.behind
        nodes = every if len(live) == len(every) else [every[child] for child in sorted(live)]
        answers = self._answers = wind(nodes, self.fop, transaction.owned(self.call, self.asks), *self.args)
        return answers.flawless and self._done_everywhere(answers.outcomes)

    def was_wound(self, generation: int, answers: Answers[R]) -> None:
        """In place of `done_at_once`: the caller has wound the fop to every child, in this `generation`."""
        self.generation, self._answers = generation, answers

    def judged(self) -> Phases[None]:
        """Wait for the answers, and judge them."""
        answers, transaction = self._answers, self.transaction
        if answers.ready:
            index = transaction.afr.copies.index
            outcomes = {index[outcome.child]: outcome for outcome in answers.outcomes}
        else:
            outcomes = yield Phase("op", lambda: answers, before=transaction.witnesses)
            if self._done_everywhere([*outcomes.values()]):
                return
        if behind := self.behind & transaction.live:
            outcomes |= yield from self.done_behind(outcomes, sorted(behind))
        yield from self.look_before_verdict(outcomes)
        yield from self._judge(outcomes)

    def done_behind(self, outcomes: Outcomes, behind: Sequence[int]) -> Phases[Outcomes]:
        """Make the change on copies that are behind, if a good copy has made it."""
        if not any(outcome.ok for outcome in outcomes.values()):
            return {}
        call = self.transaction.owned(self.call, self.asks)
        nodes = [self.transaction.afr.children[child] for child in behind]
        return (yield Phase("op", lambda: wind(nodes, self.fop, call, *self.args)))

    def look_before_verdict(self, outcomes: Outcomes) -> Phases[None]:
        """Not all children did the same. Subclasses ask them what `note_missed` needs to know."""
        yield from ()

    def conclude(self) -> None:
        """The last phase is done."""
        self.over = True

    def note_missed(self) -> None:
        """Some copies missed this change. Subclasses note what these copies still hold (`note`), as far as it is
        known."""

    def note(self, gfid: Gfid, name: bytes, stood: Stood, told: Mapping[str, Stood] = NOT_TOLD) -> None:
        """For each copy that missed this change: note what it still holds at a name of the object `gfid`. That is
        `told[tag]` for the copies that have an entry there, and `stood` for the others. It goes on record together with
        the blame."""
        entries = self.transaction.missed.setdefault(gfid, [])
        for child in sorted(self.owed):
            tag = copy_tag(self.transaction.afr.copies.keys.pending[child])
            entries.append(Missed(name, tag, told.get(tag, stood)))

    def _tags_of_unknown(self) -> list[str]:
        """The tags of the blamed copies whose outcome is unknown: they may have the change all the same."""
        known = self._outcomes if isinstance(self._outcomes, dict) else {}
        errors = {child: known[child].error for child in known.keys() & self.blame}
        unknown = [child for child, error in errors.items() if error is not None and is_outcome_unknown(error)]
        return [copy_tag(self.transaction.afr.copies.keys.pending[child]) for child in unknown]

    def _done_everywhere(self, outcomes: Sequence[Outcome[R]]) -> bool:
        """True if no copy is missing or blamed, and all did the same."""
        transaction = self.transaction
        copies = transaction.afr.copies
        missing = len(copies.keys.pending) - len(outcomes) - len(transaction.stand_ins)
        if missing > 0 or transaction.blamed or not unanimous(outcomes):
            return False
        if transaction.stand_ins and not copies.quorum.met(transaction.live):
            return False
        self._outcomes, self.done_on = outcomes, transaction.good_in_all or transaction.good
        if transaction.stand_ins:
            self._outcomes = {copies.index[outcome.child]: outcome for outcome in outcomes}
        return bool(self.done_on)

    def _judge(self, outcomes: Outcomes) -> Phases[None]:
        """Decide whether the change succeeded, and blame the copies that missed it."""
        transaction = self.transaction
        for child in outcomes.keys() & transaction.blamed:
            del outcomes[child]  # it missed another change while this one was on its way
        shortest_fails(outcomes)
        strangers_fail(outcomes, transaction.good, self.call.asked("gfid-req"))
        quorum, stand_ins = transaction.afr.copies.quorum, transaction.stand_ins
        verdict = judge(outcomes, transaction.good, quorum, transaction.witnesses, stand_ins)
        self.error = verdict.error
        if verdict.error is not None:
            if verdict.outcome_unknown:
                transaction.leave_unknown()
                self.error = outcome_unknown(verdict.error)
            return
        succeeded = verdict.succeeded
        self._outcomes, self.done_on = outcomes, succeeded & transaction.good_in_all or succeeded & transaction.good
        self.blame, self.owed = verdict.blame, verdict.blame | transaction.afr.copies.left_out
        if self.blame:
            transaction.afr.behind.missed(self._unaware(outcomes), self.done_on)
        if self.owed:
            self.note_missed()
        transaction.happened(self.owed)
        if self.owed and self.makes_object and self.object_is_new:
            yield from self._mark_new_object()
        elif self.owed and len(transaction.marked) > 1:
            yield from self._mark_moved_object()

    def _unaware(self, outcomes: Outcomes) -> frozenset[int]:
        """The blamed copies that cannot know that they miss something. Only one that has refused bytes is told so (see
        `Transaction`). One that has refused the lock, or a name, looks complete when it is alone."""
        if self.transaction.kind is not DATA:
            return self.blame
        up = self.transaction.afr.copies.up
        told = {child for child, outcome in outcomes.items() if child in up and outcome.errno != errno.ENOTCONN}
        self.transaction.refused_bytes |= self.blame & told
        return self.blame - self.transaction.refused_bytes

    def _mark_new_object(self) -> Phases[None]:
        """Blame the copies that missed the making of an object for its attributes and contents, too.

        Not for a symlink, which has all its contents once it is made. A healer of GlusterFS takes a mark on a symlink
        for a second name that the blamed copy lacks. It looks for that name, and gives up on the directory.
        """
        iatt: Iatt = self.any_reply.iatt  # type: ignore[attr-defined]
        if iatt.is_symlink:
            return
        if iatt.is_file:
            self.note(iatt.gfid, b"", NOTHING, {tag: ours(iatt.gfid) for tag in self._tags_of_unknown()})
        keys = self.transaction.afr.copies.keys
        owed = keys.owed(self.owed, contents_of(iatt))
        if self.done_on <= (stand_ins := keys.said_to_stand_in(self.call.xdata)):
            owed |= keys.hold_all(stand_ins)  # nobody has the file that was to hold its bytes
        yield from self._mark(Loc(iatt.gfid), owed)

    def _mark_moved_object(self) -> Phases[None]:
        """Put the move on record on the object itself, before the two directories are told one after the other. If the
        client dies between the two, the record on the object decides in both directories."""
        iatt: Iatt = self.any_reply.iatt  # type: ignore[attr-defined]
        self.transaction.moved = Loc(iatt.gfid)
        yield from self._mark(self.transaction.moved, self.transaction.afr.copies.keys.owed_move(self.owed))

    def _mark(self, target: Loc, values: dict[str, bytes]) -> Phases[None]:
        """Change the counters of an object on the copies that have the change. A child that fails here takes no further
        part."""
        transaction = self.transaction
        outcomes = yield transaction.phase(
            "post-op", transaction.live, partial(transaction.xattrop, target=target, values=values)
        )
        transaction.live &= {child for child, outcome in outcomes.items() if outcome.ok}


async def carried_out_alone(change: Change[R]) -> Change[R]:
    """Carry out a change in a transaction of its own. Raises its error if it failed."""
    transaction = change.transaction
    under_way = transaction.afr.copies.under_way
    under_way.add(transaction)
    try:
        await transaction.run(_alone(change))
    finally:
        transaction.steps.when_over(partial(under_way.discard, transaction))
    error = change.error or transaction.error
    if error is not None:
        raise error
    return change


def _alone(change: Change[Any]) -> Phases[None]:
    if (yield from change.transaction.begin()):
        yield from change.operate()
        if change.transaction.ends_unwatched:
            change.transaction.new_steps().start(change.transaction.end())
        else:
            yield from change.transaction.end()
