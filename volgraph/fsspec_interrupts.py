"""Deferring Ctrl-C and other termination signals while a transaction ends."""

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
    """Defer the first Ctrl-C to the end of the block, so that a data set is not left half updated.

    A second one is delivered immediately. The same applies to SIGTERM and SIGHUP if the application handles them.

    A second signal may prevent the handlers from being restored, so they defer nothing once the frame `within` has
    returned.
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
