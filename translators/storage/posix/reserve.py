"""The free space that a brick reserves for changelog counters and healing."""

from __future__ import annotations

import errno
import math
import os
from contextlib import suppress

from volgraph.graph import Call, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.options import OptionType, Share, percent, share
from volgraph.graph.seams import Clock

from .spare_room import SpareRoom

LOOK_SECONDS = 1.0
"""The minimum interval between free space checks, unless a file was removed from a full disk."""
CREDIT = 1 << 20
WRITE_COST = 4096
"""Reading the clock costs as much as a small write, so writes read it only once per `CREDIT` bytes.

Each write counts as its size plus `WRITE_COST`.
"""


def _read(value: str) -> Share:
    """Parse the reserve option. A bare number up to 100 is a percentage, as in GlusterFS."""
    return Share(percent=percent.read(value)) if value.isdecimal() and int(value) <= 100 else share.read(value)


percent_or_size = OptionType(
    "percent or size", _read, lambda value: value if isinstance(value, Share) else _read(str(value))
)


@define(eq=False)
class Reserve:
    """Rejects changes that allocate space while less than `wanted` is available to this process.

    Internal calls (a negative pid) may use the reserve, because healing must continue.
    """

    disk: Disk
    clock: Clock
    root_fd: int
    wanted: Share
    privileged: bool
    spare_room: SpareRoom
    _credit: float = field(init=False, default=0)
    _next_look: float = field(init=False, default=-math.inf)
    _full: bool = field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        if not self.wanted.of(1 << 62):
            self._credit = math.inf
            return
        with suppress(OSError):  # a failing disk is detected by the first fop or the health check
            self._look()

    @property
    def full(self) -> bool:
        """Whether free space was below the reserve at the last check."""
        return self._full

    def learn(self, space: os.statvfs_result) -> None:
        """Update the state from a fresh statvfs result, such as one requested by `volgraph status`.

        Another process may have filled the disk or freed space since the last check.
        """
        self._full = self._is_full(space)

    def freed(self) -> None:
        """Note that a file was removed. On a full disk, this lets an immediate retry see the freed space."""
        if self._full:
            self._next_look = -math.inf

    def written(self, call: Call, size: int) -> None:
        """Account for a write of `size` bytes before it is made. May raise ENOSPC."""
        self._credit -= size + WRITE_COST
        if self._credit < 0:
            self.check(call)

    def check(self, call: Call) -> None:
        """Check the reserve before any other change that allocates space. May raise ENOSPC."""
        if self._credit == math.inf:
            return
        self._look()
        self._credit = 0 if self._full else CREDIT
        if self._full and call.pid >= 0:
            raise fail(errno.ENOSPC, f"less than the reserve is free ({self.wanted})")

    def _look(self) -> None:
        now = self.clock.monotonic()
        if now >= self._next_look:
            self._next_look = now + LOOK_SECONDS
            self._full = self._is_full(self.disk.fstatvfs(self.root_fd))

    def _is_full(self, space: os.statvfs_result) -> bool:
        free = (space.f_bfree if self.privileged else space.f_bavail) * space.f_frsize
        total = space.f_blocks * space.f_frsize
        wanted = self.wanted.of(total)
        self.spare_room.hold(wanted // 2, free, total)
        return free < wanted
