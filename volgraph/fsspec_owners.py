"""The owner of a transaction: the thread or task that began it."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from inspect import CO_COROUTINE
from types import FrameType

from volgraph.graph.futures import running_loop


def stack_of(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and all its callers, innermost first.

    This is not a generator, because Ctrl-C is lost if it arrives while Python closes an unfinished one.
    """
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack


class Owner:
    """The thread or task that created this object.

    A task is identified by its outermost coroutine, which works for asyncio and trio and is visible to other threads.
    """

    def __init__(self) -> None:
        self._process, self._thread = os.getpid(), threading.get_ident()
        coroutines = [frame for frame in stack_of(sys._getframe(1)) if frame.f_code.co_flags & CO_COROUTINE]
        self._coroutine = coroutines[-1] if coroutines else None
        self._task = None if running_loop() is None else asyncio.current_task()

    @property
    def is_in_this_process(self) -> bool:
        return self._process == os.getpid()

    @property
    def has_ended(self) -> bool:
        return self._task is not None and self._task.done()

    def runs_in(self, thread: int, frame: FrameType) -> bool:
        """Return whether a frame of the given thread belongs to this owner."""
        is_its_thread = self.is_in_this_process and thread == self._thread
        return is_its_thread and (self._coroutine is None or self._coroutine in stack_of(frame))

    def runs_here(self) -> bool:
        return self.runs_in(threading.get_ident(), sys._getframe(1))
