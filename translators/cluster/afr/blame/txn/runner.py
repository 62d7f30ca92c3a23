"""The sans-IO runner for transactions, which are written as generators that yield phases.

Each phase sends one fop to some of the children. The generator yields the phase and receives their outcomes:

    outcomes = yield Phase("lock", send)

A generator has no socket, clock or task of its own. As a result:

- The same code runs in production, in simulations, and in sweeps over every failure schedule.
- Children that reply immediately need no task.
- If the caller is cancelled, another task resumes the generator where it stopped.
"""

from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from functools import partial
from typing import Any

from attrs import define

from volgraph.graph import Answers, Outcome, ReplyFuture, Translator
from volgraph.graph.runtime.tasks import Tasks

type Outcomes = dict[int, Outcome[Any]]
"""The outcomes of a phase, by child index."""


@define
class Phase:
    """One step of a transaction. `send` starts a fop on some children without waiting for them."""

    name: str
    send: Callable[[], Answers[Any]]
    withdraw: Callable[[], object] | None = None
    """For a step that may block indefinitely, such as a lock request: makes the children reply now."""
    before: Collection[int] = ()
    """Children that completed the same step in an earlier phase. They count towards the quorum."""


def sent(name: str, answers: Answers[Any]) -> Phase:
    """Return a phase for a fop that was already sent. With `flawless` answers a generator need not yield at all."""
    return Phase(name, lambda: answers)


type Phases[R] = Generator[Phase, Outcomes, R]
"""A generator of the phases of a change, or of part of one, that returns `R`."""


FINISHERS_MAX = 100
"""The maximum number of successive tasks that take over the same phases, each after a cancellation."""

type Wait = Callable[[Answers[Any], Phase], Awaitable[list[Outcome[Any]]]]
"""Waits for the outcomes of a phase. It may abandon stragglers, whose outcomes are then errors."""


@define(eq=False, repr=False)
class Steps:
    """Runs phases, one generator at a time.

    The phases complete even if the caller is cancelled: a task of the graph takes over the current phase and its
    outstanding replies.
    """

    index: dict[Translator, int]
    tasks: Tasks
    finishing: dict[ReplyFuture[None], None]
    """The `over` futures of all the afr's `Steps` that are being finished in the background."""
    wait: Wait | None = None
    """How to wait for a phase; None waits for all children."""
    phase: Phase | None = None
    """The current phase. None before the first and after the last."""
    abandoned: bool = False
    """Whether the caller was cancelled. A change that has not started need not start."""
    over: ReplyFuture[None] | None = None
    """Settled when a background task has finished the phases. None if no such task was needed."""
    ended: bool = False
    """Whether the generator has returned."""
    _phases: Phases[object] | None = None
    _finishers: int = 0
    _answers: Answers[Any] | None = None
    _bug: Exception | None = None

    async def run(self, phases: Phases[object]) -> None:
        """Run all phases. A child's exception other than `OSError` is raised after the last phase."""
        self._begin(phases)
        if not self._run_sync():
            await self._run()

    def start(self, phases: Phases[object]) -> None:
        """Run all phases in the background. A task is started only if a child does not reply immediately."""
        self._begin(phases)
        if not self._run_sync():
            self._start_finisher()

    def _begin(self, phases: Phases[object]) -> None:
        self._phases, self.ended = phases, False
        self.phase = next(phases, None)
        self.ended = self.phase is None

    def _run_sync(self) -> bool:
        """Run phases for as long as the children reply immediately. Return whether all are done."""
        while self.phase is not None:
            self._answers = self.phase.send()
            if not self._answers.ready:
                return False
            self._take(self._answers.outcomes)
        return True

    async def _run(self) -> None:
        try:
            await self._proceed()
        except Exception:  # a bug in the generator itself: the current phase stays set
            raise
        except BaseException:  # the caller was cancelled
            self.abandoned = True
            if self.phase is not None and self.phase.withdraw is not None:
                self.phase.withdraw()
            self._start_finisher()
            raise
        bug, self._bug = self._bug, None  # raise it only once, since the transaction may run more phases
        if bug is not None:
            raise bug

    def _start_finisher(self) -> None:
        """Finish the phases in a task of the graph, which reports any exception other than `OSError`."""
        if self.over is None:
            self.over = ReplyFuture()
            self.finishing[self.over] = None
            self.over.when_settled(partial(self.finishing.pop, self.over, None))
        self._finishers += 1
        self.tasks.start(self._finish()).when_settled(self._finisher_ended)

    async def _finish(self) -> None:
        try:
            await self._proceed()
        except Exception as bug:  # a bug in the generator itself, which cannot continue
            self._bug, self.phase = self._bug or bug, None

    def _finisher_ended(self) -> None:
        """Complete `over`, or start another task if this one was cancelled too, as when all tasks are cancelled."""
        assert self.over is not None
        if self.phase is not None and not self.tasks.closed and self._finishers < FINISHERS_MAX:
            self._start_finisher()
            return
        self.over.resolve(None)
        if self._bug is not None:
            self.tasks.surface(self._bug)

    def when_over(self, callback: Callable[[], None]) -> None:
        """Call `callback` when all phases are done; immediately if no background task was needed. Use after `run`."""
        if self.over is None:
            callback()
        else:
            self.over.when_settled(callback)

    async def _proceed(self) -> None:
        """Run the phases from the current one on. After a cancellation, another task calls this again."""
        while self.phase is not None:
            if self._answers is None:
                self._answers = self.phase.send()
            try:
                outcomes = await (self._answers.all() if self.wait is None else self.wait(self._answers, self.phase))
            except Exception as bug:  # a bug in a child: its outcome is an error, and the phases continue
                self._bug, outcomes = self._bug or bug, self._answers.outcomes
            self._take(outcomes)

    def _take(self, outcomes: Sequence[Outcome[Any]]) -> None:
        assert self._phases is not None
        self._answers = None
        try:
            self.phase = self._phases.send(self.by_child(outcomes))
        except StopIteration:
            self.phase, self.ended = None, True

    def by_child(self, outcomes: Sequence[Outcome[Any]]) -> Outcomes:
        return {self.index[outcome.child]: outcome for outcome in outcomes}
