"""Bare system calls, the baseline for local stacks."""

from __future__ import annotations

import os
from collections.abc import Sequence

from benchmarks.measure import Case
from benchmarks.offsets import random_offsets, sequential_offsets
from benchmarks.stacks import BLOCK, CHUNK


def stat(path: str) -> Case:
    async def run(count: int) -> None:
        for _ in range(count):
            os.stat(path)

    return Case(run)


def open_and_close(path: str) -> Case:
    async def run(count: int) -> None:
        for _ in range(count):
            os.close(os.open(path, os.O_RDWR))

    return Case(run)


def pread(fd: int, size: int = len(BLOCK)) -> Case:
    async def run(count: int) -> None:
        for _ in range(count):
            os.pread(fd, size, 0)

    return Case(run)


def pread_and_stat(fd: int, size: int = len(BLOCK)) -> Case:
    """The system calls of a read that returns attributes."""

    async def run(count: int) -> None:
        for _ in range(count):
            os.pread(fd, size, 0)
            os.fstat(fd)

    return Case(run)


def pwrite(*fds: int, block: bytes = BLOCK) -> Case:
    """Write one block to each file."""

    async def run(count: int) -> None:
        for _ in range(count):
            for fd in fds:
                os.pwrite(fd, block, 0)

    return Case(run)


def random_writes(*fds: int) -> Case:
    """Write blocks to each file, at the same offsets as `fops.random_writes`."""

    async def run(count: int) -> None:
        for offset in random_offsets(count):
            for fd in fds:
                os.pwrite(fd, BLOCK, offset)

    return Case(run)


def random_reads(fd: int) -> Case:
    async def run(count: int) -> None:
        for offset in random_offsets(count):
            os.pread(fd, len(BLOCK), offset)

    return Case(run)


def sequential_writes(*fds: int) -> Case:
    """Write the same buffer sequentially to each file."""

    async def run(count: int) -> None:
        for offset in sequential_offsets(count):
            for fd in fds:
                os.pwrite(fd, CHUNK, offset)

    return Case(run)


def pwrite_between_stats(fd: int, block: bytes = BLOCK) -> Case:
    """The system calls of a write that returns pre-op and post-op attributes."""

    async def run(count: int) -> None:
        for _ in range(count):
            os.fstat(fd)
            os.pwrite(fd, block, 0)
            os.fstat(fd)

    return Case(run)


def create(directories: Sequence[str]) -> Case:
    """Create a file in each directory. The files are removed between turns."""
    created: list[str] = []

    async def run(count: int) -> None:
        for number in range(count):
            for directory in directories:
                path = f"{directory}/{number}"
                os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644))
                created.append(path)

    async def clean() -> None:
        for path in created:
            os.unlink(path)
        created.clear()

    return Case(run, clean)
