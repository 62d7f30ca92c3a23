"""What a translator does unlike a directory on purpose, and is therefore not tried or not compared."""

from __future__ import annotations

import os
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any

import attrs

from .plain import Seen
from .steps import OPERATIONS

LINKS = "nlink"


@attrs.frozen
class LeftOut:
    """`reasons`: by a kind of step, by `nlink`, or by `/name` for a name of the translator's own in the root."""

    reasons: Mapping[str, str] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        """Refuse unknown words: a misspelt one would leave out nothing, without a sign."""
        if not isinstance(self.reasons, Mapping):
            raise TypeError("say why each thing is left out: without={'unlink': 'the reason'}")
        known = (*OPERATIONS, LINKS)
        for what in self.reasons:
            if what not in known and what.rfind("/") != 0:
                (near,) = get_close_matches(what, known, n=1, cutoff=0.0)
                raise ValueError(
                    f"without: {what!r} is no kind of step (the nearest is {near!r}), and no '/name' in the root"
                )

    def of_the_root(self, listing: list[Any]) -> list[Any]:
        """The names of `listdir`, or the entries of `scandir`, that are compared."""
        own = {os.fsencode(what[1:]) for what in self.reasons if what.startswith("/")}
        return [entry for entry in listing if (entry if isinstance(entry, bytes) else entry[0]) not in own]

    def compared(self, value: Any) -> Any:
        """The answer to a step, with None for each number of links if those are left out."""
        if LINKS not in self.reasons:
            return value
        if isinstance(value, Seen):
            return attrs.evolve(value, links=None)
        return type(value)(map(self.compared, value)) if isinstance(value, (list, tuple)) else value
