"""Keeping the application's log handlers off the threads that run a blocking volume.

A handler may write to the volume, and holds its lock while it waits for that call. A thread of the volume that logged
meanwhile would wait for the same lock. So such threads queue their records, and another thread delivers them in order.
"""

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import cache, partial
from traceback import print_exc, walk_stack
from typing import Any

STALL_SECONDS = 5.0
"""How long a caller waits for a handler that makes no progress. It may hold a lock that the handler needs."""
DEPTH_MAX = 2
"""Writing a record to a volume can cause another. At this depth it goes to `logging.lastResort`, to end the chain."""


class _ThreadState(threading.local):
    defers = False
    """This thread queues its records."""
    waits = True
    """This thread may wait for the queue."""


class _Delivery:
    """The delivery of one record. Its depth returns to 0 at the end, for the tasks that keep its context."""

    def __init__(self, depth: int) -> None:
        self.depth = depth


this_thread = _ThreadState()
pending: deque[Callable[[], object]] = deque()
"""The deliveries, and the callbacks that wake waiting threads. The first one stays here while it runs."""
_delivering = threading.Lock()
_stalled: object = None
"""The item of `pending` for which a wait has timed out."""
_delivery: ContextVar[_Delivery | None] = ContextVar("volgraph.log_delivery", default=None)


def defer_this_thread() -> None:
    """Queue all records of the current thread from now on."""
    this_thread.defers, this_thread.waits = True, False
    _cover_other_loggers()


@cache
def _cover_other_loggers() -> None:
    """Add `defer` to each logger that such a thread uses, as plugins, callbacks and asyncio do."""
    create = logging.getLogRecordFactory()

    def create_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        if this_thread.defers:
            defer_first(logging.getLogger(record.name))
        return record

    logging.setLogRecordFactory(create_record)


def defer_first(logger: logging.Logger) -> None:
    """Make `defer` the logger's first filter. One that came before it would see a record again at the delivery."""
    if logger.filters[:1] != [defer]:
        # A new list, because another thread may be iterating over the old one.
        logger.filters = [defer, *(each for each in logger.filters if each is not defer)]


def defer(record: logging.LogRecord) -> bool:
    """A logger's filter, which takes the records of the threads that defer."""
    if not this_thread.defers:
        return True
    record.args = tuple(map(_snapshot, record.args)) if isinstance(record.args, tuple) else _snapshot(record.args)
    cause = _delivery.get()
    _submit(partial(copy_context().run, _deliver, record, cause.depth if cause else 0))
    return False


def _snapshot(argument: Any) -> Any:
    """Copy a container, which may change before the delivery. Handlers may read `args`, so nothing is formatted yet."""
    return argument.copy() if type(argument) in (list, dict, set, bytearray) else argument


def _deliver(record: logging.LogRecord, depth: int) -> None:
    _delivery.set(delivery := _Delivery(depth + 1))
    try:
        logger = logging.getLogger(record.name)
        if depth < DEPTH_MAX:
            logger.handle(record)
        elif depth == DEPTH_MAX:
            _deliver_to_last_resort(logger, record)
    except Exception:  # from a filter or a handler, and no caller is there to receive it
        print_exc()
    finally:
        delivery.depth = 0


def _deliver_to_last_resort(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Bypass the logger's handlers, but not its filters, which may escape or redact the record."""
    if logging.lastResort is None or record.levelno < logging.lastResort.level:
        return
    if passed := logger.filter(record):  # a filter may return another record
        logging.lastResort.handle(passed if isinstance(passed, logging.LogRecord) else record)


def _submit(item: Callable[[], object]) -> None:
    pending.append(item)
    if not _delivering.locked():
        try:
            threading.Thread(target=_drain, name="volgraph-log", daemon=True).start()
        except RuntimeError:  # at the limit on threads, or while the interpreter finalizes
            if this_thread.waits:
                _drain()


def _drain() -> None:
    with _not_waiting():
        while pending and _delivering.acquire(blocking=False):
            try:
                while pending:
                    try:
                        pending[0]()
                    finally:
                        pending.popleft()
            finally:
                _delivering.release()


@contextmanager
def _not_waiting() -> Iterator[None]:
    waited = this_thread.waits
    try:
        this_thread.waits = False
        yield
    finally:
        this_thread.waits = waited


@contextmanager
def delivering_after() -> Iterator[None]:
    """Wait for records only at the end of a block, because it holds something that a handler may need."""
    try:
        with _not_waiting():
            yield
    finally:
        wait_for_delivery()


def wait_for_delivery(stall_seconds: float | None = None) -> None:
    """Wait for the records that are queued now, unless a handler is calling.

    Without `stall_seconds`, a handler that has already stalled one caller delays no other.
    """
    global _stalled
    first = _first()
    if first is None or not this_thread.waits or (first is _stalled and stall_seconds is None) or _is_in_handler():
        return
    delivered = threading.Lock()
    delivered.acquire()
    _submit(delivered.release)
    while not delivered.acquire(timeout=stall_seconds or STALL_SECONDS):
        if _first() is first:
            _stalled = first
            return
        first = _first()


def _first() -> object:
    try:
        return pending[0]
    except IndexError:
        return None


def _is_in_handler() -> bool:
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    return any(name.partition(".")[0] == "logging" for name in modules)


def lend_configuration_lock(is_done: Callable[[], bool]) -> None:
    """Release the lock of the `logging` module until `is_done()`, if this thread holds it.

    `dictConfig` and `basicConfig` hold it while they create and flush handlers, which may call a volume. The volume's
    thread needs it to get a logger or to test a level.
    """
    lock: Any = getattr(logging, "_lock", None)
    if lock is not None and lock._is_owned():
        while not is_done():
            threading.Condition(lock).wait(0.001)


def handlers_to_flush() -> list[logging.Handler]:
    """Return the handlers that `logging` flushes at exit, which it does only after the volumes have closed."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    return [handler for handler in handlers if getattr(handler, "flushOnClose", True)]


def reset_in_child() -> None:
    """Leave the queued records to the parent of a forked process."""
    global _delivering
    _delivering = threading.Lock()
    pending.clear()
