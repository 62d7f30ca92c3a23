"""Surviving a fork: values that each process creates for itself, and the wait for other threads' imports."""

import sys
import time
from collections.abc import Callable
from threading import get_ident
from types import FrameType

lazy from volgraph.graph.host import process_key

SECONDS_MAX = 60.0
"""The limit on the wait. An import that takes longer is itself blocked, perhaps on this fork."""
LOOK_SECONDS = 0.0005


class PerProcess[T]:
    """A value that each process creates on first use.

    A child keeps its parent's value, since collecting that would run its cleanup. `create` must have no side effect:
    concurrent threads may all call it.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create, self._process_key = create, process_key
        self._values: dict[object, T] = {}

    def get(self) -> T:
        key = self._process_key()
        return self._values[key] if key in self._values else self._values.setdefault(key, self._create())


def finish_imports() -> None:
    """Wait until no other thread is importing a module for volgraph, for at most `SECONDS_MAX`.

    volgraph imports many modules lazily, in whichever thread needs them. A forked child lacks those threads but
    inherits their half-initialised modules and import locks, so it would deadlock or hit a missing name.
    """
    until = time.monotonic() + SECONDS_MAX
    while _others_import() and time.monotonic() < until:
        time.sleep(LOOK_SECONDS)


def _others_import() -> bool:
    return any(_imports(frame) for thread, frame in sys._current_frames().items() if thread != get_ident())


def _imports(frame: FrameType | None) -> bool:
    """Return whether a stack is importing volgraph, or importing something on its behalf."""
    importing = False
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "importlib":
            importing = True
            if str(frame.f_locals.get("name")).partition(".")[0] == "volgraph":  # its module code has not started yet
                return True
        if package == "volgraph" and (importing or frame.f_code.co_name == "<module>"):
            return True
        frame = frame.f_back
    return False
