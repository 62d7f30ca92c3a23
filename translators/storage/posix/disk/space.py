"""The free space that a brick reserves for changelog counters and healing.

`Reserve` rejects changes that allocate space while too little is free. `Ballast` is a ballast file below
`.glusterfs`, which holds space so that changelog counters can be written even on a full disk.
"""

import errno
import math
import os
from collections.abc import Callable
from contextlib import suppress

from attrs import define, field

from volgraph.graph import Call, fail
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.options import OptionType, Share, percent, share
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.runtime.syscalls import Disk

from .paths import exists, touch

log = get_logger("posix")

# --- the ballast file -------------------------------------------------------------------------------------------------
# A removal first writes counters, and so does a heal on its source. If a disk is too full for them, nothing can be
# removed or copied from it. A brick therefore always holds some blocks and inodes, since another program may fill the
# disk at any time, and releases them piece by piece when such a write does not fit.
#
# New counters may use only the first half. The rest is for clearing counters, which may also need a block but frees
# space overall.


FILE = b"volgraph.spare-room"
BYTES_MIN, BYTES_MAX = 512 << 10, 64 << 20
SMALL_BYTES, SMALL_SHARE = 4 << 20, 50
"""Once space is scarce, the ballast is at least 4 MiB or 1/50 of the disk, whichever is less."""
SCARCE_SHARE = 20
"""The ballast grows beyond `BYTES_MIN` once free space falls below 1/20 of the disk or four times `BYTES_MAX`."""
PIECES = 8
SPARE_INODES = tuple(b"volgraph.spare-inode.1.%d" % number for number in range(8))
"""Empty files, which are created in this order and released in reverse."""
FULL = frozenset((errno.ENOSPC, errno.EDQUOT))


