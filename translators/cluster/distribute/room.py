"""The size and free space of the children. Larger ones get wider hash ranges, and nearly full ones no new files."""

from __future__ import annotations

from volgraph.graph import ROOT_LOC, Call, Space, State, Translator, fan_out
from volgraph.graph.options import Share

ASK_SECONDS = 10.0
"""How long the children's free space is cached."""


class Room:
    """A cache of the children's statfs replies."""

    def __init__(self, node: Translator, kept_free: Share, by_size: bool) -> None:
        self._node = node
        self._kept_free = kept_free
        """A child with less free space gets no new files."""
        self._by_size = by_size
        self._spaces: dict[Translator, Space] = {}
        self._asked = float("-inf")

    async def ask(self, call: Call) -> None:
        """Query all children, if the cached replies have expired."""
        now = self._node.seams.clock.monotonic()
        if now < self._asked + ASK_SECONDS:
            return
        self._asked = now
        up = [child for child in self._node.children if child.state is State.UP]
        for outcome in await fan_out(up, Translator.statfs, call, ROOT_LOC):
            if outcome.value is not None:
                self._spaces[outcome.child] = outcome.value

    def size(self, child: Translator) -> int:
        """Return a child's weight: its size in bytes, or 1 for all if any size is unknown or weighting is off."""
        sizes = {child: space.blocks * space.frsize for child, space in self._spaces.items()}
        return sizes[child] if self._by_size and len(sizes) == len(self._node.children) and all(sizes.values()) else 1

    def is_full(self, child: Translator) -> bool:
        space = self._spaces.get(child)
        return space is not None and self._free(child) < self._kept_free.of(space.blocks * space.frsize)

    def _free(self, child: Translator) -> int:
        space = self._spaces[child]
        return space.bavail * space.frsize

    def instead_of(self, child: Translator) -> Translator | None:
        """If `child` is full, return the child with the most free space that is not. Otherwise return None."""
        if not self.is_full(child):
            return None
        others = [each for each in self._spaces if each.state is State.UP and not self.is_full(each)]
        return max(others, key=self._free, default=None)
