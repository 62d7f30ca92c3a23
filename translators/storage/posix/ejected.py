"""Tracking of an ejected disk: the brick has released it, and stays down until the disk is removed.

The disk may remain mounted for a while, so inspecting its directory cannot show whether it was removed in between. An
inotify watch can, because the kernel reports when the directory is unmounted, moved or deleted. The watch does not
prevent unmounting.
"""

from __future__ import annotations

import os
from contextlib import suppress

from volgraph.graph.lazy_attrs import define

from ..name_rules import RESERVED_IN_ROOT
from .owner import FILE_NAME

EJECTED = "it was ejected, and may be unplugged"
"""The down reason of an ejected brick."""

_WRITTEN, _REMOVED, _MOVED = 0x2, 0x400, 0x800
"""Event masks of inotify(7). The unmount event is always delivered."""


@define(eq=False)
class Ejected:
    """The state of one ejection. `watch` becomes readable when the ejection is over, and is -1 if there is no watch."""

    watch: int = -1

    def begin(self, directory: str) -> None:
        """Start watching a directory. If that fails, the brick stays down until the operator takes it back."""
        import ctypes  # imported lazily: rarely needed

        library = ctypes.CDLL(None, use_errno=True)
        with suppress(AttributeError):  # not Linux
            watch = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            if watch >= 0 and library.inotify_add_watch(watch, os.fsencode(directory), _REMOVED | _MOVED) < 0:
                os.close(watch)
                watch = -1
            self.watch = watch

    def watch_owner(self, directory: str) -> None:
        """Also watch the owner file for writes. Call this after the brick has been released.

        If no other disk is left, other processes cannot reach this one and open the brick themselves. This process must
        then resume using the brick, or it would not see their changes.
        """
        import ctypes

        if self.watch >= 0:
            record = os.path.join(os.fsencode(directory), RESERVED_IN_ROOT, FILE_NAME)
            ctypes.CDLL(None).inotify_add_watch(self.watch, record, _WRITTEN)

    @property
    def is_over(self) -> bool:
        """Whether the disk was removed, or used by another process, since the watch began."""
        try:
            return self.watch >= 0 and bool(os.read(self.watch, 4096))
        except BlockingIOError:
            return False

    def end(self) -> None:
        watch, self.watch = self.watch, -1
        if watch >= 0:
            os.close(watch)
