"""All names of a directory, as one node has it."""

from __future__ import annotations

import anyio.lowlevel

from .replies import Entry
from .translator import Translator
from .types import Call, Fd, Gfid, Loc

LISTING_BYTES = 128 * 1024

NO_FILES = frozenset((b".", b"..", b"lost+found"))
"""Names in the root of a disk that say nothing about its files: each new ext4 disk has the last one."""


async def entries_of(
    child: Translator, call: Call, gfid: Gfid, attributes: bool = False, into: list[Entry] | None = None
) -> list[Entry]:
    """All names of a directory. With `attributes`, those come along where the child can tell them. If the listing
    fails, a list given as `into` has the names up to there."""
    fd = Fd(gfid, is_dir=True)
    await child.opendir(call, Loc(gfid), fd)
    entries = [] if into is None else into
    offset = 0
    try:
        while True:
            reply = await (child.readdirp if attributes else child.readdir)(call, fd, LISTING_BYTES, offset)
            entries += reply.entries
            if reply.end or not reply.entries:
                return entries
            offset = reply.entries[-1].offset
            await anyio.lowlevel.checkpoint()  # a brick that answers at once would keep all other tasks waiting
    finally:
        child.release(fd)
