"""storage/posix against the bare system calls on the same files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import bare, fops
from benchmarks.measure import Case, Scale, interleave
from benchmarks.stacks import BLOCK, LARGE, Stack, running
from benchmarks.tables import Row, Table, at_most
from volgraph.translators import Posix

BOUND = 6.0
"""The maximum time of a fop, relative to the bare system call."""
LARGE_BOUND = 2.0
"""The bound for 128 KiB, where copying dominates."""


Comparison = tuple[str, Case, Case, str, float | None]
"""(label, case, peer's case, peer's label, maximum ratio)"""


async def posix(scale: Scale) -> Table:
    """Compare fops with system calls. Replies carry attributes by default, which takes extra calls."""
    with TemporaryDirectory(prefix="volgraph-bench-") as workdir:
        async with running(Posix("brick", directory=workdir)) as stack:
            await stack.top.writev(stack.call, stack.fd, LARGE, 0)
            path = os.path.join(workdir, os.fsdecode(stack.name))
            with opened(path) as fd:
                small: list[Comparison] = [
                    ("stat", fops.stat(stack), bare.stat(path), "stat", BOUND),
                    ("open + close", fops.open_and_close(stack), bare.open_and_close(path), "open + close", BOUND),
                    *reads_and_writes(stack, fd, "4 KiB", BLOCK, BOUND),
                    ("lookup by name", fops.lookup(stack), bare.stat(path), "stat", None),
                ]
                rows = await compare(scale, small)
                rows += await compare(scale.fewer(2), reads_and_writes(stack, fd, "128 KiB", LARGE, LARGE_BOUND))
            peer = new_files(Path(workdir, "bare"))
            rows += await compare(scale.fewer(60), [("create + close", fops.create(stack), *peer, None)])
    return Table("storage/posix", "fops of a brick, against bare system calls (CPU time)", "cpu", rows)


def reads_and_writes(stack: Stack, fd: int, size: str, block: bytes, bound: float) -> list[Comparison]:
    """Compare reads and writes with the bare call, and with all the system calls that they make."""
    without_attributes = stack.call.with_xdata(None)
    without_attributes.attributes = False
    read, write = fops.read(stack, None, len(block)), fops.write(stack, None, block)
    read_only, write_only = bare.pread(fd, len(block)), bare.pwrite(fd, block=block)
    return [
        (f"{size} read, no attributes", fops.read(stack, without_attributes, len(block)), read_only, "pread", bound),
        (f"{size} write, no attributes", fops.write(stack, without_attributes, block), write_only, "pwrite", bound),
        (f"{size} read", read, read_only, "pread", bound),
        (f"{size} write", write, write_only, "pwrite", bound),
        (f"{size} read, same system calls", read, bare.pread_and_stat(fd, len(block)), "pread fstat", None),
        (f"{size} write, same system calls", write, bare.pwrite_between_stats(fd, block), "fstat pwrite fstat", None),
    ]


@contextmanager
def opened(path: str) -> Iterator[int]:
    fd = os.open(path, os.O_RDWR)
    try:
        yield fd
    finally:
        os.close(fd)


def new_files(*directories: Path) -> tuple[Case, str]:
    """Return the baseline for creates in these new directories, and its label."""
    for directory in directories:
        directory.mkdir()
    return bare.create([str(directory) for directory in directories]), f"{len(directories)} open + close"


async def compare(scale: Scale, comparisons: list[Comparison]) -> list[Row]:
    results = await interleave(scale, [case for _, fop, peer, _, _ in comparisons for case in (fop, peer)])
    rows = []
    for comparison, ours, theirs in zip(comparisons, results[::2], results[1::2], strict=True):
        name, _, _, peer_name, bound = comparison
        if bound is None:
            rows.append(Row(name, ours, peer_name, theirs))
        else:
            rows.append(at_most(bound, "cpu", name, ours, peer_name, theirs))
    return rows
