"""The guard against `cp BRICK/x MOUNT/x`, which would empty its own source along with every other replica.

`cp` sees two devices, so its own check passes. It opens the source first and then truncates the target, at which point
`/proc` shows both. Files are compared by path, because a `stat` of the caller's files could block on any file system,
including this mount.
"""

from __future__ import annotations

import errno
import os

from volgraph.graph import children_first, fail
from volgraph.graph.logs import get_logger
from volgraph.graph.status import Code
from volgraph.graph.status.diagnosis import absences
from volgraph.volspec.errors import printable

from ..vfs.bricks import bricks_of
from .credentials import Caller
from .inodes import Node
from .processes import first_open_files, has_open_below, is_unread_input
from .session import Session

log = get_logger("mount")


class SelfCopyGuard:
    def __init__(self, session: Session) -> None:
        self._session = session
        # Resolved in advance, because a disk may hang later. A brick that a reload adds is taken as spelled.
        self._real_paths = {each: os.path.realpath(each) for each in bricks_of(session.graph).values()}

    async def check(self, caller: Caller, node: Node) -> None:
        """Raise EINVAL if emptying this file would empty a brick's copy that the caller is about to read."""
        nodes, pid = self._session.nodes, caller.full.pid
        place = nodes.place(node)
        path = None if place is None else nodes.path(*place)
        if path is None:
            return
        suffix = b"/" + path
        for fd, source in first_open_files(pid):
            if not source.endswith(suffix):
                continue
            directory = source.removesuffix(suffix)
            brick = self._brick_at(os.fsdecode(directory))
            if brick is None or not is_unread_input(pid, fd):
                continue
            owns_brick = has_open_below(pid, directory + b"/.glusterfs/")  # the fd is then the brick's own
            if not owns_brick and await self._would_lose_data(caller, node, brick):
                log.warning(
                    "refused to truncate %s: process %d is about to read the same file on brick %s\n"
                    "hint: copy it to a directory outside the brick first",
                    printable(os.fsdecode(suffix)),
                    pid,
                    brick,
                )
                raise fail(errno.EINVAL, os.fsdecode(suffix))

    def _brick_at(self, real_path: str) -> str | None:
        bricks = bricks_of(self._session.graph)
        return next((name for name, each in bricks.items() if self._real_paths.get(each, each) == real_path), None)

    async def _would_lose_data(self, caller: Caller, node: Node, brick: str) -> bool:
        """Return whether the file has data and the brick is in use. Files may be rescued from a quarantined one."""
        if not (await self._session.top.stat(caller.full, node.loc)).iatt.size:
            return False
        translators = self._session.graph.nodes
        problems = await absences(translators)
        unused = {each.node for each in problems if each.code != Code.MISPLACED}
        unused |= {below.name for each in translators if each.name in unused for below in children_first(each)}
        return brick not in unused
