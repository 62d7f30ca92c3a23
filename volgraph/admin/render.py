"""Text output of a `Health`, which may come from another process: verdict, node tree and next steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from volgraph.graph.render import Strokes, drawn
from volgraph.volspec.errors import printable

from ..status import NodeStatus
from ..text import human
from .health import Health, NextCommand, moment, with_served

LATENCY_SECONDS_MIN = 0.0001
"""A shorter latency is printed as `<0.1 ms`."""


def lines_of(health: Health, strokes: Strokes) -> Iterator[str]:
    yield printable(health.sentence)
    yield ""
    yield tree_of(health.tree, strokes, health.sentence)
    if any(node.is_mirror for node in with_served(health.tree)):
        healed, compared = ("never" if at is None else moment(at) for at in (health.healed_at, health.compared_at))
        yield ""
        yield f"last heal: {healed}; last comparison of all files: {compared}"
    if health.commands:
        yield ""
        yield "To type next:"
        yield from command_lines(health.commands)


def tree_of(top: NodeStatus, strokes: Strokes, said: str = "") -> str:
    """Draw the state of each node. `said` is the text already printed above the tree."""
    return drawn(
        ("", top),
        describe=lambda each: line_of(each[1], said),
        below=_below,
        key=lambda each: (each[0], each[1].name),
        strokes=strokes,
    )


def command_lines(commands: Sequence[NextCommand]) -> Iterator[str]:
    width = max(len(command.line) for command in commands)
    for command in commands:
        yield printable(f"  {command.line:{width}}  # {command.purpose}")


def line_of(node: NodeStatus, said: str = "") -> str:
    """Format a node: `near (storage/posix) up, suspect, 0.1 ms, 7.5 GiB of 20 GiB free`.

    A cluster's long down reason is omitted if `said` already contains it.
    """
    reason = "" if node.children and node.state == "down" and node.reason in said else node.reason
    facts = [node.state + (f": {reason}" if reason else ""), *node.health]
    if node.standbys and node.state == "up":
        facts.append(f"via {node.server} (standby: {' '.join(node.standbys)})")
    if node.pending is not None:
        facts.append(f"{node.pending} to be healed")
    if node.latency is not None:
        facts.append(f"{node.latency * 1000:.1f} ms" if node.latency >= LATENCY_SECONDS_MIN else "<0.1 ms")
    if node.size is not None and node.free is not None:
        facts.append(f"{human(node.free)} of {human(node.size)} free")
    return printable(f"{node.name} ({node.type}) {', '.join(facts)}")


Placed = tuple[str, NodeStatus]
"""A node with the chain of servers that leads to it, since names are unique only within one graph."""


def _below(placed: Placed) -> Sequence[Placed]:
    servers, node = placed
    behind = [] if node.behind is None else [(f"{servers}/{node.name}", node.behind)]
    return [*((servers, child) for child in node.children), *behind]
