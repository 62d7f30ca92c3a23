"""Unclean replicas (suspects): bricks that were in use when their host lost power.

Anything not fsynced may be lost there, including changelog counters. A brick reports that it is unclean when its root
is looked up. There are three cases:

- Another replica is trusted. Reads and heals use only trusted replicas. A full heal copies everything from them to the
  unclean ones without comparing, and then tells those bricks that they are trusted again.
- All online replicas are unclean. The changelog alone decides which copies are good. A full heal first compares the
  copies and records blame for what differs.
- Unclean replicas may have acknowledged a change without any trusted one. This afr then reports itself as unclean to an
  afr above (`decisive`). An afr behind a server cannot know when that one will connect, so it trusts its bricks once
  they are equal, and stays unclean to the afr above through a key on their roots (`Keys.suspect`).

The same key is set when the operator abandons a replica that may have acknowledged a change without the remaining ones.

An unclean replica is not blamed on disk for everything, since it reports its own state. Such blame would be harmful if
the trusted replicas went offline and it continued alone: it would blame them for its new changes while they blamed it
for everything, which is split-brain.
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
"""The values of `SUSPECT_KEY` in a reply. `UNRECONCILED` means that the afr's replicas may still differ."""


class Suspects:
    """The unclean replicas of an afr, according to their last replies."""

    def __init__(self, copies: Copies) -> None:
        self._copies = copies
        self.children: set[int] = set()
        self.being_refilled: set[int] = set()
        """The unclean replicas to which the current full heal is copying everything."""
        self.refilled: set[int] = set()
        """The unclean replicas that a full heal has completely repaired since they last came up."""

    def learn(self, child: int, suspect: bool) -> bool:
        """Record whether a child reports itself as unclean. Return whether that changed."""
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
        """Handle a child going down. It may lose power again, and with it whatever a heal copied to it."""
        self.being_refilled.discard(child)
        self.refilled.discard(child)

    @property
    def decisive(self) -> bool:
        """Whether the unclean and the offline replicas together form a quorum.

        They may then have acknowledged, and lost, a change that no trusted replica saw. No replica can tell, so this
        afr counts as unclean to an afr above.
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
        """Adjust the xdata of a root lookup to report the state of this whole afr, not of the replying child."""
        if self.decisive or self._copies.keys.suspect in (xdata or {}):
            return {**(xdata or {}), SUSPECT_KEY: SUSPECT if self.children <= self.refilled else UNRECONCILED}
        if xdata is None or SUSPECT_KEY not in xdata:
            return xdata
        return {name: value for name, value in xdata.items() if name != SUSPECT_KEY}

    def prefer_trusted(self, copies: Collection[int]) -> frozenset[int]:
        """Return the trusted replicas among some good ones, or all of them if none is trusted."""
        return frozenset(copies) - self.children or frozenset(copies)

    def readable(self, copies: Mapping[int, Copy]) -> frozenset[int]:
        """Return the copies of an object that may be read.

        An unclean copy qualifies only if there is no trusted copy, or if it blames all trusted copies and so has
        something they lack.
        """
        good = readable(copies)
        if good.isdisjoint(self.children):
            return good
        trusted = copies.keys() - self.children - stand_ins(copies)
        return good - self.children or frozenset(
            child for child in good if _blames_all(copies[child], trusted, contents_of(copies[child].iatt))
        )

    def silent(self, directory: Mapping[int, Copy]) -> frozenset[int]:
        """Return the unclean replicas that have no vote on a directory's entries, given the directory's copies.

        On such a replica, removed entries may have reappeared and new ones may be lost. It keeps its vote if:

        - there is no complete trusted copy, or
        - it blames all trusted copies for entries, and so has some that they lack.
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
        """Return whether a replica's copy matches the pre-image, or an earlier state if the replica is unclean.

        See `Stood.is_still` for `ahead_ns`.
        """
        return (stood.is_no_newer if child in self.children else stood.is_still)(iatt, ahead_ns)

    def as_if_blamed(self, copies: Mapping[int, Copy], kind: Kind) -> Mapping[int, Copy]:
        """Return the copies with in-memory blame of each unclean replica by each trusted one.

        A trusted copy that the unclean one blames gets no such blame, because it may have missed changes that the
        unclean one holds.
        """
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
