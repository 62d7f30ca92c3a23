"""The shared routine for copies that keep holes."""

import errno
import os
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import Mock

import pytest

from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc, fail, read_in_full
from volgraph.graph.sparse import PAGE_BYTES, PIECE_BYTES, copy_sparse, write_sparse
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio

CALL, TIB = Call(), 1 << 40


@asynccontextmanager
async def two_files(size, extents):
    """Yield a brick, the fds of a file with `extents` and of an empty one, and a function that copies."""
    async with Graph(node := Memory("m")) as graph:
        source, target = Fd(flags=os.O_RDWR), Fd(flags=os.O_RDWR)
        for name, fd in ((b"source", source), (b"target", target)):
            fd.gfid = graph.seams.new_gfid()
            call = CALL.with_xdata({"gfid-req": fd.gfid})
            await node.create(call, Loc(parent=ROOT_GFID, name=name), os.O_RDWR, 0o600, 0, fd)
        for offset, data in extents.items():
            await node.writev(CALL, source, data, offset)
        await node.ftruncate(CALL, source, size)
        yield node, source, target, partial(copy_sparse, node, node, CALL, source, target)


@pytest.mark.parametrize("offsets", [(), (0,), (TIB - 4,), (5, 3 * PAGE_BYTES, PIECE_BYTES - 2, TIB // 2 + 1)])
async def test_copy_keeps_holes_without_reading_them(offsets):
    steps = []
    async with two_files(TIB, dict.fromkeys(offsets, b"data")) as (node, source, target, copy):
        assert await copy(TIB, steps.append)

        old, new = [(await node.fstat(CALL, fd)).iatt for fd in (source, target)]
        assert (new.size, new.blocks, sum(steps)) == (TIB, old.blocks, TIB)
        assert len(steps) <= len(offsets) + 2
        for offset in offsets:
            assert await read_in_full(node, CALL, target, 4, offset) == b"data"


@pytest.mark.parametrize("size", [0, 4, 3 * PIECE_BYTES, TIB - 1])
async def test_copy_reports_a_source_that_is_too_short(size):
    async with two_files(size, {0: b"data"}) as (_, _, _, copy):
        assert not await copy(TIB)


async def test_copy_without_seek_finds_holes_by_reading():
    size = 3 * PIECE_BYTES
    async with two_files(size, {size - 10: b"data"}) as (node, _, target, copy):
        node.seek = Mock(side_effect=fail(errno.EOPNOTSUPP))

        assert await copy(size)
        assert await read_in_full(node, CALL, target, 4, size - 10) == b"data"
        assert (await node.fstat(CALL, target)).iatt.blocks * 512 == PAGE_BYTES


async def test_dense_copy_costs_one_write_per_piece_and_no_seek():
    async with two_files(2 * PIECE_BYTES, {0: b"x" * 2 * PIECE_BYTES}) as (node, _, _, copy):
        node.seek, node.writev = Mock(), Mock(wraps=node.writev)

        assert await copy(2 * PIECE_BYTES)
        assert (node.seek.call_count, node.writev.call_count) == (0, 2)


@pytest.mark.parametrize("offset", [0, 1, PAGE_BYTES - 1])
async def test_write_changes_only_the_pages_that_differ(offset):
    data = bytes(PIECE_BYTES + PAGE_BYTES) + b"n" + bytes(2 * PAGE_BYTES)
    async with two_files(offset + len(data), {offset: b"o"}) as (node, fd, _, _):
        await write_sparse(node, CALL, fd, data, offset, old=b"o")

        assert await read_in_full(node, CALL, fd, len(data), offset) == data
        assert (await node.fstat(CALL, fd)).iatt.blocks * 512 == 2 * PAGE_BYTES
