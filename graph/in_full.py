"""Reading and writing a whole range. One `readv` or `writev` may do only a part of it, and says so."""

from __future__ import annotations

import errno

from .errors import fail
from .replies import Written
from .translator import Translator
from .types import Buffer, Call, Fd


async def read_in_full(node: Translator, call: Call, fd: Fd, size: int, offset: int) -> Buffer:
    """`size` bytes from `offset` on. Fewer only where the file ends."""
    reply = await node.readv(call, fd, size, offset)
    if len(reply.data) >= size or reply.end:
        return reply.data
    data = bytearray(reply.data)
    while len(data) < size and len(reply.data) and not reply.end:
        reply = await node.readv(call, fd, size - len(data), offset + len(data))
        data += reply.data
    return data


async def write_in_full(node: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Written:
    """Write all of `data`, or raise. A disk that fills up takes a part first, and tells its error with the rest. EIO:
    the node takes no byte and names no error."""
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
