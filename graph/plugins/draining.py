"""Keeps the requests in a wrapper from outliving the locks under which a mirror sent them.

A wrapper may retry, delay or queue a request, in any task and with any `Call`. So what it sends cannot be attributed to
a request. The rule needs only the order of events: **a wrapper is drained before its locks change hands.**

- An unlock enters the wrapper once its client's earlier changes of that object have returned.
- A brick or connection that goes down loses all locks. Until the requests in the wrapper have returned, its child
  refuses fops with EBADFD, and its parents do not learn that it is up again.

A server drains a whole session in the same way, before it releases the locks of a client that has gone.
"""

import errno
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from attrs import define, field

from .. import host
from ..errors import fail
from ..features import overrides
from ..fops import FOPS
from ..runtime.futures import ReadyReply, ReplyFuture
from ..runtime.running import CHANGING_FOPS, INTERNAL_LOCKS, RunningChanges
from ..translator import (
    ChildDown,
    ChildUp,
    Event,
    FopTable,
    State,
    Translator,
    exporting_server,
    is_below_a_mirror,
)
from ..types import Call, EntryLockCommand, Flock, LockType
from .class_checks import plugin_classes

type Fop = Callable[..., Awaitable[Any]]

DRAIN_SECONDS = 30.0
"""How long a plugin gets to end its requests after an outage."""


def add_drains(nodes: Iterable[Translator]) -> None:
    """Give a `Drain` to each wrapper that overrides a fop and that a mirror can reach. Other nodes pay nothing."""
    for node in nodes:
        is_new = _is_wrapper(node) and not node._event_filters and overrides(type(node), Translator, FOPS)
        if is_new and (is_below_a_mirror(node) or exporting_server(node)):
            drain = Drain(node)
            node._fop_interceptors += (drain.wrap_wrapper,)
            node.child._fop_interceptors += (drain.wrap_child,)
            node._event_filters += (drain.hold_child_up,)
            drain.endpoint._event_filters += (drain.watch_endpoint,)


def _is_wrapper(node: Translator) -> bool:
    has_own_rules = node.listens or node.exclusive or node.exchanges_child or node._simulates_link
    return len(node.children) == len(node.below) == 1 and not has_own_rules


class _Abandoned(BaseException):
    """Ends a request that retries after EBADFD. Like a cancellation, it passes `except Exception`."""


@define(eq=False)
class _Request:
    fop: str
    reply: ReplyFuture[Any] | None = None
    """What the caller waits for, unless the request runs in the caller's task."""
    refused: dict[str, list[tuple[object, ...]]] = field(factory=dict)
    """The arguments of its calls that were refused, by fop."""


