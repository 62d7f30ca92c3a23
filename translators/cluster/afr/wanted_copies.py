"""How many copies of a file hold its bytes: `option replicate *.pdf:3,*:2`.

Every copy has every name. But only the first children of the spec, as many as the pattern says, hold the bytes of a
file. The others are its *stand-ins*: they have the empty file, with its owner, mode and attributes. They vote and blame
as every copy does, and are never read.

The file itself says which copies are stand-ins (see `changelog`). So the pattern is asked only when a file is made or
gets another name, and when all files are healed.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence

import attrs

from volgraph.graph.lazy_attrs import frozen

from ..file_names import fits
from .changelog import NOBODY

ANY_CASE = "any case"
"""A mirror without this note was healed while capital letters made a difference: its files are looked at again."""


@frozen
class WantedCopies:
    rules: tuple[tuple[str, int], ...]
    """Patterns of names, each with a number of copies. The first one that fits counts."""
    children: int
    everywhere: bool = attrs.field(init=False)
    """Does every copy hold every file?"""

    @everywhere.default
    def _all_rules_want_all(self) -> bool:
        return all(number == self.children for _, number in self.rules)

    @classmethod
    def parse(cls, text: str, children: int) -> WantedCopies:
        """ValueError, which says what is wrong."""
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
        """How many copies a file may have."""
        return frozenset((self.children, *(number for _, number in self.rules)))

    def noted(self, copies: Sequence[str]) -> bytes:
        """What the root of each copy notes once every file fits. Empty: every copy holds every file."""
        rules = ",".join(f"{pattern}:{number}" for pattern, number in self.rules)
        return b"" if self.everywhere else os.fsencode("\0".join([ANY_CASE, rules, *copies]))

    def of(self, name: bytes) -> int:
        """How many copies of a file with this name are to hold its bytes. If no pattern fits: all."""
        return next((number for pattern, number in self.rules if fits(name, pattern)), self.children)

    def stand_ins(self, name: bytes, up: Collection[int]) -> frozenset[int]:
        """The copies of a new file that are to hold no bytes.

        Who is up does not matter: a child that is away gets its copy when it is back. But if all those are away that
        would hold the bytes, nobody could write the file. Then every copy holds them until the next heal of all files.
        """
        number = self.of(name)
        return frozenset(range(number, self.children)) if any(child < number for child in up) else NOBODY
