"""What a unify remembers of a file that it cannot reach, told to an afr above together with the error.

The marks of the afr stand on the file, and go away with its disk. Without them, the afr would take a copy that this one
blames for a good one, and read an old version.
"""

from __future__ import annotations

from volgraph.graph import Iatt
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.missed import ALIKE_NS


@frozen
class Remembered:
    blames: frozenset[str]
    """The keys under which the file counts missed changes."""
    size: int
    mtime_ns: int

    def is_newer_than(self, key: str, copy: Iatt) -> bool:
        """`key`: that of the copy. Blame alone is not enough: a crash may have left it after a heal."""
        return key in self.blames and (copy.size != self.size or self.mtime_ns - copy.mtime_ns > ALIKE_NS)


class OutOfReach(OSError):
    """The error of a lookup for such a file. It does not travel over the network."""

    def __init__(self, error: OSError, remembered: Remembered) -> None:
        super().__init__(error.errno, error.strerror, error.filename)
        self.remembered = remembered
