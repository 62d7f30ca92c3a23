"""Ctrl-C at the end of a transaction."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from .fsspec_owners import stack_of


@contextmanager
def ctrl_c_put_off(within: FrameType) -> Iterator[None]:
    """The first Ctrl-C waits for the end of the block: else half a data set would be old. A second one does not.

    That one may keep the handler from being put back. So it puts off nothing once the function `within` has ended.
    """
    usual = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(usual):
        yield
        return
    pressed: list[FrameType | None] = []

    def later(number: int, frame: FrameType | None) -> None:
        if pressed or within not in stack_of(frame):
            pressed.clear()
            usual(number, frame)
        else:
            pressed.append(frame)

    try:
        signal.signal(signal.SIGINT, later)
        yield
    finally:
        signal.signal(signal.SIGINT, usual)
        if pressed:
            usual(signal.SIGINT, pressed[0])
