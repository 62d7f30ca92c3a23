"""The result of `Volume.status`: the status of each node of a graph, and its JSON form."""

from __future__ import annotations

import errno
import math
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import attrs

from volgraph.graph import State, Translator, children_first
from volgraph.graph._attrs import frozen

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.heal.pending import Waiting


@frozen
class HealProgress:
    """The progress of a running heal, counted in objects (files, directories and so on)."""

    done: int
    total: int
    """The objects known so far. More may be found during the heal."""
    seconds_left: float | None = None
    """None if there is no estimate."""
    begun: float = 0.0
    """The completed fraction of the large files now being healed: 0.5 is half a file."""
    bytes: int = 0
    """The bytes copied and compared so far."""
    fills: bool = False
    """A new replica is being filled. Most objects are then discovered late, so `total` and `percent` mean little."""

    @property
    def percent(self) -> int:
        """The percentage done. It is 100 only when nothing is left."""
        return min(100, int(100 * (self.done + self.begun) / self.total)) if self.total else 100


@frozen
class NodeStatus:
    """The status of one node of a graph. Times are in seconds since the epoch.

    For any node:

    - `state`: up, down or unknown. `reason`: why the node is not up.
    - `way_back`: the remedy for a node that is down or read-only, such as `start the server on nas`.
    - `health`: warnings. A stale replica reports `misses N`. A brick that is up may be suspect (its machine went down
      while it was in use), full or read-only. An afr, up or down, names the children that are quarantined, or empty
      beside full ones, with the remedy; and those that a running client does not rely on yet.

    For a leaf:

    - `latency` in seconds, `size` and `free` in bytes: from the last probe. None if not probed, or without a reply.

    For a mirror:

    - `is_mirror`: true, meaning that the children are replicas of each other.
    - `pending`: the number of objects to heal. None if not queried yet, or for other nodes.
    - `conflicts`: how many of those need the operator's decision. `unfinished`: how many were being changed when a
      client was killed or a replica went offline.
    - `progress`: that of the running heal, if any.
    - `healed_at`, `compared_at`: when the last heal, and the last comparison of all files, ended.
    - `last_change`: while a replica is missing, when the others were last changed or compared with all replicas.
    - `versions`: the number of conflict copies that the operator has not removed yet.

    For a replica:

    - `misses`: the number of objects to heal on it. `lacks`: the bytes that this needs.
    - `removes`: a lower bound on the entries that were deleted from the volume and that a heal will remove from it.
    - `damaged`: the paths that it cannot read because its file system is damaged.
    - `kept_out`: why it is quarantined although it is up, with the remedy; or that it was forgotten and is offline.
    - `away_since`: when it went offline, if that was observed.
    - `may_be_newer`: it is offline or just an empty mount point, and may have changes that the online replicas cannot
      know about.

    For a protocol client:

    - `behind`: the status of the served volume, if the server reported it.
    - `server`: the server in use, as HOST:PORT. `standbys`: the other entries of its `remote-host`.

    For a volume behind a server:

    - `spec`: the path of its spec on that machine, followed by the options for reading it.
    """

    name: str
    type: str
    state: str
    reason: str = ""
    health: tuple[str, ...] = ()
    pending: int | None = None
    latency: float | None = None
    size: int | None = None
    free: int | None = None
    children: tuple[NodeStatus, ...] = ()
    way_back: str = ""
    is_mirror: bool = False
    conflicts: int = 0
    unfinished: int = 0
    misses: int = 0
    lacks: int = 0
    removes: int = 0
    damaged: tuple[str, ...] = ()
    kept_out: str = ""
    away_since: float | None = None
    may_be_newer: bool = False
    progress: HealProgress | None = None
    healed_at: float | None = None
    compared_at: float | None = None
    last_change: float | None = None
    versions: int = 0
    behind: NodeStatus | None = None
    server: str = ""
    standbys: tuple[str, ...] = ()
    spec: tuple[str, ...] = ()

    def __repr__(self) -> str:
        """Return a short form for notebooks: `<mirror up: a up, b down>`."""
        return f"<{self._in_short(': {}')}>"

    def __str__(self) -> str:
        """Return the tree that `volgraph status` prints."""
        from volgraph.admin.render import tree_of
        from volgraph.graph.render import Strokes

        return tree_of(self, Strokes())

    def _in_short(self, below: str = " ({})") -> str:
        children = ", ".join(child._in_short() for child in self.children)
        return f"{self.name} {self.state}{below.format(children) if children else ''}"


@frozen
class Probe:
    """The parts of one node's status that need I/O to obtain.

    - For a leaf: the `latency` of one lookup of the root, in seconds, and `size` and `free` in bytes, where `free` is
      what an unprivileged user may take. For a client, also the volume `behind` its server.
    - For an afr: `advice` about its children, or ""; when its last heal and comparison ended; the `last_change` of the
      others while a replica is missing; the number of conflict copies (`versions`); and the online replicas that are
      `unused` by a running client.
    - For a GlusterFS volume: `advice`, if it is read-only.
    """

    latency: float | None = None
    suspect: bool = False
    size: int | None = None
    free: int | None = None
    behind: NodeStatus | None = None
    advice: str = ""
    healed_at: float | None = None
    compared_at: float | None = None
    last_change: float | None = None
    versions: int = 0
    unused: tuple[str, ...] = ()


