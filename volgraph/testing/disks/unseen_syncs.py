"""Detect when a program uses a mechanism that could sync a file without being observed."""

from __future__ import annotations

import mmap
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .stand_ins import Function


class UnseenSyncs:
    """Records the use of `mmap.flush()` and of child processes.

    The failure report mentions them, so that the author of a correct program does not search for a missing fsync.
    """

    def __init__(self) -> None:
        self._means: set[str] = set()

    def stand_ins(self) -> dict[Function, Function]:
        syncs = self

        class Map(mmap.mmap):
            def flush(self, *args: Any, **kwargs: Any) -> None:
                syncs._means.add("mmap.flush()")
                super().flush(*args, **kwargs)

        return {mmap.mmap: Map}

    @contextmanager
    def noted_in(self, means: set[str]) -> Iterator[None]:
        self._means = means
        before = resource.getrusage(resource.RUSAGE_CHILDREN)  # grows whenever a child process has exited
        try:
            yield
        finally:
            self._means = set()
        if resource.getrusage(resource.RUSAGE_CHILDREN) != before:
            means.add("a child process")
