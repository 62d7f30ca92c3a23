"""Which milestones a copy has passed while another one was away: its root bears the latest run of them.

Of three copies, a restored one may work beside one that does not know better, until its number is as high as before.
Then the third copy comes back. It has noted a milestone that the restored one has passed without it. That cannot be, so
the number was given out twice, and the restored copy lacks what was changed before the first time.

Every run that was ever written stays true. So two programs need no lock: at worst one shortens the other's run.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping

_ID_BYTES = 8
_RUN = struct.Struct(f">{_ID_BYTES}sQQ")
"""The beginning of the other disk's id; the first milestone without it, and the last."""
BYTES_EACH = _RUN.size
NONE = bytes(_RUN.size)
"""The value that replaces all runs."""

Runs = Mapping[bytes, tuple[int, int]]
"""By the beginning of a disk's id."""


def read(value: object) -> Runs:
    """Empty if the value is missing, or of another form."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _RUN.size:
        return {}
    return {disk: (first, last) for disk, first, last in _RUN.iter_unpack(value) if first}


def was_away(runs: Runs, disk: bytes, milestone: int) -> bool:
    """Was this milestone passed without the disk with this id?"""
    first, last = runs.get(disk[:_ID_BYTES], (1, 0))
    return first <= milestone <= last


def with_one_more(runs: Runs, away: Collection[bytes], milestone: int) -> bytes:
    """The value for a root after a milestone that the disks with these ids have missed."""
    value = b""
    for disk in away:
        first = runs[disk[:_ID_BYTES]][0] if was_away(runs, disk, milestone - 1) else milestone
        value += _RUN.pack(disk, first, milestone)
    return value
