"""fsspec starts the copies of a list all at once. Those that share a path have to follow each other: otherwise
`cp(["1", "0"], ["2", "1"])` would empty `1` while it is read, and two files for one name would be mixed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager


class CopiesInOrder:
    """For coroutines on the loop of the volume."""

    def __init__(self) -> None:
        self._under_way: dict[Hashable, dict[asyncio.Event, None]] = {}
        """By path, the copies that use it, the oldest first. Each event is set at the end of its copy."""

    @asynccontextmanager
    async def turn(self, *paths: Hashable) -> AsyncIterator[None]:
        """Wait for the copies that have begun before, and use one of these paths."""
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
