"""One fop wound to many children: all of them are called before the first reply is awaited."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeAlias, TypeVar, runtime_checkable

from ._attrs import define
from .errors import fail, with_errno
from .runtime.futures import ReadyReply, ReplyFuture, all_settled
from .runtime.tasks import started
from .translator import Translator

R = TypeVar("R")
P = ParamSpec("P")
Fop = Callable[Concatenate[Any, P], Awaitable[R]]

_NO_ROOM = frozenset((errno.ENOSPC, errno.EDQUOT))
"""The disk is full, or this user's quota."""


@define(eq=False)
class Outcome(Generic[R]):
    """How a fop ended on one child: with a reply, or with an OSError."""

    child: Translator
    value: R | None = None
    error: OSError | None = None

    @property
    def ok(self) -> bool:
        return self.error is None

    @property
    def reply(self) -> R:
        """The reply; raises the child's error if the fop failed."""
        if self.error is not None:
            raise self.error
        return self.value  # type: ignore[return-value]

    @property
    def errno(self) -> int:
        """0 if the fop succeeded."""
        return 0 if self.error is None else self.error.errno or 0


class Answers(Generic[R]):
    """The outcomes of one fop that was wound to several children. Some may still be on their way.

    Every child has been called already. So a task that waits in `all()` may be cancelled, and another one may call
    `all()` again: no reply is lost.
    """

    __slots__ = ("_bug", "_on_the_way", "flawless", "outcomes")

    def __init__(self) -> None:
        self.outcomes: list[Outcome[R]] = []
        self._on_the_way: list[tuple[Outcome[R], Awaitable[R]]] = []
        self._bug: Exception | None = None
        self.flawless = True
        """Every child has succeeded, and none has made its caller wait."""

    @property
    def complete(self) -> bool:
        """True once `all` or `missing` has taken in the outcome of every child."""
        return not self._on_the_way

    @property
    def ready(self) -> bool:
        """Complete, and no child has raised anything but an OSError: `all` would neither wait nor raise."""
        return not self._on_the_way and self._bug is None

    def wind(self, children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the fop on these children, too. Nothing is awaited."""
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

    def _await(self, outcome: Outcome[R], answer: Awaitable[R]) -> None:
        self.flawless = False
        coming = answer if isinstance(answer, ReplyFuture) else started(answer, outcome.child.tasks)
        self._on_the_way.append((outcome, coming))

    def expect(self, child: Translator, answer: Awaitable[R]) -> None:
        """Add a child whose fop was called elsewhere; `answer` is what the fop returned."""
        outcome: Outcome[R] = Outcome(child)
        self.outcomes.append(outcome)
        if isinstance(answer, ReadyReply):
            outcome.value = answer.value
        else:
            self._await(outcome, answer)

    def missing(self) -> list[tuple[Outcome[R], ReplyFuture[R]]]:
        """Take in the replies that have come, without waiting. Returns those that have not, with their futures."""
        on_the_way, self._on_the_way = self._on_the_way, []
        missing: list[tuple[Outcome[R], ReplyFuture[R]]] = []
        for outcome, answer in on_the_way:
            future = outcome.child.tasks.coming(answer)
            if future.settled:
                self._take(outcome, future)
            else:
                missing.append((outcome, future))
        self._on_the_way += missing
        return missing

    def give_up(self) -> list[tuple[Outcome[R], ReplyFuture[R]]]:
        """Stop waiting for the missing replies, and return them. The caller must fill in their outcomes."""
        missing, self._on_the_way = self.missing(), []
        return missing

    async def all(self) -> list[Outcome[R]]:
        """Wait for every child. Returns the outcomes in the order of the children.

        An OSError is an outcome. Any other exception is a bug of the child: it is raised after all have answered, and
        counts as EIO in `outcomes`.
        """
        while self._on_the_way:
            outcome, answer = self._on_the_way[0]
            if not isinstance(answer, ReplyFuture):
                try:
                    outcome.value = await answer
                except Exception as error:
                    self._failed(outcome, error)
            elif answer.settled:
                self._take(outcome, answer)
            else:  # a task that woke for each child would pass through all its coroutines each time
                await all_settled([each for _, each in self._on_the_way if isinstance(each, ReplyFuture)])
                continue
            del self._on_the_way[0]
        if self._bug is not None:
            raise self._bug
        return self.outcomes

    def _take(self, outcome: Outcome[R], future: ReplyFuture[R]) -> None:
        """An error is not raised here: its traceback would refer to the outcome, and only the collector frees both."""
        if isinstance(error := future.error, Exception):
            self._failed(outcome, error)
        else:
            outcome.value = future.result()

    def _failed(self, outcome: Outcome[R], error: Exception) -> None:
        self.flawless = False
        if isinstance(error, OSError):
            if error.errno in _NO_ROOM:
                _name_child(error, outcome.child)
            outcome.error = with_errno(error)
        else:
            self._bug = self._bug or error
            outcome.error = fail(errno.EIO, f"{type(error).__name__}: {error}")


def _name_child(error: OSError, child: Translator) -> None:
    """Put the child's name into the error: the reader must know which of several disks is full."""
    subject = error.filename
    error.filename = f"{child.name}: {subject}" if isinstance(subject, str) and subject != child.name else child.name


def wind(children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> Answers[R]:
    """Call one fop on every child, with the same arguments. Nothing is awaited."""
    answers: Answers[R] = Answers()
    answers.wind(children, fop, *args, **kwargs)
    return answers


def replies_at_once(children: Sequence[Translator], name: str, args: Sequence[Any]) -> list[Any] | Answers[Any]:
    """As `wind`, for the fop of this name. If every child succeeds at once, the result is only their replies."""
    replies: list[Any] = []
    for child in children:
        try:
            answer = getattr(child, name)(*args)
        except Exception as error:
            answers = _begun(children, replies)
            answers.outcomes.append(Outcome(child))
            answers._failed(answers.outcomes[-1], error)
            break
        if type(answer) is not ReadyReply:
            answers = _begun(children, replies)
            answers.expect(child, answer)
            break
        replies.append(answer.value)
    else:
        return replies
    answers.wind(children[len(answers.outcomes) :], getattr(Translator, name), *args)
    return answers


def answers_of(children: Sequence[Translator], replies: list[Any] | Answers[Any]) -> Answers[Any]:
    """What `replies_at_once` has returned, as `wind` returns it."""
    return replies if isinstance(replies, Answers) else _begun(children, replies)


def _begun(children: Sequence[Translator], replies: list[Any]) -> Answers[Any]:
    """The first children have given these replies."""
    answers: Answers[Any] = Answers()
    answers.outcomes += map(Outcome, children, replies)
    return answers


async def fan_out(
    children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
) -> list[Outcome[R]]:
    """Call one fop on every child at once. Returns after the last has answered, in the order of the children."""
    return await wind(children, fop, *args, **kwargs).all()


# --- chains -----------------------------------------------------------------------------------------------------------
# Several fops for one child in one message. Only protocol/client can send one, to a server that takes it.

Step: TypeAlias = tuple[str, tuple[Any, ...]]
"""A fop by its name, and its arguments. The first of them is the call."""


@runtime_checkable
class Chaining(Protocol):
    """A node that may be able to send a chain of fops."""

    @property
    def chains(self) -> bool:
        """True if the server takes a chain now."""
        ...

    def chain(self, steps: Sequence[Step]) -> Awaitable[Sequence[Outcome[Any]]]:
        """Carry out the fops one after the other, until one fails. All are for the same caller and lock owner.

        Returns the outcomes so far: only the last one can be an error. ENOTCONN: it is unknown how far the server came.
        """
        ...


class Chain(Answers[Any]):
    """Collects fops for one child in place of sending them. What winds a fop to children can wind it to this, too."""

    __slots__ = ("steps",)

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[Step] = []

    def wind(self, children: Sequence[Translator], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> None:
        assert not kwargs
        self.steps.append((fop.__name__, args))
