"""Files that a features/shard above has cut into blocks.

A mirror holds only the first block at the file's name. The others are named after its gfid, and may be in other
mirrors. So a copy with another gfid would be the first block alone, and would look like a whole file.
"""

from __future__ import annotations

from volgraph.graph import Gfid, Loc

from .healing import Healing

CANNOT_BE_KEPT = (
    "it is cut into blocks, so the version that loses cannot be kept beside: save its first block with cp --copy, and"
    " then decide with --discard"
)


async def has_more_blocks(healing: Healing, child: int, gfid: Gfid) -> bool:
    """Is the file longer than what this copy holds under its gfid?"""
    from volgraph.translators.features.shard.sizes import ASKED, SIZE_KEY, Size  # here: few heals get so far

    found = await healing.child(child).lookup(healing.call.with_xdata(ASKED), Loc(gfid))
    size = (found.xdata or {}).get(SIZE_KEY)
    return isinstance(size, bytes) and Size.unpacked(size, gfid).length > found.iatt.size
