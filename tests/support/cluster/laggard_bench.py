"""Helpers for mirrors with a straggler: a child that does not reply."""

from __future__ import annotations

import errno

import anyio
import anyio.lowlevel

from tests.support.cluster.bench import Bench, Gate, healed, locks_left

SOON = 0.05
LONG = 10.0
"""A call that takes this long is considered hung."""
BUSY, GONE, FULL = errno.EAGAIN, errno.ENOTCONN, errno.ENOSPC


def hung(bench: Bench, *fops: str, child: int = 1) -> Gate:
    """Make a child execute these fops without replying."""
    return Gate(bench.switches[child], *fops)


async def healed_in_time(bench: Bench) -> None:
    with anyio.fail_after(LONG):
        await healed(bench)
    assert locks_left(bench) == 0
