"""How many copies a child keeps of a file: one on a single disk, two on a mirror of two."""

from __future__ import annotations

from collections.abc import Sequence

from volgraph.graph import Translator


def copies_kept(node: Translator, name: bytes) -> int:
    """Of a file with this name. A server counts as one copy: what stands behind it is not known."""
    from volgraph.translators.cluster.afr import Afr  # here: many volumes have none

    below = [copies_kept(each, name) for each in node.below]
    if isinstance(node, Afr):
        return sum(below[: node.wanted_copies.of(name)])
    return min(below, default=1)


def has_too_few(holder: Translator, wanted_on: Sequence[Translator], name: bytes) -> bool:
    """Would a file have more copies on each of the children where it should be, than it has on its holder?"""
    return copies_kept(holder, name) < min(copies_kept(child, name) for child in wanted_on)
