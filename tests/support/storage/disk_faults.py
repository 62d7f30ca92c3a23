"""Helpers for tests of bricks on failing, slow and hanging disks."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any

import anyio
import anyio.to_thread

from tests.proofs.power_loss.failing_disk import HangingDisk, InterceptingDisk
from tests.support.clock import jump
from tests.support.waiting import HANG_SECONDS
from tests.support.waiting import until as until
from volgraph.graph import ReplyFuture, Seams, State, Translator, fail
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk

TIMEOUT = 30.0
"""An I/O timeout that expires only when a test advances the clock."""
SECONDS = TIMEOUT + HANG_SECONDS


def seams_with(disk: Disk) -> Seams:
    seams = Seams()
    seams.blocking.disk = disk
    return seams


class SelectiveDisk(InterceptingDisk):
    """A disk that fails chosen system calls with EIO."""

    def __init__(self) -> None:
        self._names: tuple[str, ...] = ()
        self._path = b""

    @contextmanager
    def failing(self, *names: str, path: bytes = b"") -> Iterator[None]:
        """Fail the named calls. With `path`, fail only those whose first argument contains it."""
        self._names, self._path = names, path
        try:
            yield
        finally:
            self._names = ()

    def intercept[R](self, name: str, call: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
        if name in self._names and self._path in (b"" if isinstance(args[0], int) else os.fsencode(args[0])):
            raise fail(errno.EIO)
        return call(*args, **kwargs)


class SlowPool(Pool):
    """A blocking pool that holds all calls until `resume`."""

    def __init__(self) -> None:
        super().__init__()
        self.held: list[tuple[ReplyFuture[Any], Callable[..., Any], tuple[object, ...]]] = []
        self._resumed = False

    def alone(self, threads: int = 1) -> SlowPool:
        return self

    def run[R](self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        if self._resumed:
            return super().run(call, *args)
        future: ReplyFuture[R] = ReplyFuture()
        self.held.append((future, call, args))
        return future

    def resume(self) -> None:
        self._resumed = True
        for future, call, args in self.held:
            future.resolve(call(*args))


async def wait_for_state(node: Translator, state: State) -> None:
    with anyio.fail_after(SECONDS):
        while node.state is not state:
            await node.graph.next_change()


async def wait_until_hung(disk: HangingDisk, count: int = 1) -> None:
    """Wait until this number of calls hang."""
    assert await anyio.to_thread.run_sync(disk.wait_for, count, HANG_SECONDS)


async def outcome(into: list[object], fop: Callable[[], Awaitable[object]]) -> None:
    """Append the reply or the errno of a fop to a list."""
    try:
        with anyio.fail_after(SECONDS):
            into.append(await fop())
    except OSError as error:
        into.append(error.errno)


async def outcomes(fops: Iterable[Awaitable[object]]) -> list[object]:
    results: list[object] = []
    for fop in fops:
        await outcome(results, partial(_identity, fop))
    return results


def _identity(fop: Awaitable[object]) -> Awaitable[object]:
    return fop


@asynccontextmanager
async def timing_out(disk: HangingDisk, *names: str, calls: int = 1) -> AsyncIterator[None]:
    """Make these system calls hang, and advance the clock by `TIMEOUT` once `calls` of them do.

    The module must be marked `virtual_time(autojump=False)`.
    """

    async def expire() -> None:
        await wait_until_hung(disk, calls)
        jump(TIMEOUT)

    with disk.hanging(*names):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(expire)
            yield
