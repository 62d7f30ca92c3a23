"""Wait for a condition in real time."""

import time

import anyio

HANG_SECONDS = 60.0
"""A limit that only guards against a hang. No test may depend on being faster than a bound."""

POLL_SECONDS = 0.01


def wait_until(condition, what="the condition", seconds=HANG_SECONDS):
    """Call `condition` until it returns a true value, and return that value."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {seconds:g} s waiting for {what}"
        time.sleep(POLL_SECONDS)
    return result


async def until(condition, what="the condition", seconds=HANG_SECONDS):
    """Like `wait_until`, but other tasks run meanwhile. It follows the event loop's clock, which may be virtual."""
    deadline = anyio.current_time() + seconds
    while not (result := condition()):
        assert anyio.current_time() < deadline, f"timed out after {seconds:g} s waiting for {what}"
        await anyio.sleep(POLL_SECONDS)
    return result
