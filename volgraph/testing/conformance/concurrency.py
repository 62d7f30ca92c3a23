"""Contracts for concurrent callers. The check runs each under several interleavings."""

import errno
import os
from collections.abc import Awaitable, Iterable
from typing import Any

from volgraph.graph import ROOT_GFID, Capability

from .harness import Chapter, FopBench, at, holds, same

together = Chapter(orders=12)

OLD, NEW = b"0123456789" * 3, b"N" * 30


async def gather_outcomes(bench: FopBench, calls: Iterable[Awaitable[Any]]) -> list[Any]:
    """Run the calls concurrently and return their replies. An `OSError` is returned in place of its reply."""
    outcomes: list[Any] = []
    for future in [bench.start(call) for call in calls]:
        try:
            outcomes.append(await future)
        except OSError as error:
            outcomes.append(error)
    return outcomes


async def gather(bench: FopBench, calls: Iterable[Awaitable[Any]]) -> list[Any]:
    """Like `gather_outcomes`, but raise the first `OSError` among the results."""
    outcomes = await gather_outcomes(bench, calls)
    for outcome in outcomes:
        if isinstance(outcome, OSError):
            raise outcome
    return outcomes


@together(needs=Capability.PARTIAL_WRITES)
async def concurrent_adjacent_writes_are_all_stored(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, OLD, 0)
    pieces = {0: b"AA", 2: b"B" * 15, 17: b"C" * 10}
    await gather(bench, (bench.top.writev(bench.call(data), fd, data, at) for at, data in pieces.items()))
    same(await bench.contents(fd.gfid), b"".join(pieces.values()) + OLD[27:], "contents after three concurrent writes")


@together(needs=Capability.PARTIAL_WRITES)
async def concurrent_appends_are_all_stored(bench: FopBench) -> None:
    gfid = await bench.file()
    flags = os.O_WRONLY | os.O_APPEND
    lines = (b"AAA", b"BBB", b"CCC")
    fds = [await bench.opened(gfid, flags) for _ in lines]
    writes = (bench.top.writev(bench.call(line), fd, line, 0, flags) for fd, line in zip(fds, lines, strict=True))
    await gather(bench, writes)
    found = await bench.contents(gfid)
    same(sorted(found[start : start + 3] for start in range(0, len(found), 3)), [*lines], "lines appended concurrently")


@together()
async def concurrent_exclusive_creates_have_one_winner(bench: FopBench) -> None:
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL

    async def make() -> object:
        return await bench.top.create(bench.making(), at(ROOT_GFID, b"file"), flags, 0o644, 0, bench.new_fd())

    made = await gather_outcomes(bench, [make() for _ in range(3)])
    refused = [outcome.errno for outcome in made if isinstance(outcome, OSError)]
    same(refused, [errno.EEXIST] * 2, "errnos of three concurrent creates of one file with O_EXCL")


@together()
async def concurrent_read_never_sees_partial_write(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, OLD, 0)
    reads = [bench.top.readv(bench.call(), fd, 1000, 0) for _ in range(3)]
    _, *replies = await gather(bench, [bench.top.writev(bench.call(), fd, NEW, 0), *reads])
    for reply in replies:
        holds(bytes(reply.data) in (OLD, NEW), f"a read during a write found a part of it: {bytes(reply.data)!r}")


@together()
async def read_after_write_is_fresh_despite_concurrent_reads(bench: FopBench) -> None:
    fd = await bench.created()
    await bench.top.writev(bench.call(), fd, OLD, 0)
    reads = [bench.top.readv(bench.call(), fd, 1000, 0) for _ in range(3)]
    await gather(bench, [*reads, bench.top.writev(bench.call(), fd, NEW, 0)])
    found = bytes((await bench.top.readv(bench.call(), fd, 1000, 0)).data)
    same(found, NEW, "contents after a write during which others read")
