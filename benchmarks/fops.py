"""Single-fop benchmark cases for any stack."""

from __future__ import annotations

import os
from collections.abc import Sequence

import anyio

from benchmarks.measure import Case
from benchmarks.offsets import CHUNK_BYTES, FILE_BYTES, random_offsets, sequential_offsets
from benchmarks.stacks import BLOCK, CHUNK, Stack
from volgraph.graph import ROOT_GFID, Call, Fd, Loc


def lookup(stack: Stack) -> Case:
    """Look up the file by name."""
    top, call, loc = stack.top, stack.call, stack.by_name

    async def run(count: int) -> None:
        for _ in range(count):
            await top.lookup(call, loc)

    return Case(run)


def stat(stack: Stack) -> Case:
    """Stat the file by gfid."""
    top, call, loc = stack.top, stack.call, stack.by_gfid

    async def run(count: int) -> None:
        for _ in range(count):
            await top.stat(call, loc)

    return Case(run)


def concurrent_stats(stack: Stack, number: int) -> Case:
    """Issue `number` stats before awaiting the first. The reported time is per stat."""
    top, call, loc = stack.top, stack.call, stack.by_gfid

    async def run(count: int) -> None:
        for _ in range(0, count, number):
            for reply in [top.stat(call, loc) for _ in range(number)]:
                await reply

    return Case(run)


def open_and_close(stack: Stack) -> Case:
    """Open by gfid, and release."""
    top, call, loc = stack.top, stack.call, stack.by_gfid

    async def run(count: int) -> None:
        for _ in range(count):
            fd = Fd(loc.gfid, os.O_RDWR)
            await top.open(call, loc, os.O_RDWR, fd)
            top.release(fd)

    return Case(run)


def read(stack: Stack, call: Call | None = None, size: int = len(BLOCK)) -> Case:
    """Read the start of the file, which is cached."""
    top, fd, caller = stack.top, stack.fd, call or stack.call

    async def run(count: int) -> None:
        for _ in range(count):
            await top.readv(caller, fd, size, 0)

    return Case(run)


def write(stack: Stack, call: Call | None = None, block: bytes = BLOCK) -> Case:
    """Overwrite the first block repeatedly."""
    top, fd, caller = stack.top, stack.fd, call or stack.call

    async def run(count: int) -> None:
        for _ in range(count):
            await top.writev(caller, fd, block, 0)

    return Case(run)


async def fill(stack: Stack) -> None:
    """Extend the file to its full size, so that later writes only overwrite."""
    for offset in range(0, FILE_BYTES, CHUNK_BYTES):
        await stack.top.writev(stack.call, stack.fd, CHUNK, offset)


def random_writes(stack: Stack, writers: int = 1) -> Case:
    """Overwrite random blocks of the filled file, with one or more concurrent writers."""
    top, fd, caller = stack.top, stack.fd, without_attributes(stack)

    async def write(positions: Sequence[int]) -> None:
        for offset in positions:
            await top.writev(caller, fd, BLOCK, offset)

    async def run(count: int) -> None:
        offsets = random_offsets(count)
        if writers == 1:
            await write(offsets)
            return
        async with anyio.create_task_group() as group:
            for number in range(writers):
                group.start_soon(write, offsets[number::writers])

    return Case(run)


def random_reads(stack: Stack) -> Case:
    top, fd, caller = stack.top, stack.fd, without_attributes(stack)

    async def run(count: int) -> None:
        for offset in random_offsets(count):
            await top.readv(caller, fd, len(BLOCK), offset)

    return Case(run)


def sequential_writes(stack: Stack) -> Case:
    """Overwrite the filled file sequentially in chunks of 1 MiB."""
    top, fd, caller = stack.top, stack.fd, without_attributes(stack)

    async def run(count: int) -> None:
        for offset in sequential_offsets(count):
            await top.writev(caller, fd, CHUNK, offset)

    return Case(run)


def without_attributes(stack: Stack) -> Call:
    """Return a call context that requests no attributes, as the Volume API does."""
    call = stack.call.with_xdata(None)
    call.attributes = False
    return call


def create(stack: Stack) -> Case:
    """Create a new file in the root, and release; all are removed between turns."""
    created: list[bytes] = []

    async def run(count: int) -> None:
        for number in range(count):
            name = b"%d" % number
            stack.top.release(await stack.create(name))
            created.append(name)

    async def clean() -> None:
        for name in created:
            await stack.top.unlink(stack.call, Loc(parent=ROOT_GFID, name=name))
        created.clear()

    return Case(run, clean)
