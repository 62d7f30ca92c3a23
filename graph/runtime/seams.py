"""The four seams through which a graph reaches time, randomness, blocking calls and the network.

The defaults are the production implementations. A simulation substitutes its own, transparently to translators.
"""

import queue
import random
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import anyio
from attrs import define, field
lazy import trio

from .. import host
from ..net.asyncio import Sockets
from ..net.base import Network
from ..types import Gfid
from . import log_queue
from .futures import ReplyFuture, running_loop
from .markers import MarkerFiles, Markers, MemoryMarkers
from .syscalls import Disk
lazy from . import tickets

# --- thread pool ------------------------------------------------------------------------------------------------------
# A few threads for blocking calls: fsync, cold reads, large deletes. One wake-up of the loop collects all results.


THREADS = 4
FAULT_SIGNALS = frozenset(host.signals("SEGV", "BUS", "FPE", "ILL", "ABRT", "TRAP"))
"""Signals that report a fault in the thread itself. They are never blocked."""

type Work = tuple[ReplyFuture[Any], Callable[..., Any], tuple[object, ...]]


class Pool:
    """The production `Blocking` seam: inline system calls through `disk`, and `run` on a thread pool.

    A thread is started when all others are busy. The threads block signals, because calls on some file systems (NFS,
    FUSE) could otherwise fail with EINTR.
    """

    def __init__(self, threads: int = THREADS, disk: Disk | None = None) -> None:
        self.disk = disk or Disk()
        self._threads_max = threads
        self._threads: list[threading.Thread] = []
        self._todo: queue.SimpleQueue[Work | None] = queue.SimpleQueue()
        self._finished: deque[tuple[ReplyFuture[Any], Any, BaseException | None]] = deque()
        self._in_flight = 0
        self._waking = False
        self._wake: Callable[[], None] | None = None

    def run[R](self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        if len(self._threads) < min(self._in_flight + 1, self._threads_max):
            self._start_thread()
        self._in_flight += 1
        future: ReplyFuture[R] = ReplyFuture()
        self._todo.put((future, call, args))
        return future

    def alone(self, threads: int = THREADS) -> Pool:
        """Return a separate pool on the same disk, whose calls do not queue behind ours. The caller must close it."""
        return Pool(threads, self.disk)

    def close(self) -> None:
        """Let the threads exit. Calls in progress finish, and their results are dropped."""
        for _ in self._threads:
            self._todo.put(None)
        self._threads.clear()
        self._in_flight = 0

    def _start_thread(self) -> None:
        if not self._threads:
            self._wake = self._waker()
        work = partial(self._work, log_queue.this_thread.defers)
        thread = threading.Thread(target=work, name=f"volgraph-pool-{len(self._threads)}", daemon=True)
        thread.start()  # first: later calls would wait forever for a thread that failed to start
        self._threads.append(thread)

    def _waker(self) -> Callable[[], None]:
        """Return a thread-safe function that schedules `_drain` on the current event loop."""
        loop = running_loop()
        if loop is not None:
            return lambda: _unless_ended(lambda: loop.call_soon_threadsafe(self._drain))
        token = trio.lowlevel.current_trio_token()
        return lambda: _unless_ended(lambda: token.run_sync_soon(self._drain))

    def _work(self, defers_records: bool) -> None:
        if defers_records:
            log_queue.defer_this_thread()
        if hasattr(signal, "pthread_sigmask") and hasattr(signal, "SIG_BLOCK"):
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - FAULT_SIGNALS)
        for work in iter(self._todo.get, None):
            self._execute(*work)

    def _execute(self, future: ReplyFuture[Any], call: Callable[..., Any], args: tuple[object, ...]) -> None:
        assert self._wake is not None
        try:
            self._finished.append((future, call(*args), None))
        except BaseException as error:
            self._finished.append((future, None, error))
        if not self._waking:
            self._waking = True
            self._wake()

    def _drain(self) -> None:
        self._waking = False  # reset first, so that a result arriving meanwhile wakes the loop again
        while self._finished:
            future, value, error = self._finished.popleft()
            self._in_flight = max(0, self._in_flight - 1)  # `close` may have reset it to 0
            if error is None:
                future.resolve(value)
            else:
                future.reject(error)


def _unless_ended(wake: Callable[[], object]) -> None:
    """Call `wake`, ignoring a closed event loop, where no task waits for the result."""
    with suppress(RuntimeError):  # includes trio.RunFinishedError
        wake()


# --- seams ------------------------------------------------------------------------------------------------------------

GFIDS_PER_PREFIX = 1024
"""The number of consecutive gfids that share a prefix."""
_PREFIX_MASK = 0xFFFF << 112
"""The first two bytes of a gfid."""
_CHOSEN = 0xF << 76 | 0x3 << 62
_VERSION_4 = 0x4 << 76 | 0x2 << 62
"""The mask and value of a UUID's version and variant bits."""


class DistinctReadings:
    """Makes the readings of a coarse clock differ, so that they order the events of a process, as they do on Linux.

    The wall clock advances every microsecond on macOS, and every 100 ns on Windows.
    """

    STEP_NS = 1000  # still distinct as a float of seconds
    LEAD_NS_MAX = 100_000_000  # beyond this, the clock has been set back

    def __init__(self) -> None:
        self._next = 0

    def __call__(self, time_ns: int) -> int:
        if 0 < self._next - time_ns < self.LEAD_NS_MAX:
            time_ns = self._next
        self._next = time_ns + self.STEP_NS
        return time_ns


