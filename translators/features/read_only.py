"""features/read-only: a volume that clients can read and lock, but not change."""

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Any, Concatenate

import attrs

from volgraph.graph import FOPS, Acknowledged, Call, Fd, FopKind, Loc, Translator, fail, host, option
from volgraph.graph.features import Features
from volgraph.graph.options import boolean

CHANGING_FOPS = frozenset(
    name for name, kind in FOPS.items() if kind in (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY) and name != "fsync"
)
"""The fops that modify data, attributes or directory entries, including xattrop.

fsync is not one of them: it only makes earlier changes durable.
"""

CHANGING_FLAGS = host.O_ACCMODE | os.O_TRUNC | os.O_CREAT


@attrs.define(eq=False)
class ReadOnly(Translator):
    """Fail every modifying fop with EROFS. Reads, listings and locks are forwarded.

        volume readable
          type features/read-only
          subvolumes brick
        end-volume

    As on a read-only mount, opening a file for writing fails too, and so does access(2) with W_OK. Lookups are
    forwarded unchanged, so a brick still assigns the gfid that a lookup offers to a file that has none.
    """

    read_only: bool = option(boolean, default=True, help="off: allow every fop, as stock volfiles do")

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        if self.read_only and fop.__name__ in CHANGING_FOPS:
            raise self._refusal(fop.__name__)
        answer: Awaitable[R] = getattr(self.child, fop.__name__)(*args, **kwargs)
        return answer

    def features(self, inherited: Features) -> Features:
        return inherited.only("resolve", "watches", "name_watches")

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        if self.read_only and flags & CHANGING_FLAGS:
            raise self._refusal("open")
        return self.child.open(call, loc, flags, fd)

    def access(self, call: Call, loc: Loc, mask: int) -> Awaitable[Acknowledged]:
        if self.read_only and mask & os.W_OK:
            raise self._refusal("access")
        return self.child.access(call, loc, mask)

    def _refusal(self, name: str) -> OSError:
        return fail(errno.EROFS, f"{self.name}: {name}")
