"""The four seams: a graph reaches time, randomness, blocking calls and the network only through these.

Production uses the classes of this package. A simulation gives the graph others, and no translator notices.
"""

from __future__ import annotations

import queue
import random
import signal
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import anyio

from .._attrs import define, field
from ..net.asyncio import Sockets
from ..net.base import Network
from ..types import Gfid
from .futures import ReplyFuture, running_loop
from .syscalls import Disk

# --- pool -------------------------------------------------------------------------------------------------------------
# A few threads for calls that block: fsync, cold reads, big deletes. One wake-up of the loop takes all results.

R = TypeVar("R")

THREADS = 4
THREADS_OWN = frozenset((signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGABRT, signal.SIGTRAP))
"""Signals that report a fault of the thread itself. They are never blocked."""

Work = tuple[ReplyFuture[Any], Callable[..., Any], tuple[object, ...]]


class Pool:
    """The blocking seam of production: system calls inline on `disk`, and `run` on a few threads.

    A new thread is started when all others are busy. Signals do not interrupt the threads: otherwise calls on some file
    systems (NFS, FUSE) could end with EINTR.
    """

    def __init__(self, threads: int = THREADS, disk: Disk | None = None) -> None:
        self.disk = disk or Disk()
        self._threads_max = threads
        self._threads: list[threading.Thread] = []
        self._todo: queue.SimpleQueue[Work | None] = queue.SimpleQueue()
        self._finished: deque[tuple[ReplyFuture[Any], Any, BaseException | None]] = deque()
        self._unanswered = 0
        self._waking = False
        self._wake: Callable[[], None] | None = None

    def run(self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        self._unanswered += 1
        if len(self._threads) < min(self._unanswered, self._threads_max):
            self._start_thread()
        future: ReplyFuture[R] = ReplyFuture()
        self._todo.put((future, call, args))
        return future

    def alone(self, threads: int = THREADS) -> Pool:
        """Another pool on the same disk, so that its calls wait for no others. The caller must close it."""
        return Pool(threads, self.disk)

    def close(self) -> None:
        """Let the threads end. Calls that still run are finished, and their results dropped."""
        for _ in self._threads:
            self._todo.put(None)
        self._threads.clear()
        self._unanswered = 0

    def _start_thread(self) -> None:
        if not self._threads:
            self._wake = self._waker()
        thread = threading.Thread(target=self._work, name=f"volgraph-pool-{len(self._threads)}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _waker(self) -> Callable[[], None]:
        """A function that any thread may call: it runs `_drain` on the present event loop."""
        loop = running_loop()
        if loop is not None:
            return lambda: _unless_ended(lambda: loop.call_soon_threadsafe(self._drain))
        import trio

        token = trio.lowlevel.current_trio_token()
        return lambda: _unless_ended(lambda: token.run_sync_soon(self._drain))

    def _work(self) -> None:
        assert self._wake is not None
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - THREADS_OWN)
        for future, call, args in iter(self._todo.get, None):
            try:
                self._finished.append((future, call(*args), None))
            except BaseException as error:
                self._finished.append((future, None, error))
            if not self._waking:
                self._waking = True
                self._wake()

    def _drain(self) -> None:
        self._waking = False  # first: a result that arrives during the loop below wakes the event loop again
        while self._finished:
            future, value, error = self._finished.popleft()
            self._unanswered = max(0, self._unanswered - 1)  # `close` has set it to 0 already
            if error is None:
                future.resolve(value)
            else:
                future.reject(error)


def _unless_ended(wake: Callable[[], object]) -> None:
    """Call `wake`, unless its loop has ended: then no task waits for the result."""
    with suppress(RuntimeError):  # trio.RunFinishedError is one, too
        wake()


# --- seams (main) -----------------------------------------------------------------------------------------------------

NEAR_MAX = 1024
"""How many new gfids in turn begin alike."""
_BEGINNING = 0xFFFF << 112
"""The first two bytes of a gfid."""
_CHOSEN = 0xF << 76 | 0x3 << 62
_VERSION_4 = 0x4 << 76 | 0x2 << 62
"""Bits of a UUID that say that the others are random, and their values."""


class Clock:
    """The time. Sleeping follows the time of the event loop, which a simulation controls."""

    def time_ns(self) -> int:
        """Wall clock, nanoseconds since 1970."""
        return time.time_ns()

    def monotonic(self) -> float:
        """Seconds that never go back. A thread without an event loop counts them from another start."""
        loop = running_loop()
        if loop is not None:
            return loop.time()
        try:
            return anyio.current_time()
        except RuntimeError:  # no event loop runs here
            return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def within(self, seconds: float, news: ReplyFuture[Any]) -> bool:
        """Wait for `news`, for `seconds` at most (which may be infinite). True if it has come."""
        with anyio.move_on_after(seconds):
            await news
        return news.settled


def monotonic_here(clock: Clock) -> Callable[[], float]:
    """`clock.monotonic` for callers on the present event loop. To look for that loop takes a system call each time."""
    loop = running_loop()
    return loop.time if loop is not None and type(clock) is Clock else clock.monotonic


class Blocking(Protocol):
    """Runs calls that may block."""

    disk: Disk
    """For system calls on files that are made directly: cached metadata and page-cache I/O. A thread for each would
    cost 30 to 100 times as much."""

    def run(self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        """Run a call that will probably block (fsync, a cold scan) on a thread. It runs even if nothing awaits it."""
        ...

    def alone(self, threads: int = ...) -> Blocking:
        """Other threads on the same disk, so that their calls wait for no others. The caller must close them."""
        ...

    def close(self) -> None: ...


@define(eq=False)
class Seams:
    clock: Clock = field(factory=Clock)
    random: random.Random = field(factory=random.SystemRandom)
    blocking: Blocking = field(factory=Pool)
    network: Network = field(factory=Sockets)

    _near: int = field(init=False, default=0)
    _near_left: int = field(init=False, default=0)

    def new_gfid(self) -> Gfid:
        """A new random gfid, in the form of a version 4 UUID.

        `NEAR_MAX` of them in turn have the same first two bytes: a brick keeps the handles of such objects in one
        folder. If each had a folder of its own, most creates on a young brick would have to make folders first. The
        other 106 bits are random.
        """
        number = self.random.getrandbits(128) & ~_CHOSEN | _VERSION_4
        if self._near_left:
            self._near_left -= 1
            number = number & ~_BEGINNING | self._near
        else:
            self._near_left, self._near = NEAR_MAX - 1, number & _BEGINNING
        return Gfid(number.to_bytes(16, "big"))
