"""Giving each file the number of copies that `option replicate` asks for.

A file gets further copies as soon as it is renamed to a name that wants them. All files are looked at by a heal that a
person asks for, if the option or the children have changed since the last one, and if it compares everything:

1. All that is on record is healed.
2. Copies that are wanted and hold no bytes are blamed for them, and healed.
3. What a copy is no longer to hold is removed last, while every child is up and no copy lacks anything. Its bytes are
   compared with those of the copies that stay.

If step 1 fails, the heal gives up unfinished copies that the option does not ask for, and tries once more.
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
    """How many copies of a file hold its bytes, and how many are to."""

    stand_ins: frozenset[int]
    wanted: int
    names_left: int
    """How many of its names were not met yet."""

    def has_surplus(self, children: int) -> bool:
        return not self.names_left and not self.stand_ins.issuperset(range(self.wanted, children))


class NumberOfCopies:
    """Knows whether all files have the number of copies that the options ask for."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr

    @property
    def _asked(self) -> bytes:
        return self._afr.wanted_copies.noted(self._afr.copies.keys.pending)

    async def is_settled(self) -> bool:
        """Did the last heal leave every file with as many copies as are wanted now?"""
        afr, key = self._afr, self._afr.copies.keys.wanted
        for child in afr.copies.children_up():
            found = await child.lookup(afr.copies.own_call().with_xdata({key: 1}), ROOT_LOC)
            if (found.xdata or {}).get(key, b"") != self._asked:
                return False
        return True

    async def settled(self) -> None:
        """Note that every file has as many copies as are wanted."""
        await self._note(self._asked)

    async def unsettled(self) -> None:
        """Before the first file is changed. If a person goes back to the former option, its note would be wrong."""
        await self._note(CHANGING)

    async def _note(self, value: bytes) -> None:
        for child in self._afr.copies.children_up():
            await child.setxattr(self._afr.copies.own_call(), ROOT_LOC, {self._afr.copies.keys.wanted: value})

    async def wrong(self) -> Mapping[Gfid, Holding]:
        """The files that have more copies than are wanted, or fewer. A file with several names has the highest number
        that one of them wants."""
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
        """Each name of each file, with the number of its names and its stand-ins, as the first child tells them."""
        child, keys, directories = self._afr.copies.first_up(), self._afr.copies.keys, [ROOT_GFID]
        call = self._afr.copies.own_call().with_xdata(dict(keys.asked))
        while directories:
            await anyio.lowlevel.checkpoint()  # else other tasks would not run while bricks answer at once
            for entry in await entries_if_present(child, call, directories.pop()):
                if entry.iatt is None or entry.name.startswith(HIDDEN):
                    continue
                if entry.iatt.is_dir:
                    directories.append(entry.iatt.gfid)
                elif entry.iatt.is_file:
                    yield entry.iatt.gfid, entry.name, entry.iatt.nlink, Record.read(keys, entry.xdata).stand_ins


async def want_copies(afr: ReplicaSet, gfid: Gfid, number: int) -> bool:
    """Blame the first copies of a file, as many as this, for its bytes if they are to hold none so far. Returns whether
    there was such a copy. NotNow: too few children are up."""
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
    """Give up the unfinished copies of a file beyond the first `number`. Returns whether there was one. Otherwise each
    heal would try to fill a full disk with bytes that the pattern does not ask for."""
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
    """Let only the first copies of a file, as many as this, hold its bytes. Returns those that held them, too. NotNow:
    a child is away, or a copy that is to stay is not known to be good."""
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
