"""A write with O_APPEND among its flags goes to the end of the file, however its fd was opened.

A brick of GlusterFS ignores the flags of a write: it appends only through an fd that was opened with O_APPEND.
Otherwise it writes at the offset, over what another client has appended meanwhile. So such a write goes through a
second fd.
"""

from __future__ import annotations

import errno
import os

from volgraph.graph import Buffer, Call, Fd, Loc, Translator, Written

from .opened import ONCE, REOPENING, OpenFd


def needs_second_fd(slot: OpenFd | None) -> bool:
    """Not an fd whose write is to fail: it is lost, or only for reading."""
    return slot is None or not (slot.lost or slot.flags & os.O_APPEND or slot.flags & os.O_ACCMODE == os.O_RDONLY)


async def append(client: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Written:
    """The second fd is closed with the first one; at once, if that was never opened."""
    slot: OpenFd | None = fd.slots.get(client)
    second = slot.appending if slot is not None else None
    if second is None:
        second = await _second_fd(client, call, fd, slot)
        if second is None:
            return await client.writev(call, fd, data, offset, flags & ~os.O_APPEND)
        if slot is not None and slot.appending is None and not slot.released:
            slot.appending = second
    kept = slot is not None and slot.appending is second
    try:
        return await client.writev(call, second, data, offset, flags)
    finally:
        if not kept:
            client.release(second)


async def _second_fd(client: Translator, call: Call, fd: Fd, slot: OpenFd | None) -> Fd | None:
    """None: the file is open, and cannot be opened once more, as it has no name, or the brick distrusts root."""
    second = Fd(fd.gfid, (os.O_WRONLY if slot is None else slot.flags & ~ONCE) | os.O_APPEND)
    for caller in (call.with_xdata(None), REOPENING):  # the caller may have lost its rights since the first open
        try:
            await client.open(caller, Loc(fd.gfid), second.flags, second)
            return second
        except OSError as error:
            if slot is None or error.errno not in (errno.EACCES, errno.ENOENT, errno.ESTALE):
                raise
        except BaseException:
            client.release(second)  # the server opens it all the same
            raise
    return None
