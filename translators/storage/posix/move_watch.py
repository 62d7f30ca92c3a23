"""The kernel's word that no directory on a way has been moved, and that nothing was mounted or unmounted.

inotify(7) has its event ready before the rename returns, and so has the mount table. So a caller that finds no news
knows that of this very moment: no task has to run, and no time has to pass.
"""

from __future__ import annotations

import os
import select
from contextlib import ExitStack, suppress

from volgraph.graph import c_library

IN_MOVE_SELF = 0x800


class MoveWatch:
    """EMFILE: this user has too many of them."""

    def __init__(self) -> None:
        with ExitStack() as opened:
            self._events = c_library.inotify_init()
            opened.callback(os.close, self._events)
            mounts = os.open("/proc/self/mountinfo", os.O_RDONLY)
            opened.callback(os.close, mounts)
            both = opened.enter_context(select.epoll())  # unlike poll(2), it asks no file while there are no news
            both.register(self._events, select.EPOLLIN)
            both.register(mounts, select.EPOLLPRI)
            self.close = opened.pop_all().close
        self.news = both.poll
        """`news(0, 2)` is empty if nothing has happened. After any other answer, `clear` the watch."""
        self.watched: set[int] = set()

    def add(self, fd: int, levels: int) -> None:
        """Watch an open directory and those above it, so many in all. EACCES; ENOSPC: this user watches too many.

        The lowest comes first: once a directory is watched, it cannot get another parent unnoticed.
        """
        for level in range(levels):
            path = b"/proc/self/fd/%d" % fd + b"/.." * level
            self.watched.add(c_library.inotify_add_watch(self._events, path, IN_MOVE_SELF))

    def clear(self) -> None:
        """Watch no directory, and drop the news."""
        while self.watched:
            c_library.inotify_rm_watch(self._events, self.watched.pop())
        with suppress(BlockingIOError):
            while os.read(self._events, 1 << 16):
                pass
