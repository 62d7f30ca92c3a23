"""Kernel notification of directory renames and of changes to the mount table.

An inotify(7) event is queued before the rename returns, and the same holds for the mount table. A caller that polls and
finds no event therefore knows that nothing has moved up to this moment, without a background task or a delay.
"""

from __future__ import annotations

import os
import select
from contextlib import ExitStack, suppress

from volgraph.graph import c_library

IN_MOVE_SELF = 0x800


class MoveWatch:
    """A watch on directory renames and mounts. Creating one raises EMFILE if this user has too many."""

    def __init__(self) -> None:
        with ExitStack() as opened:
            self._events = c_library.inotify_init()
            opened.callback(os.close, self._events)
            mounts = os.open("/proc/self/mountinfo", os.O_RDONLY)
            opened.callback(os.close, mounts)
            # Unlike poll(2), epoll queries no file while nothing is pending.
            both = opened.enter_context(select.epoll())
            both.register(self._events, select.EPOLLIN)
            both.register(mounts, select.EPOLLPRI)
            self.close = opened.pop_all().close
        self.news = both.poll
        """`news(0, 2)` is empty if nothing has happened. After any other result, call `clear`."""
        self.watched: set[int] = set()

    def add(self, fd: int, levels: int) -> None:
        """Watch an open directory and its ancestors, `levels` directories in total.

        The deepest is watched first, because a watched directory cannot change its parent unnoticed. Raises EACCES, or
        ENOSPC if this user has too many watches.
        """
        for level in range(levels):
            path = b"/proc/self/fd/%d" % fd + b"/.." * level
            self.watched.add(c_library.inotify_add_watch(self._events, path, IN_MOVE_SELF))

    def clear(self) -> None:
        """Remove all watches and discard pending events."""
        while self.watched:
            c_library.inotify_rm_watch(self._events, self.watched.pop())
        with suppress(BlockingIOError):
            while os.read(self._events, 1 << 16):
                pass
