"""Laggards: children that have not answered `laggard-timeout` seconds after a quorum has. Callers do not wait for them.

A laggard is treated like a child that went down: it takes no further part, is blamed for each change that it misses,
and is not read. But its connection stands, and it may still carry out every request that it has, at any time. So it is
fenced until it has answered them all:

- Nothing new is sent to it, except that callers withdraw the lock requests that wait there.
- The locks that it has granted, or may still grant, are kept. So a late change meets neither a newer change nor a heal.
  When the fence ends the locks are given back, and the child is healed like any other.
- An object whose good copies are all on fenced children is EIO: the other copies have missed something of it.

If the connection is cut, the child drops the locks, and the fence ends. One case differs: the child is itself a
cluster. Then some of its children may still be up and hold their locks, so the fence stays.
"""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, KeysView, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, ParamSpec, TypeAlias, TypeVar

from volgraph.graph import (
    Answers,
    Call,
    Fd,
    Fop,
    Gfid,
    Outcome,
    ReplyFuture,
    State,
    Translator,
    children_first,
    fail,
    fan_out,
    wind,
)
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Clock

from ..changes.phases import Phase, Wait
from ..copies import Copies
from ..locks.child_locks import Lock
from ..verdict import Quorum

R = TypeVar("R")
P = ParamSpec("P")

log = logging.getLogger("volgraph.afr")

POLL_SECONDS = 0.01

_patient: ContextVar[Laggards | None] = ContextVar("patient", default=None)
"""The afr whose children the current task waits for without a timeout."""


def enough(answered: Mapping[int, int], before: Collection[int], good: Collection[int], quorum: Quorum) -> bool:
    """True if a quorum with a good copy in it has given one and the same answer. Then the others may be left behind.

    `answered` has the errno of each child that has answered, 0 for success. `before` are children that have succeeded
    in this step already. EAGAIN says that another client holds a lock; it counts like success. ENOTCONN is no answer.
    """
    groups: dict[int, set[int]] = {0: set(before)}
    for child, code in answered.items():
        if code != errno.ENOTCONN:
            groups.setdefault(0 if code == errno.EAGAIN else code, set()).add(child)
    return any(quorum.met(group) and not group.isdisjoint(good) for group in groups.values())


Unlock: TypeAlias = tuple[Lock, Call, str]
"""A lock, and the call and domain with which it was taken."""


@define(eq=False)
class Fence:
    """The fence around one child."""

    owed: int = 0
    """How many answers are still to come."""
    unlocks: list[Unlock] = field(factory=list)
    """To be sent when all answers have come."""
    returned: list[Unlock] = field(factory=list)
    """Unlocks that did not reach all of a cluster, as it went down. They are sent again when it is up."""
    released: list[Fd] = field(factory=list)
    """Fds that callers have closed. The child may still open them late, so they are released again at the end."""


