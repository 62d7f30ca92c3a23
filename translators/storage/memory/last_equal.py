"""The baseline table of storage/memory: each file's stat signature when all replicas were last known to be equal."""

from __future__ import annotations

from volgraph.graph import Gfid
from volgraph.graph.last_equal import Equality

from ..last_equal import LastEqualRecord


class LastEqualInMemory(LastEqualRecord):
    def __init__(self) -> None:
        self._rows: dict[Gfid, tuple[Equality, int]] = {}
        self._before: dict[Gfid, tuple[Equality, int]] = {}
        """The previous row of each file, which a power loss may bring back."""

    def _row(self, gfid: Gfid) -> Equality | None:
        return self._rows[gfid][0] if gfid in self._rows else None

    def _store(self, gfid: Gfid, row: Equality, followed_ns: int) -> None:
        if gfid in self._rows:
            self._before[gfid] = self._rows[gfid]
        self._rows[gfid] = row, followed_ns

    def _followed_since(self, time_ns: int) -> int:
        return sum(followed > time_ns for _, followed in self._rows.values())

    def removed(self, gfid: Gfid) -> None:
        """Drop the rows of a file whose last name was removed."""
        self._rows.pop(gfid, None)
        self._before.pop(gfid, None)

    def lose(self) -> None:
        """Simulate a power loss. The table is never synced, so every row reverts to its previous version."""
        self._rows, self._before = self._before, {}
