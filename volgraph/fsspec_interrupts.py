"""Ctrl-C, and other signals that ask a program to end, at the end of a transaction."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from .fsspec_owners import stack_of

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def ctrl_c_put_off(within: FrameType) -> Iterator[None]:
    """The first Ctrl-C waits for the end of the block: else half a data set would be old. A second one does not. The
    same holds for SIGTERM and SIGHUP, if the program has a handler for them.

    A second signal may keep the handlers from being put back. So they put off nothing once the function `within` has
    ended.
    """
    usual = {int(number): handler for number in ENDING if callable(handler := signal.getsignal(number))}
    if threading.current_thread() is not threading.main_thread() or not usual:
        yield
        return
    pressed: list[tuple[int, FrameType | None]] = []

    def later(number: int, frame: FrameType | None) -> None:
        if pressed or within not in stack_of(frame):
            pressed[:] = [each for each in pressed if each[0] != number]
            usual[number](number, frame)
        else:
            pressed.append((number, frame))

    try:
        for number in usual:
            signal.signal(number, later)
        yield
    finally:
        for number, handler in usual.items():
            signal.signal(number, handler)
        for number, frame in pressed:
            usual[number](number, frame)
