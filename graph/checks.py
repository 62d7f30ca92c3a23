"""What must hold between nodes, whether a spec or a program made them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from volgraph.volspec import Problem, SpecError

from .capabilities import EVERYTHING, Capability
from .graph import Graph
from .translator import Translator

Capabilities = frozenset[Capability]


def capabilities(node: Translator, known: Mapping[Translator, Capabilities]) -> Capabilities:
    """What a node can do: what all nodes below it can, less what it loses. `known` has the nodes below."""
    able = EVERYTHING if node.below else node.leaf_capabilities
    for child in node.below:
        able &= known[child]
    return able - node.loses


def all_capabilities(nodes: Iterable[Translator]) -> dict[Translator, Capabilities]:
    """What each node can do. `nodes` come children first, as a graph has them."""
    known: dict[Translator, Capabilities] = {}
    for node in nodes:
        known[node] = capabilities(node, known)
    return known


def problems_of(node: Translator, known: Mapping[Translator, Capabilities]) -> Iterator[tuple[str | None, str, str]]:
    """What is wrong with a node: the option at fault (or None), a message and a hint for each problem."""
    yield from node.problems()
    for child in node.below:
        if lacking := node.needs - known[child]:
            listed = ", ".join(sorted(each.value for each in lacking))
            yield (
                None,
                f"child '{child.name}' lacks what this node needs: {listed}",
                "use a child that has all of these",
            )


def shared_volumes(nodes: Sequence[Translator]) -> Iterator[tuple[Translator, Translator, str, str]]:
    """Find volumes that two `exclusive` nodes share. `nodes` come children first, as a graph has them.

    Yield the parent that adds the second owner, the shared volume, a message and a hint. Volumes below a shared one
    are not reported again.
    """
    owners: dict[Translator, Translator] = {}  # the nearest exclusive node above each node
    for parent in reversed(nodes):
        owner = parent if parent.exclusive else owners.get(parent)
        if owner is None:
            continue
        for child in parent.below:
            first = owners.setdefault(child, owner)
            if first is not owner:
                one, other = sorted((first.name, owner.name))
                message = (
                    f"'{child.name}' is below both '{one}' and '{other}', which would overwrite each other's state"
                )
                yield parent, child, message, f"give '{owner.name}' a volume of its own in place of '{child.name}'"


def children_allowed(cls: type[Translator]) -> str:
    """How many children a type takes, in words."""
    low, high = cls.children_allowed
    if high == 0:
        return "no subvolumes"
    if low == high:
        return "one subvolume" if low == 1 else f"{low} subvolumes"
    return f"at least {low} subvolume{'s' * (low > 1)}" if high is None else f"{low} to {high} subvolumes"


def check(graph: Graph) -> None:
    """Check a graph that was made in Python as `link` checks one of a spec. SpecError lists all problems.

    Two checks stand only here: that names differ, and that no child is given twice. In a spec, volspec makes them.
    """
    found: list[tuple[Translator, str, str]] = []
    known = all_capabilities(graph.nodes)
    names: set[str] = set()
    for node in graph.nodes:
        if node.name in names:
            hint = "give each node a name of its own: replication tells copies apart by their names"
            found.append((node, f"several nodes are called '{node.name}'", hint))
        names.add(node.name)
        if len(set(node.children)) < len(node.children):
            found.append((node, "one of its children is given twice", "give each child once: it is one copy"))
        if not node.takes(len(node.children)):
            message = f"{node.type_name} does not take {len(node.children)} children"
            found.append((node, message, f"it takes {children_allowed(type(node))}"))
        found += [(node, message, hint) for _, message, hint in problems_of(node, known)]
    found += [(parent, message, hint) for parent, _, message, hint in shared_volumes(graph.nodes)]
    if found:
        raise SpecError(Problem(message, "<python>", None, node.name, hint) for node, message, hint in found)
