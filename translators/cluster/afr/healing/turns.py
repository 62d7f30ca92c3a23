"""The heal queue, which orders the objects of one heal.

Directories come first, because a replica may lack them and everything in them. Small files come last, in batches. An
object is not queued twice.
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
    """The objects that are waiting to be healed."""

    _afr: ReplicaSet
    _run: Run
    waiting: dict[Gfid, None]
    """Objects that are not classified yet as small files or others."""
    alone: dict[Gfid, None] = field(init=False, factory=dict)
    """Objects that are healed individually."""
    small: dict[Gfid, None] = field(init=False, factory=dict)
    """Small files, which are healed in batches."""
    _found: dict[Gfid, None] = field(init=False, factory=dict)
    """Unclassified objects that were found during this heal.

    They come before `waiting`, since most are in a directory that was just healed.
    """
    overlap: bool = field(init=False)
    """True if small files are healed in batches and other heals may overlap."""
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
        """Queue an object that was found during this heal."""
        if gfid in self.alone or gfid in self.small or gfid in self._found:
            return
        self.waiting.pop(gfid, None)
        (self._found if self.overlap else self.alone)[gfid] = None

    def forget(self, healed: Iterable[Gfid]) -> None:
        """Dequeue files that are healed together with their directory."""
        for gfid in healed:
            for group in (self.small, self._found, self.waiting, self.alone):
                group.pop(gfid, None)

    async def next(self) -> Gfid | None:
        """Return the next object to heal individually, or None if at most a batch of small files is left."""
        while not self.alone and (self._found or self.waiting):
            await self._tell_apart(self._found or self.waiting)
        if not self.alone and len(self.small) == 1:
            self.alone, self.small = self.small, {}
        first = next(iter(self.alone), None)
        if first is not None:
            del self.alone[first]
        return first

    async def _tell_apart(self, unknown: dict[Gfid, None]) -> None:
        """Classify the next objects as small files or others, according to the first child that has each."""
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
