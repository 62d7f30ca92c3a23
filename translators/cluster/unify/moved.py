"""What a drain or a balance moves, and how far it is."""

from __future__ import annotations

import errno
from collections.abc import Callable

from volgraph.graph import Gfid, Loc
from volgraph.graph.lazy_attrs import define, field, frozen

NEXT_TARGET = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG, errno.EIO, errno.ENOTCONN))
"""Errors of a child after which the file is offered to the next one."""

ROUNDS = 8
"""How often a child is gone through at most."""


@frozen
class Left:
    """A file that has stayed, and why."""

    path: bytes
    why: str


@define
class Moved:
    """How far a drain or balance is. `total` and `total_bytes` are what it has found to do."""

    files: int = 0
    bytes: int = 0
    total: int = 0
    total_bytes: int = 0
    left: list[Left] = field(factory=list)
    more_copies: int = 0
    """Files that stay, as they have more copies here than the children would keep to which they should go."""


@frozen
class File:
    """A name on a child, with the path for people."""

    loc: Loc
    path: bytes
    gfid: Gfid
    size: int
    links: int


Report = Callable[[Moved], object]
