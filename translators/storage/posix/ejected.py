"""A disk that a person takes out: the brick has let go of it, and stays down until the disk is gone.

The disk may stay mounted for a while, so a look at its directory cannot tell whether it was out. The kernel can: it
reports when the directory is unmounted, moved or removed. Such a watch does not keep a disk from being unmounted.
"""

from __future__ import annotations

import os
from contextlib import suppress

from volgraph.graph.lazy_attrs import define

from ..name_rules import RESERVED_IN_ROOT
from .owner import FILE_NAME

EJECTED = "it was ejected, and may be unplugged"
"""Why such a brick is down."""

_WRITTEN, _REMOVED, _MOVED = 0x2, 0x400, 0x800
"""Events of inotify(7). That of an unmounted file system always comes."""


@define(eq=False)
class Ejected:
    """`watch`: the descriptor that has something to read once that is over; -1: nothing tells that."""

    watch: int = -1

    def begin(self, directory: str) -> None:
        """Watch a directory. Without a watch, the brick stays down until a person takes it back."""
        import ctypes  # here: few programs need it

        library = ctypes.CDLL(None, use_errno=True)
        with suppress(AttributeError):  # no Linux
            watch = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            if watch >= 0 and library.inotify_add_watch(watch, os.fsencode(directory), _REMOVED | _MOVED) < 0:
                os.close(watch)
                watch = -1
            self.watch = watch

    def watch_owner(self, directory: str) -> None:
        """Once the brick is given back. If no other disk is left, programs cannot reach this one, and open the brick
        themselves. Then it has to be used here again, or their changes would not be seen."""
        import ctypes

        if self.watch >= 0:
            record = os.path.join(os.fsencode(directory), RESERVED_IN_ROOT, FILE_NAME)
            ctypes.CDLL(None).inotify_add_watch(self.watch, record, _WRITTEN)

    @property
    def is_over(self) -> bool:
        """Was the disk taken out since, or used by another program?"""
        try:
            return self.watch >= 0 and bool(os.read(self.watch, 4096))
        except BlockingIOError:
            return False

    def end(self) -> None:
        watch, self.watch = self.watch, -1
        if watch >= 0:
            os.close(watch)
