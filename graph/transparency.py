"""Which guarantees pass through a layer.

The law: a filter affects only the fops that it overrides, and what it declares. So an empty translator on any edge
changes no result, verdict or guard. `features.overrides` decides what a class affects, here as for fast paths.

Code that needs to know what is at the other end of an edge names the fops on which its guarantee rests, and calls
`look_through`. What rests on no fop, such as a server's address, passes every filter: that is `admin.find`.
"""

from collections.abc import Collection

from .features import overrides
from .fops import FOPS
from .translator import Translator


def is_transparent(node: Translator, fops: Collection[str] = FOPS) -> bool:
    """Return whether a node is a filter that forwards these fops unchanged."""
    return len(node.below) == 1 and not overrides(type(node), Translator, fops)


def look_through(node: Translator, fops: Collection[str] = FOPS) -> Translator:
    """Return the first node, from this one down, that is not transparent to these fops."""
    while is_transparent(node, fops):
        (node,) = node.below
    return node


def set_down_reason(node: Translator, reason: str) -> None:
    """Change why a node is not up, without an event. The filters that had passed on its old reason get the new one."""
    for parent in node.parents:
        if parent.children_allowed == (1, 1) and (parent.state, parent.down_reason) == (node.state, node.down_reason):
            set_down_reason(parent, reason)
    node.down_reason = reason


def outermost(node: Translator) -> Translator:
    """Return the highest of the filters above a node, or the node. Its cluster knows it by that name."""
    above = [parent for parent in node.parents if not parent.listens]
    return outermost(above[0]) if len(above) == 1 and above[0].children_allowed == (1, 1) else node
