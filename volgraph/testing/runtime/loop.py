"""Deterministic simulation: virtual time, a seeded scheduler, one thread and no sockets.

    finished = run(main, seed=7)                     # on asyncio; backend="trio" for the other one
    finished.trace                                   # equal for equal seeds, on every machine

`SimLoop` uses private names of asyncio (`_run_once`, `_ready`, `_stopping` and a handle's `_callback`). So does
`outside_loop`. A test fails if a Python release lacks one of them.
"""

import asyncio
import math
import random
import sys
from bisect import insort
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import attrs
lazy import trio

from .transcript import NO_THREADS, STEPS_MAX, SimDeadlock, SimLivelock, Transcript, no_threads, recording, where
lazy from . import trio_loop
lazy from .trio_loop import run_on_trio, suspended

type QueuedHandle = tuple[int, int, asyncio.Handle]

BACKENDS = ("asyncio", "trio")
TURNS_MAX = 100_000


@attrs.define
class Finished[R]:
    """The result of a simulated run. `seconds` is the elapsed virtual time."""

    value: R
    trace: str
    steps: int
    seconds: float


def run[R](
    main: Callable[[], Coroutine[Any, Any, R]],
    seed: int,
    backend: str = "asyncio",
    steps_max: int = STEPS_MAX,
    steps_in_all_max: float = math.inf,
) -> Finished[R]:
    """Run `main()` under virtual time. The seed determines the order in which ready tasks run.

    Raise `SimDeadlock` if all tasks are blocked and no timer is set. Raise `SimLivelock` after `steps_max` task steps
    without time advancing, or after `steps_in_all_max` steps in total. An exception that propagates carries a note with
    the seed and the trace.
    """
    if backend not in BACKENDS:
        raise ValueError(f"backend {backend!r} is not one of {', '.join(BACKENDS)}")
    transcript = Transcript(steps_max, steps_in_all_max)
    with outside_loop(), recording(transcript), no_threads(backend):
        try:
            if backend == "trio":
                value = run_on_trio(main, seed, transcript)
                return Finished(value, transcript.digest, transcript.steps, transcript.now)
            with asyncio.Runner(loop_factory=lambda: SimLoop(random.Random(seed), transcript)) as runner:
                value = runner.run(main())
                # Take the trace before the runner exits: it then closes the generators that have not been garbage
                # collected, and their number varies.
                return Finished(value, transcript.digest, transcript.steps, transcript.now)
        except Exception as error:
            error.add_note(
                f"simulated on {backend} with seed {seed}: trace {transcript.digest} after {transcript.steps} steps, "
                f"{transcript.now:.6f} virtual seconds; the last ones:\n  " + "\n  ".join(transcript.recent[-12:])
            )
            raise


@contextmanager
def outside_loop() -> Iterator[None]:
    """Suspend the event loop that is running in this thread, as in a notebook, so that the block can run its own.

    A worker thread would not get the user's interrupt, nor the thread-local state of Hypothesis.
    """
    with ExitStack() as restore:
        if (loop := asyncio._get_running_loop()) is not None:
            if (task := asyncio.current_task()) is not None:
                asyncio._leave_task(loop, task)
                restore.callback(asyncio._enter_task, loop, task)
            asyncio._set_running_loop(None)
            restore.callback(asyncio._set_running_loop, loop)
            restore.callback(asyncio.set_event_loop, loop)  # `asyncio.run` clears it
        if (sniffio := sys.modules.get("sniffio")) is not None:
            if sniffio.thread_local.name == "trio":
                restore.enter_context(suspended())
            restore.callback(setattr, sniffio.thread_local, "name", sniffio.thread_local.name)
            sniffio.thread_local.name = None
            restore.callback(sniffio.current_async_library_cvar.reset, sniffio.current_async_library_cvar.set(None))
        yield


def now() -> float:
    """Return the virtual time, on asyncio or trio. Unlike `anyio.current_time`, this also works in a callback."""
    loop = asyncio._get_running_loop()
    if loop is not None:
        return loop.time()
    return trio.current_time()


def call_later(seconds: float, callback: Callable[[], None]) -> None:
    """Call `callback` after some virtual time, on asyncio or trio. An error that it raises ends the run."""
    loop = asyncio._get_running_loop()
    if loop is not None:
        loop.call_later(seconds, callback)
        return
    trio_loop.call_later(seconds, callback)


