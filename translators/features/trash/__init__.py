"""features/trash: keeps what is removed, replaced or overwritten, so that it can be restored.

trash       the fops: what is kept, and how
layout      the stored format, which `volgraph.trash` reads
clock       the age of batches, if a clock may be wrong
expiry      removing items by age and for space
"""

from .layout import (
    ACL_KEYS,
    BATCH_SECONDS,
    DIRECTORY_KEY,
    RECORD_KEY,
    REMOVED_DIRECTORY_KEY,
    Record,
    RecordKind,
    batch_name,
    batch_time,
    expired_time,
    holds_overwritten,
    is_sealed,
    prefixes,
    remove_xattrs,
    write_record,
)
from .trash import Trash

__all__ = [
    "ACL_KEYS",
    "BATCH_SECONDS",
    "DIRECTORY_KEY",
    "RECORD_KEY",
    "REMOVED_DIRECTORY_KEY",
    "Record",
    "RecordKind",
    "Trash",
    "batch_name",
    "batch_time",
    "expired_time",
    "holds_overwritten",
    "is_sealed",
    "prefixes",
    "remove_xattrs",
    "write_record",
]
