"""Busy polling for the next request, which usually arrives within microseconds of a reply.

A CPU that sleeps between two requests wakes up slowly and with cold caches, which takes longer than most replies. The
mount polls only while polling succeeds, so an application that sends occasional requests costs almost no CPU time.
"""

from __future__ import annotations

import os
import select
import time

SECONDS = 100e-6
"""How long to poll for the next request."""
MISSES_MAX = 3
"""After this many consecutive misses, the mount polls only once in `TRY_AGAIN` times."""
TRY_AGAIN = 16


class Lingering:
    """Polls `file`, the open `/dev/fuse`."""

    def __init__(self, file: int) -> None:
        self._poll = select.poll()
        self._poll.register(file, select.POLLIN)
        self._has_processors = len(os.sched_getaffinity(0)) > 1  # on one CPU, polling would starve the application
        self._misses = 0

    def until_request(self) -> bool:
        """Poll briefly, blocking the event loop. Return True if a request has arrived."""
        if self._has_processors and (self._misses < MISSES_MAX or not self._misses % TRY_AGAIN):
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                if self._poll.poll(0):
                    self._misses = 0
                    return True
                os.sched_yield()  # the application may be waiting for this CPU
        self._misses += 1
        return False
