"""storage/posix: read buffers are reused, and start at an offset at which the kernel copies quickly."""

import pytest

from volgraph.translators.storage.posix.fops.file_ops import AHEAD, REUSED_MAX, REUSED_MIN, Buffers

SIZES = [REUSED_MIN, 1 << 20, REUSED_MAX, REUSED_MAX + 1]


@pytest.mark.parametrize("size", SIZES)
def test_read_buffer_is_allocated_with_leading_padding(size: int) -> None:
    buffer = Buffers().of(size)
    assert len(buffer) == size
    assert buffer.__alloc__() == bytearray(size + AHEAD).__alloc__(), "the padding must remain, or it was copied"


@pytest.mark.parametrize("size", SIZES)
def test_read_buffer_is_reused_only_when_unreferenced(size: int) -> None:
    buffers = Buffers()
    held, other = buffers.of(size), buffers.of(size)
    assert held is not other
    view, number = memoryview(other), id(other)
    del other
    assert id(buffers.of(size)) != number
    del view
    if size <= REUSED_MAX:
        last = buffers.of(size)
        number = id(last)
        del last
        assert id(buffers.of(size)) == number


def test_read_buffer_can_be_truncated_after_short_read() -> None:
    buffer = Buffers().of(REUSED_MIN)
    buffer[:3] = b"abc"
    del buffer[3:]
    assert buffer == b"abc"
