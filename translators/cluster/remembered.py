"""What a unify has recorded about an unreachable file, passed to an afr above along with the error.

The afr's pending counters are stored on the file, and become unavailable with its disk. Without them the afr would
treat a replica that this one blames as good, and read stale data.
"""

from __future__ import annotations

from volgraph.graph import Iatt
from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.missed import ALIKE_NS


@frozen
class Remembered:
    blames: frozenset[str]
    """The xattr keys under which the file blames other replicas."""
    size: int
    mtime_ns: int

    def is_newer_than(self, key: str, copy: Iatt) -> bool:
        """Return whether the recorded file is newer than the replica `copy`, whose blame key is `key`.

        Blame alone is not enough, as a crash may have left it behind after a heal.
        """
        return key in self.blames and (copy.size != self.size or self.mtime_ns - copy.mtime_ns > ALIKE_NS)


class OutOfReach(OSError):
    """A lookup error that carries a `Remembered`. That part is not sent over the network."""

    def __init__(self, error: OSError, remembered: Remembered) -> None:
        super().__init__(error.errno, error.strerror, error.filename)
        self.remembered = remembered
