"""The limit on the number of out-of-band edits that a heal propagates.

A large number of edits on one disk suggests a restored backup, a faulty process or ransomware, so the operator decides.
"""

from __future__ import annotations

from collections.abc import Collection

from volgraph.graph import Gfid
from volgraph.graph.lazy_attrs import define, field

MANY = 100
"""Up to this many edits are always accepted."""
SHARE = 10
"""The limit if all files are compared: one file in `SHARE`, but at least `MANY`."""


@define(eq=False)
class CountedEdits:
    """The out-of-band edits that a heal has found."""

    files: set[Gfid] = field(factory=set)
    compared: int = 0
    """The number of files compared. 0 if only some were checked, so that a ratio would be meaningless."""
    counting: bool = False
    """True during the counting pass, in which no edit is propagated yet."""
    too_many_before: Collection[Gfid] = ()
    """The edits that an earlier volume-wide heal rejected as too many."""

    def are_too_many(self, followed: int) -> bool:
        """Return whether the limit is exceeded.

        `followed` is the number of edits propagated in the last day. It counts only if not all files are compared.
        """
        if self.compared:
            return len(self.files) > max(MANY, self.compared // SHARE)
        return bool(self.files & set(self.too_many_before)) or len(self.files) + followed > MANY
