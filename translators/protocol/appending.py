"""Per-write O_APPEND on GlusterFS bricks.

A write with O_APPEND in its flags must go to the end of the file, however its fd was opened. A GlusterFS brick ignores
the flags of a write and appends only through an fd that was opened with O_APPEND. Otherwise it writes at the given
offset and overwrites what another client has appended in the meantime. Such writes therefore use a second fd.
"""

from __future__ import annotations

import errno
import os

from volgraph.graph import Buffer, Call, Fd, Loc, Translator, Written

from .opened import ONCE, REOPENING, OpenFd


def needs_second_fd(slot: OpenFd | None) -> bool:
    """Return whether an append needs a second fd. A lost or read-only fd gets none, because the write must fail."""
    return slot is None or not (slot.lost or slot.flags & os.O_APPEND or slot.flags & os.O_ACCMODE == os.O_RDONLY)


async def append(client: Translator, call: Call, fd: Fd, data: Buffer, offset: int, flags: int) -> Written:
    """Append through a second fd that is opened with O_APPEND.

    The second fd is closed together with `fd`, or right after the write if `fd` is anonymous.
    """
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
    """Open the file again with O_APPEND.

    Return None if `fd` is open but the file cannot be opened again, because it is unlinked or the brick squashes root.
    """
    second = Fd(fd.gfid, (os.O_WRONLY if slot is None else slot.flags & ~ONCE) | os.O_APPEND)
    for caller in (call.with_xdata(None), REOPENING):  # the caller may have lost access since the first open
        try:
            await client.open(caller, Loc(fd.gfid), second.flags, second)
            return second
        except OSError as error:
            if slot is None or error.errno not in (errno.EACCES, errno.ENOENT, errno.ESTALE):
                raise
        except BaseException:
            client.release(second)  # the server completes the open regardless
            raise
    return None
