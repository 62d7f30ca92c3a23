"""Exclusions for behavior in which a translator deliberately differs from a plain directory."""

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
    """The things to skip or not compare.

    `reasons` maps each of them to an explanation. A key is a kind of step, `nlink`, or `/name` for an entry that the
    translator itself keeps in the root.
    """

    reasons: Mapping[str, str] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        """Reject unknown keys, since a misspelled one would silently exclude nothing."""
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
        """Remove the translator's own entries from a `listdir` or `scandir` result for the root."""
        own = {os.fsencode(what[1:]) for what in self.reasons if what.startswith("/")}
        return [entry for entry in listing if (entry if isinstance(entry, bytes) else entry[0]) not in own]

    def compared(self, value: Any) -> Any:
        """Return a step's result, with link counts replaced by None if `nlink` is excluded."""
        if LINKS not in self.reasons:
            return value
        if isinstance(value, Seen):
            return attrs.evolve(value, links=None)
        return type(value)(map(self.compared, value)) if isinstance(value, (list, tuple)) else value
