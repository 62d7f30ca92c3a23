"""Status queries to the running nodes of a graph.

Bricks are asked for latency and space, afrs for pending heals, servers for the status of the volume they
serve, and GlusterFS volumes whether they are writable.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio

from volgraph.graph import ROOT_LOC, Call, Graph, State, Translator, children_first
from volgraph.graph.xdata import STATUS_KEY, SUSPECT_KEY

from ..diagnosis import advice_of_cluster, advice_of_mirror
from ..sharing import owner_of
from ..status import NodeStatus, Probe, node_from_json, status_of
from . import versions_kept, waiting

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr

# --- probes -----------------------------------------------------------------------------------------------------------

PROBE_SECONDS = 5.0


async def current_state(graph: Graph) -> NodeStatus:
    """Return which nodes are up, without probing. If another process owns the bricks, ask it."""
    owner = owner_of(graph)
    return status_of(graph.top, {}, {}) if owner is None else await owner.status()


async def asked(top: Translator) -> NodeStatus:
    """Probe a node and everything below it, and return their status."""
    nodes = children_first(top)
    return status_of(top, await waiting(nodes), await probe(nodes))


async def probe(nodes: Sequence[Translator]) -> dict[str, Probe]:
    """Probe every afr, GlusterFS volume and online leaf concurrently. Return the timely results by node name."""
    from volgraph.translators.cluster.afr import Afr

    found: dict[str, Probe] = {}

    async def ask(node: Translator) -> None:
        with suppress(OSError):
            if isinstance(node, Afr):
                found[node.name] = await _ask_mirror(node)
            elif node.exchanges_child:
                found[node.name] = Probe(advice=await advice_of_cluster(node))
            else:
                found[node.name] = await _ask_leaf(node)

    with anyio.move_on_after(PROBE_SECONDS):
        async with anyio.create_task_group() as tasks:
            for node in nodes:
                if isinstance(node, Afr) or node.exchanges_child or (node.state is State.UP and not node.below):
                    tasks.start_soon(ask, node)
    return found


async def _ask_mirror(afr: Afr) -> Probe:
    from volgraph.translators.cluster.afr.membership.clients import not_used_by_all
    from volgraph.translators.cluster.afr.membership.outdated import last_change
    from volgraph.translators.cluster.afr.superblock import history_of

    advice, history = await advice_of_mirror(afr), await history_of(afr)
    return Probe(
        advice=advice,
        healed_at=history.healed_at or None,
        compared_at=history.compared_at or None,
        last_change=await last_change(afr) if 0 < len(afr.copies.up) < len(afr.children) else None,
        versions=await versions_kept(afr),
        unused=await not_used_by_all(afr),
    )


async def _ask_leaf(leaf: Translator) -> Probe:
    clock = leaf.seams.clock
    began = clock.time_ns()  # not monotonic(): a loop's clock may be frozen within one iteration
    reply = await leaf.lookup(Call(), ROOT_LOC)
    latency = max(0, clock.time_ns() - began) / 1e9
    suspect = bool((reply.xdata or {}).get(SUSPECT_KEY))
    behind = await status_behind(leaf) if getattr(leaf, "chains", False) else None
    try:
        space = await leaf.statfs(Call(), ROOT_LOC)
    except OSError:
        return Probe(latency, suspect, behind=behind)
    return Probe(latency, suspect, space.blocks * space.frsize, space.room, behind)


async def status_behind(client: Translator) -> NodeStatus | None:
    """Return the status of a served volume, or None if it is malformed or unavailable, as with GlusterFS."""
    with suppress(OSError, ValueError, RecursionError):
        values: Mapping[str, bytes] = (await client.getxattr(Call(), ROOT_LOC, STATUS_KEY)).values
        return node_from_json(json.loads(values.get(STATUS_KEY, b"")))
    return None
