"""Solo runs: the latest range of generations that a replica passed while another was offline, stored on its root.

With three replicas, a restored one may run alongside a peer that cannot detect the rollback, until its generation is as
high as before. When the third replica returns, it has recorded a generation that the restored one passed without it.
That is only possible if the number was issued twice, so the restored replica lacks the changes from the first time.

Every run ever written remains true, so clients need no lock: at worst one shortens another's run.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping

_ID_BYTES = 8
_RUN = struct.Struct(f">{_ID_BYTES}sQQ")
"""The other disk's UUID prefix, and the first and last generation passed without it."""
BYTES_EACH = _RUN.size
NONE = bytes(_RUN.size)
"""The value that clears all runs."""

Runs = Mapping[bytes, tuple[int, int]]
"""The first and last generation of each run, by UUID prefix."""


def read(value: object) -> Runs:
    """Decode the runs. A missing or malformed value decodes as empty."""
    if not isinstance(value, (bytes, bytearray, memoryview)) or len(value) % _RUN.size:
        return {}
    return {disk: (first, last) for disk, first, last in _RUN.iter_unpack(value) if first}


def was_away(runs: Runs, disk: bytes, milestone: int) -> bool:
    """Return whether this generation was passed without the disk that has this UUID."""
    first, last = runs.get(disk[:_ID_BYTES], (1, 0))
    return first <= milestone <= last


def with_one_more(runs: Runs, away: Collection[bytes], milestone: int) -> bytes:
    """Return the encoded runs after a generation that the disks with the UUIDs `away` missed."""
    value = b""
    for disk in away:
        first = runs[disk[:_ID_BYTES]][0] if was_away(runs, disk, milestone - 1) else milestone
        value += _RUN.pack(disk, first, milestone)
    return value
