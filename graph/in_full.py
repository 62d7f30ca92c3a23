"""A released import path. Both functions are in `helpers`, and are exported by `volgraph.graph`."""

from .helpers import read_in_full, write_in_full

__all__ = ["read_in_full", "write_in_full"]
