"""How many copies a child keeps of each file."""

from __future__ import annotations

from volgraph.graph import Translator


def copies_kept(node: Translator) -> int:
    """1 for a single disk, 2 for a mirror of two. Of a server only one is known."""
    from volgraph.translators.cluster.afr import Afr  # here: many volumes have none

    below = [copies_kept(each) for each in node.below]
    if isinstance(node, Afr):
        return sum(below)
    return min(below, default=1)
