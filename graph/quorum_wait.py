"""Holding an application's calls while a mirror with `quorum-wait` has no quorum.

Calls wait above the graph, where they hold no lock and have sent nothing. Inside it every fop still fails immediately,
so no parent mirror, server, healer, status query or reload ever waits.

All calls of a client share one deadline per outage. An operation of several fops therefore waits only once.
"""

from __future__ import annotations

import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Self
from weakref import ref

import anyio

from .errors import fail
from .features import Features, Resolver, features_of
from .fops import FOPS, FopKind
from .graph import Graph
from .logs import get_logger
from .runtime.futures import ReplyFuture
from .translator import State, Translator
from .types import Call, Fd, LockType
from .xdata import CHECKED_CREATE_KEY, CONTENTS_KEY

log = get_logger("afr")

POLL_SECONDS = 0.5
"""How often an outage is checked besides at events. The end of a fence need not cause one."""


class QuorumSource(ABC):
    """A mirror whose quorum applications may wait for."""

    name: str

    @property
    @abstractmethod
    def quorum_wait_seconds(self) -> float:
        """How long calls wait. 0 if they do not."""

    @property
    @abstractmethod
    def has_quorum(self) -> bool: ...

    @property
    @abstractmethod
    def tracks_attempts(self) -> bool:
        """Whether it calls `forbid_repeat` before it sends anything that may apply a change."""

    @abstractmethod
    def cleanup_done(self) -> Awaitable[None]:
        """Wait until the fds of failed opens have been released on the replicas."""


# --- cancellation and repetition --------------------------------------------------------------------------------------


class WaitScope:
    """Ends the waits of the calls made within it, and of the tasks started there, without cancelling any fop.

    An exception that leaves the scope cancels it.
    """

    def __init__(self) -> None:
        self.is_cancelled = False
        self.waiters: list[ReplyFuture[None]] = []

    def cancel(self) -> None:
        self.is_cancelled = True
        for waiter in self.waiters:
            waiter.resolve(None)

    def __enter__(self) -> Self:
        self._outer = _scope.get()
        _scope.set(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *ignored: object) -> None:
        if kind is not None and kind is not GeneratorExit:
            self.cancel()
        if _scope.get() is self:  # the garbage collector closes a coroutine in any context
            _scope.set(self._outer)


_scope: ContextVar[WaitScope | None] = ContextVar("volgraph.wait_scope", default=None)
_NO_SCOPE = nullcontext()


def without_waiting() -> WaitScope:
    """Return a context in which calls fail immediately below quorum."""
    scope = WaitScope()
    scope.cancel()
    return scope


class _Attempt:
    is_repeatable = True


_attempt: ContextVar[_Attempt | None] = ContextVar("volgraph.wait_attempt", default=None)


def forbid_repeat() -> None:
    """Record that the current call may have changed something, or has consumed an error that is reported only once."""
    if (attempt := _attempt.get()) is not None:
        attempt.is_repeatable = False


def _only_reads(name: str, args: Sequence[Any]) -> bool:
    if name == "open":
        return not args[2] & os.O_TRUNC
    if name in ("readdir", "readdirp"):
        return not args[3]  # a later offset is valid on one replica only
    return FOPS[name] is FopKind.READ or name in ("opendir", "statfs")


def decline_lost_fast_paths(node: Translator, call: Call) -> None:
    """Raise EOPNOTSUPP if a delayed creation uses a fast path that `node` has lost. Its caller then falls back."""
    inline, checked = (call.asked(key) is not None for key in (CONTENTS_KEY, CHECKED_CREATE_KEY))
    if inline or checked:
        features = features_of(node)
        if (inline and not features.inline_contents) or (checked and not features.checked_create):
            raise fail(errno.EOPNOTSUPP, node.name)


# --- waiting ----------------------------------------------------------------------------------------------------------


def _missing_mirrors(node: Translator, awaited: Collection[str], is_cut_off: bool = False) -> Iterator[QuorumSource]:
    """Yield the mirrors with the option that the volume lacks. A mirror with a quorum needs none below it.

    One that is already `awaited` counts until the nodes above it are ready too: a cipher first checks its key.
    """
    is_quorate = isinstance(node, QuorumSource) and node.has_quorum
    if is_quorate and not is_cut_off:
        return
    if isinstance(node, QuorumSource) and node.quorum_wait_seconds and (not is_quorate or node.name in awaited):
        yield node
    for child in node.below:
        yield from _missing_mirrors(child, awaited, is_cut_off or node.state is not State.UP or not node.settled)


class _Front(Translator):
    """Stands for `Graph.front`, with the same fast paths. It is not a node of the graph."""

    def _current_features(self) -> Features:
        return self.children[0]._current_features()

    def _resolver(self) -> Resolver | None:
        return self.children[0]._resolver()  # not kept here, because a profile replaces it


