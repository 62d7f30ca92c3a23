"""Meters: wrappers that count and time the calls of a running node. `Profile` attaches and reads them.

A meter replaces the fops in the node's `__dict__`, and puts the originals back when its last user leaves. It does not
bind the node again, because `wrap_fops` may create state. A wrapper returns a ready reply or a future unchanged, so
callers take the same paths as without it.

A node with one child may be bound to that child's fops, and may keep its resolver. So the two are always metered
together (`metered_with`), the child first.
"""

import errno
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from types import CoroutineType
from typing import Any

from ..errors import errno_of
from ..features import NO_FEATURES, Compound, Features, FopRequest, PathQuery, Resolved, Resolver
from ..fops import FOPS
from ..graph import retarget
from ..helpers import below_change_reports
from ..replies import Copied, Data, LookedUp, Written
from ..runtime.futures import ReadyReply, ReplyFuture
from ..runtime.seams import stopwatch_here
from ..translator import Translator
from ..types import Call, EntryLockCommand, LockCommand
from ..xdata import CONTENT_KEY, CONTENTS_KEY

type Fop = Callable[..., Awaitable[Any]]
type Args = Sequence[Any]

BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The inclusive upper bounds of the latency buckets, in seconds. One more bucket holds all slower calls."""

ORDINARY_ERRNOS = frozenset(
    (
        *(errno.ENOENT, errno.ESTALE, errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR, errno.EISDIR, errno.ELOOP),
        *(errno.ENODATA, errno.ENXIO, errno.ERANGE, errno.ENAMETOOLONG, errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP),
        *(errno.EACCES, errno.EPERM, errno.EAGAIN, errno.EDEADLK, errno.EINTR, errno.ECANCELED),
    )
)
"""The errnos with which a healthy node declines a request."""

_BLOCKING_COMMANDS: Mapping[str, tuple[int, int]] = {
    "lk": (2, LockCommand.WAIT),
    **dict.fromkeys(("inodelk", "finodelk"), (3, LockCommand.WAIT)),
    **dict.fromkeys(("entrylk", "fentrylk"), (4, EntryLockCommand.LOCK)),
}
"""For each lock fop, the position of its command, and the command that waits for other holders."""


def _waits_for_lock(fop: str, args: Args, kwargs: Mapping[str, Any]) -> bool:
    if fop not in _BLOCKING_COMMANDS:
        return False
    position, blocking = _BLOCKING_COMMANDS[fop]
    return (args[position] if position < len(args) else kwargs.get("command")) == blocking


# --- bytes of file data -----------------------------------------------------------------------------------------------
# A plugin may return anything, which must fail in its caller and not here.


def _length(data: object) -> int:
    return len(data) if isinstance(data, (bytes, bytearray, memoryview)) else 0


def _bytes_read(args: Args, reply: object) -> int:
    return _length(reply.data) if type(reply) is Data else 0


def _bytes_written(args: Args, reply: object) -> int:
    return reply.count if isinstance(reply, (Written, Copied)) and type(reply.count) is int else 0


def _bytes_read_inline(args: Args, reply: object) -> int:
    return _length(reply.xdata.get(CONTENT_KEY)) if type(reply) is LookedUp and type(reply.xdata) is dict else 0


def _bytes_written_inline(args: Args, reply: object) -> int:
    return _length(args[0].asked(CONTENTS_KEY)) if args else 0


def _bytes_read_directly(args: Args, reply: object) -> int:
    return _length(getattr(reply, "contents", None))


def _bytes_written_directly(args: Args, reply: object) -> int:
    return _length(args[-1].contents)


READS = {"readv": _bytes_read, "lookup": _bytes_read_inline, "direct_read": _bytes_read_directly}
WRITES = {
    "writev": _bytes_written,
    "copy_file_range": _bytes_written,
    "mknod": _bytes_written_inline,
    "direct_write": _bytes_written_directly,
}


# --- counters ---------------------------------------------------------------------------------------------------------


class Counter:
    """The running totals of one fop at one node. `FopStats` describes them."""

    __slots__ = ("buckets", "bytes", "declined", "errors", "now", "pending", "seconds", "size_of", "waited", "waits")

    def __init__(self, fop: str, now: Callable[[], float]) -> None:
        self.now = now
        self.size_of = READS.get(fop) or WRITES.get(fop)
        self.buckets = [0] * (len(BOUNDS) + 1)
        self.bytes = self.errors = self.declined = self.waits = 0
        self.seconds = self.waited = 0.0
        self.pending: dict[object, float | None] = {}
        """The start of each call in flight, or None if it may be waiting for a lock."""

    def record(self, began: float, waits: bool, args: Args, reply: Any, error: BaseException | None) -> None:
        """Count a call that has ended. A cancelled one is no error, but its time counts."""
        seconds = self.now() - began
        self.seconds += seconds
        self.buckets[bisect_left(BOUNDS, seconds)] += 1
        if waits:
            self.waits += 1
            self.waited += seconds
        if error is None:
            if self.size_of is not None:
                self.bytes += self.size_of(args, reply)
        elif isinstance(error, OSError) and errno_of(error) in ORDINARY_ERRNOS:
            self.declined += 1
        elif isinstance(error, Exception):
            self.errors += 1


type Record = Callable[[float, bool, Args, Any, BaseException | None], None]


def _follow(answer: Any, counter: Counter, record: Record, began: float, waits: bool, args: Args) -> Awaitable[Any]:
    """Keep a call pending in `counter` until it ends, and then record it. Return what its caller must await."""
    if isinstance(answer, ReplyFuture):
        key = object()  # several calls may share one future
        counter.pending[key] = None if waits else began
        answer.when_settled(partial(_settled, answer, key, counter, record, began, waits, args))
        return answer
    if isinstance(answer, ReadyReply):
        record(began, waits, args, answer.value, None)
        return answer
    return _awaited(answer, counter, record, began, waits, args)


def _settled(
    answer: ReplyFuture[Any], key: object, counter: Counter, record: Record, began: float, waits: bool, args: Args
) -> None:
    del counter.pending[key]
    error = answer.error
    record(began, waits, args, answer.result() if error is None else None, error)


async def _awaited(
    answer: Awaitable[Any], counter: Counter, record: Record, began: float, waits: bool, args: Args
) -> Any:
    key = object()
    counter.pending[key] = None if waits else began  # not earlier: a coroutine may be closed before its first step
    try:
        reply = await answer
    except BaseException as error:
        record(began, waits, args, None, error)
        raise
    finally:
        del counter.pending[key]
    record(began, waits, args, reply, None)
    return reply


def _metered(name: str, fop: Fop, counter: Counter) -> Fop:
    now, buckets, size_of, record = counter.now, counter.buckets, counter.size_of, counter.record
    is_lock, fastest = name in _BLOCKING_COMMANDS, BOUNDS[0]

    def metered(*args: Any, **kwargs: Any) -> Awaitable[Any]:
        began = now()
        try:
            answer = fop(*args, **kwargs) if kwargs else fop(*args)
        except Exception as error:
            record(began, False, args, None, error)
            raise
        if type(answer) is not ReadyReply:
            follow = _awaited if type(answer) is CoroutineType else _follow
            return follow(answer, counter, record, began, is_lock and _waits_for_lock(name, args, kwargs), args)
        seconds = now() - began  # `record`, inlined for local bricks
        counter.seconds += seconds
        buckets[0 if seconds <= fastest else bisect_left(BOUNDS, seconds)] += 1
        if size_of is not None:
            counter.bytes += size_of(args, answer.value)
        return answer

    metered.__name__ = name
    return metered


# --- meters -----------------------------------------------------------------------------------------------------------


def metered_with(nodes: Sequence[Translator]) -> list[Translator]:
    """Return the nodes of a subtree, which are children first, and then those above that may be bound to them."""
    found, known = list(nodes), set(nodes)
    for node in found:
        above = [parent for parent in node.parents if parent not in known and parent.children == (node,)]
        known.update(above)
        found += above
    return found


def call_directly[R](node: Translator, name: str, function: Callable[..., R], *args: object) -> R:
    """Run a healer's `direct_read` or `direct_write` of a file on a brick, and count it if the brick is metered."""
    meter = node._profile_meter
    if not isinstance(meter, Meter):
        return function(*args)
    counter = meter.counters[name]
    began = counter.now()
    try:
        result = function(*args)
    except Exception as error:
        counter.record(began, False, args, None, error)
        raise
    counter.record(began, False, args, result, None)
    return result


