"""A clock that counts only the time in a brick's system calls."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from volgraph.graph.runtime.syscalls import Disk


class TimedDisk(Disk):
    """A disk that accumulates the duration of its calls."""

    def __init__(self) -> None:
        self.seconds = 0.0
        for name, call in vars(Disk).items():
            if isinstance(call, staticmethod):
                setattr(self, name, self._timed(call.__func__))

    def _timed(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any, **kwargs: Any) -> Any:
            began = time.perf_counter()
            try:
                return call(*args, **kwargs)
            finally:
                self.seconds += time.perf_counter() - began

        return timed

    def clock(self) -> float:
        """Return the total seconds spent in system calls."""
        return self.seconds
