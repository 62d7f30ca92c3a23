"""Wait for the clock that stamps files. A ctime cannot be set, so a test of a rule about ctimes lets time pass."""

import time

from tests.support.waiting import wait_until

CLOCK_REALTIME_COARSE = 5  # the kernel's clock for files; the `time` module has no name for it
SHORT_QUIESCENT_NS = 300_000_000  # with the fixture `short_quiescence`


def advance_file_clock(by_ns: int = 0) -> None:
    """Return when a new file time would be more than `by_ns` later than all existing ones."""
    target = time.time_ns() + by_ns
    wait_until(lambda: time.clock_gettime_ns(CLOCK_REALTIME_COARSE) > target, "the file clock")
