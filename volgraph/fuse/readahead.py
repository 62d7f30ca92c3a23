"""Read-ahead at open: the contents of a small file are requested together with its open, which saves a round trip.

The result is valid for as long as pages that the kernel had read at that moment: `Node` discards it on any sign of a
change. The read starts after the application has called `open`, so it has every change that was acknowledged before.
"""

import os

from attrs import define, field

from volgraph.graph import Buffer, Call, Fd, features_of, host
from volgraph.graph.logs import best_effort, get_logger

from .credentials import Caller
from .inodes import Node
from .session import Session

log = get_logger("mount")

BYTES_MAX = 64 << 10
READERS_MAX = 256


@define(eq=False)
class ReadAhead:
    session: Session
    _readers: set[int] = field(init=False, factory=set)
    """The threads that have started to read a file since their last open. If its pages are cached, none does."""

    def start(self, caller: Caller, node: Node, flags: int) -> None:
        """Request the contents of a file that is about to be opened with `flags`, if the caller will need them."""
        if caller.brief.pid not in self._readers:
            return
        self._readers.remove(caller.brief.pid)
        session = self.session
        uses_page_cache = session.cache and not flags & host.O_DIRECT
        is_plain_read = flags & (os.O_ACCMODE | host.O_NOATIME) == os.O_RDONLY
        if not uses_page_cache or not is_plain_read or node.opened or not 0 < node.size <= BYTES_MAX:
            return
        if any(each.remote for each in session.graph.nodes) and features_of(session.top).inline_contents:
            node.contents = session.graph.tasks.start(self._fetch(caller.brief, node, node.size))

    async def _fetch(self, call: Call, node: Node, size: int) -> Buffer | None:
        """Return the whole file, or None if its size has changed."""
        with best_effort(log):  # the open or the application's read reports the error
            data = (await self.session.top.readv(call, Fd(node.gfid), size + 1, 0)).data
            return data if len(data) == size else None
        return None

    async def read(self, caller: Caller, node: Node, offset: int, size: int, flags: int) -> Buffer | None:
        """Return a range of a file if it was read ahead, or else None. `flags` are those of the descriptor."""
        if not offset:
            if len(self._readers) >= READERS_MAX:
                self._readers.clear()
            self._readers.add(caller.brief.pid)
        if (fetch := node.contents) is None or flags & host.O_DIRECT:
            return None
        data = await fetch
        if data is None or node.contents is not fetch:
            return None
        if offset + size >= len(data):  # the kernel has it now
            node.contents = None
        return data[offset : offset + size]
