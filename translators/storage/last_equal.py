"""Baselines: each file's stat signature when all replicas were last known to be equal.

`volgraph.graph.last_equal` explains their purpose. This module has the rules that both bricks share; each stores the
rows in its own way.

Baselines serve only to distinguish an out-of-band edit from a conflict. A lost or stale row is therefore harmless: the
operator decides instead.
"""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod

import attrs

from volgraph.graph import Gfid, fail
from volgraph.graph.last_equal import DAY_NS, REST_NS, CopyState, Equality, Look, Status


class LastEqualRecord(ABC):
    """The baselines of one brick, with one row per file."""

    # --- storage ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _row(self, gfid: Gfid) -> Equality | None:
        """Return a file's row, or None if it has none or the table cannot be read."""

    @abstractmethod
    def _store(self, gfid: Gfid, row: Equality, followed_ns: int) -> None:
        """Store a row. `followed_ns` is when an out-of-band edit of the file was propagated, or 0."""

    @abstractmethod
    def _followed_since(self, time_ns: int) -> int:
        """Return the number of files whose `followed_ns` is after `time_ns`."""

    # --- for the fops of the brick ------------------------------------------------------------------------------------

    def answer(self, gfid: Gfid, st: Status, now_ns: int) -> bytes:
        """Return the reply to a getxattr of the baseline key."""
        look, row = Look.of(st), self._row(gfid)
        followed = 0 if row is None or row.look == look else self._followed_since(now_ns - DAY_NS)
        return CopyState(look, now_ns, followed, row).pack()

    def is_current(self, gfid: Gfid, st: Status) -> bool:
        """Whether the file has not been touched since it was equal on all replicas."""
        row = self._row(gfid)
        return row is not None and row.rested and row.look == Look.of(st)

    def learn(self, gfid: Gfid, st: Status, packed: bytes, now_ns: int) -> None:
        """Handle a setxattr that declares all replicas equal.

        Raises EAGAIN if this replica has changed since it was read, and EINVAL if the value is malformed.
        """
        told = Equality.unpack(packed)
        if told.look != Look.of(st):
            raise fail(errno.EAGAIN, gfid.text)
        self._keep(gfid, told, now_ns)

    def attributes_changed(self, gfid: Gfid, before: Status, after: Status, now_ns: int) -> None:
        """Handle a setattr that aligns the attributes of equal replicas. Update the row only if it matched `before`."""
        row = self._row(gfid)
        if row is not None and row.look == Look.of(before):
            self._keep(gfid, attrs.evolve(row, look=Look.of(after)), now_ns)

    def _keep(self, gfid: Gfid, row: Equality, now_ns: int) -> None:
        rested = now_ns - row.look.ctime_ns >= REST_NS
        self._store(gfid, attrs.evolve(row, rested=rested), now_ns if row.followed else 0)
