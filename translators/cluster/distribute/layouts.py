"""Directory layouts, which assign a range of name hashes to each child.

Each child stores its own range on its copy of the directory, in GlusterFS's format. So the whole layout is known only
if all children have replied.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping

from volgraph.graph import Translator
from volgraph.graph.lazy_attrs import frozen

LAYOUT_KEY = "trusted.glusterfs.dht"
"""The xattr that holds a child's range."""

HASHES = 1 << 32
_RECORD = struct.Struct(">4I")
_BY_NAME = 0
"""The only hash type."""

MADE, REPAIRED = 0, 1
"""The values that this translator writes to `Range.number`.

GlusterFS clients trust a negative lookup only in a directory to which a rebalance has given the volume's own number. So
a client that writes a layout must not use that number.
"""


@frozen
class Range:
    """The hashes from `first` to `last`, inclusive."""

    first: int
    last: int
    number: int = MADE

    def pack(self) -> bytes:
        return _RECORD.pack(self.number, _BY_NAME, self.first, self.last)

    @classmethod
    def unpack(cls, packed: object) -> Range | None:
        """Parse a range. Return None if it is absent, invalid, or 0 to 0, as on a child that gets no files."""
        if not isinstance(packed, bytes) or len(packed) != _RECORD.size:
            return None
        number, kind, first, last = _RECORD.unpack(packed)
        return cls(first, last, number) if kind == _BY_NAME and first < last else None


NO_RANGE = Range(0, 0)
"""The range of a child that gets no files."""

Layout = Mapping[Translator, Range]
"""The range of each child that has one."""


def child_for(layout: Layout, name_hash: int) -> Translator | None:
    """Return the child whose range contains the hash, or None if none is known."""
    for child, part in layout.items():
        if part.first <= name_hash <= part.last:
            return child
    return None


def is_complete(layout: Layout) -> bool:
    """Return whether every hash belongs to exactly one child."""
    expected = 0
    for part in sorted(layout.values(), key=lambda part: part.first):
        if part.first != expected:
            return False
        expected = part.last + 1
    return expected == HASHES


def new_layout(sizes: Mapping[Translator, int], turn: int, number: int = MADE) -> dict[Translator, Range]:
    """Return ranges in proportion to the children's sizes. The last child gets the remainder.

    `turn` selects the child with the first range. It varies between directories, so that no child gets all files named
    `index.html`.
    """
    children, whole = list(sizes), sum(sizes.values())
    layout: dict[Translator, Range] = {}
    first = 0
    for place in range(len(children)):
        child = children[(turn + place) % len(children)]
        behind = first + (HASHES - 1) * sizes[child] // whole if place < len(children) - 1 else HASHES
        if behind > first + 1:
            layout[child] = Range(first, behind - 1, number)
            first = behind
    return layout
