"""Callers that ask servers for paths at the same time share one message (see `graph/glances.py`).

A caller that is alone sends its question at once. One that has company waits for the rest of this turn of the event
loop, and takes along the questions that come meanwhile. So no answer is older than its question.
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
    """How many are waiting for their answers."""
    _unsent: list[tuple[Gfid, bytes]] | None = field(init=False, default=None)
    """The questions that will leave next."""
    _answers: ReplyFuture[Seen] = field(init=False)
    """The answers to these."""

    @property
    def are_taken(self) -> bool:
        """Does the volume take such questions now?"""
        return self._unsent is not None or self.caller.graph.top.takes_glances

    async def at(self, parent: Gfid, path: bytes) -> Iatt | None:
        """What stands at a path whose last name is in this directory. None: the caller has to look it up."""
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
        """The same for several paths of one caller, which have a message of their own."""
        try:
            return await self.caller.graph.top.glances(self.caller.call, paths)
        except OSError:
            return NO_ANSWERS

    async def _gathered(self, paths: list[tuple[Gfid, bytes]]) -> Seen:
        """Ask for these paths, and for those that others add. If this caller is cancelled, the others get no answer."""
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
