"""A brick wrapper that kills its client after a given number of fops."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

import attrs

from volgraph.graph import FOPS, Translator, fail


@attrs.define
class Life:
    """Of a process: after so many fops it reaches no disk any more."""

    left: int | None = None
    counted: Container[str] = FOPS
    """The fops that count against `left`. Once it is used up, every fop fails."""


@attrs.define(eq=False)
class Mortal(Translator):
    """Stands between a mirror and a disk."""

    life: Life = attrs.field(factory=Life)

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        if self.life.left is not None:
            if self.life.left <= 0 or fop.__name__ in self.life.counted:
                self.life.left -= 1
            if self.life.left < 0:
                raise fail(107, self.name)
        return super().relay(fop, *args, **kwargs)
