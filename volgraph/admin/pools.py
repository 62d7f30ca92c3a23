"""Maintenance of pools such as `cluster/unify`: consistency checks (`Checkable`) and file migration (`Rebalancing`)."""

import errno
import os
from collections.abc import Collection, Iterable, Mapping

import attrs

from volgraph.graph import Graph, State, Translator, children_first, host
from volgraph.graph.admin import (
    STATE_DIRECTORY,
    Checkable,
    Finding,
    Healable,
    MigrationProgress,
    MigrationReport,
    Rebalancing,
    Replicating,
    find_all,
    mirrors_in,
)
from volgraph.graph.healing import HealItem, HealRequest
from volgraph.graph.runtime.brick_record import Formattable
from volgraph.graph.status import SPEC, Remedy, refusal

from ..errors import StrPath
from ..vfs.resolver import as_bytes, components

# --- consistency checks -----------------------------------------------------------------------------------------------

THROUGH_MIRROR = (
    Remedy("to restore lost files from the mirror's other replicas, run volgraph heal with the mirror's spec"),
    Remedy("only after that, to give up the rest, run volgraph lost --discard with the mirror's spec"),
)


def has_mirrored_pools(graph: Graph) -> bool:
    return any(find_all(children_first(mirror), Checkable) for mirror in mirrors_in(graph.nodes))


def allow_new_namespaces(graph: Graph) -> bool:
    """Before the start: let each pool format a namespace whose bricks are all blank. Return whether there is one."""
    found = False
    for pool in find_all(graph.nodes, Checkable):
        nodes = [each for node in pool.below if node not in pool.children for each in children_first(node)]
        bricks = find_all(nodes, Formattable).values()
        is_local = bool(bricks) and not any(node.remote for node in nodes)
        if is_local and not any(os.path.lexists(os.path.join(each.directory, STATE_DIRECTORY)) for each in bricks):
            for brick in bricks:
                brick.allow_format()
            found = True
    return found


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
    anyway: bool = False,
) -> list[Finding]:
    """See `Admin.check`."""
    pools = find_all(graph.nodes, Checkable)
    if (adopt or keep) and not pools:
        raise refusal(errno.EINVAL, "nothing to adopt or keep: the volume has no cluster/unify")
    if keep:
        _parent_of(keep, pools)
    below = b"/" + b"/".join(components(as_bytes(path)))
    if discard:
        for pool in pools.values():  # check all before any removes an entry
            await pool.require_complete()
        await _restore_from_mirrors(graph)
    if discard and not anyway:
        for node, pool in pools.items():
            if await _is_remote_replica(node, pools) and _has_lost(await pool.check(below, change=False)):
                fact = (
                    f"nothing is removed: {node.name} belongs to a mirror, whose other replicas may have the lost files"
                )
                command = ("volgraph", "lost", "--discard", "--anyway", _spec_at(below))
                raise refusal(
                    errno.EBUSY, fact, *THROUGH_MIRROR, Remedy("only if that mirror no longer exists", command)
                )
    found = list[Finding]()
    for node, pool in pools.items():
        if node.state is State.UP or adopt or discard:
            own = await pool.check(below, adopt=adopt, keep=keep, change=change, discard=discard)
            is_remote = _has_lost(own) and await _is_remote_replica(node, pools)
            found += _with_remedies(own, THROUGH_MIRROR) if is_remote else own
    return found + await _lost_behind_servers(graph, below, discard, {each.path for each in found})


async def _is_remote_replica(node: Translator, pools: Mapping[Translator, Checkable]) -> bool:
    """Return whether a pool, or one that contains it, is a replica of a mirror outside this graph."""
    containing = [pool for outer, pool in pools.items() if outer.state is State.UP and node in children_first(outer)]
    return any([await pool.has_remote_mirror() for pool in containing])


async def _lost_behind_servers(graph: Graph, below: bytes, discard: bool, reported: Collection[bytes]) -> list[Finding]:
    mirrors = find_all((node for node in graph.nodes if node.state is State.UP), Replicating).values()
    found = [each for mirror in mirrors for each in await mirror.lost_behind_servers(below, discard)]
    command = ("volgraph", "lost", "--discard", _spec_at(below))
    give_up = Remedy(
        "if neither the disk nor an off-site copy brings them back, to give up the files that no replica has", command
    )
    return _with_remedies([each for each in found if each.path not in reported], (give_up,))


def _has_lost(found: Iterable[Finding]) -> bool:
    return any(each.kind == "lost" for each in found)


def _with_remedies(found: Iterable[Finding], remedies: tuple[Remedy, ...]) -> list[Finding]:
    return [attrs.evolve(each, remedies=remedies) if each.kind == "lost" else each for each in found]


def _spec_at(path: bytes) -> str:
    return SPEC if path == b"/" else f"{SPEC}:{host.fsdecode(path)}"


async def prepare_heal(clusters: Mapping[Translator, Healable], verify: bool) -> list[Translator]:
    """Call `Healable.prepare`, and return the nodes that need a full comparison, lowest first.

    Mirrors are asked first: they recreate a lost file under all its names, whereas a pool can only remove entries.
    """
    mirrors_first = sorted(clusters, key=lambda node: not clusters[node].is_mirror)
    lacking = [node for node in mirrors_first if await clusters[node].prepare(verify)]
    return [node for node in clusters if node in lacking]


async def _restore_from_mirrors(graph: Graph) -> None:
    """Restore the files that a pool has lost and another replica still has, so that they are not discarded."""
    clusters = find_all((node for node in graph.nodes if node.state is State.UP), Healable)
    if await prepare_heal(clusters, verify=True):
        for cluster in clusters.values():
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
