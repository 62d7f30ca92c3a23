"""Check that there is enough free space to replace a file.

The old file is truncated and overwritten in place, so that its hard links and open descriptors see the new contents. If
the disk then filled up, both versions would be lost. So a copy that cannot fit is refused in advance. If in doubt, it
is attempted.
"""

from __future__ import annotations

import errno
import math
import os
from typing import TYPE_CHECKING

from ..status import UNIFY
from ..units import human

if TYPE_CHECKING:
    from volgraph.graph import Space

    from ..status import NodeStatus

BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


def bytes_in(st: os.stat_result) -> int:
    """Return the minimum space that a copy of this file needs. Holes need none."""
    return min(st.st_size, st.st_blocks * BLOCK_BYTES)


def growth(old: os.stat_result, needs: int) -> int:
    """Return how many more bytes the new contents need than truncating `old` frees."""
    return needs - old.st_blocks * BLOCK_BYTES


def free_in_volume(space: Space) -> float:
    """Like `free_in`, for a volume."""
    return (space.bfree if os.geteuid() == 0 else space.bavail) * space.frsize if space.blocks else math.inf


def free_in(space: os.statvfs_result) -> float:
    """Return the bytes available to this process. A file system that reports no size is unlimited."""
    blocks = space.f_bfree if os.geteuid() == 0 else space.f_bavail
    return blocks * space.f_frsize if space.f_blocks else math.inf


def most_for_a_file(node: NodeStatus, holder: str = "") -> float:
    """Return the most space that one file can use, which may be more than statfs reports.

    A volume reports the space of its smallest replica. But a mirror continues without a full replica while most of its
    replicas have space; one of two is enough. In a unify, the file stays on the child `holder`, if that is known.
    """
    if node.behind is not None:
        return most_for_a_file(node.behind, holder)
    children = node.children
    if node.type in UNIFY:  # its last child is the namespace
        children = tuple(child for child in children if child.name == holder) or children[:-1]
    rooms = sorted((most_for_a_file(child, holder) for child in children if child.state == "up"), reverse=True)
    if not rooms:
        return math.inf if node.free is None or not node.size else node.free
    return rooms[: (len(node.children) + 1) // 2][-1] if node.is_mirror else sum(rooms)


def no_room(name: str, lacking: float) -> OSError:
    """Return the error for a copy that is refused for lack of space."""
    advice = f"the file that is there is unchanged: make {human(math.ceil(lacking))} of room, and copy again"
    return OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} ({advice})", name)
