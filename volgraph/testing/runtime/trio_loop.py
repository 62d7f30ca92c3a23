"""Deterministic simulation on trio.

The clock jumps to the next timer when no task is ready, and trio's own shuffling of ready tasks is seeded.

This uses three private names of trio (`_core._run._r`, `._ALLOW_DETERMINISTIC_SCHEDULING`, and the runner's
`waiting_for_idle`). A test fails if a trio release lacks one of them.
"""

import math
import random
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import trio
from trio._core import _run as trio_run

from .transcript import SimDeadlock, SimLivelock, Transcript, where


def run_on_trio[R](main: Callable[[], Coroutine[Any, Any, R]], seed: int, transcript: Transcript) -> R:
    with seeded(seed):
        simulation = _Simulation(transcript)
        return trio.run(simulation.run, main, clock=simulation, instruments=[simulation])


@contextmanager
def suspended() -> Iterator[None]:
    """Hide the current run of trio, which refuses to start inside another one."""
    context = vars(trio_run.GLOBAL_RUN_CONTEXT)
    outer = dict(context)
    context.clear()
    wakeup_fd = signal.set_wakeup_fd(-1) if threading.current_thread() is threading.main_thread() else None
    try:
        yield
    finally:
        context.update(outer)
        if wakeup_fd is not None:
            signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)


def call_later(seconds: float, callback: Callable[[], None]) -> None:
    """Call `callback` after `seconds` on the running trio loop, whether or not it is simulated."""
    clock = trio.lowlevel.current_clock()
    if isinstance(clock, _Simulation):
        clock.call_later(seconds, callback)
        return

    async def timer() -> None:
        await trio.sleep(seconds)
        callback()

    trio.lowlevel.spawn_system_task(timer)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the generator with which trio shuffles each batch of ready tasks.

    The generator's state and the deterministic scheduling flag are restored on exit.
    """
    module: Any = trio_run
    shuffler: random.Random = module._r
    state, was_allowed = shuffler.getstate(), module._ALLOW_DETERMINISTIC_SCHEDULING
    shuffler.seed(seed)
    module._ALLOW_DETERMINISTIC_SCHEDULING = True
    try:
        yield
    finally:
        shuffler.setstate(state)
        module._ALLOW_DETERMINISTIC_SCHEDULING = was_allowed


class _Simulation(trio.abc.Clock, trio.abc.Instrument):
    """A trio clock and instrument that records the transcript, advances time and aborts a stuck run."""

    def __init__(self, transcript: Transcript) -> None:
        self._now = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timers_set = count()
        self._transcript = transcript
        self._numbers: WeakKeyDictionary[trio.lowlevel.Task, int] = WeakKeyDictionary()
        self._numbers_given = 0
        self._verdict: Exception | None = None
        self._ending = False
        self._scope = trio.CancelScope()

    async def run[R](self, main: Callable[[], Coroutine[Any, Any, R]]) -> R:
        answers: list[R] = []
        with self._scope:
            try:
                answers.append(await main())
            except Exception:
                if self._verdict is None:
                    raise
            finally:
                self._ending = True
                self._timers.clear()
        if self._verdict is not None:
            raise self._verdict
        return answers[0]

    # --- the clock ---------------------------------------------------------------------------------------------------

    def start_clock(self) -> None:
        """Time begins at 0."""

    def current_time(self) -> float:
        return self._now

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        heappush(self._timers, (self._now + seconds, next(self._timers_set), callback))

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Jump to the next timer so that trio need not sleep. Trio calls this when no task is ready."""
        runner: Any = trio_run.GLOBAL_RUN_CONTEXT.runner
        if runner.waiting_for_idle:  # a task is waiting for the loop to go idle, and must run before time advances
            return math.inf
        moment = min(deadline, self._timers[0][0]) if self._timers else deadline
        if moment == math.inf:
            if self._ending:  # trio wakes its own remaining tasks with real I/O
                return math.inf
            self._end(SimDeadlock(self._describe_waiters()))
            return 0.0
        self._now = max(self._now, moment)
        while self._timers and self._timers[0][0] <= self._now:
            self._call(heappop(self._timers)[2])
        return 0.0

    def _call(self, callback: Callable[[], None]) -> None:
        try:
            self._transcript.step(self._now, 0, "timer")
            callback()
        except Exception as error:  # trio would report it as an internal error
            self._end(error)

    # --- the transcript ----------------------------------------------------------------------------------------------

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        self._numbers_given += 1
        self._numbers[task] = self._numbers_given

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        try:
            self._transcript.step(self._now, self._numbers.get(task, 0), task.name)
        except SimLivelock as stuck:  # trio only logs exceptions from instruments
            self._end(stuck)

    def _end(self, verdict: Exception) -> None:
        self._verdict = self._verdict or verdict
        self._ending = True
        self._scope.cancel()

    def _describe_waiters(self) -> str:
        waiting = sorted((number, where(task.coro)) for task, number in self._numbers.items())
        lines = "".join(f"\n  task {number} in {place}" for number, place in waiting if "_core" not in place)
        return f"no timer is set, and all tasks wait at virtual time {self._now:.6f}:{lines}"
