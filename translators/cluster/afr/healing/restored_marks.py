"""Detection of changelog counters that were restored from a backup along with their file.

A backup taken while a replica was offline has files that blame that replica. If such a file is restored later, it
blames the replica again, although that was healed long ago and may have current data. The change journal is not
restored with a file, which distinguishes such counters from real ones.
"""

from __future__ import annotations

from ..copies import QUICK_BYTES_MAX
from ..on_record import keeps_record, missed_by_copies
from ..verdict import accusers, later_than_accusers
from .comparing import compare_bytes
from .examining import mark_conflict
from .healing import Healing


async def doubt_restored_marks(healing: Healing, quick: bool = False) -> None:
    """Put a file into split-brain if its counters appear to come from a backup.

    That is the case if a blamed copy was written after all its accusers, has different contents, and has no journal
    entry. The file must be locked. With `quick`, a caller is waiting, so a large file is not read.
    """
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
