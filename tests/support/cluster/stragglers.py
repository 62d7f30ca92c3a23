"""Helpers for mirrors with a straggler: a child that does not reply."""

import errno

import anyio
import anyio.lowlevel

from tests.support.cluster.bench import Bench, ReplyGate, heal_and_check, lock_count

SHORT_TIMEOUT = 0.05
LONG_TIMEOUT = 10.0
"""A call that takes this long is considered hung."""
BUSY, GONE, FULL = errno.EAGAIN, errno.ENOTCONN, errno.ENOSPC


def hold_replies(bench: Bench, *fops: str, child: int = 1) -> ReplyGate:
    """Make a child execute these fops without replying."""
    return ReplyGate(bench.links[child], *fops)


async def heal_within_timeout(bench: Bench) -> None:
    with anyio.fail_after(LONG_TIMEOUT):
        await heal_and_check(bench)
    assert lock_count(bench) == 0
