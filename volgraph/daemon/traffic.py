"""The profile of a running process, as `volgraph top`, the status page and the metrics present it."""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import attrs
from attrs import frozen

from volgraph.graph import Graph, State
from volgraph.graph.admin import Attached, Listening, Remote, find_all, members_of
from volgraph.graph.profile import FopStats, NodeProfile, Profile, Snapshot, slow_replicas
from volgraph.graph.status.tree import Fields
from volgraph.volspec.problem import printable

RECENT_SECONDS = 30
SAMPLE_SECONDS = 5


@frozen
class Traffic:
    """The counts of a period, and the connections at its end. The mappings are by node name."""

    snapshot: Snapshot
    servers: Mapping[str, str]
    """The server of each client node, as HOST:PORT."""
    clients: Mapping[str, tuple[str, ...]]
    """The addresses of the clients of each server node."""
    inactive: Mapping[str, str]
    """`offline`, or `unused` for a node that its cluster has fenced or quarantined. Its counts would look idle."""
    is_attached: bool
    """Whether another process owns the bricks, so that their nodes are in its profile instead."""
    waiting_calls: int = 0
    """The number of calls that wait for a quorum."""

    @classmethod
    def of(cls, graph: Graph, snapshot: Snapshot) -> Traffic:
        nodes = graph.nodes
        is_attached = bool(find_all(nodes, Attached))
        unused = {name: "unused" for node in nodes for name, member in members_of(node).items() if not member.active}
        return cls(
            snapshot,
            {} if is_attached else {node.name: remote.server for node, remote in find_all(nodes, Remote).items()},
            {node.name: tuple(server.client_addresses) for node, server in find_all(nodes, Listening).items()},
            unused | {node.name: "offline" for node in nodes if node.state is not State.UP},
            is_attached,
            graph.waiting_calls,
        )

    def since(self, earlier: Snapshot) -> Traffic:
        return attrs.evolve(self, snapshot=self.snapshot - earlier)

    def to_json(self) -> dict[str, Any]:
        return {**attrs.asdict(self, recurse=False), "snapshot": self.snapshot.to_json()}

    @classmethod
    def from_json(cls, value: object) -> Traffic:
        """Decode the output of `to_json` in another process. Raise EPROTO if it is malformed."""
        fields = Fields.of(value)
        servers, clients, inactive = (fields.get(key, dict, {}) for key in ("servers", "clients", "inactive"))
        return cls(
            Snapshot.from_json(fields.get("snapshot", dict, None)),
            {name: Fields(servers).get(name, str, "") for name in servers},
            {name: Fields(clients).all(name, str) for name in clients},
            {name: Fields(inactive).get(name, str, "") for name in inactive},
            fields.get("is_attached", bool, False),
            fields.get("waiting_calls", int, 0),
        )

    def label(self, name: str) -> str:
        """Return a node's name for display, such as `c (nas3:24007, offline)`."""
        facts = ", ".join(filter(None, (self.servers.get(name), self.inactive.get(name))))
        return printable(f"{name} ({facts})") if facts else name

    def labelled(self) -> Snapshot:
        """Return the snapshot with labels in place of the names."""
        label = self.label
        nodes = [
            attrs.evolve(
                node,
                name=label(node.name),
                children=tuple(map(label, node.children)),
                replicas=tuple(map(label, node.replicas)),
            )
            for node in self.snapshot.nodes.values()
        ]
        return Snapshot(self.snapshot.seconds, label(self.snapshot.top), {node.name: node for node in nodes})

    def summary(self) -> dict[str, Any]:
        """Return the public JSON form, for `top --json` and `/profile.json`."""
        return {
            "seconds": self.snapshot.seconds,
            "attached": self.is_attached,
            "waiting_calls": self.waiting_calls,
            "slow": [
                {**attrs.asdict(each), "text": str(attrs.evolve(each, name=self.label(each.name)))}
                for each in slow_replicas(self.snapshot)
            ],
            "nodes": [self._node_summary(node) for node in self.snapshot.nodes.values()],
        }

    def _node_summary(self, node: NodeProfile) -> dict[str, Any]:
        return {
            "name": node.name,
            "type": node.type,
            "children": node.children,
            "state": self.inactive.get(node.name, "up"),
            "server": self.servers.get(node.name),
            "clients": self.clients.get(node.name),
            **_stats_summary(node.total),
            "bytes_read": node.bytes_read,
            "bytes_written": node.bytes_written,
            "fops": {fop: _stats_summary(stats) for fop, stats in node.fops.items()},
        }


def _stats_summary(stats: FopStats) -> dict[str, Any]:
    return {key: getattr(stats, key) for key in ("calls", "errors", "pending", "bytes", "seconds", "latency")}


class TrafficHistory:
    """Samples a running profile, to tell the recent traffic from the total."""

    def __init__(self, graph: Graph, profile: Profile) -> None:
        self._graph, self._profile = graph, profile
        self._samples = deque([profile.snapshot()], maxlen=RECENT_SECONDS // SAMPLE_SECONDS + 1)

    async def sample(self) -> None:
        while True:
            await self._graph.seams.clock.sleep(SAMPLE_SECONDS)
            self._samples.append(self.total())

    def total(self) -> Snapshot:
        return self._profile.snapshot()

    def recent(self) -> Traffic:
        """Return the traffic of the last `RECENT_SECONDS`, rounded up to a sample."""
        return Traffic.of(self._graph, self.total() - self._samples[0])


@contextmanager
def recorded(graph: Graph) -> Iterator[TrafficHistory]:
    """Profile a running graph, across its reloads."""
    with Profile(graph) as profile:
        history = TrafficHistory(graph, profile)
        graph.tasks.start_daemon(history.sample())
        yield history
