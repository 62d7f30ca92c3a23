"""Profiles: the calls, bytes, errors and latency of each node and fop.

A `Profile` reads the meters of a running graph (see `meter`) into a `Snapshot`. That is plain data, which can be
subtracted, sent to another process, printed as the tree, and searched for slow replicas.
"""

import errno
import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Self

import attrs
from attrs import field, frozen

from .admin import mirrors_in
from .graph import PATHS_MAX, Graph, children_first
from .linking.render import Strokes, drawn
from .runtime.seams import stopwatch_here
from .status.meter import BOUNDS as BOUNDS
from .status.meter import READS, WRITES, Counter, Meter, metered_with
from .status.text import human
from .translator import Translator

JSON_VERSION = 1
NAME_MAX = 4096

# --- snapshots --------------------------------------------------------------------------------------------------------


@frozen
class FopStats:
    """The totals of one fop at one node. A call's time includes the nodes below, and counts when the call ends.

    Each step of a compound request is charged the latency of the whole request.
    """

    calls: int = 0
    """The calls that have ended, in any way."""
    errors: int = 0
    """Those that failed, as with EIO, ENOTCONN or ENOSPC."""
    declined: int = 0
    """Those with an errno that a healthy node returns, such as ENOENT, EEXIST or EAGAIN."""
    bytes: int = 0
    """The file data read or written."""
    seconds: float = 0.0
    """The sum of the latencies."""
    buckets: tuple[int, ...] = (0,) * (len(BOUNDS) + 1)
    """The number of calls in each latency bucket. `histogram` adds the bounds."""
    pending: int = 0
    """The calls in flight."""
    oldest: float = 0.0
    """The age in seconds of the oldest call in flight, other than a blocking lock request."""
    waits: int = 0
    """The blocking lock requests among `calls`. Their latency depends on other clients."""
    waited: float = 0.0
    """Their part of `seconds`."""

    @property
    def mean(self) -> float:
        """The mean latency in seconds, or 0 without calls."""
        return self.seconds / self.calls if self.calls else 0.0

    @property
    def latency(self) -> float | None:
        """Like `mean`, but without blocking lock requests. None if there were no other calls."""
        return max(self.seconds - self.waited, 0.0) / (self.calls - self.waits) if self.calls > self.waits else None

    @property
    def histogram(self) -> dict[float, int]:
        """The calls in each bucket, by its upper bound in seconds. The last bound is infinite."""
        return dict(zip((*BOUNDS, math.inf), self.buckets, strict=True))

    def quantile(self, share: float) -> float:
        """Return the lowest bound in `histogram` that this share of the calls met, or 0 without calls."""
        totals = zip(BOUNDS, accumulate(self.buckets), strict=False)
        return next((bound for bound, calls in totals if calls >= share * self.calls), math.inf) if self.calls else 0.0

    def __add__(self, other: FopStats) -> FopStats:
        return self._combine(other, operator.add, self.pending + other.pending, max(self.oldest, other.oldest))

    def __sub__(self, earlier: FopStats) -> FopStats:
        if any(map(operator.lt, self.buckets, earlier.buckets, strict=False)):  # counting has started again
            return self
        return self._combine(earlier, lambda new, old: max(new - old, 0), self.pending, self.oldest)

    def _combine(self, other: FopStats, combine: Callable[[Any, Any], Any], pending: int, oldest: float) -> FopStats:
        totals = {name: combine(getattr(self, name), getattr(other, name)) for name in _TOTALS}
        buckets = tuple(map(combine, self.buckets, other.buckets, strict=False))
        return FopStats(**totals, buckets=buckets, pending=pending, oldest=oldest)


_TOTALS = ("calls", "errors", "declined", "bytes", "seconds", "waits", "waited")
_UNUSED = FopStats()


def _used(fops: Mapping[str, FopStats]) -> Mapping[str, FopStats]:
    return frozendict({name: stats for name, stats in fops.items() if stats.calls or stats.pending})


def _since(later: Mapping[str, FopStats], earlier: Mapping[str, FopStats]) -> dict[str, FopStats]:
    return {name: stats - earlier[name] if name in earlier else stats for name, stats in later.items()}


