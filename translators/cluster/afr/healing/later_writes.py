"""Files that were written long after a change of unknown outcome: a person has done that, on the disk itself.

After such a change a rule picks one copy, as no caller was told of a success. But the rule may drop only what that
change has done. Someone whose program was killed may well go on with the files of one disk.

The times decide only whether a version is kept beside, never which one is right. So a wrong clock loses nothing that
the rule would keep.
"""

from __future__ import annotations

from itertools import product

from volgraph.graph import Iatt

from ..changelog import Kind
from ..verdict import witnessed
from .healing import Healing

LATER_NS = 60 * 10**9
"""The volume's own change reaches the copies within this time, also on a server that hangs until it is given up."""


async def was_written_later(healing: Healing, kind: Kind, child: int, file: Iatt) -> bool:
    """Was this file of a copy written long after the unknown change of the object that is healed? Each copy that has
    its mark was changed at that time or after it, so the earliest ctime of these tells the time best."""
    written_ns = min(file.mtime_ns, file.ctime_ns)  # a program may set an mtime in the future
    for marked in (each for each, count in witnessed(healing.copies, kind).items() if count):
        later_ns = written_ns - healing.copies[marked].iatt.ctime_ns
        if later_ns > LATER_NS and later_ns - await _most_ahead(healing, child, marked) > LATER_NS:
            return True
    return False


async def _most_ahead(healing: Healing, one: int, other: int) -> int:
    """How far the clock of one copy may be ahead of that of another, in ns."""
    clocks = healing.afr.clocks
    if one == other:
        return 0
    pairs = product(await clocks.ahead_of_ours(one), await clocks.ahead_of_ours(other))
    return max((mine - its for mine, its in pairs), default=0)
