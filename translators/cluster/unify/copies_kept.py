"""The number of replicas that a child keeps of a file: one on a single disk, two on a two-way mirror."""

from __future__ import annotations

from collections.abc import Sequence

from volgraph.graph import Translator


def copies_kept(node: Translator, name: bytes) -> int:
    """Return the number of replicas of a file with this name. A server counts as one, as its graph is unknown."""
    from volgraph.translators.cluster.afr import Afr  # lazy import: many volumes have no afr

    below = [copies_kept(each, name) for each in node.below]
    if isinstance(node, Afr):
        return sum(below[: node.wanted_copies.of(name)])
    return min(below, default=1)


def has_too_few(holder: Translator, wanted_on: Sequence[Translator], name: bytes) -> bool:
    """Return whether every child in `wanted_on` would keep more replicas of the file than `holder` does."""
    return copies_kept(holder, name) < min(copies_kept(child, name) for child in wanted_on)
