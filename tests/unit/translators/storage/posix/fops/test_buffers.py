"""storage/posix: the buffers of reads. They are given out again, and begin where the kernel copies fast."""

import pytest

from volgraph.translators.storage.posix.fops.file_ops import AHEAD, REUSED_MAX, REUSED_MIN, Buffers

SIZES = [REUSED_MIN, 1 << 20, REUSED_MAX, REUSED_MAX + 1]


@pytest.mark.parametrize("size", SIZES)
def test_a_buffer_begins_behind_the_bytes_that_slow_the_kernel_down(size: int) -> None:
    buffer = Buffers().of(size)
    assert len(buffer) == size
    assert buffer.__alloc__() == size + AHEAD + 1, "the free bytes are still before it, so nothing was copied"


@pytest.mark.parametrize("size", SIZES)
def test_a_buffer_is_given_out_again_only_when_no_caller_holds_it(size: int) -> None:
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


def test_a_read_that_came_short_cuts_its_buffer() -> None:
    buffer = Buffers().of(REUSED_MIN)
    buffer[:3] = b"abc"
    del buffer[3:]
    assert buffer == b"abc"
