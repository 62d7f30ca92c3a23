"""A one-line explanation of why a volume is down, without repeating reasons that many nodes share."""

from __future__ import annotations

from collections.abc import Iterable

from volgraph.graph.lazy_attrs import frozen


@frozen
class DownNode:
    """A node that is not up. `reason` often starts with a location: `nas:/bricks/b: Connection refused`."""

    name: str
    reason: str
    way_back: str = ""


def why_down(nodes: Iterable[DownNode]) -> str:
    """Summarise the down nodes, which are given lowest first.

    A reason that repeats a lower node's is omitted. Nodes that differ only in location, and have the same remedy, are
    listed together.
    """
    said, groups = list[str](), dict[tuple[str, str], list[DownNode]]()
    for node in nodes:
        if any(node.reason in known and node.way_back in known for known in said):
            continue
        said.append(f"{node.name}: {node.reason}{_in_brackets(node.way_back)}")
        what = node.reason.partition(": ")[2] if node.way_back else ""
        groups.setdefault((what, node.way_back) if what else (node.name, node.reason), []).append(node)
    return "; ".join(map(_sentence, groups.values()))


def _sentence(group: list[DownNode]) -> str:
    """Format one node as `b: nas: Connection refused`, or several as `b (nas:/b), c (nas:/c): Connection refused`."""
    first = group[0]
    if len(group) == 1:
        return f"{first.name}: {first.reason}{_in_brackets(first.way_back)}"
    names = ", ".join(f"{node.name} ({node.reason.partition(': ')[0]})" for node in group)
    return f"{names}: {first.reason.partition(': ')[2]}{_in_brackets(first.way_back)}"


def _in_brackets(way_back: str) -> str:
    return f" ({way_back})" if way_back else ""
