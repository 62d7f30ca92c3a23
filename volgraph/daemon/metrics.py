"""Metrics in the Prometheus text format.

They are served under any host name, so a page of another site may be able to read them (see `httpd`). Therefore no
label contains a path or an address.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import accumulate

import attrs

from volgraph.graph.logs import visible
from volgraph.graph.profile import BOUNDS, FopStats, Snapshot, slow_replicas
from volgraph.graph.status.tree import NodeStatus, nodes_of

from ..admin.health import VERDICTS, Health, missing_majority
from .traffic import RECENT_SECONDS, Traffic, TrafficHistory

NODE_METRICS: dict[str, tuple[str, Callable[[NodeStatus], float | None]]] = {
    "volgraph_up": (
        "1 if the node is up, is not quarantined, and has any majority that it needs",
        lambda node: int(node.is_active and missing_majority(node) is None),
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
    "volgraph_latency_seconds": (
        "duration of one lookup on a brick; for a slow replica, that of its slow fop",
        lambda node: node.latency,
    ),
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


FOP_METRICS: dict[str, tuple[str, str, Callable[[FopStats], int | None]]] = {
    "volgraph_fop_errors_total": ("counter", "failed calls, without replies such as ENOENT", lambda fop: fop.errors),
    "volgraph_fop_bytes_total": ("counter", "file data read or written", lambda fop: fop.bytes or None),
    "volgraph_fop_in_flight": ("gauge", "calls that have not ended", lambda fop: fop.pending),
}
"""The type, help text and getter of each metric by node and fop, apart from the histogram."""

type Sample = tuple[str, float | None]
"""What follows the metric's name, such as its labels, and the value. A sample without a value is omitted."""


def metrics(health: Health, traffic: TrafficHistory | None = None) -> str:
    if traffic is None:
        return "".join(_health_metrics(health, {}))
    recent = traffic.recent()
    slow = {each.name: each.seconds for each in slow_replicas(recent.snapshot)}
    return "".join([*_health_metrics(health, slow), *_recent_metrics(recent, slow), *_fop_metrics(traffic.total())])


def _family(name: str, kind: str, text: str, samples: Iterable[Sample]) -> str:
    """Format one metric, or return "" if it has no samples."""
    lines = "".join(f"{name}{labels} {value}\n" for labels, value in samples if value is not None)
    return f"# HELP {name} {text}\n# TYPE {name} {kind}\n{lines}" if lines else ""


def _health_metrics(health: Health, slow: Mapping[str, float]) -> Iterator[str]:
    """`slow` has the latency of each slow replica. It replaces that of the probe, whose lookup may well be quick."""
    verdicts = [(f'{{verdict="{verdict}"}}', int(verdict == health.verdict)) for verdict in VERDICTS]
    yield _family("volgraph_verdict", "gauge", "1 for the verdict on the volume", verdicts)
    good = [("", health.replicas.good)]
    yield _family("volgraph_good_replicas", "gauge", "replicas that are online and lack nothing", good)
    nodes = [
        attrs.evolve(node, latency=max(node.latency or 0.0, slow[node.name])) if node.name in slow else node
        for node in nodes_of(health.tree)
    ]
    unchecked = {each.name for node in nodes if node.is_unchecked for each in (node, *node.children)}
    for name, (text, value_of) in NODE_METRICS.items():
        known = [node for node in nodes if name not in SHORTFALLS or value_of(node) or node.name not in unchecked]
        yield _family(name, "gauge", text, [(_labels(node.name, type=node.type), value_of(node)) for node in known])


def _recent_metrics(recent: Traffic, slow: Collection[str]) -> Iterator[str]:
    replicas = {name: int(name in slow) for node in recent.snapshot.nodes.values() for name in node.replicas}
    text = f"1 if a replica was much slower than the others in the last {RECENT_SECONDS} seconds"
    yield _family("volgraph_slow", "gauge", text, [(_labels(name), flag) for name, flag in replicas.items()])
    clients = [(_labels(name), len(addresses)) for name, addresses in recent.clients.items()]
    yield _family("volgraph_clients", "gauge", "clients that are attached to a server", clients)


def _fop_metrics(total: Snapshot) -> Iterator[str]:
    used = [(node.name, fop, stats) for node in total.nodes.values() for fop, stats in node.fops.items()]
    histograms = (sample for each in used for sample in _histogram(*each))
    yield _family("volgraph_fop_seconds", "histogram", "duration of calls, including the nodes below", histograms)
    for name, (kind, text, value_of) in FOP_METRICS.items():
        yield _family(name, kind, text, [(_labels(node, fop=fop), value_of(stats)) for node, fop, stats in used])


def _histogram(node: str, fop: str, stats: FopStats) -> Iterator[Sample]:
    labels = _labels(node, fop=fop)
    for bound, calls in zip((*BOUNDS, "+Inf"), accumulate(stats.buckets), strict=True):
        yield f'_bucket{labels.removesuffix("}")},le="{bound}"}}', calls
    yield f"_sum{labels}", stats.seconds
    yield f"_count{labels}", stats.calls


def _labels(node: str, **others: str) -> str:
    labels = {"node": _node_label(node), **others}
    return "{" + ",".join(f'{key}="{_escaped(value)}"' for key, value in labels.items()) + "}"


def _node_label(name: str) -> str:
    """Return a node's name, or a digest if that is a path, as in the specs that glusterd writes for bricks."""
    if "/" in name:
        return f"path-{hashlib.sha256(name.encode(errors='surrogateescape')).hexdigest()[:8]}"
    return name


def _escaped(text: str) -> str:
    """Escape a label value. It must be UTF-8, so any other byte of a name becomes text such as `\\xe9`."""
    text = "".join(visible(char) if "\ud800" <= char <= "\udfff" else char for char in text)
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
