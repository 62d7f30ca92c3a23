"""Records and progress reporting for drain and balance."""

from __future__ import annotations

import errno
from collections.abc import Callable

from volgraph.graph import Gfid, Loc
from volgraph.graph.lazy_attrs import define, field, frozen

NEXT_TARGET = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EFBIG, errno.EIO, errno.ENOTCONN))
"""Errors from a target after which the next candidate is tried."""

ROUNDS = 8
"""Maximum number of passes over a child."""


@frozen
class Left:
    """A file that was not migrated, and the reason."""

    path: bytes
    why: str


@define
class Moved:
    """The progress of a drain or balance. `total` and `total_bytes` are the work found so far."""

    files: int = 0
    bytes: int = 0
    total: int = 0
    total_bytes: int = 0
    left: list[Left] = field(factory=list)
    more_copies: int = 0
    """Number of files that stay because the children where they belong would keep fewer replicas."""


@frozen
class File:
    """One name of a file on a child. `path` is for messages."""

    loc: Loc
    path: bytes
    gfid: Gfid
    size: int
    links: int


Report = Callable[[Moved], object]
