"""Who has begun a transaction: a thread, or a task in it."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from inspect import CO_COROUTINE
from types import FrameType

from volgraph.graph.futures import running_loop


def stack_of(frame: FrameType | None) -> list[FrameType]:
    """A function that runs, and all that have called it, the innermost first.

    No generator: Ctrl-C is lost if it comes while Python closes one that was not read to its end."""
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack


class Owner:
    """The thread or task that makes this object.

    A task is known by its outermost coroutine: that holds for asyncio and trio, and other threads can see it."""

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
        """Is it this owner who runs a function of a thread?"""
        is_its_thread = self.is_in_this_process and thread == self._thread
        return is_its_thread and (self._coroutine is None or self._coroutine in stack_of(frame))

    def runs_here(self) -> bool:
        return self.runs_in(threading.get_ident(), sys._getframe(1))
