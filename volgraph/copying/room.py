"""Is there room for a file that is to replace another one?

The old file is emptied first, so that its other names, and programs that have it open, get the new contents. If the
disk then ran full, neither version would be there. So a copy that cannot fit is refused before. In doubt it is made.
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
"""What stat(2) counts as a block."""


def bytes_in(st: os.stat_result) -> int:
    """The room that a copy of this file takes at least. Holes take none."""
    return min(st.st_size, st.st_blocks * BLOCK_BYTES)


def growth(old: os.stat_result, needs: int) -> int:
    """How many more bytes the new contents take than emptying this file sets free."""
    return needs - old.st_blocks * BLOCK_BYTES


def free_in_volume(space: Space) -> float:
    """As `free_in`."""
    return (space.bfree if os.geteuid() == 0 else space.bavail) * space.frsize if space.blocks else math.inf


def free_in(space: os.statvfs_result) -> float:
    """What this process may take. A file system that tells no size sets no limit."""
    blocks = space.f_bfree if os.geteuid() == 0 else space.f_bavail
    return blocks * space.f_frsize if space.f_blocks else math.inf


def most_for_a_file(node: NodeStatus, holder: str = "") -> float:
    """A volume tells the space of its smallest copy. But a mirror goes on without a full one while most of its copies
    have room; of two copies, one is enough. In a unify the file stays on the child `holder`, if that is known."""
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
    """The error for a copy that is refused."""
    advice = f"the file that is there is unchanged: make {human(math.ceil(lacking))} of room, and copy again"
    return OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} ({advice})", name)
