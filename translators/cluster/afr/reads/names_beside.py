"""A cache of the names that a replica has for an object in one directory.

Finding them takes a listing, and after an outage every entry that the replica missed may need one. So recent listings
are kept while the directory's ctime on that replica is unchanged.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from volgraph.graph import Gfid, Iatt
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.seams import Clock

from ..copies import Copies
from .listing import list_directory

DIRECTORIES_MAX = 8
SECONDS_MAX = 10.0
"""The lifetime of a cached listing. A disk's ctime is coarse and may hide a change."""


@define(eq=False)
class Listed:
    state: tuple[int, int]
    """The membership epoch (`Copies.generation`) and the ctime of the directory."""
    until: float
    names: Mapping[Gfid, Sequence[bytes]]


@define(eq=False)
class NamesBeside:
    _copies: Copies
    _clock: Clock
    _listed: dict[tuple[int, Gfid], Listed] = field(init=False, factory=dict)

    async def of(self, gfid: Gfid, child: int, directory: Iatt) -> Sequence[bytes]:
        """Return the child's names for `gfid` in a directory, given the attributes it has just reported for that."""
        key, state = (child, directory.gfid), (self._copies.generation, directory.ctime_ns)
        listed = self._listed.get(key)
        if listed is None or listed.state != state or listed.until < self._clock.monotonic():
            names = defaultdict[Gfid, list[bytes]](list)
            for name, iatt in await list_directory(self._copies.children[child], self._copies.own_call(), key[1]):
                names[iatt.gfid].append(name)
            self._listed.pop(key, None)
            listed = self._listed[key] = Listed(state, self._clock.monotonic() + SECONDS_MAX, names)
            if len(self._listed) > DIRECTORIES_MAX:
                del self._listed[next(iter(self._listed))]
        return listed.names.get(gfid, ())
