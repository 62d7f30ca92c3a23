"""One sync for many files.

A healer that has written hundreds of files asks for an fsync of each at the same time. Each by itself waits for the
journal of the file system. One syncfs serves them all.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable

from volgraph.graph import Acknowledged, Call, Changed, Gfid, Iatt, ReplyFuture
from volgraph.graph.keys import GATHERED_SYNC_KEY
from volgraph.graph.lazy_attrs import define, field

from .life import PosixLife

ERRORS_TOLD_SINCE = (5, 8)
"""Older kernels do not tell a caller of syncfs that bytes could not be written."""


@define(eq=False)
class GatheredSyncs:
    """The fsyncs that callers have marked with `GATHERED_SYNC_KEY`."""

    node: PosixLife
    possible: bool = field(init=False)
    """If not, each file needs an fsync of its own."""
    _coming: ReplyFuture[Changed] | None = field(init=False, default=None)
    """The answer to all who asked since the last sync began."""
    _failed: OSError | None = field(init=False, default=None)
    """The error of the last sync."""

    def __attrs_post_init__(self) -> None:
        release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
        self.possible = sys.platform == "linux" and release >= ERRORS_TOLD_SINCE

    def wanted(self, call: Call) -> bool:
        """Is this the call for one of many fsyncs, and can they be gathered?"""
        return call.asked(GATHERED_SYNC_KEY) is not None and self.possible and not self.node.works_apart

    async def sync_names(self, gfid: Gfid) -> Acknowledged:
        """fsyncdir: the names in a directory, and the handles of all objects there."""
        handles = self.node.brick.unsynced_handles.of(gfid)
        await self.sync()
        if handles is not None:
            handles.synced = True
            self.node.brick.unsynced_handles.synced(handles)
        return Acknowledged()

    async def sync_file(self, attributes: Callable[[], Iatt]) -> Changed:
        """fsync for a caller that wants the attributes before and after."""
        pre = attributes()
        await self.sync()
        return Changed(pre, attributes())

    def sync(self) -> ReplyFuture[Changed]:
        """fsync, by a sync that begins after this call."""
        if self._coming is None or self._coming.settled:
            self._coming = self.node.tasks.start(self._run())
        return self._coming

    async def _run(self) -> Changed:
        self._coming = None
        failed, self._failed = self._failed, None
        brick = self.node.brick

        def sync() -> None:
            brick.disk.syncfs(brick.fd)
            brick.metadata.sync()

        try:
            await self.node.run_on_worker(sync)
        except OSError as error:
            self._failed = error
            raise
        if failed is not None:  # the kernel tells an error once, and it may be about a file that is synced only now
            raise failed
        return Changed()
