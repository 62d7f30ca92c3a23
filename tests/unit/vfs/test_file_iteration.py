"""`async for line in file`, and `aclose`."""

import errno
import io
from contextlib import aclosing
from unittest.mock import Mock

import pytest

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@pytest.mark.parametrize("block", [1, 3, 4, 100])
@pytest.mark.parametrize("data", [b"", b"\n\n", b"one\ntwo\n", b"a long line\r\nno\rend"])
async def test_lines_and_positions_match_builtin_files(scratch, monkeypatch, data, block):
    monkeypatch.setattr("volgraph.vfs.file.ITERATION_BYTES", block)
    await scratch.write_bytes("/f", data)
    model = io.BytesIO(data)
    async with scratch.open("/f") as file:
        assert [(line, await file.tell()) async for line in file] == [(line, model.tell()) for line in model]


async def test_lines_share_a_read(scratch):
    await scratch.write_bytes("/f", b"line\n" * 1000)
    scratch.graph.top.readv = readv = Mock(wraps=scratch.graph.top.readv)
    async with scratch.open("/f") as file:
        assert (len([line async for line in file]), readv.call_count) == (1000, 2)


async def test_write_seek_and_lock_discard_what_was_read_ahead(scratch):
    await scratch.write_bytes("/f", b"a\nb\nc\nd\ne\n")
    async with scratch.open("/f", "r+b") as file, scratch.open("/f", "r+b") as other:
        assert await anext(file) == b"a\n"
        await file.pwrite(b"B", 2)
        assert await anext(file) == b"B\n"
        await other.pwrite(b"C", 4)
        await file.seek(4)
        assert await anext(file) == b"C\n"
        await other.pwrite(b"D", 6)
        async with file.lock():
            assert await anext(file) == b"D\n"
        assert await file.read() == b"e\n"


async def test_iteration_needs_an_open_readable_file(scratch):
    async with aclosing(await scratch.open("/f", "wb")) as file:
        with pytest.raises(OSError) as caught:
            await anext(file)
        assert caught.value.errno == errno.EBADF
    with pytest.raises(ValueError, match="closed file"):
        aiter(file)