@frozen
class NodeProfile:
    """The calls that one node received. `node["writev"]` returns the `FopStats` of a fop, also of an unused one."""

    name: str
    type: str
    children: tuple[str, ...] = ()
    """The names of the nodes below."""
    replicas: tuple[str, ...] = ()
    """The children of a mirror. Empty for other nodes."""
    fops: Mapping[str, FopStats] = field(factory=dict, converter=_used)
    """The fops that were used, and the fast paths `resolve`, `direct_read` and `direct_write`."""

    def __getitem__(self, fop: str) -> FopStats:
        return self.fops.get(fop, _UNUSED)

    def __iter__(self) -> Iterator[str]:
        return iter(self.fops)

    @property
    def total(self) -> FopStats:
        """The sum of all fops."""
        return sum(self.fops.values(), _UNUSED)

    @property
    def latency(self) -> float | None:
        """The mean latency in seconds, without blocking lock requests. None if there were no other calls."""
        return self.total.latency

    @property
    def bytes_read(self) -> int:
        """The file data that the node returned."""
        return sum(self[fop].bytes for fop in READS)

    @property
    def bytes_written(self) -> int:
        """The file data that the node accepted."""
        return sum(self[fop].bytes for fop in WRITES)


def _read_only(nodes: Mapping[str, NodeProfile]) -> Mapping[str, NodeProfile]:
    return frozendict(nodes)


@frozen
class Snapshot:
    """The immutable counts of a period. `snapshot[name]` is a `NodeProfile`, and `str(snapshot)` is the tree.

    `later - earlier` covers the time between two snapshots. It has the nodes and the pending calls of the later one.
    """

    seconds: float
    """The length of the period."""
    top: str
    """The name of the top node."""
    nodes: Mapping[str, NodeProfile] = field(converter=_read_only)
    """The nodes by name, from the top down. A name that repeats gets a suffix such as `#2`."""

    def __getitem__(self, name: str) -> NodeProfile:
        return self.nodes[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.nodes)

    def __sub__(self, earlier: Snapshot) -> Snapshot:
        nodes = {
            name: attrs.evolve(node, fops=_since(node.fops, earlier[name].fops)) if name in earlier.nodes else node
            for name, node in self.nodes.items()
        }
        return Snapshot(max(self.seconds - earlier.seconds, 0.0), self.top, nodes)

    def __str__(self) -> str:
        return self.render()

    def render(self, rates: bool = False, strokes: Strokes | None = None, fops: int = 3) -> str:
        """Return the tree as a table, followed by a line for each slow replica.

        Each node lists its `fops` most time-consuming fops. With `rates`, calls and bytes are per second.
        """
        return _render(self, rates, strokes or Strokes(), fops)

    def to_json(self) -> dict[str, Any]:
        """Return the snapshot as values for `json.dumps`."""
        nodes = [
            {
                "name": node.name,
                "type": node.type,
                "children": list(node.children),
                "replicas": list(node.replicas),
                "fops": {fop: {**attrs.asdict(each), "buckets": list(each.buckets)} for fop, each in node.fops.items()},
            }
            for node in self.nodes.values()
        ]
        return {"version": JSON_VERSION, "seconds": self.seconds, "top": self.top, "bounds": [*BOUNDS], "nodes": nodes}

    @classmethod
    def from_json(cls, value: object) -> Snapshot:
        """Validate and decode the result of `to_json`. Raise EPROTO if it is malformed or has another version."""
        return _decode_snapshot(value)


# --- decoding ---------------------------------------------------------------------------------------------------------


def _require(is_valid: bool, what: str) -> None:
    if not is_valid:
        raise OSError(errno.EPROTO, f"invalid profile: bad {what}")


def _list_of[T](value: Any, decode: Callable[[Any], T]) -> tuple[T, ...]:
    _require(isinstance(value, list) and len(value) <= PATHS_MAX, "list")
    return tuple(map(decode, value))


def _object(value: Any) -> dict[str, Any]:
    _require(isinstance(value, dict) and len(value) <= PATHS_MAX, "object")
    return dict(value)


def _name(value: Any) -> str:
    _require(isinstance(value, str) and len(value) <= 2 * NAME_MAX and value.isprintable(), "name")
    return str(value)


