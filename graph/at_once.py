"""How much callers write with one writev, and list with one readdirp."""

from __future__ import annotations

from .graph import children_first
from .translator import Translator
from .whole_listing import LISTING_BYTES

MESSAGE_BYTES = 1 << 20
"""What every node and every server takes."""


def bytes_at_once(top: Translator) -> int:
    """As much as every way down to the bricks takes. A node that spreads a write over several files takes more than
    those below it; the others hand on what they get."""
    most = dict[Translator, int]()
    for node in children_first(top):
        most[node] = node.bytes_at_once or min((most[child] for child in node.below), default=MESSAGE_BYTES)
    return most[top]


def listed_at_once(top: Translator) -> int:
    """The size of a page, for a caller that wants all names of a directory. It is large only for a node that asks
    several bricks at the same time for it. A local brick would keep all other tasks waiting meanwhile."""
    while len(top.below) == 1:
        top = top.below[0]
    return top.listed_at_once or LISTING_BYTES
