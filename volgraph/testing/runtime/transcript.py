"""Determinism checks for a simulated run: its event log, and a guard against worker threads.

The log is a hash that identical runs share, plus the most recent events as text.
"""

import math
import os
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from hashlib import blake2b
from pkgutil import resolve_name
from threading import get_ident
from types import FrameType
from typing import Any

LINES_KEPT = 40
STEPS_MAX = 200_000
"""The number of task steps without time advancing after which a run counts as livelocked."""


class SimDeadlock(Exception):
    """Every task is blocked, and no timer will ever wake one."""


class SimLivelock(Exception):
    """Tasks keep running, but virtual time advances little or not at all."""


class Transcript:
    """A running hash of task steps and notes (deliveries, faults, replies), each with its virtual time in seconds."""

    def __init__(self, steps_max: int = STEPS_MAX, steps_in_all_max: float = math.inf) -> None:
        self.steps = 0
        self.now = 0.0
        self._steps_max = steps_max
        self._steps_in_all_max = steps_in_all_max
        self._steps_at_this_time = 0
        self._hash = blake2b(digest_size=16)
        self._recent: deque[tuple[float, str]] = deque(maxlen=LINES_KEPT)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    @property
    def recent(self) -> list[str]:
        return [f"{when:.6f} {text}" for when, text in self._recent]

    def step(self, now: float, task: int, name: str) -> None:
        """Record that a task is about to run. Raise `SimLivelock` if a step limit is exceeded."""
        if now > self.now:
            self.now = now
            self._steps_at_this_time = 0
        self.steps += 1
        self._steps_at_this_time += 1
        self.note(f"task {task} {name}")
        if self._steps_at_this_time > self._steps_max:
            self._steps_at_this_time = 0  # so that tasks can still clean up
            raise SimLivelock(f"{self._steps_max} task steps at virtual time {now:.6f}; the last was in {name}")
        if self.steps > self._steps_in_all_max:
            self._steps_in_all_max = math.inf
            raise SimLivelock(f"{self.steps} task steps until virtual time {now:.6f}; the last was in {name}")

    def note(self, text: str) -> None:
        self._recent.append((self.now, text))
        self._hash.update(f"{self.now!r} {text}\n".encode(errors="surrogateescape"))


_current: ContextVar[Transcript | None] = ContextVar("volgraph_simulation", default=None)


def note(text: str) -> None:
    """Add a line to the transcript of the current simulation. Do nothing outside a simulation."""
    transcript = _current.get()
    if transcript is not None:
        transcript.note(text)


@contextmanager
def recording(transcript: Transcript) -> Iterator[None]:
    """Send the notes of this context, and of the tasks it starts, to `transcript`."""
    token = _current.set(transcript)
    try:
        yield
    finally:
        _current.reset(token)


def awaiting_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None):
        yield frame
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def where(coroutine: Any) -> str:
    """Describe where a coroutine is suspended: the functions in its await chain, and the line of the innermost."""
    frames = [*awaiting_frames(coroutine)]
    line = f"{os.path.basename(frames[-1].f_code.co_filename)}:{frames[-1].f_lineno}" if frames else ""
    return f"{' > '.join(frame.f_code.co_qualname for frame in frames)} {line}"


# --- forbidding worker threads ----------------------------------------------------------------------------------------
# Virtual time does not wait for a thread, so its result would arrive in time only by chance.
#
# This uses one private name of anyio and one of trio (see `_STARTERS`). A test fails if a release lacks either.

NO_THREADS = "a simulation has no threads: call the function directly or through self.seams.blocking"

_STARTERS = {
    "asyncio": ("anyio._backends._asyncio:AsyncIOBackend", "run_sync_in_worker_thread"),
    "trio": ("trio._threads:", "start_thread_soon"),
}
"""For each backend, the function through which `anyio.to_thread` gets a thread. It bypasses the loop's executor."""


@contextmanager
def no_threads(backend: str) -> Iterator[None]:
    """Raise `RuntimeError` whenever this thread offloads a call to a worker. Loops in other threads are unaffected."""
    home, name = _STARTERS[backend]
    owner = resolve_name(home)
    declared, start, simulating = vars(owner)[name], getattr(owner, name), get_ident()

    def refuse(*args: Any, **kwargs: Any) -> Any:
        if get_ident() == simulating:
            raise RuntimeError(NO_THREADS)
        return start(*args, **kwargs)

    setattr(owner, name, refuse)
    try:
        yield
    finally:
        setattr(owner, name, declared)
