"""A volume's status in the Prometheus text format."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from ..health import VERDICTS, Health, nodes_of
from ..status import NodeStatus

OF_NODES: dict[str, tuple[str, Callable[[NodeStatus], float | None]]] = {
    "volgraph_up": (
        "1 if the node is up, and not kept out",
        lambda node: int(node.state == "up" and not node.kept_out),
    ),
    "volgraph_pending": ("objects that a mirror has to heal", lambda node: node.pending),
    "volgraph_conflicts": (
        "those of them that a person decides",
        lambda node: node.conflicts if node.is_mirror else None,
    ),
    "volgraph_versions": (
        "other versions of files that heals have kept beside them",
        lambda node: node.versions if node.is_mirror else None,
    ),
    "volgraph_misses": ("objects that a copy has missed", lambda node: None if node.is_mirror else node.misses),
    "volgraph_latency_seconds": ("time of one question to a brick", lambda node: node.latency),
    "volgraph_size_bytes": ("size of a brick", lambda node: node.size),
    "volgraph_free_bytes": ("free room of a brick", lambda node: node.free),
    "volgraph_healed_timestamp_seconds": ("end of the last heal", lambda node: node.healed_at),
    "volgraph_compared_timestamp_seconds": ("end of the last comparison of all files", lambda node: node.compared_at),
}
"""The help text and getter of each metric. Nodes without a value are omitted."""


def metrics(health: Health) -> str:
    return "\n".join([*_lines(health), ""])


def _lines(health: Health) -> Iterator[str]:
    yield "# HELP volgraph_verdict 1 for the verdict on the volume"
    yield "# TYPE volgraph_verdict gauge"
    for verdict in VERDICTS:
        yield f'volgraph_verdict{{verdict="{verdict}"}} {int(verdict == health.verdict)}'
    nodes = nodes_of(health.tree)
    for name, (text, value_of) in OF_NODES.items():
        told = [(node, value) for node in nodes if (value := value_of(node)) is not None]
        if told:
            yield f"# HELP {name} {text}"
            yield f"# TYPE {name} gauge"
        for node, value in told:
            yield f'{name}{{node="{_escaped(node.name)}",type="{_escaped(node.type)}"}} {value}'


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
