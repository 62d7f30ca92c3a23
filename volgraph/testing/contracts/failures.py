"""Contracts for when all disks fail: the caller gets the correct result or an error, never a wrong result."""

from __future__ import annotations

import errno
import os
from itertools import product

from volgraph.graph.in_full import write_in_full

from .contents import DIGITS, MUCH, read
from .contract import Chapter
from .failing_disks import Refusal, half_written
from .fop_bench import FopBench, holds, same

failures = Chapter(faults=True)

ERRNOS = (errno.EIO, errno.ENOTCONN)
"""The errors of a faulty disk and of an unreachable one."""


@failures()
async def an_fsync_that_every_disk_refuses_is_an_error(bench: FopBench) -> None:
    """The write itself may report the error, if the translator syncs each write."""
    files = [await bench.created(b"file%d" % code) for code in ERRNOS]
    for fd, refusal in zip(files, map(Refusal, ERRNOS), strict=True):
        with bench.disks.failing(fsync=refusal):
            await bench.top.writev(bench.call(), fd, DIGITS, 0)
            await bench.top.fsync(bench.call(), fd, 0)
            swallowed = refusal.met and bench.disks.still_failing
            holds(not swallowed, f"fsync succeeded, though every disk answered it with {refusal}")


@failures()
async def a_read_that_fails_is_not_the_end_of_the_file(bench: FopBench) -> None:
    files = [await bench.opened(await bench.file(b"file%d" % code, DIGITS), os.O_RDONLY) for code in ERRNOS]
    for fd, refusal in zip(files, map(Refusal, ERRNOS), strict=True):
        with bench.disks.failing(readv=refusal):
            same(await read(bench, fd), DIGITS, f"contents, while every disk answers readv with {refusal}")


@failures()
async def a_listing_that_fails_is_not_an_empty_directory(bench: FopBench) -> None:
    for number, (code, fop) in enumerate(product(ERRNOS, ("readdir", "readdirp"))):
        directory, refusal = await bench.directory(b"directory%d" % number), Refusal(code)
        await bench.file(b"file", parent=directory)
        with bench.disks.failing(readdir=refusal, readdirp=refusal):
            names = [entry.name for entry in await bench.listed(directory, plus=fop == "readdirp")]
            holds(b"file" in names, f"{fop} found {names} and no b'file', while every disk answers it with {refusal}")


@failures()
async def a_short_write_of_a_disk_is_completed_or_told(bench: FopBench) -> None:
    fd = await bench.created()
    acknowledged = b""
    with bench.disks.failing(writev=half_written):
        await write_in_full(bench.top, bench.call(), fd, MUCH[:10_000], 0)
        await bench.top.fsync(bench.call(), fd, 0)
        await bench.top.flush(bench.call(), fd)
        acknowledged = MUCH[:10_000]
    if acknowledged:
        told = f"the disks wrote a part and said so, but writev counted all {len(acknowledged)} bytes"
        holds(await bench.contents(fd.gfid) == acknowledged, f"{told}: they cannot be read")
