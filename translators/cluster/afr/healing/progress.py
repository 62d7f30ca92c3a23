"""How far a comparison of everything has come.

A comparison may take days and be interrupted. The next one begins where it ended, and compares the rest afterwards. So
every file is compared in the end, even if no comparison ever finishes.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from volgraph.graph import ROOT_LOC, Call, Gfid, Translator
from volgraph.graph.lazy_attrs import define, field

from ..replica_set import ReplicaSet

NOTED_SECONDS = 10.0
"""The time between two notes on the disk."""


@define(eq=False)
class Progress:
    """The note is an extended attribute of the root, on the first child that is up."""

    _afr: ReplicaSet
    _call: Call
    _noted_at: float = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._noted_at = self._afr.seams.clock.monotonic()

    async def in_turn(self, gfids: Iterable[Gfid]) -> list[Gfid]:
        """Sort the objects: first those that the last comparison has not reached."""
        order, last = sorted(gfids), b""
        with suppress(OSError):  # no comparison was interrupted
            last = (await self._node.getxattr(self._call, ROOT_LOC, self._key)).values[self._key]
        rest = [gfid for gfid in order if gfid > last]
        return rest + order[: len(order) - len(rest)]

    async def reached(self, gfid: Gfid) -> None:
        """Note this object, unless the last note is recent."""
        now = self._afr.seams.clock.monotonic()
        if now - self._noted_at >= NOTED_SECONDS:
            self._noted_at = now
            with suppress(OSError):
                await self._node.setxattr(self._call, ROOT_LOC, {self._key: gfid})

    async def ended(self) -> None:
        """Remove the note: everything is compared."""
        with suppress(OSError):
            await self._node.removexattr(self._call, ROOT_LOC, self._key)

    @property
    def _node(self) -> Translator:
        return self._afr.copies.first_up()

    @property
    def _key(self) -> str:
        return self._afr.copies.keys.compared
