"""Virtual time in the module `time`, for the application code that asks for it. All other code keeps the real one."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import Any

import attrs

from ..runtime.network import START_NS

SLEEP_MIN_SECONDS = 1e-6
"""`time.time` cannot show a shorter sleep, so a loop that sleeps until a deadline would never reach it."""


@attrs.frozen
class _Clock:
    """The functions of `time` that are simulated. The wall clock agrees with the times of the simulated files."""

    thread: int
    monotonic: Callable[[], float]
    wait: Callable[[float], object]

    def monotonic_ns(self) -> int:
        return int(self.monotonic() * 1e9)

    def perf_counter(self) -> float:
        return self.monotonic()

    perf_counter_ns = monotonic_ns

    def time_ns(self) -> int:
        return START_NS + self.monotonic_ns()

    def time(self) -> float:
        return self.time_ns() / 1e9

    def sleep(self, seconds: float) -> None:
        if not seconds >= 0:
            raise ValueError("sleep length must be non-negative")
        self.wait(max(seconds, SLEEP_MIN_SECONDS) if seconds else 0)


NAMES = ("sleep", "time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")
WAIT_IN_REAL_TIME = (
    "asyncio",
    "concurrent",
    "imaplib",
    "multiprocessing",
    "queue",
    "socketserver",
    "subprocess",
    "threading",
)
"""The standard modules that time their waits for the kernel or for other threads. They keep the real time."""

_clock: ContextVar[_Clock | None] = ContextVar("volgraph.testing.clock", default=None)


def use_virtual_time(monotonic: Callable[[], float], sleep: Callable[[float], object] = time.sleep) -> None:
    """Simulate `time` in this context, but not in other threads that inherit it. This needs `patched_time`."""
    _clock.set(_Clock(get_ident(), monotonic, sleep))


@attrs.frozen
class _Replacement:
    """Replaces a function of `time`. It stays correct in a module that imports it by name, and so keeps it for ever.

    It is an object because a Python function, unlike a builtin, would become a method when stored in a class.
    """

    name: str
    real: Callable[..., Any]

    def __call__(self, *args: Any) -> Any:
        clock = _clock.get()
        if clock is None or clock.thread != get_ident():
            return self.real(*args)
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        if caller.partition(".")[0] in WAIT_IN_REAL_TIME:
            return self.real(*args)
        return getattr(clock, self.name)(*args)


@contextmanager
def patched_time() -> Iterator[None]:
    replacements = [_Replacement(name, getattr(time, name)) for name in NAMES]
    for each in replacements:
        setattr(time, each.name, each)
    try:
        yield
    finally:
        for each in replacements:
            if getattr(time, each.name) is each:  # a check in another thread may have replaced it since
                setattr(time, each.name, each.real)
