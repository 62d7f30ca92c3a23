"""The cast of a search: the disks, clients, changes and faults that its scenes may use."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import attrs

from volgraph.graph import Translator, children_first
from volgraph.graph.graph import written_children

from .._common import made_by
from ..replicators import has_tiebreaker, is_afr, is_guarded, is_strict
from .cluster import to_brick
from .host_faults import HostFault
from .stage import Factory


class Siblings(NamedTuple):
    """The subtrees below a node with several children."""

    subtrees: Sequence[str]
    """The disks of each subtree, such as `("abc", "def", "ghi")`."""
    survive_loss: bool = False
    """Whether no read may miss an acknowledged write after the destruction of any one subtree."""
    has_tiebreaker: bool = False


def siblings_in(factory: Factory | None, disks: str) -> list[Siblings]:
    """Return the groups of sibling subtrees of a stack, topmost first. Without any, the disks are one group.

    A flattened tree has two: its leaves, and then its sites, which also fail as a whole.
    """
    bricks: list[Translator] = [to_brick(name) for name in disks]
    nodes = [*children_first(made_by(factory, bricks.copy()))] if factory else []
    found = []
    for node in nodes:
        # A mirror above a strict one must not break its promise.
        keeps_writes = is_guarded(node) or (is_afr(node) and any(map(is_strict, children_first(node))))
        for children in dict.fromkeys((written_children(node), node.children)):
            below = ("".join(each.name for each in children_first(child) if each in bricks) for child in children)
            if len(subtrees := [*filter(None, below)]) > 1:
                found.append(Siblings(subtrees, keeps_writes and len(subtrees) > 2, has_tiebreaker(node)))
    return found[::-1] or [Siblings(list(disks))]


@attrs.frozen
class Cast:
    """What the scenes of one search may use."""

    disks: str
    groups: Sequence[Siblings]
    clients: Sequence[str]
    host_faults: Sequence[HostFault]
    changes: Collection[str]
    """The kinds of change that the store has."""
    has_directories: bool = False
    survives_loss: bool = False
    """Whether the stack must serve every key after any one disk is destroyed."""
