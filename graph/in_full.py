"""Released import path of the helpers for complete reads and writes."""

from .helpers import read_in_full, write_in_full

__all__ = ["read_in_full", "write_in_full"]
