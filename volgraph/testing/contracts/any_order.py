"""A brick wrapper that reorders concurrent fops, as a busy disk or a network does."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any

import anyio.lowlevel
import attrs

from volgraph.graph import Translator

PAUSES_MAX = 4
"""The maximum number of event loop iterations by which a fop is delayed before it runs, and again before it returns."""


@attrs.define(eq=False)
class AnyOrder(Translator):
    """Each `seed` is an order of its own."""

    seed: int = 0
    _random: random.Random = attrs.field(init=False, repr=False)

    @_random.default
    def _seeded(self) -> random.Random:
        return random.Random(self.seed)

    async def relay(self, fop: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        before, after = self._random.randint(0, PAUSES_MAX), self._random.randint(0, PAUSES_MAX)
        for _ in range(before):
            await anyio.lowlevel.checkpoint()
        try:
            return await getattr(self.child, fop.__name__)(*args, **kwargs)
        finally:
            for _ in range(after):
                await anyio.lowlevel.checkpoint()
