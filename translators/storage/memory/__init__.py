"""storage/memory: a brick in memory, with fault injection and simulated power loss.

memory      the `Memory` translator, its table of fops, and the lock fops
node        the state that all fops share: lifecycle, object resolution and space accounting
entry_ops   lookup, creation, removal, rename and directory listings
file_ops    opening, reading, writing and syncing files
attr_ops    attributes, xattrs and statfs
store       the inode tree, its unsynced changes and the fault plan
inode       one object, and sparse file contents
"""

from .inode import PAGE, Inode, SparseBytes
from .memory import Memory
from .store import Fault, Faults, Item, Journal, Keep, MemoryChangeJournal, MemoryStore, Place

__all__ = [
    "PAGE",
    "Fault",
    "Faults",
    "Inode",
    "Item",
    "Journal",
    "Keep",
    "Memory",
    "MemoryChangeJournal",
    "MemoryStore",
    "Place",
    "SparseBytes",
]
