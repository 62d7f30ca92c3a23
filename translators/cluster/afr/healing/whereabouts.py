"""Gfid-to-path search on one child. An object does not record its names, so the tree has to be walked."""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Mapping
from contextlib import suppress

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, Translator, fail
from volgraph.graph.keys import PATH_KEY
from volgraph.graph.lazy_attrs import define, field

from ..reads.inspecting import ABSENT
from ..reads.listing import list_directory
from ..replica_set import ReplicaSet

SOON_NAMES = 100_000
"""The number of names that `find_soon` reads per child and heal. That takes a few seconds."""


@define(eq=False)
class Walk:
    """A breadth-first walk of a child's tree that advances only as far as needed."""

    child: Translator
    places: dict[Gfid, Loc] = field(init=False, factory=dict)
    _directories: deque[Gfid] = field(init=False, factory=lambda: deque([ROOT_GFID]))
    _turn: anyio.Lock = field(init=False, factory=lambda: anyio.Lock(fast_acquire=True))
    """Overlapping heals share the walk."""

    async def to(self, call: Call, gfid: Gfid, names_max: float = math.inf) -> Loc | None:
        """Continue until the object is found or `names_max` objects are known. Return its location or None."""
        async with self._turn:
            while gfid not in self.places and self._directories and len(self.places) < names_max:
                await anyio.lowlevel.checkpoint()  # yield, since local bricks may never suspend
                await self._read(call, self._directories[0])
                self._directories.popleft()
        return self.places.get(gfid)

    async def _read(self, call: Call, parent: Gfid) -> None:
        try:
            listed = await list_directory(self.child, call, parent)
        except OSError as error:
            if error.errno not in ABSENT:  # ABSENT: removed since the walk saw its name
                raise
            return
        for name, iatt in listed:
            if iatt.gfid not in self.places:
                self.places[iatt.gfid] = Loc(parent=parent, name=name)
                if iatt.is_dir:
                    self._directories.append(iatt.gfid)


@define(eq=False)
class Whereabouts:
    """Finds the locations of objects, with one walk per child for a whole heal.

    The walk is restarted if an object is no longer at the name that was found.
    """

    _walks: dict[Translator, Walk] = field(factory=dict)

    async def find(self, child: Translator, call: Call, gfid: Gfid) -> Loc:
        """Return a current location of the object. Raises ENOENT if the child has no name for it."""
        for fresh in (False, True):
            if fresh or child not in self._walks:
                self._walks[child] = Walk(child)
            place = await self._walks[child].to(call, gfid)
            if place is not None and await stands(child, call, place, gfid):
                return place
        raise fail(errno.ENOENT, f"{child.name} has no name for {gfid.text}")

    async def find_soon(self, child: Translator, call: Call, gfid: Gfid) -> Loc | None:
        """Return a location that the object had during this heal, or None if not among the first `SOON_NAMES`."""
        if child not in self._walks:
            self._walks[child] = Walk(child)
        return await self._walks[child].to(call, gfid, SOON_NAMES)


async def stands(child: Translator, call: Call, place: Loc, gfid: Gfid) -> bool:
    try:
        return (await child.lookup(call, place)).iatt.gfid == gfid
    except OSError:
        return False


async def path_of_directory(afr: ReplicaSet, directory: Gfid) -> bytes:
    """Return the path of a directory, or `b""` if no replica reports it."""
    for child in afr.copies.children_up():
        with suppress(OSError):
            values: Mapping[str, bytes] = (await child.getxattr(afr.copies.own_call(), Loc(directory), PATH_KEY)).values
            return bytes(values[PATH_KEY])
    return b""
