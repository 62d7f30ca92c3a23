"""Worker threads and periodic health checks, for a disk that may hang or fail.

Calls that may block or never return run on threads that serve only one brick, so a hung disk does not stall other
bricks. Health checks run on a dedicated thread, and a failure takes the brick down.
"""

import errno
import math
import os
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Any, Protocol

import anyio
from attrs import define, field

from volgraph.graph import ReadyReply, ReplyFuture, fail
from volgraph.graph.runtime.running import settle_with
from volgraph.graph.runtime.seams import Blocking, Clock
from volgraph.graph.runtime.syscalls import Disk
from volgraph.graph.status import Code, Problem, refusal

from .diagnose import HUNG, brick_at
from .space import FULL

# --- worker threads ---------------------------------------------------------------------------------------------------


WAITING_MAX = 1 << 14
"""The maximum number of outstanding calls."""
GRACE_SECONDS = 0.02
"""The grace period after a call times out, in seconds. It lets a stalled event loop receive late results."""


@define(eq=False)
class Deferred[R]:
    """The rest of a call that must not occupy the worker thread. `Worker` replies with the outcome of `start`.

    The event loop calls `start` even if the call was abandoned, so that it can release what it holds.
    """

    start: Callable[[], Awaitable[R]]

    def __await__(self) -> Generator[Any, Any, R]:
        raise AssertionError("a deferred reply has left the brick")


