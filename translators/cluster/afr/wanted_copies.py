"""Per-file replica counts: the patterns of `option replicate *.pdf:3,*:2`.

Every replica has every directory entry, but only the first N children hold a file's data, where N comes from the
matching pattern. The others are the file's arbiters (`stand_ins`): they store an empty file with the right owner, mode
and attributes. They vote and blame like any replica, and are never read.

Each file's changelog records its arbiters, so the patterns are consulted only when a file is created or gets another
name, and during a heal of all files.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence

import attrs

from volgraph.graph.lazy_attrs import frozen

from ..file_names import fits
from .changelog import NOBODY

ANY_CASE = "any case"
"""Tags rules that were applied case-insensitively. The files of a mirror without the tag are checked again."""


@frozen
class WantedCopies:
    rules: tuple[tuple[str, int], ...]
    """Pairs of file name pattern and replica count. The first match applies."""
    children: int
    everywhere: bool = attrs.field(init=False)
    """Whether every replica holds the data of every file."""

    @everywhere.default
    def _all_rules_want_all(self) -> bool:
        return all(number == self.children for _, number in self.rules)

    @classmethod
    def parse(cls, text: str, children: int) -> WantedCopies:
        """Parse the option value. Raise ValueError with a description of the problem if it is invalid."""
        rules = list[tuple[str, int]]()
        for rule in filter(None, map(str.strip, text.split(","))):
            pattern, _, number = rule.rpartition(":")
            if not pattern or not number.isdecimal():
                raise ValueError(f"'{rule}' is not a pattern with a number of copies")
            if not 1 <= int(number) <= children:
                raise ValueError(f"'{rule}' asks for {int(number)} copies, and there are {children} children")
            rules.append((pattern, int(number)))
        return cls(tuple(rules), children)

    @property
    def numbers(self) -> frozenset[int]:
        """The replica counts that a file can have."""
        return frozenset((self.children, *(number for _, number in self.rules)))

    def noted(self, copies: Sequence[str]) -> bytes:
        """Return the value stored on each root once all files conform. Empty if every replica holds every file."""
        rules = ",".join(f"{pattern}:{number}" for pattern, number in self.rules)
        return b"" if self.everywhere else os.fsencode("\0".join([ANY_CASE, rules, *copies]))

    def of(self, name: bytes) -> int:
        """Return how many replicas should hold the data of a file with this name; all if no pattern matches."""
        return next((number for pattern, number in self.rules if fits(name, pattern)), self.children)

    def stand_ins(self, name: bytes, up: Collection[int]) -> frozenset[int]:
        """Return the arbiters for a new file.

        The choice normally ignores which replicas are online, since an offline one is healed when it returns. But if
        all intended data replicas are offline, the file could not be written. It then gets no arbiters until the next
        heal of all files.
        """
        number = self.of(name)
        return frozenset(range(number, self.children)) if any(child < number for child in up) else NOBODY