def _count(value: Any) -> int:
    _require(type(value) is int and 0 <= value < 1 << 64, "count")
    return int(value)


def _seconds(value: Any) -> float:
    _require(type(value) in (int, float) and 0 <= value < 1 << 64, "time")
    return float(value)


def _decode_stats(value: object) -> FopStats:
    given = _object(value)
    numbers: dict[str, Any] = {
        name: (_seconds if name in ("seconds", "waited", "oldest") else _count)(given.get(name))
        for name in (*_TOTALS, "pending", "oldest")
    }
    stats = FopStats(**numbers, buckets=_list_of(given.get("buckets"), _count))
    _require(len(stats.buckets) == len(BOUNDS) + 1 and sum(stats.buckets) == stats.calls, "histogram")
    return stats


def _decode_node(value: object) -> NodeProfile:
    given = _object(value)
    children, replicas = _list_of(given.get("children"), _name), _list_of(given.get("replicas"), _name)
    _require(set(replicas) <= set(children), "replica")
    fops = {_name(fop): _decode_stats(stats) for fop, stats in _object(given.get("fops")).items()}
    return NodeProfile(_name(given.get("name")), _name(given.get("type")), children, replicas, fops)


def _decode_snapshot(value: object) -> Snapshot:
    given = _object(value)
    _require(given.get("version") == JSON_VERSION and given.get("bounds") == list(BOUNDS), "version")
    top, nodes = _name(given.get("top")), _list_of(given.get("nodes"), _decode_node)
    below = set[str]()
    for node in reversed(nodes):  # parents come first, which rules out a cycle
        _require(node.name not in below and below.issuperset(node.children), "tree")
        below.add(node.name)
    _require(top in below, "top")
    return Snapshot(_seconds(given.get("seconds")), top, {node.name: node for node in nodes})


# --- slow replicas ----------------------------------------------------------------------------------------------------

SLOW_FACTOR = 3
SLOW_SECONDS = 0.01
"""A slow replica takes `SLOW_FACTOR` times as long as its peers for a fop, and at least this much longer."""
LOST_SECONDS = 0.25
"""It has also lost this much time in all, so that one brief stall does not count."""
HUNG_SECONDS = 2.0
"""The age at which a call in flight counts."""
SMALL_BYTES = 64 * 1024
"""Above this size, a call may take longer in proportion. A heal writes larger blocks to one replica than clients do."""


@frozen
class SlowReplica:
    """A replica that is much slower than the others of its mirror. `str` returns one line."""

    name: str
    mirror: str
    fop: str
    """The fop in which it has lost the most time."""
    seconds: float
    """Its mean latency for that fop. If it is hung, the age of the call."""
    peer_seconds: float
    """The mean latency of its peers for that fop, or 0 if they had no such call."""
    hung: bool = False
    """Whether the call is still in flight."""

    def __str__(self) -> str:
        subject, own = f"replica {self.name} of {self.mirror}", format_latency(self.seconds)
        if self.hung:
            return f"{subject} has not replied to {self.fop} for {own}"
        return f"{subject} takes {own} for {self.fop}; its peers take {format_latency(self.peer_seconds)}"


def slow_replicas(snapshot: Snapshot) -> list[SlowReplica]:
    """Return the replicas that are much slower than the others of their mirror, or that do not reply.

    Each fop is compared only with the same fop on the other replicas, and blocking lock requests are left out. For a
    long-running profile, pass the difference of two recent snapshots.
    """
    found = []
    for mirror in snapshot.nodes.values():
        for name in mirror.replicas:
            replica, peers = snapshot[name], [snapshot[peer] for peer in mirror.replicas if peer != name]
            if slow := _hung(mirror.name, replica, peers) or _slower(mirror.name, replica, peers):
                found.append(slow)
    return found


