"""Enforcement of the per-file replica count that `option replicate` sets.

A file gains copies as soon as it is renamed to a name that requires them. All files are checked by a heal that the
operator requests, if the option or the children have changed since the last one, or if it is a scrub:

1. Everything that is pending is healed.
2. Arbiters that should hold data are blamed for it, and healed.
3. Surplus copies are emptied last, while every child is online and no copy is stale. Their contents are first compared
   with those of the copies that stay.

If step 1 fails, the heal drops the unfinished copies that the option does not require, and retries once.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, ROOT_LOC, Fd, Gfid, Translator
from volgraph.graph.lazy_attrs import define

from ..changelog import Kind, Record
from ..reads.listing import HIDDEN, entries_if_present
from ..replica_set import ReplicaSet
from .examining import contents_seem_alike
from .healing import Healing, NotNow
from .stand_ins import say_who_stands_in

CHANGING = b"changing"


@define
class Holding:
    """The actual arbiters of a file, and the number of replicas that should hold its data."""

    stand_ins: frozenset[int]
    wanted: int
    names_left: int
    """The number of its hard links that have not been seen yet."""

    def has_surplus(self, children: int) -> bool:
        return not self.names_left and not self.stand_ins.issuperset(range(self.wanted, children))


class NumberOfCopies:
    """Tracks whether all files have the configured replica count."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr

    @property
    def _asked(self) -> bytes:
        return self._afr.wanted_copies.noted(self._afr.copies.keys.pending)

    async def is_settled(self) -> bool:
        """Return whether the last heal left every file with the replica count that is configured now."""
        afr, key = self._afr, self._afr.copies.keys.wanted
        for child in afr.copies.children_up():
            found = await child.lookup(afr.copies.own_call().with_xdata({key: 1}), ROOT_LOC)
            if (found.xdata or {}).get(key, b"") != self._asked:
                return False
        return True

    async def settled(self) -> None:
        """Record that every file has the configured replica count."""
        await self._note(self._asked)

    async def unsettled(self) -> None:
        """Invalidate that record before the first file changes. It would be wrong if the option were reverted."""
        await self._note(CHANGING)

    async def _note(self, value: bytes) -> None:
        for child in self._afr.copies.children_up():
            await child.setxattr(self._afr.copies.own_call(), ROOT_LOC, {self._afr.copies.keys.wanted: value})

    async def wrong(self) -> Mapping[Gfid, Holding]:
        """Return the files with too many or too few copies.

        A file with several names gets the highest count that any of them requires.
        """
        found = dict[Gfid, Holding]()
        async for gfid, name, names, stand_ins in self._files():
            wanted = self._afr.wanted_copies.of(name)
            known = found.setdefault(gfid, Holding(stand_ins, wanted, names))
            known.wanted, known.names_left = max(known.wanted, wanted), known.names_left - 1
            if not known.names_left and self._fits(known):
                del found[gfid]
        return found

    def _fits(self, file: Holding) -> bool:
        return file.stand_ins == frozenset(range(file.wanted, len(self._afr.children)))

    async def _files(self) -> AsyncIterator[tuple[Gfid, bytes, int, frozenset[int]]]:
        """Yield the gfid, name, link count and arbiters for each name of each file on the first online child."""
        child, keys, directories = self._afr.copies.first_up(), self._afr.copies.keys, [ROOT_GFID]
        call = self._afr.copies.own_call().with_xdata(dict(keys.asked))
        while directories:
            await anyio.lowlevel.checkpoint()  # yield, since local bricks may never suspend
            for entry in await entries_if_present(child, call, directories.pop()):
                if entry.iatt is None or entry.name.startswith(HIDDEN):
                    continue
                if entry.iatt.is_dir:
                    directories.append(entry.iatt.gfid)
                elif entry.iatt.is_file:
                    yield entry.iatt.gfid, entry.name, entry.iatt.nlink, Record.read(keys, entry.xdata).stand_ins


async def want_copies(afr: ReplicaSet, gfid: Gfid, number: int) -> bool:
    """Turn the arbiters among the first `number` replicas of a file into sinks for its data.

    Return whether there were any. Raises NotNow if too few children are online.
    """
    healing = Healing(afr, gfid, afr.copies.own_call(), some_copies=True)
    await healing.inspect()
    if all(child >= number for child in healing.stand_ins):
        return False
    async with healing.holding(Kind.DATA, waits=True):
        await healing.inspect()
        if not afr.copies.quorum.met(healing.found):
            raise NotNow(f"{healing.names(healing.away)} must be up first")
        await say_who_stands_in(healing, frozenset(child for child in healing.stand_ins if child >= number))
    return True


async def give_up_unfinished(afr: ReplicaSet, gfid: Gfid, number: int) -> bool:
    """Drop the unfinished copies of a file beyond the first `number` replicas. Return whether there were any.

    Otherwise every heal would try to fill a full disk with data that the pattern does not require.
    """
    healing = Healing(afr, gfid, afr.copies.own_call())
    await healing.inspect()
    async with healing.holding(Kind.DATA, waits=True):
        await healing.inspect()
        healing.require_all()
        judged = healing.directed(Kind.DATA)
        unwanted = frozenset(child for child in judged.sinks if child >= number and not healing.has_version(child))
        if not unwanted or healing.away or not judged.sources.issuperset(range(number)):
            return False
        await say_who_stands_in(healing, healing.stand_ins | unwanted)
        await healing.on_each(unwanted, Translator.ftruncate, healing.call, Fd(gfid, os.O_RDWR), 0)
    return True


async def remove_surplus(afr: ReplicaSet, gfid: Gfid, number: int) -> frozenset[int]:
    """Turn the replicas of a file beyond the first `number` into arbiters, and return those that held data.

    Raises NotNow if a child is offline, or if a copy that is to stay is not known to be good.
    """
    healing = Healing(afr, gfid, afr.copies.own_call())
    healing.turn_to(Kind.DATA)
    await healing.inspect()
    healing.require_all()
    if afr.suspects.children or not await contents_seem_alike(healing):
        raise NotNow("its copies differ, or one may have lost something: volgraph heal --verify comes first")
    async with healing.holding(Kind.DATA, waits=True):
        await healing.inspect()
        healing.require_all()
        away = [*healing.away, *sorted(afr.copies.left_out)]
        if away:
            raise NotNow(f"a surplus copy stays until {healing.names(away)} is back")
        surplus = frozenset(child for child in healing.copies if child >= number)
        if healing.marked(Kind.DATA) or len(healing.copies) - len(surplus) < number:
            raise NotNow("the copies that stay must be healed first")
        await say_who_stands_in(healing, healing.stand_ins | surplus)
        emptied = await healing.on_each(surplus, Translator.ftruncate, healing.call, Fd(gfid, os.O_RDWR), 0)
        for outcome in emptied.values():
            if outcome.error is not None:
                raise outcome.error
    return surplus


__all__ = ["Holding", "NumberOfCopies", "give_up_unfinished", "remove_surplus", "want_copies"]
