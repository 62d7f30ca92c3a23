"""Tells whether the edits on one disk are too many for a person to have made them by hand. Then a folder was restored,
or a faulty program or ransomware has written there, and a person decides."""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define, field

MANY = 100
"""Up to so many are never too many."""
SHARE = 10
"""Of all files, one in `SHARE` may be edited."""


@define(eq=False)
class CountedEdits:
    """The edits that a heal has met."""

    files: set[Gfid] = field(factory=set)
    compared: int = 0
    """How many files were compared. 0: only some were looked at, so that their share tells nothing."""
    counting: bool = False
    """The heal follows no edit yet, because it has not met all of them."""
    too_many_before: Collection[Gfid] = ()
    """An earlier heal of everything has found these to be too many."""

    def are_too_many(self, followed: int) -> bool:
        """`followed`: how many edits were followed in the last day. It counts if not all files are compared."""
        if self.compared:
            return len(self.files) > max(MANY, self.compared // SHARE)
        return bool(self.files & set(self.too_many_before)) or len(self.files) + followed > MANY