_distinct = None if host.IS_LINUX else DistinctReadings()


class Clock:
    """The time source. Sleeping uses the event loop's clock, which a simulation controls."""

    def time_ns(self) -> int:
        """Return the wall-clock time in nanoseconds since the epoch."""
        return time.time_ns() if _distinct is None else _distinct(time.time_ns())

    def monotonic(self) -> float:
        """Return monotonic seconds. A thread without an event loop has a different reference point."""
        loop = running_loop()
        if loop is not None:
            return loop.time()
        try:
            return anyio.current_time()
        except RuntimeError:  # no event loop runs here
            return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        """Wait at least `seconds`. On Windows, a busy asyncio loop runs its timers up to two clock ticks early."""
        until = time.perf_counter() + seconds if host.IS_WINDOWS and _runs_in_real_time() else None
        await anyio.sleep(seconds)
        while until is not None and (left := until - time.perf_counter()) > 0:  # noqa: ASYNC110
            await anyio.sleep(left)

    async def within(self, seconds: float, news: ReplyFuture[Any]) -> bool:
        """Wait at most `seconds`, which may be infinite, for `news`. Return whether it is settled."""
        with anyio.move_on_after(seconds):
            await news
        return news.settled


def monotonic_here(clock: Clock) -> Callable[[], float]:
    """Return `clock.monotonic` bound to the current event loop, which saves a system call per use."""
    loop = running_loop()
    if loop is None or type(clock) is not Clock:
        return clock.monotonic
    # uvloop reads the same clock, but only once per iteration, so its time stands still while the loop is blocked.
    return time.monotonic if type(loop).__module__ == "uvloop" else loop.time


def stopwatch_here(clock: Clock) -> Callable[[], float]:
    """Like `monotonic_here`, with the finest resolution. Only the differences of its values have a meaning."""
    return time.perf_counter if type(clock) is Clock and _runs_in_real_time() else monotonic_here(clock)


def boottime_here(clock: Clock) -> Callable[[], float]:
    """Like `monotonic_here`, but the time includes system suspend, during which a peer's timers keep running.

    Its values cannot be compared with those of `clock.monotonic`.
    """
    # On Windows, `time.monotonic` includes a suspend. On macOS it does not, but CLOCK_MONOTONIC does.
    clock_id = getattr(time, "CLOCK_BOOTTIME" if host.IS_LINUX else "CLOCK_MONOTONIC", None)
    if type(clock) is Clock and clock_id is not None and hasattr(time, "clock_gettime") and _runs_in_real_time():
        return partial(time.clock_gettime, clock_id)
    return monotonic_here(clock)


def _runs_in_real_time() -> bool:
    """Return whether the event loop has its library's own clock, rather than that of a test or simulation."""
    if (loop := running_loop()) is not None:
        return type(loop).__module__ == "uvloop" or loop.time.__module__ == "asyncio.base_events"
    if trio := sys.modules.get("trio"):
        with suppress(RuntimeError):  # no event loop runs here
            return type(trio.lowlevel.current_clock()).__name__ == "SystemClock"
    return True


class Blocking(Protocol):
    """Runs calls that may block."""

    disk: Disk
    """For inline system calls: cached metadata and page-cache I/O. A thread would cost 30 to 100 times as much."""

    def run[R](self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        """Run a call that will probably block (fsync, a cold scan) on a thread. It runs even if nothing awaits it."""
        ...

    def alone(self, threads: int = ...) -> Blocking:
        """Return a separate pool on the same disk, whose calls do not queue behind ours. The caller must close it."""
        ...

    def close(self) -> None: ...


@define(eq=False)
class Seams:
    """A graph's access to time, randomness, blocking calls and the network. Simulations replace all four."""

    clock: Clock = field(factory=Clock)
    random: random.Random = field(factory=random.SystemRandom)
    blocking: Blocking = field(factory=Pool)
    network: Network = field(factory=Sockets)

    _near: int = field(init=False, default=0)
    _near_left: int = field(init=False, default=0)
    _unshared: Markers = field(init=False, repr=False, factory=lambda: MemoryMarkers(Clock().monotonic))

    @property
    def _markers(self) -> Markers:
        """The markers of this graph's host. A custom network gets files in real time, and memory in virtual time."""
        if (markers := getattr(self.network, "_markers", None)) is None:
            markers = MarkerFiles() if _runs_in_real_time() else self._unshared
        return markers

    def _tickets(self, has_durable_bricks: bool) -> tickets.Tickets:
        """Return the tickets of this graph's host. Bricks that end with this process leave no file."""
        simulated: tickets.Tickets | None = getattr(self.network, "_tickets", None)
        if simulated is not None:
            return simulated
        return tickets.TicketFiles() if has_durable_bricks and _runs_in_real_time() else tickets.PROCESS_TICKETS

    def new_gfid(self) -> Gfid:
        """Return a new random gfid in the form of a version 4 UUID.

        `GFIDS_PER_PREFIX` consecutive gfids share their first two bytes, so a brick stores their handles in one
        directory. Otherwise most creates on a new brick would have to create handle directories first. The other 106
        bits are random.
        """
        number = self.random.getrandbits(128) & ~_CHOSEN | _VERSION_4
        if self._near_left:
            self._near_left -= 1
            number = number & ~_PREFIX_MASK | self._near
        else:
            self._near_left, self._near = GFIDS_PER_PREFIX - 1, number & _PREFIX_MASK
        return Gfid(number.to_bytes(16, "big"))
