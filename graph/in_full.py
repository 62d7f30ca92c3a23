"""Complete reads and writes. One `readv` or `writev` may transfer only a part, so these repeat it."""

import errno

from .errors import fail
from .replies import Written
from .translator import Translator
from .types import Buffer, Call, Fd


async def read_in_full(node: Translator, call: Call, fd: Fd, size: int, offset: int) -> Buffer:
    """Read `size` bytes at `offset`. The result is shorter only at the end of the file."""
    reply = await node.readv(call, fd, size, offset)
    if len(reply.data) >= size or reply.end:
        return reply.data
    data = bytearray(reply.data)
    while len(data) < size and len(reply.data) and not reply.end:
        reply = await node.readv(call, fd, size - len(data), offset + len(data))
        data += reply.data
    return data


async def write_in_full(node: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
    """Write all of `data`, or raise.

    A disk that fills up accepts a part first, and reports the error for the rest. Raise EIO if the node accepts nothing
    without reporting an error.
    """
    first = last = await node.writev(call, fd, data, offset, flags)
    done = first.count
    if done >= len(data):
        return first
    while done < len(data):
        if last.count <= 0:
            raise fail(errno.EIO, f"{node.name}: {done} of {len(data)} bytes written")
        last = await node.writev(call, fd, memoryview(data)[done:], offset + done, flags)
        done += last.count
    return Written(done, first.pre, last.post, first.xdata)
