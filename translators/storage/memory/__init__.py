"""storage/memory: a brick in memory."""

from .memory import Memory
from .store import Fault, Faults, Item, Keep, MemoryStore

__all__ = ["Fault", "Faults", "Item", "Keep", "Memory", "MemoryStore"]
