"""Checks the disk of a brick at intervals, on a thread of its own, and takes the brick down when a check fails."""

from __future__ import annotations

import errno
import math
import os
from typing import Protocol

import anyio

from volgraph.graph import ReplyFuture, fail
from volgraph.graph.disk import Disk
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Clock

from .unmounted import brick_at
from .worker import Worker

FILE_NAME = b"health_check"
RETRY_SECONDS = 1.0
"""The longest pause between checks of a brick that is down or read-only."""
LOOK_SECONDS = 1.0
"""How long a call that finds no copy up waits for one more check, and how often there is one."""

_FULL = frozenset((errno.ENOSPC, errno.EDQUOT))
REPLACED = "another brick stands here now"
"""Why a brick goes down whose directory was replaced."""
RESTORED = "an older state was restored here while the brick was in use"
"""Why a brick goes down that finds an earlier health check than its last one."""


def text_of(error: OSError) -> str:
    """An error as people read it, for the reason why a node is down."""
    return f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)


def check_place(disk: Disk, glusterfs_fd: int, directory: str) -> None:
    """ENOENT, ENODEV or ESTALE: the open brick is no longer what stands at its directory. All that is written into it
    would be lost with the last descriptor, or go to a disk that no reader looks at."""
    here, there = disk.fstat(glusterfs_fd), brick_at(disk, directory)
    if (there.st_dev, there.st_ino) != (here.st_dev, here.st_ino):
        raise OSError(errno.ESTALE, REPLACED, directory)


@define(eq=False)
class LastCheck:
    """What this process has written into the brick last; empty if it is not known."""

    text: bytes = b""


def examine(
    disk: Disk, glusterfs_fd: int, directory: str, text: bytes, last: LastCheck | None = None
) -> os.statvfs_result:
    """Write `text` into a brick and read it back; return the free space, and close the descriptor. A full disk passes.
    As `check_place`, if the brick is gone from its directory; ESTALE, too, if an earlier text than the `last` one
    stands there; EIO something else was read; or the error of the disk."""
    try:
        check_place(disk, glusterfs_fd, directory)
        file = disk.open(FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=glusterfs_fd)
        try:
            if last is not None:
                before, last.text = last.text, b""
                if disk.pread(file, len(before), 0) < before:  # or the file is missing, as in a backup from before it
                    raise OSError(errno.ESTALE, RESTORED, directory)
            disk.pwrite(file, text, 0)
            disk.fdatasync(file)
            if disk.pread(file, len(text), 0) != text:
                raise fail(errno.EIO, "the health check read other bytes than it wrote")
            if last is not None:
                last.text = text
        except OSError as error:
            if error.errno not in _FULL:
                raise
        finally:
            disk.close(file)
        return disk.fstatvfs(glusterfs_fd)
    finally:
        disk.close(glusterfs_fd)


def look_at(disk: Disk, glusterfs_fd: int, directory: str) -> os.statvfs_result:
    """As `examine`, for a brick that cannot be written."""
    try:
        check_place(disk, glusterfs_fd, directory)
        return disk.fstatvfs(glusterfs_fd)
    finally:
        disk.close(glusterfs_fd)


def can_be_written(disk: Disk, glusterfs_fd: int, directory: str, text: bytes) -> bool:
    """As `examine`, for a brick that could only be read until now."""
    try:
        examine(disk, glusterfs_fd, directory, text)
        return True
    except OSError as error:
        if error.errno not in (errno.EROFS, errno.EACCES):
            raise
        return False


class WatchedBrick(Protocol):
    """The brick that is watched."""

    @property
    def absent(self) -> str:
        """Why the brick is down; "" while it is up."""
        ...

    @property
    def read_only(self) -> str:
        """Why it takes no changes though it is up, or ""."""
        ...

    async def check_health(self) -> None:
        """Return once the brick has passed a check. OSError it has not."""
        ...

    def check_passed(self) -> None:
        """The brick has passed a check: if it is down, it comes up."""
        ...

    def go_down(self, reason: str) -> None: ...


@define(eq=False)
class Watch:
    """Examines a brick every `interval` seconds (0: only while it is down or read-only). Takes it down if a check
    fails, or takes longer than `timeout` (0: no limit).

    `work` runs the brick's fops. As long as one of them hangs, the brick does not come up.
    """

    brick: WatchedBrick
    clock: Clock
    work: Worker
    checks: Worker
    interval: float
    timeout: float
    _soon: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _look: ReplyFuture[None] | None = field(init=False, default=None)
    """Resolved at the end of the check that a call waits for."""
    _next_look: float = field(init=False, default=-math.inf)

    def check_soon(self) -> None:
        """The brick has gone down, or a fop has met something strange: check without waiting for the interval."""
        self._soon.resolve(None)

    async def look_again(self) -> None:
        """Check a brick that is down now, unless that was done a moment ago. Returns when the check has ended, or takes
        too long: then the next calls do not wait for it."""
        if self._look is None:
            now = self.clock.monotonic()
            if now < self._next_look:
                return
            self._look, self._next_look = ReplyFuture(), now + LOOK_SECONDS
            self.check_soon()
        with anyio.move_on_after(LOOK_SECONDS) as limit:
            await self._look
        if limit.cancelled_caught:
            self._look, self._next_look = None, self.clock.monotonic() + RETRY_SECONDS

    async def run(self) -> None:
        """Check for ever."""
        while True:
            with anyio.move_on_after(self._pause):
                await self._soon
            self._soon = ReplyFuture()
            failure = await self._failure()
            if failure:
                self.brick.go_down(failure)
                self._soon = ReplyFuture()
            look, self._look = self._look, None
            if look is not None:
                look.resolve(None)

    @property
    def _pause(self) -> float:
        """Seconds until the next check."""
        if not self.brick.absent and not self.brick.read_only:
            return self.interval or math.inf
        return min(self.interval or RETRY_SECONDS, RETRY_SECONDS)

    async def _failure(self) -> str:
        """Check the brick, and bring it up if it passed. Return why it cannot be up, or ""."""
        await self.checks.idle()
        if self.brick.absent:
            await self.work.idle()
        try:
            with anyio.move_on_after(self.timeout or math.inf) as limit:
                await self.brick.check_health()
        except OSError as error:
            return text_of(error)
        if limit.cancelled_caught:
            return f"the health check takes longer than {self.timeout:g} s (health-check-timeout)"
        if not self.brick.absent or not self.work.busy:
            self.brick.check_passed()
        return ""