@define(eq=False)
class Worker:
    """Runs calls on dedicated threads.

    `on_timeout` is called when a call takes longer than `timeout` seconds, and again at that interval unless it calls
    `give_up`. With several threads, it may be called up to `timeout` seconds late.
    """

    blocking: Blocking
    clock: Clock
    timeout: float = math.inf
    on_timeout: Callable[[], None] = lambda: None
    on_error: Callable[[BaseException], None] = lambda error: None
    """Called on the event loop with the error of each call that fails."""
    background: Worker | None = None
    """Runs the deferred parts of this worker's calls. `give_up`, `busy`, `idle` and `close` include it."""
    epoch: int = field(init=False, default=0)
    """A generation number that `give_up` increments. Calls queued in an earlier generation do not start."""
    closed: bool = field(init=False, default=False)
    _outstanding: dict[ReplyFuture[Any], None] = field(init=False, factory=dict)
    """The calls that have not returned yet, including abandoned ones."""
    _first_since: float = field(init=False, default=0.0)
    """The start time of the oldest outstanding call. A single thread runs the calls in order."""
    _begun: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _idle: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    def run[R](self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call, unless `give_up` is called before it starts. Raises EAGAIN if the queue is full."""
        self.check_capacity()
        return self.run_anyway(self._run_in_epoch, self.epoch, call, args)

    def run_anyway[R](self, call: Callable[..., R], *args: object) -> ReplyFuture[R] | ReadyReply[R]:
        """Run a call even if `give_up` is called first. Use this for calls that release a resource."""
        result = self.blocking.run(call, *args)
        if not isinstance(result, ReplyFuture):  # a seam without threads has already run the call
            assert isinstance(result, ReadyReply)
            value: Any = result.value
            return value.start() if type(value) is Deferred else result  # type: ignore[return-value]
        reply: ReplyFuture[R] = ReplyFuture()
        if not self._outstanding:
            self._first_since = self.clock.monotonic()
        if self._idle.settled:  # it still has its waiters if the reply to the last call has led to this one
            self._idle = ReplyFuture()
        self._outstanding[reply] = None
        self._begun.resolve(None)
        result.when_settled(partial(self._returned, reply, result))
        return reply

    def check_capacity(self) -> None:
        """Raise EAGAIN if the queue is full."""
        if len(self._outstanding) >= WAITING_MAX:
            raise fail(errno.EAGAIN, f"{WAITING_MAX} calls are queued for the disk")

    def check(self, epoch: int) -> None:
        """Raise ENOTCONN if the calls of generation `epoch` have been abandoned. Called on a worker thread."""
        if epoch != self.epoch:
            raise fail(errno.ENOTCONN, "the brick went down before this call started")

    def give_up(self, reason: str) -> None:
        """Fail all outstanding calls with ENOTCONN. A running call continues, and its result is discarded."""
        self.epoch += 1
        for reply in list(self._outstanding):
            reply.reject(fail(errno.ENOTCONN, reason))
        if self.background is not None:
            self.background.give_up(reason)

    @property
    def busy(self) -> bool:
        return bool(self._outstanding) or (self.background is not None and self.background.busy)

    async def idle(self) -> None:
        """Wait until every call has returned, including abandoned ones."""
        while self.busy:
            await (self._idle if self._outstanding or self.background is None else self.background.idle())

    async def watch(self) -> None:
        """Watch for hung calls until cancelled."""
        while True:
            if not self._outstanding:
                self._begun = ReplyFuture()
                await self._begun
            first = next(iter(self._outstanding), None)
            await self.clock.sleep(max(0.0, self._first_since + self.timeout - self.clock.monotonic()))
            if first in self._outstanding:
                await self.clock.sleep(GRACE_SECONDS)
                if first in self._outstanding:
                    epoch, self._first_since = self.epoch, self.clock.monotonic()
                    self.on_timeout()
                    if self.epoch != epoch:
                        await self.idle()

    def close(self) -> None:
        """Shut the worker down. Its threads exit when their current calls return."""
        self.closed = True
        self.blocking.close()
        if self.background is not None:
            self.background.close()

    def _run_in_epoch[R](self, epoch: int, call: Callable[..., R], args: tuple[object, ...]) -> R:
        self.check(epoch)
        return call(*args)

    def _returned(self, reply: ReplyFuture[Any], result: ReplyFuture[Any]) -> None:
        self._outstanding.pop(reply, None)
        self._first_since = self.clock.monotonic()
        try:
            if type(value := result.result()) is Deferred:
                settle_with(reply, value.start)
            else:
                reply.resolve(value)
        except BaseException as error:
            self.on_error(error)
            reply.reject(error)
        if not self._outstanding:
            self._idle.resolve(None)


# --- health checks ----------------------------------------------------------------------------------------------------

FILE_NAME = b"health_check"
RETRY_SECONDS = 1.0
"""The maximum interval between checks of a brick that is down or read-only."""
LOCATION_SECONDS = 5.0
"""The interval at which a brick verifies that it is still at its path. That takes two stats, which wake no disk."""
ON_DEMAND_SECONDS = 1.0
"""How long a call waits for an on-demand check, and the minimum interval between such checks."""

RESTORED = "restored"
"""The problem code for a health check file that is older than the last one written."""


def require_in_place(disk: Disk, glusterfs_fd: int, directory: str) -> None:
    """Raise ENOENT, ENODEV or ESTALE if the open brick is no longer the one at `directory`.

    Further writes would be lost when the last descriptor closes, or would go to a disk that no reader uses.
    """
    try:
        here, there = disk.fstat(glusterfs_fd), brick_at(disk, directory)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):  # `brick_at` opens files only to explain a missing brick
            raise fail(errno.ENOENT, directory) from error
        raise
    if (there.st_dev, there.st_ino) != (here.st_dev, here.st_ino):
        raise refusal(errno.ESTALE, f"{directory} was replaced by another brick", cause=Code.REPLACED)


@define(eq=False)
class LastCheck:
    """The text that this process last wrote to the health check file, or empty if unknown."""

    text: bytes = b""
    on_written: Callable[[bytes], None] = lambda text: None


def lacks_check(disk: Disk, text: bytes, path: bytes = FILE_NAME, dir_fd: int | None = None) -> bool:
    """Return whether a health check file is older than the check that wrote `text`, if there was one."""
    if not text:
        return False
    try:
        file = disk.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=dir_fd)
    except FileNotFoundError:
        return True
    try:
        return disk.pread(file, len(text), 0) < text
    finally:
        disk.close(file)


def examine(
    disk: Disk, glusterfs_fd: int, directory: str, text: bytes, last: LastCheck | None = None
) -> os.statvfs_result:
    """Write `text` to the health check file, read it back, and return the file system's statistics.

    Closes `glusterfs_fd`. A full disk passes the check. Raises the errors of `require_in_place` if the brick is no
    longer at its directory, ESTALE if the file holds an earlier text than `last`, EIO if different bytes are read back,
    or any error from the disk.
    """
    try:
        require_in_place(disk, glusterfs_fd, directory)
        try:
            file = disk.open(FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=glusterfs_fd)
        except OSError as error:
            if error.errno not in FULL or (last is not None and last.text):
                raise
            return disk.fstatvfs(glusterfs_fd)  # the inodes have run out before the first check
        try:
            if last is not None:
                before, last.text = last.text, b""
                if disk.pread(file, len(before), 0) < before:  # or the file was missing, as in an older backup
                    message = f"{directory} was restored to an older state while the brick was in use"
                    raise refusal(errno.ESTALE, message, cause=RESTORED)
            disk.pwrite(file, text, 0)
            disk.fdatasync(file)
            if disk.pread(file, len(text), 0) != text:
                raise refusal(errno.EIO, f"{directory}: the health check read back different data than it wrote")
            if last is not None:
                last.text = text
                last.on_written(text)
        except OSError as error:
            if error.errno not in FULL:
                raise
        finally:
            disk.close(file)
        return disk.fstatvfs(glusterfs_fd)
    finally:
        disk.close(glusterfs_fd)


def examine_read_only(disk: Disk, glusterfs_fd: int, directory: str) -> os.statvfs_result:
    """Like `examine`, for a read-only brick: nothing is written."""
    try:
        require_in_place(disk, glusterfs_fd, directory)
        return disk.fstatvfs(glusterfs_fd)
    finally:
        disk.close(glusterfs_fd)


def probe_writable(disk: Disk, glusterfs_fd: int, directory: str, text: bytes) -> bool:
    """Run `examine` on a brick that has been read-only, and return whether it is writable now."""
    try:
        examine(disk, glusterfs_fd, directory, text)
        return True
    except OSError as error:
        if error.errno not in (errno.EROFS, errno.EACCES):
            raise
        return False


class WatchedBrick(Protocol):
    """The interface that `Watch` needs from a brick."""

    @property
    def fault(self) -> Problem | None:
        """Why the brick is down, or None while it is up."""
        ...

    @property
    def read_only(self) -> Problem | None:
        """Why the brick is up but read-only, if it is."""
        ...

    async def check_health(self) -> None:
        """Run one health check. Raises `OSError` if it fails."""
        ...

    def check_location(self) -> None:
        """Take the brick down if it is no longer at its path, as after a mount over it."""
        ...

    def check_passed(self) -> None:
        """Handle a passed check: bring the brick up if it is down."""
        ...

    def check_failed(self, error: OSError) -> None:
        """Handle a failed check: take the brick down if the error concerns its disk."""
        ...


@define(eq=False)
class Watch:
    """The health check loop of one brick.

    It checks every `interval` seconds (0: only while the brick is down or read-only) and on request, and takes the
    brick down if a check fails or takes longer than `timeout` (0: no limit). `work` runs the brick's fops; the brick
    does not come up while one of them hangs. Between checks, it verifies the brick's location.
    """

    brick: WatchedBrick
    clock: Clock
    work: Worker
    checks: Worker
    interval: float
    timeout: float
    _soon: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _requested: ReplyFuture[None] | None = field(init=False, default=None)
    """Resolved when the on-demand check that calls are waiting for has finished."""
    _next_request: float = field(init=False, default=-math.inf)

    def check_soon(self) -> None:
        """Request an immediate check, because the brick has gone down or a fop has seen something unexpected."""
        self._soon.resolve(None)

    async def check_now(self) -> None:
        """Run a check now unless one was just requested, and wait until it finishes or takes too long.

        For `RETRY_SECONDS` after a timeout, further calls return immediately.
        """
        if self._requested is None:
            now = self.clock.monotonic()
            if now < self._next_request:
                return
            self._requested, self._next_request = ReplyFuture(), now + ON_DEMAND_SECONDS
            self.check_soon()
        with anyio.move_on_after(ON_DEMAND_SECONDS) as limit:
            await self._requested
        if limit.cancelled_caught:
            self._requested, self._next_request = None, self.clock.monotonic() + RETRY_SECONDS

    async def run(self) -> None:
        """Run checks until cancelled."""
        while True:
            await self._wait_for_check()
            self._soon = ReplyFuture()
            failure = await self._failure()
            if failure is not None:
                self.brick.check_failed(failure)
                self._soon = ReplyFuture()
            requested, self._requested = self._requested, None
            if requested is not None:
                requested.resolve(None)

    async def _wait_for_check(self) -> None:
        """Return when a check is due or requested. A brick that goes down requests one."""
        remaining = self._pause
        while True:
            with anyio.move_on_after(min(remaining, LOCATION_SECONDS)):
                await self._soon
            remaining -= LOCATION_SECONDS
            if self._soon.settled or remaining <= 0:
                return
            self.brick.check_location()

    @property
    def _pause(self) -> float:
        """Seconds until the next check."""
        if not self.brick.fault and not self.brick.read_only:
            return self.interval or math.inf
        return min(self.interval or RETRY_SECONDS, RETRY_SECONDS)

    async def _failure(self) -> OSError | None:
        """Check the brick and bring it up if it passes. Return the error of a failed check."""
        await self.checks.idle()
        if self.brick.fault:
            await self.work.idle()
        try:
            with anyio.move_on_after(self.timeout or math.inf) as limit:
                await self.brick.check_health()
        except OSError as error:
            return error
        if limit.cancelled_caught:
            message = f"the health check took longer than {self.timeout:g} s (health-check-timeout)"
            return refusal(errno.ETIMEDOUT, message, cause=HUNG)
        if not self.brick.fault or not self.work.busy:
            self.brick.check_passed()
        return None
