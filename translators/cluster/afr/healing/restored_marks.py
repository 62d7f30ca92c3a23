"""Marks that came out of a backup, together with their file.

A backup that was made while a copy was away has files that blame that copy. If a person restores such a file later, it
blames that copy again, although that one was healed long ago and may have the work of today. The record of missed
changes is not restored with a file, and that tells such a mark from a true one.
"""

from __future__ import annotations

from ..copies import QUICK_BYTES_MAX
from ..on_record import keeps_record, missed_by_copies
from ..verdict import accusers, later_than_accusers
from .comparing import compare_bytes
from .examining import mark_conflict
from .healing import Healing


async def doubt_restored_marks(healing: Healing, quick: bool = False) -> None:
    """Make a conflict of a file if a blamed copy was written after all that blame it, holds other bytes, and is not on
    record as having missed anything. The file must be locked. `quick`: a caller waits, so a long file is not read."""
    afr, copies = healing.afr, healing.copies
    later = later_than_accusers(copies) - afr.copies.unfilled - afr.choice.shared
    if not later:
        return
    on_record = (await missed_by_copies(afr, healing.call, healing.gfid)).get(b"", {})
    for child in sorted(later - on_record.keys()):
        blaming = sorted(accusers(copies, child))
        if not all([await keeps_record(healing.child(each), healing.call) for each in blaming]):
            continue
        files = {each: copies[each].iatt for each in (blaming[0], child)}
        is_long = quick and min(iatt.size for iatt in files.values()) > QUICK_BYTES_MAX
        if is_long or not (await compare_bytes(afr, healing.call, files)).alike:
            await mark_conflict(healing)
            return
