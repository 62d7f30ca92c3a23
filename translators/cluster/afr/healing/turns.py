"""The order in which the objects of one heal have their turn.

Directories come first, because a copy may lack them and everything in them. Small files come last, many at once. An
object that waits already does not wait twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from volgraph.graph import ROOT_GFID, Answers, Call, Gfid, Loc, LookedUp, Translator
from volgraph.graph.lazy_attrs import define, field

from ..replica_set import ReplicaSet
from .healing import Run
from .simple_files import BYTES_MAX
from .small_files import can_heal_many

ASKED_AT_ONCE = 128


@define(eq=False)
class Turns:
    """The objects that still wait for their turn."""

    _afr: ReplicaSet
    _run: Run
    waiting: dict[Gfid, None]
    """Objects of which it is not known yet whether they are small files."""
    alone: dict[Gfid, None] = field(init=False, factory=dict)
    """Objects that are healed one by one."""
    small: dict[Gfid, None] = field(init=False, factory=dict)
    """Small files."""
    _found: dict[Gfid, None] = field(init=False, factory=dict)
    """As `waiting`, but found during this heal. They have their turn first: mostly they are in a directory that was
    just healed."""
    overlap: bool = field(init=False)
    """Small files are healed many at once, and other heals may overlap."""
    _call: Call = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.overlap, self._call = can_heal_many(self._afr, self._run), self._afr.copies.own_call()
        if not self.overlap:
            self.alone, self.waiting = self.waiting, {}
        elif ROOT_GFID in self.waiting:
            del self.waiting[ROOT_GFID]
            self.alone[ROOT_GFID] = None

    def __bool__(self) -> bool:
        return bool(self.alone or self.small or self.waiting or self._found)

    def __len__(self) -> int:
        return len(self.alone) + len(self.small) + len(self.waiting) + len(self._found)

    def add(self, gfid: Gfid) -> None:
        """Have an object healed, too, that was found during this heal."""
        if gfid in self.alone or gfid in self.small or gfid in self._found:
            return
        self.waiting.pop(gfid, None)
        (self._found if self.overlap else self.alone)[gfid] = None

    def forget(self, healed: Iterable[Gfid]) -> None:
        """These files are healed together with their directory."""
        for gfid in healed:
            for group in (self.small, self._found, self.waiting, self.alone):
                group.pop(gfid, None)

    async def next(self) -> Gfid | None:
        """The next object to be healed by itself. None: at most small files are left, and they are worth a batch."""
        while not self.alone and (self._found or self.waiting):
            await self._tell_apart(self._found or self.waiting)
        if not self.alone and len(self.small) == 1:
            self.alone, self.small = self.small, {}
        first = next(iter(self.alone), None)
        if first is not None:
            del self.alone[first]
        return first

    async def _tell_apart(self, unknown: dict[Gfid, None]) -> None:
        """Find out which of the next objects are small files. The first child that has an object tells."""
        asked = list(islice(unknown, ASKED_AT_ONCE))
        for gfid in asked:
            del unknown[gfid]
        self.small.update(dict.fromkeys(gfid for gfid in asked if gfid in self._run.made))
        asked = [gfid for gfid in asked if gfid not in self.small]
        for child in self._afr.copies.children_up():
            answers: Answers[LookedUp] = Answers()
            for gfid in asked:
                answers.wind([child], Translator.lookup, self._call, Loc(gfid))
            outcomes = await self._afr.laggards.gather(answers, self._afr.copies.up)
            for gfid, outcome in zip(asked, outcomes, strict=True):
                if outcome.value is not None:
                    iatt = outcome.value.iatt
                    (self.small if iatt.is_file and iatt.size <= BYTES_MAX else self.alone)[gfid] = None
            asked = [gfid for gfid, outcome in zip(asked, outcomes, strict=True) if outcome.value is None]
        self.alone.update(dict.fromkeys(asked))
