"""Interrupt a program that hangs."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType

from ..blamed import innermost, line_of

AGAIN_SECONDS = 1.0
"""The interval between repeated interrupts. A program may block again, as in a `finally` that joins a thread."""
DEBUGGERS = {"bdb", "pydevd"}


class Overdue(Exception):
    """The deadline passed. The message says where the program was."""


class _Interrupt(BaseException):
    """A `BaseException`, so that the program's `except Exception` does not catch it."""


@contextmanager
def deadline(seconds: float) -> Iterator[None]:
    """Raise `Overdue` if the block takes longer than `seconds`.

    Only a signal can interrupt a wait for a lock, and only in the main thread, so other threads have no deadline. An
    alarm that was already set, for example by pytest-timeout, is restored afterwards.
    """
    __tracebackhide__ = True
    before = signal.getsignal(signal.SIGALRM)
    if seconds == math.inf or before is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    places: list[str] = []
    running = True

    def ring(_: int, frame: FrameType | None) -> None:
        frames = [each for each, _ in walk_stack(frame)]
        if running and not any(each.f_globals.get("__name__") in DEBUGGERS for each in frames):
            places.append(line_of(innermost(frames) or frames[0]))
            raise _Interrupt

    began = time.monotonic()
    signal.signal(signal.SIGALRM, ring)
    left, interval = signal.setitimer(signal.ITIMER_REAL, seconds, min(seconds, AGAIN_SECONDS))
    try:
        yield
    except BaseException:
        if not places:
            raise
    finally:
        running = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        if left:
            signal.setitimer(signal.ITIMER_REAL, max(left - (time.monotonic() - began), 1e-6), interval)
    if places:
        raise Overdue(f"does not end: after {seconds:.1f} s it is still at {places[0]}")
