"""Batching of concurrent path resolutions into one message to the servers.

A lone caller sends its query immediately. If others are waiting too, it waits until the end of this event loop
iteration and includes the queries that arrive meanwhile. So no result is older than its query.
"""

from __future__ import annotations

from volgraph.graph import Gfid, Iatt, ReplyFuture
from volgraph.graph.glances import PATHS_MAX, Paths, Seen
from volgraph.graph.lazy_attrs import define, field

from .caller import Caller

NO_ANSWERS: Seen = [None] * PATHS_MAX


@define(eq=False)
class GatheredGlances:
    caller: Caller
    _callers: int = field(init=False, default=0)
    """The number of callers waiting for results."""
    _unsent: list[tuple[Gfid, bytes]] | None = field(init=False, default=None)
    """The batch that will be sent next."""
    _answers: ReplyFuture[Seen] = field(init=False)
    """The results of that batch."""

    @property
    def are_taken(self) -> bool:
        """Whether the volume currently supports batched resolution."""
        return self._unsent is not None or self.caller.graph.top.takes_glances

    async def at(self, parent: Gfid, path: bytes) -> Iatt | None:
        """Resolve a path whose last component is in `parent`. None means that the caller must use lookups."""
        self._callers += 1
        try:
            unsent = self._unsent
            if unsent is not None and len(unsent) < PATHS_MAX:
                place = len(unsent)
                unsent.append((parent, path))
                return (await self._answers)[place]
            if self._callers == 1:
                return (await self.at_each([(parent, path)]))[0]
            return (await self._gathered([(parent, path)]))[0]
        finally:
            self._callers -= 1

    async def at_each(self, paths: Paths) -> Seen:
        """Resolve several paths of one caller, in a message of their own."""
        try:
            return await self.caller.graph.top.glances(self.caller.call, paths)
        except OSError:
            return NO_ANSWERS

    async def _gathered(self, paths: list[tuple[Gfid, bytes]]) -> Seen:
        """Send these paths and any that others add. If this caller is cancelled, the others get None."""
        answers: ReplyFuture[Seen] = ReplyFuture()
        self._unsent, self._answers = paths, answers
        try:
            try:
                await self.caller.checkpoint()
            finally:
                if self._unsent is paths:
                    self._unsent = None
            answers.resolve(await self.at_each(paths))
        finally:
            answers.resolve(NO_ANSWERS)
        return answers.result()
