"""A file's mtime shows a change that `survives` has not followed, even if the bytes are the same again."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any


class Stamps:
    """Remembers the mtime of each file after the last change that was followed."""

    def __init__(self, utime: Callable[..., None]) -> None:
        self._utime = utime
        self._times: dict[int, int] = {}

    def stamp(self, path: Any, dir_fd: int | None = None, as_it_is: bool = False) -> None:
        """The time is set back by a nanosecond: the clock of a file system may stand still for milliseconds, and
        would give the next change the same time. `as_it_is` keeps a time that the program has set."""
        st = os.stat(path, dir_fd=dir_fd)
        if not as_it_is:
            self._utime(path, ns=(st.st_atime_ns, st.st_mtime_ns - 1), dir_fd=dir_fd)
            st = os.stat(path, dir_fd=dir_fd)
        self._times[st.st_ino] = st.st_mtime_ns

    def has(self, st: os.stat_result) -> bool:
        """True if the file still has the mtime that is remembered."""
        return self._times.get(st.st_ino) == st.st_mtime_ns
