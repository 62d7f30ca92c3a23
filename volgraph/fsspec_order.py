"""Ordering of copies that share a path.

fsspec runs the copies of a list concurrently. Without ordering, `cp(["1", "0"], ["2", "1"])` would truncate `1` while
it is being read, and two sources for one target would be interleaved.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager


class CopiesInOrder:
    """A FIFO queue of copies per path. Use it only on the volume's event loop."""

    def __init__(self) -> None:
        self._under_way: dict[Hashable, dict[asyncio.Event, None]] = {}
        """By path, the copies that use it, oldest first. Each event is set when its copy ends."""

    @asynccontextmanager
    async def turn(self, *paths: Hashable) -> AsyncIterator[None]:
        """Wait for all earlier copies that use any of these paths."""
        own, earlier = asyncio.Event(), list[asyncio.Event]()
        for path in set(paths):
            copies = self._under_way.setdefault(path, {})
            earlier += copies
            copies[own] = None
        try:
            for each in reversed(earlier):
                await each.wait()
            yield
        finally:
            own.set()
            for path in set(paths):
                del self._under_way[path][own]
                if not self._under_way[path]:
                    del self._under_way[path]
