"""How the steps of a change are run. The steps are a generator that yields phases.

Each phase winds one fop to some of the children. The generator yields the phase, and gets back what the children
answered:

    outcomes = yield Phase("lock", send)

A generator has no socket, clock or task of its own. This has three uses:

- The same code runs in production, in simulations, and in sweeps through every schedule of failures.
- Children that answer at once cost no task.
- If the caller is cancelled, another task goes on with the generator where the caller's task stopped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

from volgraph.graph import Answers, Outcome, ReplyFuture, Translator
from volgraph.graph.lazy_attrs import define
from volgraph.graph.tasks import Tasks

R = TypeVar("R")

Outcomes: TypeAlias = dict[int, Outcome[Any]]
"""How the fop of a phase ended, by the index of the child."""


@define
class Phase:
    """One step: `send` starts a fop on some children, without waiting for them."""

    name: str
    send: Callable[[], Answers[Any]]
    withdraw: Callable[[], object] | None = None
    """For a step that may take for ever, such as waiting for a lock: makes the children answer now."""
    before: Collection[int] = ()
    """Children that took the same step in an earlier phase. They count towards a quorum here."""


def sent(name: str, answers: Answers[Any]) -> Phase:
    """A phase whose fop was wound already. A generator that has got `flawless` answers need not yield at all."""
    return Phase(name, lambda: answers)


Phases: TypeAlias = Generator[Phase, Outcomes, R]
"""The steps of a change or of a part of it, in their order. `R` is what the generator returns."""


FINISHERS_MAX = 100
"""How many tasks of the graph may follow each other in finishing the same phases. Each one follows a cancelled one."""

Wait = Callable[[Answers[Any], Phase], Awaitable[list[Outcome[Any]]]]
"""Waits for the outcomes of a phase. It may leave laggards behind: their outcomes are errors then."""


@define(eq=False, repr=False)
class Steps:
    """Runs phases, one generator at a time.

    If the caller is cancelled, the phases are still finished: a task of the graph goes on with the present phase and
    with the answers that are on their way.
    """

    index: dict[Translator, int]
    tasks: Tasks
    finishing: set[ReplyFuture[None]]
    """Shared by all `Steps` of the afr: their `over`, while a task of the graph finishes their phases."""
    wait: Wait | None = None
    """None: wait until all children have answered."""
    phase: Phase | None = None
    """The present phase. None before the first one and after the last one."""
    abandoned: bool = False
    """The caller was cancelled. A change that has not begun yet need not begin."""
    over: ReplyFuture[None] | None = None
    """Settled when a task of the graph has finished the phases. None if no such task was needed."""
    ended: bool = False
    """The generator has returned."""
    _phases: Phases[object] | None = None
    _finishers: int = 0
    _answers: Answers[Any] | None = None
    _bug: Exception | None = None

    async def run(self, phases: Phases[object]) -> None:
        """Run all phases. If a child raises anything but an OSError, the exception is raised after the last phase."""
        self._begin(phases)
        if not self._through_at_once():
            await self._run()

    def start(self, phases: Phases[object]) -> None:
        """Run all phases without a caller that waits. This takes a task only if a child does not answer at once."""
        self._begin(phases)
        if not self._through_at_once():
            self._start_finisher()

    def _begin(self, phases: Phases[object]) -> None:
        self._phases, self.ended = phases, False
        self.phase = next(phases, None)
        self.ended = self.phase is None

    def _through_at_once(self) -> bool:
        """Run the phases while the children answer at once. True: the last phase is done."""
        while self.phase is not None:
            self._answers = self.phase.send()
            if not self._answers.ready:
                return False
            self._take(self._answers.outcomes)
        return True

    async def _run(self) -> None:
        try:
            await self._proceed()
        except Exception:  # a bug in the phases themselves: the present phase stays the present one
            raise
        except BaseException:  # the caller was cancelled
            self.abandoned = True
            if self.phase is not None and self.phase.withdraw is not None:
                self.phase.withdraw()
            self._start_finisher()
            raise
        bug, self._bug = self._bug, None  # raised only once: more phases of the same transaction may follow
        if bug is not None:
            raise bug

    def _start_finisher(self) -> None:
        """Finish the phases in a task of the graph. If a child raises anything but an OSError, the graph reports it."""
        if self.over is None:
            self.over = ReplyFuture()
            self.finishing.add(self.over)
            self.over.when_settled(partial(self.finishing.discard, self.over))
        self._finishers += 1
        self.tasks.start(self._finish()).when_settled(self._finisher_ended)

    async def _finish(self) -> None:
        try:
            await self._proceed()
        except Exception as bug:  # a bug in the phases themselves: they cannot go on
            self._bug, self.phase = self._bug or bug, None

    def _finisher_ended(self) -> None:
        """Either all phases are done, or this task was cancelled too, by a program that cancels all its tasks. Then
        start another one."""
        assert self.over is not None
        if self.phase is not None and not self.tasks.closed and self._finishers < FINISHERS_MAX:
            self._start_finisher()
            return
        self.over.resolve(None)
        if self._bug is not None:
            self.tasks.surface(self._bug)

    def when_over(self, callback: Callable[[], None]) -> None:
        """Call back when all phases are done: at once, if no task of the graph was needed. To be used after `run`."""
        if self.over is None:
            callback()
        else:
            self.over.when_settled(callback)

    async def _proceed(self) -> None:
        """Run the phases from the present one on. After a cancellation another task calls this again."""
        while self.phase is not None:
            if self._answers is None:
                self._answers = self.phase.send()
            try:
                outcomes = await (self._answers.all() if self.wait is None else self.wait(self._answers, self.phase))
            except Exception as bug:  # a bug in a child: its outcome is an error, and the phases go on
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