def _typical(peers: Sequence[NodeProfile], fop: str) -> FopStats:
    """Return the stats of the median peer, or the slower of two: an arbiter or a local brick is no standard.

    Nor is a peer that mostly fails, which takes no time.
    """
    usable = [stats for peer in peers if (stats := peer[fop]).latency is not None and 2 * stats.errors < stats.calls]
    return sorted(usable, key=lambda stats: stats.latency or 0.0)[len(usable) // 2] if usable else _UNUSED


def _hung(mirror: str, replica: NodeProfile, peers: Sequence[NodeProfile]) -> SlowReplica | None:
    fop = max(replica.fops, key=lambda name: replica[name].oldest, default="")
    age, usual = replica[fop].oldest, _typical(peers, fop).latency or 0.0
    if age >= max(HUNG_SECONDS, SLOW_FACTOR * usual) and any(age > SLOW_FACTOR * peer.total.oldest for peer in peers):
        return SlowReplica(replica.name, mirror, fop, age, usual, hung=True)
    return None


def _slower(mirror: str, replica: NodeProfile, peers: Sequence[NodeProfile]) -> SlowReplica | None:
    lost: dict[SlowReplica, float] = {}
    for fop, own in replica.fops.items():
        peer = _typical(peers, fop)
        if own.latency is None or peer.latency is None:
            continue
        expected = peer.latency * max(own.bytes / own.calls / max(peer.bytes / peer.calls, SMALL_BYTES), 1)
        if own.latency >= max(SLOW_FACTOR * expected, expected + SLOW_SECONDS):
            slow = SlowReplica(replica.name, mirror, fop, own.latency, peer.latency)
            lost[slow] = (own.latency - expected) * (own.calls - own.waits)
    return max(lost, key=lost.__getitem__) if sum(lost.values()) >= LOST_SECONDS else None


# --- rendering --------------------------------------------------------------------------------------------------------


def format_latency(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} us"
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"


def _cells(node: NodeProfile, period: float, fops: int) -> list[str]:
    total = node.total
    busiest = sorted(node.fops.items(), key=lambda item: (-item[1].seconds, -item[1].calls, item[0]))[:fops]

    def rate(calls: int) -> str:
        return f"{calls / period:,.0f}" if calls >= period else f"{calls / period:.1g}"

    return [
        rate(total.calls),
        *(human(round(size / period)) if size else "-" for size in (node.bytes_read, node.bytes_written)),
        *(f"{number:,}" if number else "-" for number in (total.errors, total.pending)),
        "-" if total.latency is None else format_latency(total.latency),
        ", ".join(f"{fop} {rate(each.calls)} x {format_latency(each.mean)}" for fop, each in busiest if each.calls),
    ]


def _render(snapshot: Snapshot, rates: bool, strokes: Strokes, fops: int) -> str:
    slow = slow_replicas(snapshot)
    flags = {each.name: " HUNG" if each.hung else " SLOW" for each in slow}
    unit, period = ("/s", max(snapshot.seconds, 1e-6)) if rates else ("", 1.0)
    shown: list[NodeProfile] = []

    def describe(name: str) -> str:
        shown.append(snapshot[name])
        return name + flags.get(name, "")

    labels = drawn(snapshot.top, describe, lambda name: snapshot[name].children, str, strokes).split("\n")
    traffic = [title + unit for title in ("calls", "read", "written")]
    rows = [["node", *traffic, "errors", "pending", "latency", "most time in" if fops else ""]]
    rows += [[label, *_cells(node, period, fops)] for label, node in zip(labels, shown, strict=True)]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    lines = [
        "  ".join([label.ljust(first), *map(str.rjust, cells, widths, strict=False), last])
        for label, *cells, last in rows
    ]
    return "\n".join([*map(str.rstrip, lines), *(f"slow: {each}" for each in slow)])


# --- profiles ---------------------------------------------------------------------------------------------------------


def _stats_of(counter: Counter) -> FopStats:
    buckets, starts = tuple(counter.buckets), list(counter.pending.values())  # copies: any thread may call this
    now = counter.now()
    oldest = max((now - began for began in starts if began is not None), default=0.0)
    totals = {name: getattr(counter, name) for name in _TOTALS if name != "calls"}
    return FopStats(calls=sum(buckets), buckets=buckets, pending=len(starts), oldest=oldest, **totals)


def _read(meter: Meter) -> dict[str, FopStats]:
    return {fop: _stats_of(each) for fop, each in meter.counters.items() if each.pending or any(each.buckets)}


@frozen(eq=False)
class _Source:
    """One node of a running profile."""

    earlier: NodeProfile
    """Its place in the tree, and what was counted under its name until the graph last changed."""
    meter: Meter
    baseline: Mapping[str, FopStats]
    """The meter's reading at that time."""

    def read(self) -> NodeProfile:
        fops = dict(self.earlier.fops)
        for fop, stats in _since(_read(self.meter), self.baseline).items():
            fops[fop] = fops[fop] + stats if fop in fops else stats
        return attrs.evolve(self.earlier, fops=fops)


def _printable(text: str) -> str:
    return (text if text.isprintable() else ascii(text)[1:-1])[:NAME_MAX]


def _unique_names(top: Translator) -> dict[Translator, str]:
    """Name the nodes in the order of the printed tree, except that each follows all of its parents."""
    parents = dict.fromkeys(children_first(top), 0)
    for child in (child for node in parents for child in node.below):
        parents[child] += 1
    named: dict[str, Translator] = {}
    ready = [top]
    while ready:
        node, number = ready.pop(), 1
        name = plain = _printable(node.name)
        while name in named:
            number += 1
            name = f"{plain}#{number}"
        named[name] = node
        for child in reversed(node.below):
            parents[child] -= 1
            if not parents[child]:
                ready.append(child)
    return {node: name for name, node in named.items()}


class Profile:
    """Counts the calls of each node between `start` and `stop`, or in a `with` block. `str(profile)` is the tree.

    `target` is an open graph, or one of its nodes for a subtree. A graph's profile continues across reloads, by node
    name. Profiles may overlap. Start and stop one on the graph's event loop.
    """

    def __init__(self, target: Graph | Translator) -> None:
        self._target = target
        self._listeners = target.change_listeners if isinstance(target, Graph) else []
        self._meters: list[Meter] = []
        self._sources: dict[str, _Source] = {}
        self._now: Callable[[], float] = float
        self._began = 0.0
        self._result: Snapshot | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *ignored: object) -> None:
        self.stop()

    def __str__(self) -> str:
        return str(self.snapshot())

    def start(self) -> None:
        """Start counting from zero. Calls that are already in flight may be missed."""
        if self._meters:
            raise RuntimeError("the profile is already running")
        self._now = stopwatch_here(self._target.seams.clock)
        self._began, self._result = self._now(), None
        self._follow_graph()
        self._listeners.append(self._follow_graph)

    def stop(self) -> None:
        """Stop counting, and keep the result. This does nothing unless the profile is running."""
        if self._meters:
            self._result = self.snapshot()
            self._listeners.remove(self._follow_graph)
            self._switch_to([], {})

    def snapshot(self) -> Snapshot:
        """Return the counts so far, or the final ones after `stop`. Raise RuntimeError before `start`."""
        sources = self._sources
        if self._result is not None:
            return self._result
        if not sources:
            raise RuntimeError("the profile has not been started")
        nodes = {name: source.read() for name, source in sources.items()}
        return Snapshot(self._now() - self._began, next(iter(nodes)), nodes)

    def _follow_graph(self) -> None:
        """Meter the present nodes. Each continues the counts of the node that had its name."""
        top = self._target.top if isinstance(self._target, Graph) else self._target
        nodes = metered_with(children_first(top))
        is_reloading = isinstance(self._target, Graph) and self._target.reloading is not None
        if self._meters and (is_reloading or [node._profile_meter for node in nodes] == list(self._meters)):
            return
        names = _unique_names(top)
        mirrors, meters, sources = mirrors_in(names), {node: Meter.acquire(node) for node in nodes}, {}
        for node, name in names.items():
            counted = self._sources[name].read().fops if name in self._sources else {}
            earlier = NodeProfile(
                name,
                _printable(node.type_name),
                tuple(names[child] for child in node.below),
                tuple(names[child] for child in node.children if node in mirrors),
                {fop: attrs.evolve(stats, pending=0, oldest=0.0) for fop, stats in counted.items()},
            )
            sources[name] = _Source(earlier, meters[node], _read(meters[node]))
        self._switch_to(list(meters.values()), sources)

    def _switch_to(self, meters: list[Meter], sources: dict[str, _Source]) -> None:
        for meter in self._meters:
            meter.release()
        self._meters, self._sources = meters, sources