class QuorumWait:
    """The waiting calls of one volume or mount, which sends its fops to `front`.

    Without the option, the fops of `front` are those of `Graph.front`.
    """

    def __init__(self, graph: Graph) -> None:
        self._graph, self._now = graph, graph.seams.clock.monotonic
        self._deadlines: dict[str, float] = {}
        """When calls stop waiting for each missing mirror. The keys are names, because a reload replaces the nodes."""
        self._waiters: dict[ReplyFuture[None], None] = {}
        self._is_closed = self._is_watching = False
        self._find_mirrors()
        self.front = graph.front
        if self.is_enabled or graph.is_reloadable:
            self.front = _Front(graph.front.name, [graph.front])
            self.front._graph = graph
            self._bind()
            weak = ref(self)
            graph.each_generation(lambda _: alive._bind() if (alive := weak()) else None)
        if self.is_enabled and graph.top.state is State.UP:  # a pool was opened without one of its mirrors
            self._deadlines = {each.name: self._now() for each in _missing_mirrors(graph.top, ())}
            self._start_watching()

    def _find_mirrors(self) -> None:
        nodes = self._graph.nodes
        self._mirrors = [node for node in nodes if isinstance(node, QuorumSource) and node.quorum_wait_seconds]
        self.is_enabled = bool(self._mirrors)

    def _bind(self) -> None:
        self._find_mirrors()
        target = self._graph.front
        self.front.name = target.name
        for name in FOPS:
            vars(self.front)[name] = partial(self._call, name) if self.is_enabled else getattr(target, name)

    def scope(self) -> AbstractContextManager[object]:
        """Return the context in which to start and await a task that would outlive a cancelled caller.

        Without it, the task would send its fops when the quorum returns.
        """
        return WaitScope() if self.is_enabled and _scope.get() is None else _NO_SCOPE

    def give_up(self) -> None:
        """Stop waiting for the current outage."""
        self._deadlines = dict.fromkeys(self._deadlines, self._now())
        self._wake()

    def close(self) -> None:
        """Fail the waiting calls, and let no other wait."""
        self._is_closed = True
        self._wake()

    async def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Send a fop once there is a quorum, and again if an outage interrupts it before it has changed anything."""
        target = self._graph.front
        if name == "lk" and args[3].type == LockType.UNLOCK:
            return await target.lk(*args, **kwargs)
        deadline = self._deadline()
        while True:
            if deadline is not None:
                if not await self._wait(deadline) and name != "flush":  # that must still release its caller's locks
                    raise fail(errno.ENOTCONN, "the wait for a quorum was cancelled")
                if name in ("create", "mknod"):
                    decline_lost_fast_paths(target, args[0])
            top = self._graph.top
            _attempt.set(attempt := _Attempt())
            try:
                return await getattr(target, name)(*args, **kwargs)
            except OSError as error:
                is_unsent = attempt.is_repeatable and top is self._graph.top and self._tracks(name)
                if error.errno != errno.ENOTCONN or not (is_unsent or _only_reads(name, args)):
                    raise
                if (current := self._deadline()) is None:
                    raise
                deadline = deadline or current  # a second outage does not prolong the call
                if deadline <= self._now():
                    raise
                if name in ("open", "opendir", "create") and not await self._release(args[-1], deadline):
                    raise

    def _tracks(self, name: str) -> bool:
        """Return whether `_Attempt` covers this fop. A translator above the mirror may have taken steps of its own."""
        top = self._graph.top
        return isinstance(top, QuorumSource) and top.tracks_attempts and FOPS[name] not in (FopKind.LOCK, FopKind.LIST)

    async def _release(self, fd: Fd, deadline: float) -> bool:
        """Release the fd of a failed open. Return False if a late release could still undo the next attempt."""
        self._graph.front.release(fd)
        with anyio.move_on_after(deadline - self._now()):
            for node in reversed(self._graph.nodes):
                if isinstance(node, QuorumSource):
                    await node.cleanup_done()
            return True
        return False

    def _deadline(self) -> float | None:
        """Return until when the current call waits, or None if it does not. The first call of an outage sets that."""
        if not self._deadlines and all(mirror.has_quorum for mirror in self._mirrors):
            return None
        scope, now = _scope.get(), self._now()
        if self._is_closed or self._graph.tasks.closing or (scope is not None and scope.is_cancelled):
            return None
        for mirror in self._refresh():
            if mirror.name not in self._deadlines:
                self._deadlines[mirror.name] = now + mirror.quorum_wait_seconds
                log.warning("%s: no quorum; calls wait for up to %g s", mirror.name, mirror.quorum_wait_seconds)
                self._start_watching()
        return max((each for each in self._deadlines.values() if each > now), default=None)

    async def _wait(self, deadline: float) -> bool:
        """Wait for the end of the outage or for the deadline. Return False if the wait was cancelled."""
        scope = _scope.get() or WaitScope()
        while (current := self._deadline()) is not None and deadline > self._now():
            waiter = ReplyFuture[None]()
            self._waiters[waiter] = None
            scope.waiters.append(waiter)
            self._graph.waiting_calls += 1
            try:
                with anyio.move_on_after(max(min(current, deadline) - self._now(), 0.001)):
                    await waiter
            finally:
                self._graph.waiting_calls -= 1
                del self._waiters[waiter]
                scope.waiters.remove(waiter)
        return not (scope.is_cancelled or self._is_closed or self._graph.tasks.closing)

    def _refresh(self) -> list[QuorumSource]:
        """End the outages that are over, and return the missing mirrors. During a reload, states mean nothing."""
        if self._graph.reloading is not None:
            return []
        missing = list(_missing_mirrors(self._graph.top, self._deadlines))
        for name in sorted(self._deadlines.keys() - {mirror.name for mirror in missing}):
            del self._deadlines[name]
            log.warning("%s: calls resume", name)
            self._wake()
        return missing

    def _start_watching(self) -> None:
        if self._deadlines and not self._is_watching:
            self._is_watching = True
            self._graph.tasks.start_daemon(self._watch())

    async def _watch(self) -> None:
        try:
            self._refresh()
            while self._deadlines and not self._is_closed:
                with anyio.move_on_after(POLL_SECONDS):
                    await self._graph.next_change()
                self._refresh()
        finally:
            self._is_watching = False
            self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters:
            waiter.resolve(None)
