"""Maintenance of pools such as `cluster/unify`: consistency checks (`Checkable`) and file migration (`Rebalancing`)."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterable

from volgraph.graph import Graph, State, Translator, children_first
from volgraph.graph.admin import (
    Checkable,
    Finding,
    Healable,
    MigrationProgress,
    MigrationReport,
    Rebalancing,
    find_all,
    mirrors_in,
)
from volgraph.graph.healing import HealItem, HealRequest
from volgraph.graph.status import Remedy, refusal

from ..errors import StrPath
from ..vfs.resolver import as_bytes, components

# --- consistency checks -----------------------------------------------------------------------------------------------


def has_mirrored_pools(graph: Graph) -> bool:
    return any(find_all(children_first(mirror), Checkable) for mirror in mirrors_in(graph.nodes))


async def unknown_to_unify(graph: Graph, mirror: str, healed: Collection[HealItem]) -> list[HealItem]:
    """Return the healed objects that the pool above a mirror does not know. They were put on a disk out of band."""
    found = []
    for node, pool in find_all(graph.nodes, Checkable).items():
        if any(each.name == mirror for child in node.children for each in children_first(child)):
            found += [item for item in healed if not await pool.has_entry(item.gfid)]
    return found


async def check(
    graph: Graph,
    path: StrPath = "/",
    adopt: bool = False,
    keep: str = "",
    change: bool = True,
    discard: bool = False,
) -> list[Finding]:
    """See `Admin.check`."""
    pools = find_all(graph.nodes, Checkable)
    if (adopt or keep) and not pools:
        raise refusal(errno.EINVAL, "nothing to adopt or keep: the volume has no cluster/unify")
    if keep:
        _parent_of(keep, pools)
    if discard:
        for pool in pools.values():  # check all before any removes an entry
            await pool.require_complete()
        await _restore_from_mirrors(graph)
    below = b"/" + b"/".join(components(as_bytes(path)))
    return [
        finding
        for node, pool in pools.items()
        if node.state is State.UP or adopt or discard
        for finding in await pool.check(below, adopt=adopt, keep=keep, change=change, discard=discard)
    ]


async def _restore_from_mirrors(graph: Graph) -> None:
    """Restore the files that a pool has lost and another replica still has, so that they are not discarded."""
    clusters = find_all((node for node in graph.nodes if node.state is State.UP), Healable).values()
    if any([await cluster.prepare(verify=True) for cluster in clusters]):
        for cluster in clusters:
            await cluster.heal(HealRequest(verify=True))


def _parent_of(name: str, pools: Iterable[Translator]) -> Translator:
    """Return the pool that has a child of this name, or raise EINVAL."""
    parents = {child.name: pool for pool in pools for child in pool.children}
    if name not in parents:
        choices = Remedy(f"use one of {', '.join(sorted(parents))}")
        raise refusal(errno.EINVAL, f"no cluster/unify has a child '{name}'", choices)
    return parents[name]


# --- migration between children ---------------------------------------------------------------------------------------


def pool_of(graph: Graph, name: str) -> Rebalancing:
    """Return the pool that has a child of this name, or raise EINVAL."""
    pools = _rebalancing(graph)
    return pools[_parent_of(name, pools)]


async def balance(graph: Graph, progress: MigrationProgress, fewer_copies: bool) -> MigrationReport:
    """See `Admin.balance`."""
    report = MigrationReport()
    for node, pool in _rebalancing(graph).items():
        if node.state is State.UP:
            await pool.balance(progress, report, fewer_copies)
    return report


def _rebalancing(graph: Graph) -> dict[Translator, Rebalancing]:
    if not (pools := find_all(graph.nodes, Rebalancing)):
        on_server = Remedy("if its server has one, run the command there, with the server's spec")
        raise refusal(errno.EINVAL, "the volume has no cluster/unify", on_server)
    return pools
