"""Render a graph as a text tree, a Mermaid or Graphviz diagram, or JSON.

No traversal of the graph is recursive, because specs may be deep.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any
lazy import json

import attrs
from attrs import frozen

from volgraph.volspec.problem import REDACTED

from ..graph import written_below, written_children, written_nodes
from ..options import options_of
from ..translator import Translator


@frozen
class Strokes:
    """The line-drawing strings of a tree."""

    fork: str = "├── "
    end: str = "└── "
    bar: str = "│   "
    gap: str = "    "


ASCII = Strokes("|-- ", "`-- ", "|   ", "    ")


def label(node: Translator) -> str:
    return f"{node.name} ({node.type_name})"


def tree(top: Translator, describe: Callable[[Translator], str] = label, strokes: Strokes | None = None) -> str:
    """Return a text tree with one line per node. The children of a node with several parents appear once."""
    return drawn(top, describe, written_below, lambda node: node, strokes or Strokes())


def drawn[T](
    top: T,
    describe: Callable[[T], str],
    below: Callable[[T], Sequence[T]],
    key: Callable[[T], object],
    strokes: Strokes,
) -> str:
    """Like `tree`, for nodes of any type. Nodes with the same `key` count as one."""
    lines = []
    seen: set[object] = set()
    todo = [(top, "", "")]
    while todo:
        node, lead, indent = todo.pop()
        children = below(node)
        again = key(node) in seen and bool(children)
        lines.append(f"{lead}{describe(node)}{' (shown above)' if again else ''}")
        if again:
            continue
        seen.add(key(node))
        for number, child in enumerate(reversed(children)):
            stroke, continued = (strokes.fork, strokes.bar) if number else (strokes.end, strokes.gap)
            todo.append((child, indent + stroke, indent + continued))
    return "\n".join(lines)


def mermaid(top: Translator) -> str:
    """Return a Mermaid flowchart. A dashed arrow leads to a node that only an option names."""
    lines = ["graph TD"]
    numbers = _numbers(top)
    for node, number in numbers.items():
        lines.append(f'  n{number}["{_mermaid_text(node.name)}<br/>{_mermaid_text(node.type_name)}"]')
    for node, number in numbers.items():
        lines += [
            f"  n{number} {'-->' if child in written_children(node) else '-.->'} n{numbers[child]}"
            for child in written_below(node)
        ]
    return "\n".join(lines)


def dot(top: Translator) -> str:
    """Return a Graphviz digraph. A dashed arrow leads to a node that only an option names."""
    lines = ["digraph volume {", "  node [shape=box];"]
    numbers = _numbers(top)
    for node, number in numbers.items():
        lines.append(f'  n{number} [label="{_dot_text(node.name)}\\n{_dot_text(node.type_name)}"];')
    for node, number in numbers.items():
        for child in written_below(node):
            style = "" if child in written_children(node) else " [style=dashed]"
            lines.append(f"  n{number} -> n{numbers[child]}{style};")
    return "\n".join([*lines, "}"])


def as_json(top: Translator) -> str:
    """Return JSON with the top's name and every node, children first: name, type, non-default options, children."""
    nodes = [
        {
            "name": node.name,
            "type": node.type_name,
            "options": options_set(node),
            "children": [child.name for child in written_children(node)],
        }
        for node in written_nodes(top)
    ]
    return json.dumps({"top": top.name, "volumes": nodes}, indent=2)


def options_set(node: Translator) -> dict[str, Any]:
    """Return a node's non-default options as JSON values, with secrets redacted."""
    shown = {}
    for declared in options_of(type(node)):
        value = getattr(node, declared.field)
        default = declared.default.factory() if isinstance(declared.default, attrs.Factory) else declared.default  # type: ignore[arg-type]
        if value is not None and value != default:
            shown[declared.key] = REDACTED if declared.secret else _plain(value)
    return shown


def _plain(value: Any) -> Any:
    if isinstance(value, Translator):
        return value.name
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(each) for each in value]
    return value if isinstance(value, str | int | float | bool) else str(value)


def _numbers(top: Translator) -> dict[Translator, int]:
    """Number the nodes from the top down. Numbers are safe identifiers, whereas names may contain any character."""
    return {node: number for number, node in enumerate(reversed(written_nodes(top)))}


def _mermaid_text(text: str) -> str:
    return "".join(char if char.isalnum() or char in " ./_-:" else f"#{ord(char)};" for char in text)


def _dot_text(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"')
