"""Metrics in the Prometheus text format.

They are served under any host name, so a page of another site may be able to read them (see `httpd`). Therefore no
label contains a path or an address.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator

from volgraph.graph.logs import visible
from volgraph.graph.status.tree import NodeStatus, nodes_of

from ..admin.health import VERDICTS, Health

NODE_METRICS: dict[str, tuple[str, Callable[[NodeStatus], float | None]]] = {
    "volgraph_up": (
        "1 if the node is up and not quarantined",
        lambda node: int(node.is_active),
    ),
    "volgraph_pending": ("objects that a mirror has to heal", lambda node: node.pending),
    "volgraph_conflicts": (
        "pending objects that need the operator's decision",
        lambda node: node.conflicts if node.is_mirror else None,
    ),
    "volgraph_versions": (
        "conflict copies that heals have saved",
        lambda node: node.versions if node.is_mirror else None,
    ),
    "volgraph_misses": ("objects that a replica has missed", lambda node: None if node.is_mirror else node.misses),
    "volgraph_latency_seconds": ("duration of one lookup on a brick", lambda node: node.latency),
    "volgraph_size_bytes": ("size of a brick", lambda node: node.size),
    "volgraph_free_bytes": ("free space of a brick", lambda node: node.free),
    "volgraph_healed_timestamp_seconds": ("end of the last heal", lambda node: node.healed_at),
    "volgraph_compared_timestamp_seconds": ("end of the last comparison of all files", lambda node: node.compared_at),
    "volgraph_lag_seconds": (
        "age of the oldest change that an off-site copy lacks",
        lambda node: node.lag.seconds if node.lag else None,
    ),
    "volgraph_lag_bytes": (
        "size of the files that an off-site copy lacks",
        lambda node: node.lag.bytes if node.lag else None,
    ),
    "volgraph_in_sync": (
        "1 if an off-site copy is known to have every change",
        lambda node: int(node.lag.in_sync) if node.lag else None,
    ),
}
"""The help text and getter of each metric. Nodes without a value are omitted."""
SHORTFALLS = (
    "volgraph_conflicts",
    "volgraph_versions",
    "volgraph_misses",
    "volgraph_lag_seconds",
    "volgraph_lag_bytes",
)
"""The metrics for which 0 means that nothing is wrong. That is omitted if the node or its parent is unchecked."""


def metrics(health: Health) -> str:
    return "\n".join([*_lines(health), ""])


def _lines(health: Health) -> Iterator[str]:
    yield "# HELP volgraph_verdict 1 for the verdict on the volume"
    yield "# TYPE volgraph_verdict gauge"
    for verdict in VERDICTS:
        yield f'volgraph_verdict{{verdict="{verdict}"}} {int(verdict == health.verdict)}'
    if health.replicas.good is not None:
        yield "# HELP volgraph_good_replicas replicas that are online and lack nothing"
        yield "# TYPE volgraph_good_replicas gauge"
        yield f"volgraph_good_replicas {health.replicas.good}"
    nodes = nodes_of(health.tree)
    unchecked = {each.name for node in nodes if node.is_unchecked for each in (node, *node.children)}
    for name, (text, value_of) in NODE_METRICS.items():
        samples = [(node, value) for node in nodes if (value := value_of(node)) is not None]
        if name in SHORTFALLS:
            samples = [(node, value) for node, value in samples if value or node.name not in unchecked]
        if samples:
            yield f"# HELP {name} {text}"
            yield f"# TYPE {name} gauge"
        for node, value in samples:
            yield f'{name}{{node="{_node_label(node.name)}",type="{_escaped(node.type)}"}} {value}'


def _node_label(name: str) -> str:
    """Return a node's name, or a digest if that is a path, as in the specs that glusterd writes for bricks."""
    if "/" in name:
        return f"path-{hashlib.sha256(name.encode(errors='surrogateescape')).hexdigest()[:8]}"
    return _escaped(name)


def _escaped(text: str) -> str:
    """Escape a label value. It must be UTF-8, so any other byte of a name becomes text such as `\\xe9`."""
    text = "".join(visible(char) if "\ud800" <= char <= "\udfff" else char for char in text)
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