class Laggards:
    """The fenced children of one afr, by index; and the waiting for answers, which a new fence may end."""

    def __init__(
        self,
        copies: Copies,
        timeout: float,
        clock: Clock,
        take_part: Callable[[Collection[int], bool], None],
        ask_identity: Callable[[int], None],
    ) -> None:
        self._copies = copies
        self.timeout = timeout
        """`laggard-timeout`. 0: callers wait for ever."""
        self._clock = clock
        self._take_part = take_part
        """Called when children are fenced, and when a fence ends."""
        self._ask_identity = ask_identity
        self.fences: dict[int, Fence] = {}
        self._fenced_good: dict[Gfid, frozenset[int]] = {}
        """By object, the fenced children that alone have good copies, as far as is known."""
        self._waiting: list[ReplyFuture[None]] = []
        """One future for each caller that waits for an answer: resolved when a child is fenced."""
        self._closed = False

    @property
    def fenced(self) -> KeysView[int]:
        return self.fences.keys()

    def fenced_since(self, fences: Mapping[int, Fence]) -> set[int]:
        """The children that were fenced since an earlier moment. `fences` are all fences of that moment."""
        return {child for child, fence in self.fences.items() if fences.get(child) is not fence}

    def readable(self, gfid: Gfid, copies: frozenset[int]) -> frozenset[int]:
        """Choose the copies that may be read, among `copies` that no copy blames. If fenced children alone have good
        copies of the object, none of the others may be read: they have missed something."""
        return copies & self._fenced_good.get(gfid, copies)

    # --- waiting -----------------------------------------------------------------------------------------------------

    @contextmanager
    def patiently(self) -> Iterator[None]:
        """Fence no child for a call of the current task or its subtasks.

        Heals run in this context. Otherwise a replica that is further away than the timeout could never be healed. A
        blocking lock request is still withdrawn after the timeout, because another client's fence may keep that lock.
        """
        token = _patient.set(self)
        try:
            yield
        finally:
            _patient.reset(token)

    @property
    def is_patient(self) -> bool:
        return _patient.get() is self

    async def until_unfenced(self, seconds: float) -> None:
        """Wait until no child is fenced, but at most `seconds`."""
        deadline = self._clock.monotonic() + seconds
        while self.fences and self._clock.monotonic() < deadline:
            await self._clock.sleep(min(seconds, max(self.timeout, POLL_SECONDS)))

    def wait_policy(self, good: Callable[[], Collection[int]]) -> Wait | None:
        """How a transaction waits for the answers in each phase. None: until all have come. `good` returns the children
        whose copies are good."""
        if not self.timeout:
            return None

        def wait(answers: Answers[Any], phase: Phase) -> Awaitable[list[Outcome[Any]]]:
            return self.gather(answers, good(), phase.before, phase.withdraw)

        return wait

    async def fan_out(self, fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs) -> list[Outcome[R]]:
        """Wind a fop to every child that is up. A laggard counts as ENOTCONN."""
        copies = self._copies
        if not self.timeout:
            return await fan_out(copies.children_up(), fop, *args, **kwargs)
        return await self.gather(wind(copies.children_up(), fop, *args, **kwargs), frozenset(copies.up))

    async def ask_one(self, child: int, ask: Callable[[Translator], Awaitable[R]], others: Collection[int]) -> R:
        """Ask one child for something that the `others` could answer as well. ENOTCONN: it is fenced, or lags now."""
        node = self._copies.children[child]
        if not self.timeout:
            return await ask(node)
        if child in self.fences:
            raise fail(errno.ENOTCONN, f"{node.name} is fenced")
        answers: Answers[R] = Answers()
        answers.expect(node, ask(node))
        (outcome,) = await self.gather(answers, frozenset(others), self._copies.up - {child})
        return outcome.reply

    async def gather(
        self,
        answers: Answers[R],
        good: Collection[int],
        before: Collection[int] = (),
        withdraw: Callable[[], object] | None = None,
    ) -> list[Outcome[R]]:
        """Wait for all outcomes, but not for laggards. As soon as the answers are `enough`, the missing ones have
        `laggard-timeout` left. When that is over there are two cases:

        - A lock request may rightly wait for ever. So it is withdrawn first, by `withdraw`, and has the same time again
          to end. From then on the lock counts as not held, even if the child grants it late.
        - Any other request: the child is fenced, and its outcome is ENOTCONN.

        If all missing children are fenced already, they are left behind at once. A lock request does not even wait for
        enough answers then: the lock that it waits for may be given back only when the fence ends.
        """
        copies, clock = self._copies, self._clock
        if copies.unfilled:  # the last complete copy is waited for: the others may not go on without it
            good = frozenset(good) - copies.unfilled
        deadline = math.inf
        withdrawn: list[Outcome[R]] = []
        unlock = withdraw
        while self.timeout and (missing := answers.missing()):
            silent = {copies.index[outcome.child] for outcome, _ in missing}
            answered = {copies.index[outcome.child]: outcome.errno for outcome in answers.outcomes}
            others = {child: code for child, code in answered.items() if child not in silent}
            decided = enough(others, before, good, copies.quorum)
            if silent <= self.fenced and (decided or withdraw is not None):
                if withdraw is not None:
                    withdraw()
                self._leave_behind(answers)
                break
            if decided and deadline == math.inf and (withdraw is not None or not self.is_patient):
                deadline = clock.monotonic() + self.timeout
            if await self._answer_or_fence(missing, deadline - clock.monotonic()):
                continue
            if withdraw is None:
                self._leave_behind(answers)
                break
            withdraw()
            withdrawn = [outcome for outcome, _ in missing]
            withdraw, deadline = None, math.inf if self.is_patient else clock.monotonic() + self.timeout
        outcomes = await answers.all()
        for outcome in withdrawn:
            if outcome.ok and unlock is not None:
                unlock()  # the grant was on its way, or the child cannot withdraw a request that waits
                outcome.value, outcome.error = None, fail(errno.ECANCELED, outcome.child.name)
        return outcomes

    async def _answer_or_fence(self, missing: Collection[tuple[Outcome[R], ReplyFuture[R]]], seconds: float) -> bool:
        """Wait for the next answer, or until a child is fenced. False if neither came in time."""
        news: ReplyFuture[None] = ReplyFuture()
        for _, answer in missing:
            answer.when_settled(partial(news.resolve, None))
        self._waiting.append(news)
        try:
            return await self._clock.within(seconds, news)
        finally:
            self._waiting.remove(news)

    # --- fences ------------------------------------------------------------------------------------------------------

    def _leave_behind(self, answers: Answers[R]) -> None:
        """Fence every child that has not answered. Its outcome is ENOTCONN."""
        copies = self._copies
        for outcome, answer in answers.give_up():
            child, name = copies.index[outcome.child], outcome.child.name
            outcome.error = fail(errno.ENOTCONN, f"{name} is {self.timeout:g} s behind the others")
            if child not in self.fences:
                log.info("%s: %s is %g s behind the others: fenced", copies.name, name, self.timeout)
                self.fences[child] = Fence()
            self._expect(child, self.fences[child], answer)
        for gfid in copies.inodes:
            good = copies.last_readable(gfid)
            if good and good <= self.fenced:
                self._fenced_good[gfid] = good
        self._take_part(copies.admitted, False)
        for news in list(self._waiting):
            news.resolve(None)

    def _expect(self, child: int, fence: Fence, answer: ReplyFuture[Any]) -> None:
        """The fence cannot end before this answer."""
        fence.owed += 1
        answer.when_settled(partial(self._answered, child, fence))

    def _answered(self, child: int, fence: Fence) -> None:
        fence.owed -= 1
        self._proceed(child, fence)

    def _proceed(self, child: int, fence: Fence) -> None:
        """When all answers have come, send the unlocks. When those are answered too, end the fence."""
        if fence.owed or self._closed or self.fences.get(child) is not fence:
            return
        unlocks, fence.unlocks = fence.unlocks, []
        for unlock in unlocks:
            self._unlock(child, fence, unlock)
        if not fence.owed and not (fence.returned and self._down(child)):
            self._end_fence(child)

    def _unlock(self, child: int, fence: Fence, unlock: Unlock) -> None:
        lock, call, domain = unlock
        answers: Answers[Any] = Answers()
        lock.give(answers, (self._copies.children[child],), call, domain)

        def answered() -> None:
            answers.missing()
            if answers.outcomes[0].errno == errno.ENOTCONN and self._down(child):
                fence.returned.append(unlock)

        if missing := answers.missing():
            missing[0][1].when_settled(answered)
            self._expect(child, fence, missing[0][1])
        else:
            answered()

    def _down(self, child: int) -> bool:
        return self._copies.children[child].state is State.DOWN

    def _end_fence(self, child: int) -> None:
        """The child owes no answer and holds no lock: let it take part again, if it is up."""
        log.info("%s: %s has caught up", self._copies.name, self._copies.children[child].name)
        for fd in self.fences.pop(child).released:
            self._copies.children[child].release(fd)
        self._forget_good_copies(child)
        self._take_part(self._copies.admitted, True)
        if not self._down(child):
            self._ask_identity(child)

    def _forget_good_copies(self, child: int) -> None:
        """The child is no longer fenced, and is asked again which copies it has."""
        for gfid in [gfid for gfid, good in self._fenced_good.items() if child in good]:
            del self._fenced_good[gfid]

    def give(self, answers: Answers[Any], children: Collection[int], lock: Lock, call: Call, domain: str) -> None:
        """Wind an unlock. A fenced child gets it when its fence ends."""
        for child in children if self.fences else ():
            if child in self.fences:
                self.fences[child].unlocks.append((lock, call, domain))
        lock.give(answers, self.unfenced(children), call, domain)

    def unfenced(self, children: Collection[int]) -> Sequence[Translator]:
        """The nodes of those children that are not fenced, in their order."""
        nodes = self._copies.children
        if not self.fences and len(children) == len(nodes):
            return nodes
        return [nodes[child] for child in sorted(children) if child not in self.fences]

    def release(self, child: int, fd: Fd) -> None:
        """Release an fd that the child was asked to open. If the child is fenced, release it again at the end."""
        self._copies.children[child].release(fd)
        if child in self.fences:
            self.fences[child].released.append(fd)

    def cut(self, child: int) -> None:
        """The child is down. Its fence ends, unless it is a cluster: no request can arrive any more, and the child has
        dropped its locks."""
        if all(len(node.below) < 2 for node in children_first(self._copies.children[child])):
            self.fences.pop(child, None)
            self._forget_good_copies(child)

    def back(self, child: int) -> None:
        """The child is up again."""
        fence = self.fences.get(child)
        if fence is not None:
            fence.unlocks += fence.returned
            fence.returned = []
            self._proceed(child, fence)

    def close(self) -> None:
        """The graph is about to stop: let no child take part again."""
        self._closed = True
