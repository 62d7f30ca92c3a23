"""The scrub cursor, which records how far a scrub has got.

A scrub may take days and be interrupted. The next one resumes at the cursor and then wraps around, so every file is
eventually compared even if no scrub ever finishes.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from volgraph.graph import ROOT_LOC, Call, Gfid, Translator
from volgraph.graph.lazy_attrs import define, field

from ..replica_set import ReplicaSet

NOTED_SECONDS = 10.0
"""The minimum interval between two writes of the cursor."""


@define(eq=False)
class Progress:
    """The scrub cursor, stored in an xattr of the root on the first online child."""

    _afr: ReplicaSet
    _call: Call
    _noted_at: float = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._noted_at = self._afr.seams.clock.monotonic()

    async def in_turn(self, gfids: Iterable[Gfid]) -> list[Gfid]:
        """Sort the objects, starting with those that the last scrub did not reach."""
        order, last = sorted(gfids), b""
        with suppress(OSError):  # no scrub was interrupted
            last = (await self._node.getxattr(self._call, ROOT_LOC, self._key)).values[self._key]
        rest = [gfid for gfid in order if gfid > last]
        return rest + order[: len(order) - len(rest)]

    async def reached(self, gfid: Gfid) -> None:
        """Move the cursor to this object, unless it was written recently."""
        now = self._afr.seams.clock.monotonic()
        if now - self._noted_at >= NOTED_SECONDS:
            self._noted_at = now
            with suppress(OSError):
                await self._node.setxattr(self._call, ROOT_LOC, {self._key: gfid})

    async def ended(self) -> None:
        """Remove the cursor at the end of a scrub."""
        with suppress(OSError):
            await self._node.removexattr(self._call, ROOT_LOC, self._key)

    @property
    def _node(self) -> Translator:
        return self._afr.copies.first_up()

    @property
    def _key(self) -> str:
        return self._afr.copies.keys.compared
