"""Batching of many fsyncs into one syncfs.

A healer that has written hundreds of files requests their fsyncs concurrently. Separately, each would wait for a commit
of the file system's journal. One syncfs covers them all.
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
"""The first kernel version in which syncfs reports writeback errors."""


@define(eq=False)
class GatheredSyncs:
    """Batches the fsyncs that carry `GATHERED_SYNC_KEY`."""

    node: PosixLife
    possible: bool = field(init=False)
    """Whether syncfs can replace fsync on this system. If not, each file is synced separately."""
    _coming: ReplyFuture[Changed] | None = field(init=False, default=None)
    """The reply shared by all requests since the last sync began."""
    _failed: OSError | None = field(init=False, default=None)
    """The error of the last sync."""

    def __attrs_post_init__(self) -> None:
        release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
        self.possible = sys.platform == "linux" and release >= ERRORS_TOLD_SINCE

    def wanted(self, call: Call) -> bool:
        """Return whether the call asks for batching and this brick can provide it."""
        return call.asked(GATHERED_SYNC_KEY) is not None and self.possible and not self.node.works_apart

    async def sync_names(self, gfid: Gfid) -> Acknowledged:
        """Implement fsyncdir: sync a directory's entries and the handles of their objects."""
        handles = self.node.brick.unsynced_handles.of(gfid)
        await self.sync()
        if handles is not None:
            handles.synced = True
            self.node.brick.unsynced_handles.synced(handles)
        return Acknowledged()

    async def sync_file(self, attributes: Callable[[], Iatt]) -> Changed:
        """Implement fsync for a caller that wants the pre and post attributes."""
        pre = attributes()
        await self.sync()
        return Changed(pre, attributes())

    def sync(self) -> ReplyFuture[Changed]:
        """Return the reply of a sync that starts after this call."""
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
        if failed is not None:  # the kernel reports an error only once, and it may concern a file of this batch
            raise failed
        return Changed()
