"""Suspects: bricks that were in use when their machine lost power. What was not fsynced may be lost there, marks
included.

A brick says that it is suspect when its root is looked up. An afr with such a child, or with several, has these cases:

- **Another child is trusted.** Reads and heals use only the trusted copies. A full heal copies everything from them to
  the suspects, without comparing, and then tells the bricks that they are trusted again.
- **All children that are up are suspect.** The marks alone decide which copies are good. A full heal first compares the
  copies, and marks what differs.
- **Suspects may have acknowledged a change without any trusted child.** Then this afr is suspect itself, to an afr
  above it (`decisive`). An afr behind a server cannot know when that one will come. It trusts its bricks once they are
  equal, and stays suspect to the afr above by a key on their roots (`Keys.suspect`).

The same key is set when an operator gives up a replica that may have acknowledged a change without the remaining ones.

A suspect needs no marks on disk that blame it for everything, as it says itself that it is suspect. Such marks would do
harm if the trusted copies went away and the suspect went on alone. It would blame them for missing its changes, while
they blame it for everything, and that is split-brain.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs

from volgraph.graph import ROOT_LOC, Iatt, Xdata
from volgraph.graph.keys import SUSPECT_KEY
from volgraph.graph.missed import Stood
from volgraph.translators.cluster.synced_root import synced

from ..changelog import Kind, added, one_miss
from ..copies import Copies
from ..verdict import Copy, contents_of, readable, stand_ins

SUSPECT, UNRECONCILED = 1, 2
"""The values of `SUSPECT_KEY` in a reply. With the second, the replicas of the afr may still differ from each other."""


class Suspects:
    """The suspect children of one afr, according to their last answers."""

    def __init__(self, copies: Copies) -> None:
        self._copies = copies
        self.children: set[int] = set()
        self.being_refilled: set[int] = set()
        """The suspects to which the present full heal copies everything."""
        self.refilled: set[int] = set()
        """The suspects that a full heal has repaired completely since they last came up."""

    def learn(self, child: int, suspect: bool) -> bool:
        """Take over whether a child says that it is suspect. True if that is news."""
        if suspect == (child in self.children):
            return False
        self._copies.generation += 1
        if suspect:
            self.children.add(child)
        else:
            self.children.discard(child)
            self.refilled.discard(child)
        return True

    def went(self, child: int) -> None:
        """A child is down. It may lose its power again, and with it what a heal copied to it."""
        self.being_refilled.discard(child)
        self.refilled.discard(child)

    @property
    def decisive(self) -> bool:
        """True if suspects, together with children that are down, are enough for a quorum.

        Then they may have acknowledged a change that no trusted child has seen, and may have lost it. No child can
        tell. So this afr counts as suspect for an afr above it.
        """
        copies = self._copies
        trusted = copies.up - self.children
        return bool(self.children) and copies.quorum.met(set(range(len(copies.children))) - trusted)

    async def report_to_mirror_above(self, children: Collection[int]) -> None:
        """Set `Keys.suspect` on the roots of these children. Raises the error of a child that cannot store it."""
        copies = self._copies
        for child in sorted(children):
            await copies.children[child].setxattr(copies.own_call(), ROOT_LOC, {copies.keys.suspect: b"1"})
            await synced(copies.children[child])

    def shown(self, xdata: Xdata | None) -> Xdata | None:
        """Correct the reply to a lookup of the root, for an afr above. The reply comes from one child, and says only
        whether that child is suspect."""
        if self.decisive or self._copies.keys.suspect in (xdata or {}):
            return {**(xdata or {}), SUSPECT_KEY: SUSPECT if self.children <= self.refilled else UNRECONCILED}
        if xdata is None or SUSPECT_KEY not in xdata:
            return xdata
        return {name: value for name, value in xdata.items() if name != SUSPECT_KEY}

    def prefer_trusted(self, copies: Collection[int]) -> frozenset[int]:
        """The trusted ones among some good copies; all of them if none is trusted."""
        return frozenset(copies) - self.children or frozenset(copies)

    def readable(self, copies: Mapping[int, Copy]) -> frozenset[int]:
        """The copies of an object that may be read. A suspect copy may be read in two cases only: no trusted copy is
        there, or the suspect blames all trusted copies, and so has something that they lack."""
        good = readable(copies)
        if good.isdisjoint(self.children):
            return good
        trusted = copies.keys() - self.children - stand_ins(copies)
        return good - self.children or frozenset(
            child for child in good if _blames_all(copies[child], trusted, contents_of(copies[child].iatt))
        )

    def silent(self, directory: Mapping[int, Copy]) -> frozenset[int]:
        """The suspects that say nothing about the names in a directory, of which these are the copies. What the volume
        has removed may be back there, and what it has made may be lost. There are two exceptions:

        - No trusted copy is there, or none that is complete.
        - The suspect blames all trusted copies for names: it has some that they lack.
        """
        trusted = directory.keys() - self.children - self._copies.unfilled
        if not self.children or not trusted:
            return frozenset()
        names = (Kind.ENTRY,)
        return frozenset(
            child
            for child in self.children
            if child not in directory or not _blames_all(directory[child], trusted, names)
        )

    def holds(self, child: int, iatt: Iatt, stood: Stood, ahead_ns: int = 0) -> bool:
        """Does the copy of this child hold what is on record of it? A suspect may hold an earlier state, too.
        `ahead_ns`: see `Stood.is_still`."""
        return (stood.is_no_newer if child in self.children else stood.is_still)(iatt, ahead_ns)

    def as_if_blamed(self, copies: Mapping[int, Copy], kind: Kind) -> Mapping[int, Copy]:
        """The copies with marks added in memory: as if each trusted copy blamed each suspect. A trusted copy that the
        suspect blames gets no such mark, because the suspect may hold changes that this copy missed."""
        suspects, trusted = copies.keys() & self.children, copies.keys() - self.children
        if kind is Kind.DATA:
            trusted -= stand_ins(copies)
        as_if = dict(copies)
        for witness in trusted if suspects else ():
            pending = list(copies[witness].record.pending)
            for suspect in suspects:
                if not copies[suspect].record.pending[witness][kind]:
                    pending[suspect] = added(pending[suspect], one_miss(kind))
            record = attrs.evolve(copies[witness].record, pending=pending)
            as_if[witness] = Copy(copies[witness].iatt, record)
        return as_if


def _blames_all(copy: Copy, others: Collection[int], kinds: Sequence[Kind]) -> bool:
    return all(copy.record.blames(other, kinds) for other in others)
