"""Reusable read buffers."""

from __future__ import annotations

from sys import getrefcount

REUSED_MIN, REUSED_MAX = 64 << 10, 4 << 20
"""The range of reused sizes, in bytes. Below it, allocating is as fast as checking the last buffer."""
AHEAD = 48
"""Padding before a buffer, in bytes.

The C library places a large allocation 16 bytes past a page boundary. On some processors the kernel takes 5 to 8 times
as long to copy file data into a buffer that starts 1 to 31 bytes past one.
"""


class Buffers:
    """An allocator that reuses its last buffer once no caller holds a reference to it.

    A new buffer must be zero-filled first. That takes a quarter of the time of reading into it, or more if the memory
    is freshly mapped.
    """

    __slots__ = ("_last", "_unheld")

    def __init__(self) -> None:
        self._last = bytearray()
        self._unheld = getrefcount(self._last)

    def of(self, size: int) -> bytearray:
        """Return a buffer of this size with undefined contents."""
        if len(self._last) == size and getrefcount(self._last) == self._unheld:
            return self._last
        fresh = bytearray(size + AHEAD)
        del fresh[:AHEAD]  # advances the start without copying
        if REUSED_MIN <= size <= REUSED_MAX:
            self._last = fresh
        return fresh
