"""A program that has got its answer mostly asks again within microseconds. So the mount stays awake for that long.

A processor that goes to sleep between two requests wakes up slowly, and with cold caches: that takes longer than most
answers. The mount lingers only while it pays, so a program that asks now and then costs no processor time.
"""

from __future__ import annotations

import os
import select
import time

SECONDS = 100e-6
"""How long the next request is waited for."""
MISSES_MAX = 3
"""After so many waits in vain the mount lingers only once in `TRY_AGAIN` times."""
TRY_AGAIN = 16


class Lingering:
    """`file` is the open `/dev/fuse`."""

    def __init__(self, file: int) -> None:
        self._poll = select.poll()
        self._poll.register(file, select.POLLIN)
        self._has_processors = len(os.sched_getaffinity(0)) > 1  # with one, the program could not run meanwhile
        self._misses = 0

    def until_request(self) -> bool:
        """True: a request has come. The event loop stands still meanwhile."""
        if self._has_processors and (self._misses < MISSES_MAX or not self._misses % TRY_AGAIN):
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                if self._poll.poll(0):
                    self._misses = 0
                    return True
                os.sched_yield()  # the program may be waiting for this very processor
        self._misses += 1
        return False
