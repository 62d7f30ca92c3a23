"""Pacing, locks, and the fop sequences that several modules of this package need.

They address objects by gfid and name. Unlike a path, that never follows a symlink, which a target may have planted.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

import anyio
import anyio.lowlevel

from volgraph.graph import Call, Fd, Gfid, Iatt, Loc, Translator, Xdata
from volgraph.graph.errors import ABSENT

PAGE_BYTES = 16 * 1024
"""The size of one readdirp. A local brick blocks all callers while it fills the page."""


class paced[T]:
    """Iterate asynchronously over items that take no I/O, and let other tasks run after each `batch` of them."""

    def __init__(self, items: Iterable[T], batch: int = 100) -> None:
        self._items, self._batch = enumerate(items, 1), batch
        self._is_due = False

    def __aiter__(self) -> paced[T]:
        return self

    async def __anext__(self) -> T:
        if self._is_due:
            await anyio.lowlevel.checkpoint()
        for count, item in self._items:
            self._is_due = count % self._batch == 0
            return item
        raise StopAsyncIteration


class Locks[T]:
    """Locks by name. Several are taken together, so holders cannot deadlock. Taking free ones does not yield."""

    def __init__(self) -> None:
        self._held: dict[T, anyio.Event] = {}

    def __contains__(self, name: T) -> bool:
        return name in self._held

    @asynccontextmanager
    async def holding(self, *names: T) -> AsyncIterator[None]:
        while taken := [self._held[name] for name in names if name in self._held]:
            await taken[0].wait()
        self._held.update(dict.fromkeys(names, released := anyio.Event()))
        try:
            yield
        finally:
            for name in set(names):
                del self._held[name]
            released.set()


async def run_steps(steps: Iterable[None]) -> int:
    """Exhaust an iterator, and let other tasks run after each step. Return the number of steps."""
    count = 0
    async for _ in paced(steps, 1):
        count += 1
    return count


def parent_of(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]


def name_of(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]


def joined(directory: bytes, name: bytes) -> bytes:
    return directory + b"/" + name if directory else name


def ancestors_of(path: bytes) -> list[bytes]:
    """Return the directories above a path, innermost first. The last is the root, which is empty."""
    found = []
    while path:
        found.append(path := parent_of(path))
    return found


def making(node: Translator, call: Call, xdata: Xdata | None = None) -> Call:
    """Return the call for a fop that creates an object, or may find one that has no gfid yet."""
    return call.with_xdata({"gfid-req": node.seams.new_gfid(), **(xdata or {})})


async def look_up(node: Translator, call: Call, directory: Gfid, name: bytes) -> Iatt | None:
    """Return the attributes of a directory entry, or None if it or its directory does not exist."""
    try:
        return (await node.lookup(making(node, call), Loc(parent=directory, name=name))).iatt
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return None


async def list_directory(
    node: Translator, call: Call, directory: Gfid, visit: Callable[[bytes, Iatt | None], Awaitable[object]]
) -> None:
    """Call `visit` with each name and, if the listing has them, its attributes. One page is in memory at a time."""
    fd, offset = Fd(directory, is_dir=True), 0
    await node.opendir(call, Loc(directory), fd)
    try:
        while True:
            await anyio.lowlevel.checkpoint()
            page = await node.readdirp(call, fd, PAGE_BYTES, offset)
            for entry in page.entries:
                await visit(entry.name, entry.iatt if entry.iatt and any(entry.iatt.gfid) else None)
            if page.end or not page.entries:
                return
            offset = page.entries[-1].offset
    finally:
        node.release(fd)


def reason_of(error: OSError) -> str:
    return error.strerror or str(error)
