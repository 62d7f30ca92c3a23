"""Fan-out of one fop to several children, and compound requests of several fops to one child.

A fan-out calls every child before it awaits the first reply.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Concatenate

from attrs import define

from .errors import fail, with_errno
from .runtime.futures import ReadyReply, ReplyFuture, all_settled
from .runtime.tasks import started
from .translator import Translator

type Fop[**P, R] = Callable[Concatenate[Any, P], Awaitable[R]]
"""A fop as an unbound method, such as `Translator.writev`."""

_NO_SPACE = frozenset((errno.ENOSPC, errno.EDQUOT))
"""The disk or the user's quota is full."""


@define(eq=False)
class Outcome[R]:
    """The result of a fop on one child: a reply or an OSError."""

    child: Translator
    value: R | None = None
    error: OSError | None = None

    @property
    def ok(self) -> bool:
        """Whether the fop succeeded on this child."""
        return self.error is None

    @property
    def reply(self) -> R:
        """The reply; raises the child's error if the fop failed."""
        if self.error is not None:
            raise self.error
        return self.value  # type: ignore[return-value]

    @property
    def errno(self) -> int:
        """The errno, or 0 if the fop succeeded."""
        return 0 if self.error is None else self.error.errno or 0


class Answers[R]:
    """The outcomes of one fop wound to several children. Some may still be in flight.

    Every child has already been called. A task waiting in `all()` may therefore be cancelled, and another may call
    `all()` again without losing a reply.
    """

    __slots__ = ("_bug", "_in_flight", "flawless", "outcomes")

    def __init__(self) -> None:
        self.outcomes: list[Outcome[R]] = []
        self._in_flight: list[tuple[Outcome[R], Awaitable[R]]] = []
        self._bug: Exception | None = None
        self.flawless = True
        """True if every child succeeded synchronously."""

    @property
    def complete(self) -> bool:
        """True once `all` or `missing` has collected the outcome of every child."""
        return not self._in_flight

    @property
    def ready(self) -> bool:
        """True if `all` would neither wait nor raise."""
        return not self._in_flight and self._bug is None

    def wind[**P](self, children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the fop on these children too, without awaiting."""
        name, outcomes = fop.__name__, self.outcomes
        for child in children:
            outcome: Outcome[R] = Outcome(child)
            outcomes.append(outcome)
            try:
                answer = getattr(child, name)(*args, **kwargs)
            except Exception as error:
                self._failed(outcome, error)
                continue
            if type(answer) is ReadyReply:
                outcome.value = answer.value
            else:
                self._await(outcome, answer)

    def call[**P](self, children: Sequence[Translator], function: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> None:
        """Like `wind`, for a function that takes the child first, such as `resolve`."""
        for child in children:
            try:
                answer = function(child, *args, **kwargs)
            except Exception as error:
                self.outcomes.append(Outcome(child))
                self._failed(self.outcomes[-1], error)
            else:
                self.expect(child, answer)

    def _await(self, outcome: Outcome[R], answer: Awaitable[R]) -> None:
        self.flawless = False
        coming = answer if isinstance(answer, ReplyFuture) else started(answer, outcome.child.tasks)
        self._in_flight.append((outcome, coming))

    def expect(self, child: Translator, answer: Awaitable[R]) -> None:
        """Add a child whose fop was called elsewhere and returned `answer`."""
        outcome: Outcome[R] = Outcome(child)
        self.outcomes.append(outcome)
        if isinstance(answer, ReadyReply):
            outcome.value = answer.value
        else:
            self._await(outcome, answer)

    def missing(self) -> list[tuple[Outcome[R], ReplyFuture[R]]]:
        """Collect the replies that have arrived, without waiting. Return the pending outcomes with their futures."""
        in_flight, self._in_flight = self._in_flight, []
        missing: list[tuple[Outcome[R], ReplyFuture[R]]] = []
        for outcome, answer in in_flight:
            future = outcome.child.tasks.coming(answer)
            if future.settled:
                self._take(outcome, future)
            else:
                missing.append((outcome, future))
        self._in_flight += missing
        return missing

    def give_up(self) -> list[tuple[Outcome[R], ReplyFuture[R]]]:
        """Stop waiting for the missing replies, and return them. The caller must fill in their outcomes."""
        missing, self._in_flight = self.missing(), []
        return missing

    async def all(self) -> list[Outcome[R]]:
        """Wait for every child, and return the outcomes in the order of the children.

        An OSError is an outcome. Any other exception is a bug in the child: it is raised after all have replied, and
        appears as EIO in `outcomes`.
        """
        while self._in_flight:
            outcome, answer = self._in_flight[0]
            if not isinstance(answer, ReplyFuture):
                try:
                    outcome.value = await answer
                except Exception as error:
                    self._failed(outcome, error)
            elif answer.settled:
                self._take(outcome, answer)
            else:  # wake once: each wake-up resumes the task's whole coroutine stack
                await all_settled([each for _, each in self._in_flight if isinstance(each, ReplyFuture)])
                continue
            del self._in_flight[0]
        if self._bug is not None:
            raise self._bug
        return self.outcomes

    def _take(self, outcome: Outcome[R], future: ReplyFuture[R]) -> None:
        """Record a settled future. Raising its error would create a reference cycle through the traceback."""
        if isinstance(error := future.error, Exception):
            self._failed(outcome, error)
        else:
            outcome.value = future.result()

    def _failed(self, outcome: Outcome[R], error: Exception) -> None:
        self.flawless = False
        if isinstance(error, OSError):
            if error.errno in _NO_SPACE:
                _name_child(error, outcome.child)
            outcome.error = with_errno(error)
        else:
            self._bug = self._bug or error
            outcome.error = fail(errno.EIO, f"{type(error).__name__}: {error}")


def _name_child(error: OSError, child: Translator) -> None:
    """Add the child's name to the error, so that the user knows which disk is full."""
    subject = error.filename
    error.filename = f"{child.name}: {subject}" if isinstance(subject, str) and subject != child.name else child.name


def wind[**P, R](children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> Answers[R]:
    """Call one fop on every child with the same arguments, without awaiting."""
    answers: Answers[R] = Answers()
    answers.wind(children, fop, *args, **kwargs)
    return answers


def call_each[**P, R](
    children: Sequence[Translator], function: Fop[P, R], *args: P.args, **kwargs: P.kwargs
) -> Answers[R]:
    """Like `wind`, for a function that takes the child first, such as `resolve`."""
    answers: Answers[R] = Answers()
    answers.call(children, function, *args, **kwargs)
    return answers


async def fan_out[**P, R](
    children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
) -> list[Outcome[R]]:
    """Call one fop on every child concurrently. Wait for all, and return the outcomes in the order of the children."""
    return await wind(children, fop, *args, **kwargs).all()
