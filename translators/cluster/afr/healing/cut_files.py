"""Detection of files that a `features/shard` above has split into blocks.

Only the first block is stored at the file's name. The others are named after its gfid and may be stored in other afrs.
A duplicate with a new gfid would therefore have only the first block, yet look like a complete file.
"""

from __future__ import annotations

from volgraph.graph import Gfid, Loc

from .healing import Healing

CANNOT_BE_KEPT = (
    "it is cut into blocks, so the version that loses cannot be kept beside: save its first block with cp --copy, and"
    " then decide with --discard"
)


async def has_more_blocks(healing: Healing, child: int, gfid: Gfid) -> bool:
    """Return whether the sharded file is longer than what this replica stores under its gfid."""
    from volgraph.translators.features.shard.sizes import ASKED, SIZE_KEY, Size  # lazy: rarely needed

    found = await healing.child(child).lookup(healing.call.with_xdata(ASKED), Loc(gfid))
    size = (found.xdata or {}).get(SIZE_KEY)
    return isinstance(size, bytes) and Size.unpacked(size, gfid).length > found.iatt.size
