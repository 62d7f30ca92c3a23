"""Read-only reports of pending heals, with paths and the versions of each conflict."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import attrs

from volgraph.graph import Gfid, Graph, State, Translator

from ..attaching import owner_of
from ..errors import StrPath
from ..paths import as_bytes, components
from . import conflicts
from .copies import paths_of
from .distributed import name_link_files

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.healing.report import HealItem
    from volgraph.translators.cluster.afr.healing.waiting import Waiting


def mirrors_up(graph: Graph) -> list[Afr]:
    """Return every `cluster/afr` that is up, lowest first."""
    from volgraph.translators.cluster.afr import Afr

    return [afr for afr in graph.find(Afr) if afr.state is State.UP]


def kept_out(graph: Graph) -> dict[str, str]:
    """Map each quarantined child to the reason and the remedy."""
    if (owner := owner_of(graph)) is not None:
        return owner.kept_out
    return {name: why for node in graph.nodes for name, why in node.kept_out.items()}


async def pending(graph: Graph) -> dict[str, HealReport]:
    """Return the pending heals of each afr that is up, by afr name."""
    return {afr.name: await afr.pending() for afr in mirrors_up(graph)}


async def waiting(nodes: Collection[Translator]) -> dict[str, Waiting]:
    """Count the pending heals of each afr in `nodes` that is up. Large counts are estimates."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.healing.waiting import Waiting

    found = dict[str, Waiting]()
    for afr in nodes:
        if isinstance(afr, Afr) and afr.state is State.UP:
            at_work = afr.crawler.at_work
            if at_work is not None:
                found[afr.name] = Waiting(at_work.total - at_work.done)
            else:
                found[afr.name] = await _waiting_of(afr)
    return found


async def _waiting_of(afr: Afr) -> Waiting:
    """Count one afr's pending heals and conflicts.

    An entry conflict counts once, and not as changes that each replica missed, because no heal applies those until the
    operator decides. Attribute and symlink conflicts have no pending counters, and come from the record that a
    comparison left.
    """
    from volgraph.translators.cluster.afr.healing.history import history_of
    from volgraph.translators.cluster.afr.healing.waiting import count

    marked = await afr.crawler.candidates(False)
    lacking = afr.crawler.lacking
    noted = set((await history_of(afr)).undecided) - marked
    undecided = len([gfid for gfid in noted if await conflicts.over_attributes(afr, gfid)])
    told = await count(afr, marked, lacking)
    if told.conflicts or len(told.missed) > 1:  # otherwise there can be no entry conflict
        names = await conflicts.over_names(afr, marked)
        told = await count(afr, marked.difference(*names), lacking) if names else told
        undecided += len(names)
    return attrs.evolve(told, pending=told.pending + undecided, conflicts=told.conflicts + undecided)


async def versions_kept(afr: Afr) -> int:
    """Count the conflict copies that heals have saved and that still exist.

    A unify's namespace has none, because its entries stand for files in other mirrors.
    """
    from volgraph.translators.cluster.afr.healing.versions import count_versions

    if any(getattr(parent, "namespace", None) is afr for parent in afr.parents):
        return 0
    return await count_versions(afr)


async def explained(graph: Graph, reports: Mapping[str, HealReport], asked: Collection[Gfid] = ()) -> HealReport:
    """Merge the reports of all afrs, adding the path of each object and the versions of each conflict.

    Extended attributes are also compared for the objects in `asked`.
    """
    from volgraph.translators.cluster.afr.healing.report import HealReport

    whole = HealReport()
    for afr in mirrors_up(graph):
        if afr.name in reports:
            whole.add(await conflicts.explained(afr, reports[afr.name], asked))
    await name_link_files(graph, whole)
    return without_waiting_for_decisions(whole)


async def with_paths(graph: Graph, report: HealReport) -> HealReport:
    """Fill in the missing paths of a report's items, by walking the tree."""
    from volgraph.translators.cluster.afr.healing.report import NamedPath

    paths = await paths_of(graph, {item.gfid for item in report.items if item.path is None})
    for item in report.items:
        if item.path is None and item.gfid in paths:
            item.path = NamedPath(paths[item.gfid])
    return report


def without_waiting_for_decisions(report: HealReport) -> HealReport:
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
    from volgraph.translators.cluster.afr.healing.report import HealReport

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
