"""Detection of out-of-band writes made long after an in-doubt change.

After such a change a rule picks one copy, since no caller was told of a success. But the rule may discard only the
effects of that change. A user whose process was killed may well continue working on the files of one disk.

Timestamps decide only whether a version is saved as a conflict copy, never which one wins. So a wrong clock loses
nothing that the rule would keep.
"""

from __future__ import annotations

from itertools import product

from volgraph.graph import Iatt

from ..changelog import Kind
from ..verdict import witnessed
from .healing import Healing

LATER_NS = 60 * 10**9
"""The volume's own change reaches every replica within this time, even a server that hangs until it times out."""


async def was_written_later(healing: Healing, kind: Kind, child: int, file: Iatt) -> bool:
    """Return whether a replica's file was written long after the in-doubt change of the object being healed.

    Each copy that saw the change was modified then or later, so the earliest of their ctimes is the best estimate.
    """
    written_ns = min(file.mtime_ns, file.ctime_ns)  # a client may set an mtime in the future
    for marked in (each for each, count in witnessed(healing.copies, kind).items() if count):
        later_ns = written_ns - healing.copies[marked].iatt.ctime_ns
        if later_ns > LATER_NS and later_ns - await _most_ahead(healing, child, marked) > LATER_NS:
            return True
    return False


async def _most_ahead(healing: Healing, one: int, other: int) -> int:
    """Return an upper bound, in ns, for how far the clock of replica `one` is ahead of that of `other`."""
    clocks = healing.afr.clocks
    if one == other:
        return 0
    pairs = product(await clocks.ahead_of_ours(one), await clocks.ahead_of_ours(other))
    return max((mine - its for mine, its in pairs), default=0)
