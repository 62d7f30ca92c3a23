"""Reports of pending heals, with paths and the versions of each conflict. They change nothing."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Call,
    Gfid,
    Graph,
    Iatt,
    Loc,
    State,
    Translator,
    copies_below,
    fail,
)
from volgraph.graph.admin import Healable, find_all, mirrors_in
from volgraph.graph.healing import HealCode, HealItem, HealReport, NamedPath
from volgraph.graph.translator import is_server
from volgraph.graph.walk import fill_paths, visit_tree

from ..errors import StrPath
from ..vfs.resolver import as_bytes, components

# --- finding the nodes to ask -----------------------------------------------------------------------------------------


def healables_up(nodes: Iterable[Translator]) -> dict[Translator, Healable]:
    """Return the `Healable` nodes that are up, in the order of `nodes`."""
    return find_all((node for node in nodes if node.state is State.UP), Healable)


def mirrors_up(graph: Graph) -> dict[Translator, Healable]:
    """Return the mirrors that are up, lowest first."""
    return mirrors_in(node for node in graph.nodes if node.state is State.UP)


def unhealable(graph: Graph) -> list[HealItem]:
    """Return an item for each cluster that cannot be asked, so that no report claims that its children agree.

    A cluster with `is_mirror = False` has no replicas that could disagree, so it need not be `Healable`.
    """
    healable = find_all(graph.nodes, Healable)
    return [
        HealItem(
            ROOT_GFID,
            reason=f"{node.name} ({node.type_name}) cannot be healed by volgraph",
            path=NamedPath(b"/"),
            code=HealCode.UNSUPPORTED,
        )
        for node in graph.nodes
        if len(node.children) > 1 and not is_server(node) and node not in healable and getattr(node, "is_mirror", True)
    ]


# --- reading individual replicas --------------------------------------------------------------------------------------

SCANNED_MAX = 10_000


async def gfid_on_any_replica(graph: Graph, path: StrPath) -> Gfid:
    """Return the gfid at a path on the first replica that has it, or raise ENOENT.

    The result is `NULL_GFID` for a file that was put on the brick out of band.
    """
    for replica in copies_below(graph.top):
        gfid = ROOT_GFID
        try:
            for name in components(as_bytes(path)):
                gfid = (await replica.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
        except OSError as error:
            if error.errno == errno.ENODATA:
                return NULL_GFID
        else:
            return gfid
    raise fail(errno.ENOENT)


async def objects_below(graph: Graph, top: Iatt) -> list[Gfid]:
    """Return an object and its descendants on any replica, parents first."""
    found = {top.gfid: None}

    def visit(path: bytes, iatt: Iatt) -> bool:
        found.setdefault(iatt.gfid)
        return True

    if top.is_dir:
        await visit_tree(graph.top, visit, top.gfid)
    return list(found)


async def latest_change(top: Translator) -> int | None:
    """Return the newest mtime in nanoseconds, or None if there are no objects or too many to scan quickly."""
    newest, left = 0, SCANNED_MAX

    def visit(path: bytes, iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    await visit_tree(top, visit)
    return newest if newest and left > 0 else None


# --- reports ----------------------------------------------------------------------------------------------------------


async def pending(graph: Graph) -> HealReport:
    """Merge the pending heals of all mirrors, with the path of each object and the versions of each conflict."""
    report = HealReport(failed=unhealable(graph))
    for mirror in mirrors_up(graph).values():
        report.add(await mirror.explain(await mirror.pending()))
    return await annotated(graph, await fill_paths(graph.top, report))


async def annotated(graph: Graph, report: HealReport) -> HealReport:
    """Let the clusters above the mirrors add to a report's conflicts, and drop what only waits for a conflict."""
    for healable in healables_up(graph.nodes).values():
        await healable.annotate(report)
    return _without_blocked_items(report)


def _without_blocked_items(report: HealReport) -> HealReport:
    """Drop the `pending` items at or below an entry conflict. They wait on that conflict, which is already listed."""
    undecided = {
        tuple(components(os.path.join(item.path, conflict.name)))
        for item in report.split_brain
        for conflict in item.conflicts
        if conflict.name and item.path is not None
    }

    def waits(item: HealItem) -> bool:
        names = tuple(components(item.path or b""))
        return any(names[:depth] in undecided for depth in range(1, len(names) + 1))

    if undecided:
        report.pending = [item for item in report.pending if not waits(item)]
    return report


def narrowed(report: HealReport, path: StrPath) -> HealReport:
    """Return the items of a report that are at or below a path."""
    wanted = components(as_bytes(path))
    if not wanted:
        return report

    def inside(item: HealItem) -> bool:
        above = components(item.path or b"")
        if above != wanted[:-1]:
            return above[: len(wanted)] == wanted
        # An entry conflict is listed under its directory. Keep only the one that the path names.
        item.conflicts = tuple(conflict for conflict in item.conflicts if conflict.name == wanted[-1])
        return bool(item.conflicts)

    healed, pending, split_brain, failed = (
        list(filter(inside, part)) for part in (report.healed, report.pending, report.split_brain, report.failed)
    )
    return HealReport(healed, pending, split_brain, failed)