@define(eq=False)
class Ballast:
    """The ballast file and the spare inodes of one brick. `fd` is the brick's `.glusterfs` directory."""

    disk: Disk
    fd: int
    free_temporary: Callable[[], None] = lambda: None
    """Frees space that is only in temporary use elsewhere. That may itself need some, and raise ENOSPC."""
    held: int = field(init=False, default=0)
    """The current size of the ballast file."""
    short: bool = field(init=False, default=False)
    """Whether a write has found the disk full. Until the ballast is refilled, counters use minimal space."""
    _capacity: int = field(init=False, default=0)
    """The largest size that the file has had since the brick was opened."""
    _inodes: int = field(init=False, default=0)
    """The number of spare inodes."""

    def load(self) -> None:
        """Find what earlier owners have left. Call this with the brick's lock."""
        with suppress(FileNotFoundError):
            self.held = self._capacity = self.disk.stat(FILE, dir_fd=self.fd, follow_symlinks=False).st_size
        self._inodes = len(SPARE_INODES)
        while self._inodes and not exists(self.disk, SPARE_INODES[self._inodes - 1], self.fd):
            self._inodes -= 1

    def hold(self, wanted: int, free: int, total: int) -> None:
        """Allocate the ballast, if `free` space is sufficient.

        On a disk that is getting full, its size is `wanted`, or more on a small disk. A `wanted` of 0 allocates none.
        """
        if not wanted:
            return
        size = min(max(wanted, min(total // SMALL_SHARE, SMALL_BYTES)), BYTES_MAX)
        is_ample = free >= max(total // SCARCE_SHARE, 4 * BYTES_MAX)
        if is_ample or free <= 2 * size:
            size = min(size, BYTES_MIN)
        with best_effort(log):  # for example, the file system cannot preallocate
            if self.held < size < free // 2:
                self._resize(size)
            self.short = self.short and self.held < size
        with best_effort(log):
            for name in SPARE_INODES[self._inodes :]:
                touch(self.disk, name, self.fd)
                self._inodes += 1

    def lend[R](self, change: Callable[[], R], is_new: bool = False) -> R:
        """Run `change`, releasing ballast and retrying while the disk is full.

        `is_new` marks a counter that must be cleared later, or a new object. They may use only half of the ballast.
        """
        tries = 0
        while True:
            try:
                return change()
            except OSError as error:
                if error.errno not in FULL:
                    raise
                tries, self.short = tries + 1, True
                if tries > 1 and not self._give(is_new):
                    raise
                with best_effort(log):
                    self._reclaim()

    def _reclaim(self) -> None:
        """Call `free_temporary`, and release ballast only for as long as it runs.

        A sidecar's log takes all free space, and its checkpoint must first grow the database. If the log kept what was
        released for that, it would use up the ballast, and then no checkpoint could ever succeed.
        """
        held = self.held
        while True:
            try:
                self.free_temporary()
                break
            except OSError as error:
                if error.errno not in FULL or not self._give(is_new=False):
                    raise
        if self.held < held:
            self._resize(held)

    def _give(self, is_new: bool) -> bool:
        """Release one piece of the ballast. Return False if none is available for this kind of write."""
        try:
            space = self.disk.fstatvfs(self.fd)
            lacks_inodes = space.f_files > 0 and not space.f_favail  # a file system without a limit reports none
            return (lacks_inodes and self._give_inode(is_new)) or self._give_blocks(is_new)
        except OSError as error:
            log_ignored(log, error)
            return False

    def _give_blocks(self, is_new: bool) -> bool:
        least = self._capacity // 2 if is_new else 0
        if self.held <= least:
            return False
        self._resize(max(self.held - max(self._capacity // PIECES, 1), least))
        return True

    def _give_inode(self, is_new: bool) -> bool:
        if self._inodes <= (len(SPARE_INODES) // 2 if is_new else 0):
            return False
        with suppress(FileNotFoundError):
            self.disk.unlink(SPARE_INODES[self._inodes - 1], dir_fd=self.fd)
        self._inodes -= 1
        self.disk.fsync(self.fd)
        return True

    def _resize(self, size: int) -> None:
        file = self.disk.open(FILE, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600, dir_fd=self.fd)
        try:
            if size > self.held:
                piece = -(-size // PIECES)  # btrfs frees an extent only as a whole
                for offset in range(0, size, piece):
                    self.disk.fallocate(file, 0, offset, min(piece, size - offset))
            else:
                self.disk.ftruncate(file, size)
                self.disk.fsync(file)  # some file systems free the blocks only on a sync
        finally:
            try:
                self.held = self.disk.fstat(file).st_size  # a failed call may have allocated part of the space
                self._capacity = max(self._capacity, self.held)
            finally:
                self.disk.close(file)


# --- the free space reserve -------------------------------------------------------------------------------------------

ON_DEMAND_SECONDS = 1.0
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
    "percent or size", _read, lambda value: value if isinstance(value, Share) else _read(str(value)), Share | int | str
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
    ballast: Ballast
    _credit: float = field(init=False, default=0)
    _next_refresh: float = field(init=False, default=-math.inf)
    _full: bool = field(init=False, default=False)

    def __attrs_post_init__(self) -> None:
        if not self.wanted.of(1 << 62):
            self._credit = math.inf
            return
        with best_effort(log):  # a failing disk is detected by the first fop or the health check
            self._refresh()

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
            self._next_refresh = -math.inf

    def written(self, call: Call, size: int) -> None:
        """Account for a write of `size` bytes before it is made. May raise ENOSPC."""
        self._credit -= size + WRITE_COST
        if self._credit < 0:
            self.check(call)

    def check(self, call: Call) -> None:
        """Check the reserve before any other change that allocates space. May raise ENOSPC."""
        if self._credit == math.inf:
            return
        self._refresh()
        self._credit = 0 if self._full else CREDIT
        if self._full and not call.internal:
            raise fail(errno.ENOSPC, f"less than the reserve is free ({self.wanted})")

    def _refresh(self) -> None:
        now = self.clock.monotonic()
        if now >= self._next_refresh:
            self._next_refresh = now + ON_DEMAND_SECONDS
            self._full = self._is_full(self.disk.fstatvfs(self.root_fd))

    def _is_full(self, space: os.statvfs_result) -> bool:
        free = (space.f_bfree if self.privileged else space.f_bavail) * space.f_frsize
        total = space.f_blocks * space.f_frsize
        wanted = self.wanted.of(total)
        self.ballast.hold(wanted // 2, free, total)
        return free < wanted
