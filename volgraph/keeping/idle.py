"""Idle shutdown for a process that was started only to serve clients."""

from __future__ import annotations

from weakref import WeakSet

from volgraph.graph import Graph

LOOKS = 10
"""The number of checks for clients per idle period."""

_wanted: WeakSet[Graph] = WeakSet()
"""The graphs whose bricks a long-running process is waiting for."""


def make_way(graph: Graph) -> None:
    """Make `until_idle` return for this graph. The clients fail over to the next owner."""
    _wanted.add(graph)


async def until_idle(graph: Graph, seconds: float) -> None:
    """Return once there has been no client for `seconds`, or another process wants the bricks."""
    from volgraph.translators.protocol.server import Server

    clock, accepted = graph.seams.clock, -1
    used_at = clock.monotonic()
    while clock.monotonic() - used_at < seconds and graph not in _wanted:
        nodes = [*graph.nodes, *graph.top.parents]  # a server may have been put above the volume
        servers = [node for node in nodes if isinstance(node, Server)]
        before, accepted = accepted, sum(server.accepted for server in servers)
        if accepted != before or any(server.clients for server in servers):
            used_at = clock.monotonic()
        await clock.sleep(seconds / LOOKS)
