"""Reports the entries that an old disk restores, whichever client heals them.

With bricks behind servers, every client heals, and none is notified of another's heals. So the entries that only the
old disk has are recorded before it becomes active. Those that another replica has after the heal were restored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import anyio.lowlevel

from volgraph.graph import ROOT_GFID, Gfid, Graph, Iatt, Translator, children_first
from volgraph.graph.lazy_attrs import frozen

from .reports import with_paths

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport


@frozen
class OldNames:
    """The entries of one directory that only replica `copy` has, with their gfids."""

    mirror: str
    copy: str
    directory: Gfid
    names: dict[bytes, Gfid]


async def names_only_on(graph: Graph, copy: str) -> Sequence[OldNames]:
    """List the entries that only `copy` has. Return none if it is already active, or no other client can heal it."""
    from volgraph.translators.cluster.afr import Afr

    found = list[OldNames]()
    for afr in graph.find(Afr):
        old, others = next((child for child in afr.children if child.name == copy), None), afr.copies.children_up()
        if old is None or old in others or not any(node.remote for node in children_first(old)):
            continue
        directories = [ROOT_GFID]
        while directories:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            directory = directories.pop()
            there = await _names(afr, old, directory)
            directories += [iatt.gfid for iatt in there.values() if iatt.is_dir]
            known = {name for other in others for name in await _names(afr, other, directory)} if there else set()
            if alone := {name: iatt.gfid for name, iatt in there.items() if name not in known}:
                found.append(OldNames(afr.name, copy, directory, alone))
    return found


async def add_those_that_came_back(graph: Graph, old: Sequence[OldNames], report: HealReport) -> None:
    """Add to a report the entries that other clients have restored."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.healing.report import HealItem, NameChange

    afrs = {afr.name: afr for afr in graph.find(Afr)}
    items = {item.gfid: item for item in report.healed}
    told = {(item.gfid, each.path) for item in report.items for each in item.came_back}
    for each in old:
        afr = afrs[each.mirror]
        now = dict[bytes, Iatt]()
        for child in afr.copies.children_up():
            if child.name != each.copy:
                now |= await _names(afr, child, each.directory)
        back = [name for name, gfid in each.names.items() if name in now and now[name].gfid == gfid]
        if new := [NameChange(each.copy, name) for name in back if (each.directory, name) not in told]:
            if each.directory not in items:
                items[each.directory] = HealItem(each.directory)
                report.healed.append(items[each.directory])
            items[each.directory].came_back += tuple(new)
    await with_paths(graph, report)


async def _names(afr: Afr, child: Translator, directory: Gfid) -> dict[bytes, Iatt]:
    """List a directory on one child. The result is empty if the child lacks it."""
    from volgraph.translators.cluster.afr.reads.inspecting import ABSENT
    from volgraph.translators.cluster.afr.reads.listing import list_directory

    try:
        return dict(await list_directory(child, afr.copies.own_call(), directory))
    except OSError as error:
        if error.errno in ABSENT:
            return {}
        raise
