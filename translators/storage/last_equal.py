"""What a brick remembers of its files: how each looked when all copies were last known to be equal. graph/last_equal.py
says why. These are the rules of both bricks; each stores the rows in its own way.

The rows only serve to tell an edit from a conflict. So a row that is lost, or of an earlier time, does no harm: then a
person decides.
"""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod

import attrs

from volgraph.graph import Gfid, fail
from volgraph.graph.last_equal import DAY_NS, REST_NS, CopyState, Equality, Look, Status


class LastEqualRecord(ABC):
    """The rows of one brick, by file."""

    # --- storage ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _row(self, gfid: Gfid) -> Equality | None:
        """None also if the rows cannot be read."""

    @abstractmethod
    def _store(self, gfid: Gfid, row: Equality, followed_ns: int) -> None:
        """`followed_ns`: when an edit of this file was followed, or 0."""

    @abstractmethod
    def _followed_since(self, time_ns: int) -> int:
        """How many files have a `followed_ns` after this time."""

    # --- for the fops of the brick ------------------------------------------------------------------------------------

    def answer(self, gfid: Gfid, st: Status, now_ns: int) -> bytes:
        """The answer to getxattr."""
        look, row = Look.of(st), self._row(gfid)
        followed = 0 if row is None or row.look == look else self._followed_since(now_ns - DAY_NS)
        return CopyState(look, now_ns, followed, row).pack()

    def is_current(self, gfid: Gfid, st: Status) -> bool:
        """Whether the file has not been touched since it was equal on all replicas."""
        row = self._row(gfid)
        return row is not None and row.rested and row.look == Look.of(st)

    def learn(self, gfid: Gfid, st: Status, packed: bytes, now_ns: int) -> None:
        """setxattr: all copies are equal. EAGAIN this copy was changed after it was read; EINVAL."""
        told = Equality.unpack(packed)
        if told.look != Look.of(st):
            raise fail(errno.EAGAIN, gfid.text)
        self._keep(gfid, told, now_ns)

    def attributes_changed(self, gfid: Gfid, before: Status, after: Status, now_ns: int) -> None:
        """A setattr that makes the attributes of equal copies equal. The row holds on if the copy has fitted it."""
        row = self._row(gfid)
        if row is not None and row.look == Look.of(before):
            self._keep(gfid, attrs.evolve(row, look=Look.of(after)), now_ns)

    def _keep(self, gfid: Gfid, row: Equality, now_ns: int) -> None:
        rested = now_ns - row.look.ctime_ns >= REST_NS
        self._store(gfid, attrs.evolve(row, rested=rested), now_ns if row.followed else 0)