class Meter:
    """The counters of one node, which all profiles of it share."""

    def __init__(self, node: Translator) -> None:
        self.node = node
        self._now = stopwatch_here(node.seams.clock)
        self.counters = {name: Counter(name, self._now) for name in (*FOPS, "resolve", "direct_read", "direct_write")}
        self._users = 0
        self._plain_features = self._metered_features = NO_FEATURES
        self._plain: dict[str, Fop] = {}
        self._metered: dict[str, Fop] = {}
        self._of_class = FOPS.keys() - vars(node).keys()
        """The fops that were plain methods."""
        self._link_targets = {name: link.func for name, link in node._fop_links}

    @classmethod
    def acquire(cls, node: Translator) -> Meter:
        """Return the node's meter, and attach it if it is new. Call `release` afterwards."""
        meter = node._profile_meter
        if not isinstance(meter, Meter):
            meter = cls(node)
            meter._attach()
        meter._users += 1
        return meter

    def release(self) -> None:
        self._users -= 1
        if not self._users and self.is_attached:
            self._detach()

    @property
    def is_attached(self) -> bool:
        """False once the node has been bound again, as the server at the top is by a reload."""
        return self.node._profile_meter is self

    def _attach(self) -> None:
        node = self.node
        with below_change_reports(node):
            for name in FOPS:
                plain = self._plain[name] = getattr(node, name)
                self._metered[name] = _metered(name, self._through_child(name, plain), self.counters[name])
            vars(node).update(self._metered)
        for name, link in node._fop_links:
            retarget(link, self._through_child(name, link.func))
        node._profile_meter, node._feature_source = self, None

    def _through_child(self, name: str, fop: Fop) -> Fop:
        """Return the child's metered fop in the place of its plain one, and any other function unchanged."""
        below = self.node.child._profile_meter if len(self.node.children) == 1 else None
        return below._metered[name] if isinstance(below, Meter) and below._plain[name] == fop else fop

    def _detach(self) -> None:
        node = self.node
        with below_change_reports(node):
            for name, metered in self._metered.items():
                if vars(node).get(name) is not metered:  # other code has replaced it since
                    continue
                if name in self._of_class:
                    del vars(node)[name]
                else:
                    vars(node)[name] = self._plain[name]
        for name, link in node._fop_links:
            retarget(link, self._link_targets[name])
        node._profile_meter = node._feature_source = None

    # --- fast paths that are not fops ---------------------------------------------------------------------------------

    def __call__(self, features: Features) -> Features:
        """Return the same fast paths, metered. The result is cached, as a mirror asks several times for each fop."""
        if features != self._plain_features:
            self._metered_features = features._replace(
                resolve=features.resolve and partial(self._resolve, features.resolve),
                compound=features.compound and partial(self._compound, features.compound),
            )
            self._plain_features = features
        return self._metered_features

    def _resolve(
        self, resolver: Resolver, call: Call, queries: Sequence[PathQuery], cached: bool
    ) -> Awaitable[Resolved]:
        """Count a call, unless the node declines it immediately. That would make a slow server look fast."""
        counter, began = self.counters["resolve"], self._now()
        try:
            answer = resolver(call, queries, cached)
        except Exception as error:
            counter.record(began, False, (), None, error)
            raise
        if not isinstance(answer, ReadyReply):
            return _follow(answer, counter, counter.record, began, False, ())
        if any(answer.value):
            seconds = self._now() - began  # `record`, inlined for local bricks
            counter.seconds += seconds
            counter.buckets[bisect_left(BOUNDS, seconds)] += 1
        return answer

    def _compound(self, compound: Compound, steps: Sequence[FopRequest]) -> Awaitable[Sequence[Any]]:
        """Count each step that ran under its own fop, with the latency of the whole request."""
        began = self._now()
        try:
            answer = compound(steps)
        except Exception as error:
            self._record_steps(began, False, steps, None, error)
            raise
        waits = any(_waits_for_lock(name, args, {}) for name, args in steps)
        return _follow(answer, self.counters[steps[0][0]], self._record_steps, began, waits, steps)

    def _record_steps(self, began: float, waits: bool, steps: Args, outcomes: Any, error: BaseException | None) -> None:
        if error is not None:
            self.counters[steps[0][0]].record(began, waits, (), None, error)
            return
        for (name, args), outcome in zip(steps, outcomes, strict=False):
            self.counters[name].record(began, waits, args, outcome.value, outcome.error)
