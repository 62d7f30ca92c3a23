"""Clock skew between replicas.

Each replica timestamps writes with its own clock. Without a correction, a wrong clock would make every file look edited
out of band.
"""

from __future__ import annotations

from itertools import product

from volgraph.graph import Iatt, copies_below
from volgraph.graph.disk_clocks import clocks_below
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import Stood
from volgraph.graph.seams import Clock

from .children.suspects import Suspects
from .copies import Copies


@define(eq=False)
class Clocks:
    _copies: Copies
    _suspects: Suspects
    _clock: Clock
    _ahead: dict[int, tuple[object, frozenset[int]]] = field(factory=dict)
    """By child: the state in which its clocks were read, and their offsets from ours in ns.

    A child that is a cluster has several bricks, any of which may hold the file.
    """

    async def is_still(self, child: int, iatt: Iatt, stood: Stood) -> bool:
        """Return whether a copy still matches the pre-image, or an earlier state if the replica is unclean.

        The journaled mtime may come from another replica's clock.
        """
        for each in stood.each:
            if await self._is_still(child, iatt, each):
                return True
        return False

    async def _is_still(self, child: int, iatt: Iatt, stood: Stood) -> bool:
        if self._suspects.holds(child, iatt, stood):
            return True
        sized = iatt.size in [size for size, _ in stood.states] or child in self._suspects.children
        if stood.gfid != iatt.gfid or not sized:
            return False
        own = await self.ahead_of_ours(child)
        for other in sorted(self._copies.up - {child}):
            differences = {mine - its for mine, its in product(own, await self.ahead_of_ours(other))}
            if any(self._suspects.holds(child, iatt, stood, ahead_ns) for ahead_ns in differences):
                return True
        return False

    async def time_on(self, child: int) -> int:
        """Return the current time on the child's bricks in ns; the earliest if they differ."""
        return self._clock.time_ns() + min(await self.ahead_of_ours(child), default=0)

    async def ahead_of_ours(self, child: int) -> frozenset[int]:
        """Return how many ns each of the child's brick clocks is ahead of ours. Empty if no brick is reachable."""
        node = self._copies.children[child]
        now = self._copies.generation, [disk.state for disk in copies_below(node)]
        when, ahead = self._ahead.get(child, (None, frozenset[int]()))
        if when != now:
            ahead = await clocks_below(node)
            self._ahead[child] = now, ahead
        return ahead