NOT_PROBED = Probe()
READ_ONLY = "read-only"
"""The entry in `NodeStatus.health` for a brick that is up but not writable."""
UNIFY = ("cluster/unify", "Unify")
"""The type names of a unify. In a graph built in Python, a node's type is its class name."""
NOT_USED_YET = "a running program does not count on"
"""Starts a mirror's warning about a replica that is back and current, which a running client does not know yet."""


def status_of(top: Translator, waiting: Mapping[str, Waiting], probes: Mapping[str, Probe]) -> NodeStatus:
    """Build the status tree from the pending heals and the probe results, both keyed by node name.

    A node with two parents has one status object, which appears below both.
    """
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.membership.identity import UNKNOWN
    from volgraph.translators.protocol.client.client import Client

    nodes = children_first(top)
    missed_by, lacked_by, removed_by = Counter[str](), Counter[str](), Counter[str]()
    for each in waiting.values():
        missed_by.update(each.missed)
        lacked_by.update(each.lacks)
        removed_by.update(each.removes)
    mirrors = [node for node in nodes if isinstance(node, Afr) and hasattr(node, "known")]  # those that have started
    damaged = {copy: tuple(paths) for each in waiting.values() for copy, paths in each.damaged.items()}
    kept_out = {name: why for node in nodes for name, why in node.kept_out.items()}
    for mirror in mirrors:
        forgotten = filter(mirror.known.is_forgotten, range(len(mirror.children)))
        kept_out |= {mirror.children[child].name: FORGOTTEN for child in forgotten}
    went_at = {mirror.children[child].name: at for mirror in mirrors for child, at in mirror.copies.went_at.items()}
    alone = {child.name for mirror in mirrors if not mirror.copies.quorum.overlaps for child in mirror.children}
    made: dict[Translator, NodeStatus] = {}
    for node in nodes:
        told, probe = waiting.get(node.name), probes.get(node.name, NOT_PROBED)
        is_offline = node.state is State.DOWN or kept_out.get(node.name, "").startswith(UNKNOWN)
        health = _health(node, probe)
        health += tuple(f"{NOT_USED_YET} {copy} yet" for copy in probe.unused if not missed_by[copy])
        can_be_mended = node.state is not State.UP or (READ_ONLY in health and not node.remote)
        made[node] = NodeStatus(
            name=node.name,
            type=node.type_name,
            state=node.state.value,
            reason=_reason(node),
            way_back=node.way_back if can_be_mended else "",
            health=(*health, *filter(None, [missed(missed_by[node.name])])),
            pending=None if told is None else told.pending,
            latency=probe.latency,
            size=probe.size,
            free=probe.free,
            children=tuple(made[child] for child in node.below),
            is_mirror=isinstance(node, Afr),
            conflicts=0 if told is None else told.conflicts,
            unfinished=0 if told is None else told.unfinished,
            misses=missed_by[node.name],
            lacks=lacked_by[node.name],
            removes=removed_by[node.name],
            damaged=damaged.get(node.name, ()),
            kept_out=kept_out.get(node.name, ""),
            away_since=went_at[node.name] / 1e9 if node.name in went_at and node.state is not State.UP else None,
            may_be_newer=node.name in alone - went_at.keys() and is_offline and not missed_by[node.name],
            progress=_progress(node) if node in mirrors else None,
            healed_at=probe.healed_at,
            compared_at=probe.compared_at,
            last_change=probe.last_change,
            versions=probe.versions,
            behind=probe.behind,
            server=node.server if isinstance(node, Client) else "",
            standbys=tuple(map(str, node.standbys)) if isinstance(node, Client) else (),
        )
    return made[top]


FORGOTTEN = "it was forgotten"
"""The `kept_out` reason of an offline replica that was forgotten."""


def _progress(mirror: Afr) -> HealProgress | None:
    at_work = mirror.crawler.at_work
    if at_work is None:
        return None
    fills = bool(mirror.copies.unfilled)
    left = None if fills else at_work.seconds_left
    return HealProgress(at_work.done, at_work.total, left, at_work.begun, at_work.pace.bytes, fills)


def _reason(node: Translator) -> str:
    """Return why a node is not up, or "" if it is."""
    if node.down_reason or node.state is not State.UNKNOWN:
        return node.down_reason
    silent = [child.name for child in node.below if child.state is State.UNKNOWN]
    return f"no word yet from {', '.join(silent)}" if silent else "no answer yet"


def missed(count: int) -> str:
    """Return the `health` entry for a stale replica, or "" if `count` is 0."""
    return f"misses {count}" if count else ""


