"""Crash-safe deletion of the blocks of a file whose last link is removed.

Before the link is removed, a marker is created in `/.shard/.remove_me`: a file that is named after the gfid and carries
the size xattrs. The blocks are deleted once the file is no longer open on this client. If the client dies first,
another client finds the marker and deletes the blocks.
"""

import errno
import os
from contextlib import suppress

from attrs import define, field

from volgraph.graph import Call, Fd, Gfid, Loc
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger

from .blocks import REMOVED, Blocks, internal_call
from .sizes import ASKED, SIZE_KEY, Size, block_size_in, xattrs_of

log = get_logger("shard")

FIRST_SECONDS = 10.0
"""Delay before the first scan for markers that other clients left. A command that finishes sooner does not scan."""
PAUSE_SECONDS = 600.0
AGAIN_SECONDS = 1.0
"""Delay between attempts, because a brick may still be closing the file."""
ATTEMPTS = 3


@define(eq=False)
class Removal:
    blocks: Blocks
    open_here: set[Gfid] = field(factory=set)
    """Unlinked files that are still open through this graph."""

    async def announce(self, call: Call, gfid: Gfid, block_size: int, length: int) -> None:
        xdata = {"gfid-req": self.blocks.shard.seams.new_gfid(), **xattrs_of(block_size, Size(length))}
        await self.blocks.make_file(call, marker_of(gfid), xdata)

    async def withdraw(self, call: Call, gfid: Gfid) -> None:
        """Remove the marker of a file that was not unlinked after all."""
        with best_effort(log):
            await self.blocks.shard.child.unlink(internal_call(call, "unlink"), marker_of(gfid))

    async def finish(self, call: Call, gfid: Gfid, length: int) -> None:
        """Delete a file's blocks, after it was unlinked or after its last close since then.

        `length` is needed because the file may have grown beyond the size in the marker.
        """
        for _ in range(ATTEMPTS):
            with best_effort(log):  # a later scan will find the marker
                if gfid in self.open_here or await self._removed(call, gfid, length):
                    return
            await self.blocks.shard.seams.clock.sleep(AGAIN_SECONDS)

    async def _removed(self, call: Call, gfid: Gfid, length: int = 0) -> bool:
        """Delete the blocks and then the marker. Return False if the file is still linked or open somewhere."""
        child, asking = self.blocks.shard.child, internal_call(call)
        try:
            await child.fstat(asking, Fd(gfid, os.O_RDONLY))
            return False
        except OSError as error:
            if error.errno not in ABSENT:
                raise
        try:
            marker = (await child.lookup(internal_call(call, xdata=ASKED), marker_of(gfid))).xdata or {}
        except OSError as error:
            if error.errno in ABSENT:
                return True  # another client deleted it first
            raise
        block_size = block_size_in(marker, gfid)
        length = max(length, Size.unpacked(marker.get(SIZE_KEY, b""), gfid).length)
        if block_size:
            await self.blocks.remove(call, gfid, range(1, -(-length // block_size)))
        await child.unlink(internal_call(call, "unlink"), marker_of(gfid))
        return True

    async def require_blocks(self, call: Call, gfid: Gfid) -> None:
        """Check that a missing block of an open file is a hole, and raise ESTALE if it may have been deleted.

        A client that unlinks a file cannot see who else has it open, and deletes its blocks. Without this check, the
        reader would get zeros.
        """
        places = [Loc(gfid), *([marker_of(gfid)] if gfid in self.open_here else [])]
        for place in places:
            try:
                await self.blocks.shard.child.lookup(internal_call(call), place)
                return
            except OSError as error:
                if error.errno not in ABSENT:
                    raise
        raise OSError(errno.ESTALE, "another client has removed or replaced the file, and its blocks are gone")

    async def resume_deletions(self) -> None:
        """Periodically complete the deletions that have a marker, for as long as the volume is open."""
        shard = self.blocks.shard
        await shard.seams.clock.sleep(FIRST_SECONDS)
        while True:
            call = Call(attributes=False)
            with best_effort(log):
                for entry in await entries_of(shard.child, call, REMOVED):
                    with best_effort(log), suppress(ValueError):
                        gfid = Gfid.from_text(entry.name.decode("ascii", "replace"))
                        if gfid not in self.open_here:
                            await self._removed(call, gfid)
            await shard.seams.clock.sleep(PAUSE_SECONDS)


def marker_of(gfid: Gfid) -> Loc:
    return Loc(parent=REMOVED, name=gfid.text.encode())
