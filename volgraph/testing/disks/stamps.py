"""Use mtimes to detect changes that `survives` did not observe, even if the contents end up the same."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any


class Stamps:
    """Remembers each file's mtime after its last observed change."""

    def __init__(self, utime: Callable[..., None]) -> None:
        self._utime = utime
        self._times: dict[int, int] = {}

    def stamp(self, path: Any, dir_fd: int | None = None, as_it_is: bool = False) -> None:
        """Set the file's mtime back by one nanosecond, and remember it.

        A file system's clock may not advance for milliseconds, so the next change could otherwise get the same mtime.
        `as_it_is` leaves the mtime alone, for one that the program set itself.
        """
        st = os.stat(path, dir_fd=dir_fd)
        if not as_it_is:
            self._utime(path, ns=(st.st_atime_ns, st.st_mtime_ns - 1), dir_fd=dir_fd)
            st = os.stat(path, dir_fd=dir_fd)
        self._times[st.st_ino] = st.st_mtime_ns

    def has(self, st: os.stat_result) -> bool:
        """Return whether the file still has the remembered mtime."""
        return self._times.get(st.st_ino) == st.st_mtime_ns