class SocketlessLoop(asyncio.SelectorEventLoop):
    """An event loop that no thread or signal can wake."""

    def _make_self_pipe(self) -> None:
        """Skip the self-pipe, a pair of sockets. That also halves the time to create the loop."""
        self._ssock = self._csock = None

    def _close_self_pipe(self) -> None: ...


class SimLoop(SocketlessLoop):
    """An event loop that runs one task step at a time, chosen by `rng` from the ready tasks.

    When nothing is ready, time jumps to the next timer. Only task steps are reordered. All other callbacks keep their
    order, because asyncio itself relies on it.
    """

    _ready: deque[asyncio.Handle]
    _stopping: bool

    def __init__(self, rng: random.Random, transcript: Transcript | None = None) -> None:
        super().__init__()
        self._now = 0.0
        self._rng = rng
        self._transcript = transcript or Transcript()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timers_set = count()
        self._steps: list[QueuedHandle] = []
        self._steps_seen = 0
        self._numbers: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()
        self._numbers_given = 0
        self._turns_without_steps = 0
        self._broken: BaseException | None = None

    def run_until_complete(self, future: Any) -> Any:
        with outside_loop():
            return super().run_until_complete(future)

    def time(self) -> float:
        return self._now

    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Like asyncio's `call_at`, but the heap compares numbers, which is much faster than comparing handles."""
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heappush(self._timers, (when, next(self._timers_set), timer))
        return timer

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = super().create_task(coro, **options)
        self._number(task)
        return task

    def run_in_executor(self, *_: Any) -> NoReturn:  # type: ignore[override]
        raise RuntimeError(NO_THREADS)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Abort the run on errors that asyncio would only log: callback errors and unretrieved future exceptions.

        An unretrieved `OSError` is ignored.
        """
        error = context.get("exception") or RuntimeError(context["message"])
        if "future" not in context or not isinstance(error, OSError):
            self._broken = self._broken or error

    def _run_once(self) -> None:
        timers = self._timers
        while timers and timers[0][2].cancelled():
            heappop(timers)
        if not self._ready and not self._steps and not self._stopping:
            if not timers:
                raise SimDeadlock("no timer is set, and " + self._describe_waiters())
            self._now = max(self._now, timers[0][0])
        while timers and timers[0][0] <= self._now:
            self._ready.append(heappop(timers)[2])
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if handle.cancelled():
                continue
            task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
            if isinstance(task, asyncio.Task):
                self._steps_seen += 1
                insort(self._steps, (self._number(task), self._steps_seen, handle))
            else:
                handle._run()
        if self._steps:
            self._turns_without_steps = 0
            self._run_step(*self._steps.pop(int(self._rng.random() * len(self._steps))))
        else:
            self._count_turn()
        if self._broken is not None:
            broken, self._broken = self._broken, None
            raise broken

    def _count_turn(self) -> None:
        """Detect a livelock of callbacks that only schedule each other, as when a task refuses to terminate."""
        self._turns_without_steps += 1
        if self._turns_without_steps > TURNS_MAX:
            self._turns_without_steps = 0
            raise SimLivelock(f"{TURNS_MAX} turns in which no task ran; {self._describe_waiters()}")

    def _run_step(self, number: int, _: int, handle: asyncio.Handle) -> None:
        if handle.cancelled():
            return
        task = handle._callback.__self__  # type: ignore[attr-defined]
        try:
            self._transcript.step(self._now, number, getattr(task.get_coro(), "__qualname__", "?"))
        except SimLivelock as stuck:  # deferred until this step has run, or the task would block forever
            self._broken = self._broken or stuck
        handle._run()

    def _number(self, task: asyncio.Task[Any]) -> int:
        """Return the task's creation number, which orders tasks that come from a set, as in cancellation."""
        number = self._numbers.get(task)
        if number is None:
            self._numbers_given += 1
            number = self._numbers[task] = self._numbers_given
        return number

    def _describe_waiters(self) -> str:
        waiting = sorted((self._number(task), where(task.get_coro())) for task in asyncio.all_tasks(self))
        lines = "".join(f"\n  task {number} in {place}" for number, place in waiting)
        return f"all tasks wait at virtual time {self._now:.6f}:{lines}"