class Drain:
    """The requests in one wrapper."""

    def __init__(self, wrapper: Translator) -> None:
        self._wrapper = self.endpoint = wrapper
        while _is_wrapper(self.endpoint):  # find the brick, client or cluster that keeps the locks
            self.endpoint = self.endpoint.child
        is_cluster = bool(self.endpoint.below) and not self.endpoint._simulates_link
        self._guarded = CHANGING_FOPS if is_cluster else frozenset(FOPS)
        """A cluster that is down still keeps some locks and their waiters, and reports its status."""
        self._may_give_up = not is_cluster and bool(plugin_classes(type(wrapper)))
        """Built-in wrappers end their requests, and a cluster may still be applying one."""
        self._is_replica = is_below_a_mirror(wrapper)
        self._is_active = self._is_replica
        """In a server, false until a client shows that it is a cluster, by requesting an internal lock."""
        self._requests: dict[Awaitable[Any], _Request] = {}
        """The running requests, by what the wrapper has returned for them."""
        self._changes = RunningChanges()
        self._locks_lost = False
        """Whether the endpoint has gone down since the last request entered."""
        self._lost_at, self._backlog = 0.0, 0
        """When the endpoint went down with requests in the wrapper, and their number."""
        self._retries: dict[tuple[object, str], tuple[list[object], float]] = {}
        """By background task and fop: the last arguments that were refused, and since when."""
        self._holds_child_up = False

    @property
    def _is_draining(self) -> bool:
        return self._locks_lost and bool(self._requests)

    # --- events -------------------------------------------------------------------------------------------------------

    def watch_endpoint(self, event: Event) -> bool:
        if isinstance(event, ChildDown) and not self._locks_lost:
            self._locks_lost, self._backlog = True, max(1, len(self._requests))
            if self._requests:
                self._lost_at = self._wrapper.seams.clock.monotonic()
                if self._may_give_up:
                    self._wrapper.tasks.start_daemon(self._give_up(list(self._requests.values())))
        return True

    async def _give_up(self, requests: list[_Request]) -> None:
        """Fail the requests of a stuck wrapper, since their callers hold locks on other replicas. It stays down."""
        await self._wrapper.seams.clock.sleep(DRAIN_SECONDS)
        for request in requests:
            if request.reply is not None:
                request.reply.reject(self._offline())

    def hold_child_up(self, event: Event) -> bool:
        if not isinstance(event, ChildUp | ChildDown):
            return True
        self._holds_child_up = isinstance(event, ChildUp) and self._is_draining
        if self._holds_child_up:
            self._wrapper.down_reason = f"{self._wrapper.name} has not finished its requests from before the outage"
        return not self._holds_child_up

    def _end(self, answer: Awaitable[Any]) -> None:
        wrapper = self._wrapper
        if self._requests.pop(answer, None) is None or self._requests or not self._locks_lost:
            return
        self._retries.clear()
        if wrapper.child.state is State.UP and wrapper.state is State.DOWN:  # its preparations were refused
            wrapper.notify(ChildUp(wrapper.child))
        if self._holds_child_up:
            wrapper.rise(ChildUp(wrapper))

    # --- fops that enter the wrapper ----------------------------------------------------------------------------------

    def wrap_wrapper(self, fops: FopTable) -> FopTable:
        guarded = {name: partial(self._enter, name, fops[name]) for name in self._guarded}
        return guarded | {name: partial(self._lock, guarded.get(name, fops[name])) for name in INTERNAL_LOCKS}

    def _lock(self, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        self._is_active = True
        if self._requests and any(map(_is_unlock, (*args, *kwargs.values()))) and self._current_request() is None:
            scope = self._scope(*args, *kwargs.values())
            return self._changes.wind(lambda *_: self._started(fop(*args, **kwargs)), *scope)
        return fop(*args, **kwargs)

    def _scope(self, *args: object) -> list[object]:
        """A mirror in this process locks in its own name and writes in its caller's, so there the client is ignored."""
        return [each for each in args if not (self._is_replica and isinstance(each, Call))]

    def _started(self, answer: Awaitable[Any]) -> Awaitable[Any]:
        return answer if type(answer) is ReadyReply else self._wrapper.tasks.coming(answer)

    def _enter(self, name: str, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self._locks_lost:
            if self._is_active and (self._requests or State.DOWN in (self.endpoint.state, self._wrapper.child.state)):
                raise self._refusal(name, (*args, *kwargs.values())) if self._current_request() else self._offline()
            self._locks_lost = False
        answer = fop(*args, **kwargs)
        if type(answer) is ReadyReply or not self._is_active:
            return answer
        is_change = name in CHANGING_FOPS
        if not is_change and not isinstance(answer, ReplyFuture):
            return self._run_inline(name, answer)
        # A change gets a task, because cancelling its caller would not remove it from a queue.
        running = answer if isinstance(answer, ReplyFuture) else self._wrapper.tasks.start(self._run(answer))
        reply = ReplyFuture[Any]()
        self._requests[answer] = _Request(name, reply)
        if is_change:
            self._changes.track(reply, self._scope(*args, *kwargs.values()))
        running.when_settled(partial(self._settle, answer, running, reply))
        return reply

    async def _run(self, answer: Awaitable[Any]) -> Any:
        try:
            return await answer
        except* _Abandoned:
            pass
        raise self._offline()

    async def _run_inline(self, name: str, answer: Awaitable[Any]) -> Any:
        self._requests[answer] = _Request(name)
        try:
            reply = await self._run(answer)
        except OSError as error:
            if not self._is_void(error):
                raise
        else:
            if not self._is_void(None):
                return reply
        finally:
            self._end(answer)
        raise self._offline()

    def _settle(self, answer: Awaitable[Any], running: ReplyFuture[Any], reply: ReplyFuture[Any]) -> None:
        if error := self._offline() if self._is_void(running.error) else running.error:
            reply.reject(error)
        else:
            reply.resolve(running.result())
        self._end(answer)

    def _is_void(self, error: BaseException | None) -> bool:
        """Return whether an outcome must become ENOTCONN.

        After an error, an earlier attempt may have been applied. After a success, the caller would send its next step.
        """
        if error is None:
            return self._locks_lost and self.endpoint.state is State.UP
        return self._locks_lost and isinstance(error, OSError) and error.errno != errno.ENOTCONN

    def _offline(self) -> OSError:
        return fail(errno.ENOTCONN, f"{self._wrapper.name}: {self._wrapper.down_reason or 'its child was down'}")

    # --- fops that leave it -------------------------------------------------------------------------------------------

    def wrap_child(self, fops: FopTable) -> FopTable:
        return {name: partial(self._leave, name, fops[name]) for name in self._guarded}

    def _leave(self, name: str, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self._is_draining:
            raise self._refusal(name, (*args, *kwargs.values()))
        return fop(*args, **kwargs)

    def _refusal(self, name: str, args: tuple[object, ...]) -> BaseException:
        if request := self._current_request():
            earlier = request.refused.setdefault(name, [])
            if args in earlier or len(earlier) >= self._backlog:  # fewer may be a batch, for which the others wait
                return _Abandoned()
            earlier.append(args)
        else:
            now = self._wrapper.seams.clock.monotonic()
            self._cancel_endless_retry(name, [each for each in args if not isinstance(each, Call)], now)
            if now < self._lost_at + DRAIN_SECONDS and all(each.fop != name for each in self._requests.values()):
                return self._offline()  # probably the wrapper's own I/O, which expects only this error in an outage
        return fail(host.EBADFD, f"{self._wrapper.name}: the locks of this request were lost")

    def _cancel_endless_retry(self, name: str, args: list[object], now: float) -> None:
        """Cancel a task that keeps repeating a call. A daemon is spared, because later requests would wait for it."""
        if self._may_give_up and (cancel := self._wrapper.tasks._current_canceller()):
            earlier, since = self._retries.get((cancel, name), (None, now))
            if args != earlier:
                self._retries[cancel, name] = args, now
            elif now >= since + DRAIN_SECONDS:
                cancel()

    def _current_request(self) -> _Request | None:
        """Return the request whose coroutine is calling, if any."""
        return next((each for answer, each in self._requests.items() if getattr(answer, "cr_running", False)), None)


def _is_unlock(argument: object) -> bool:
    return argument is EntryLockCommand.UNLOCK or (isinstance(argument, Flock) and argument.type == LockType.UNLOCK)