def _health(node: Translator, probe: Probe) -> tuple[str, ...]:
    """Return a node's warnings. A local brick has them as an attribute; a served one reports them to a probe."""
    if node.state is not State.UP:
        return (probe.advice,) if probe.advice else ()
    said: str = getattr(node, "health", "")
    words = [word.strip() for word in said.split(",")[1:]]  # the first word is the state
    if probe.suspect and "suspect" not in words:
        words.append("suspect")
    if probe.advice:
        words.append(probe.advice)
    return tuple(words)


# --- JSON encoding and decoding ---------------------------------------------------------------------------------------
# Decoding validates everything, since the sender is untrusted.

T = TypeVar("T")

TIME_MAX = 253402300799.0
"""The end of the year 9999."""


def node_as_json(node: NodeStatus) -> dict[str, Any]:
    """Return a status tree as a JSON value."""
    return {**attrs.asdict(node, recurse=False), **_parts_of(node)}


def _parts_of(node: NodeStatus) -> dict[str, Any]:
    return {
        "health": list(node.health),
        "damaged": list(node.damaged),
        "standbys": list(node.standbys),
        "spec": list(node.spec),
        "children": [node_as_json(child) for child in node.children],
        "behind": None if node.behind is None else node_as_json(node.behind),
        "progress": None if node.progress is None else attrs.asdict(node.progress),
    }


def node_from_json(told: object) -> NodeStatus:
    """Decode a status tree. Raise EPROTO if it is malformed.

    Unknown keys are ignored and missing ones get defaults, because the sender may be an older or newer version.
    """
    fields = Fields.of(told)
    progress, behind = fields.get("progress", dict, None), fields.get("behind", dict, None)
    return NodeStatus(
        name=fields.get("name", str, ""),
        type=fields.get("type", str, ""),
        state=fields.get("state", str, "unknown"),
        reason=fields.get("reason", str, ""),
        way_back=fields.get("way_back", str, ""),
        health=fields.all("health", str),
        pending=fields.count("pending"),
        latency=fields.number("latency"),
        size=fields.count("size"),
        free=fields.count("free"),
        children=tuple(node_from_json(child) for child in fields.all("children", dict)),
        is_mirror=fields.get("is_mirror", bool, False),
        conflicts=fields.count("conflicts") or 0,
        unfinished=fields.count("unfinished") or 0,
        misses=fields.count("misses") or 0,
        lacks=fields.count("lacks") or 0,
        removes=fields.count("removes") or 0,
        damaged=fields.all("damaged", str),
        kept_out=fields.get("kept_out", str, ""),
        away_since=fields.time("away_since"),
        may_be_newer=fields.get("may_be_newer", bool, False),
        progress=None if progress is None else _progress_from_json(Fields(progress)),
        healed_at=fields.time("healed_at"),
        compared_at=fields.time("compared_at"),
        last_change=fields.time("last_change"),
        versions=fields.count("versions") or 0,
        behind=None if behind is None else node_from_json(behind),
        server=fields.get("server", str, ""),
        standbys=fields.all("standbys", str),
        spec=fields.all("spec", str),
    )


def _progress_from_json(fields: Fields) -> HealProgress:
    done, total = fields.count("done") or 0, fields.count("total") or 0
    left, begun = fields.number("seconds_left"), fields.number("begun") or 0.0
    return HealProgress(done, total, left, begun, fields.count("bytes") or 0, fields.get("fills", bool, False))


class Fields:
    """Typed access to the fields of a JSON object. A value of the wrong type raises EPROTO."""

    def __init__(self, told: Mapping[str, Any]) -> None:
        self._told = told

    @classmethod
    def of(cls, told: object) -> Fields:
        if not isinstance(told, dict):
            raise unreadable("an object", told)
        return cls(told)

    def get(self, key: str, kind: type[T], default: T | None) -> Any:
        value = self._told.get(key)
        if value is None:
            return default
        if not isinstance(value, kind):
            raise unreadable(f"{key}: {kind.__name__}", value)
        return value

    def all(self, key: str, kind: type[T]) -> tuple[T, ...]:
        values = self.get(key, list, [])
        for value in values:
            if not isinstance(value, kind):
                raise unreadable(f"{key}: a list of {kind.__name__}", value)
        return tuple(values)

    def number(self, key: str) -> float | None:
        """Return a finite, non-negative number, or None if it is absent."""
        value = self._told.get(key)
        if value is None:
            return None
        if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
            raise unreadable(f"{key}: a number", value)
        return value

    def count(self, key: str) -> int | None:
        value = self.number(key)
        if isinstance(value, float):
            raise unreadable(f"{key}: a whole number", value)
        return value

    def time(self, key: str) -> float | None:
        value = self.number(key)
        if value is not None and value > TIME_MAX:
            raise unreadable(f"{key}: a time", value)
        return value


def unreadable(wanted: str, value: object) -> OSError:
    return OSError(errno.EPROTO, f"the state of a volume cannot be read: not {wanted}: {value!r:.40}")
