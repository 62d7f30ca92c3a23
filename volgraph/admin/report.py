"""Reports of pending heals, with paths and the versions of each conflict. They change nothing."""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio.lowlevel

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
    children_first,
    copies_below,
    fail,
)
from volgraph.graph.admin import Healable, find_all
from volgraph.graph.healing import Backlog, HealCode, HealItem, HealReport, NamedPath
from volgraph.graph.helpers import entries_of
from volgraph.graph.walk import fill_paths, visit_tree

from ..errors import StrPath
from ..sharing import owner_of
from ..vfs.resolver import as_bytes, components

if TYPE_CHECKING:
    from volgraph.translators.cluster.distribute.members import Children

# --- finding the nodes to ask -----------------------------------------------------------------------------------------


def healables_up(nodes: Iterable[Translator]) -> dict[Translator, Healable]:
    """Return the `Healable` nodes that are up, in the order of `nodes`."""
    return find_all((node for node in nodes if node.state is State.UP), Healable)


def mirrors_up(graph: Graph) -> dict[Translator, Healable]:
    """Return the mirrors that are up, lowest first."""
    return {node: healable for node, healable in healables_up(graph.nodes).items() if healable.is_mirror}


def unhealable(graph: Graph) -> list[HealItem]:
    """Return an item for each cluster that cannot be asked, so that no report claims that its children agree."""
    healable = find_all(graph.nodes, Healable)
    return [
        HealItem(
            ROOT_GFID,
            reason=f"{node.name} ({node.type_name}) cannot be healed by volgraph",
            path=NamedPath(b"/"),
            code=HealCode.UNSUPPORTED,
        )
        for node in graph.nodes
        if len(node.children) > 1 and not node.listens and node not in healable
        if node.type_name not in ("cluster/unify", "Unify", "cluster/distribute", "cluster/dht", "Distribute")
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


async def latest_change(graph: Graph) -> int | None:
    """Return the newest mtime in nanoseconds, or None if there are no objects or too many to scan quickly."""
    newest, left = 0, SCANNED_MAX

    def visit(path: bytes, iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    await visit_tree(graph.top, visit)
    return newest if newest and left > 0 else None


# --- heal steps for cluster/distribute --------------------------------------------------------------------------------
# Each mirror below a distribute sees only its own entries. It cannot know that another mirror has a different file
# under the same name, or that an empty file is a link to another mirror.


async def rename_hidden_files(graph: Graph, report: HealReport, verified: StrPath | None) -> None:
    """Where children have different files under one name, rename the hidden ones and add them to the report.

    Only the directories in which the report has healed an entry are scanned, plus the whole tree below `verified`.
    """
    from volgraph.translators.cluster.distribute import Distribute

    nodes = [node for node in graph.find(Distribute) if len(node.children) > 1 and not node.dht.away]
    if not nodes:
        return
    paths = {bytes(item.path): item.gfid for item in report.healed if item.path is not None}
    changed = {above: paths[above] for above in {os.path.dirname(path) for path in paths} if above in paths}
    whole = dict[bytes, Gfid]()
    if verified is not None:
        with suppress(FileNotFoundError):
            whole[b"/" + b"/".join(components(as_bytes(verified)))] = await gfid_on_any_replica(graph, verified)
    for node in nodes:
        todo = list(whole.items())
        while todo:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            todo += (await _settle_duplicates(node.dht, *todo.pop(), report)).items()
        for path, directory in changed.items() if b"/" not in whole else ():
            await _settle_duplicates(node.dht, path, directory, report)


async def _settle_duplicates(children: Children, path: bytes, directory: Gfid, report: HealReport) -> dict[bytes, Gfid]:
    """Settle the duplicate names in one directory. Return its subdirectories by path."""
    from volgraph.translators.cluster.distribute.lookup import settle_name

    below, files = dict[bytes, Gfid](), dict[bytes, set[Gfid]]()
    for child in children.all:
        with suppress(OSError):  # the mirror has already reported what it cannot list
            for entry in await entries_of(child, children.own_call(), directory, attributes=True):
                if entry.iatt is not None and not entry.iatt.is_dir:
                    files.setdefault(entry.name, set()).add(entry.iatt.gfid)
                elif entry.iatt is not None and entry.name not in (b".", b".."):
                    below[os.path.join(path, entry.name)] = entry.iatt.gfid
    for name in sorted(name for name, gfids in files.items() if len(gfids) > 1):  # a link file has its target's gfid
        try:
            kept = await children.tasks.start(settle_name(children, Loc(parent=directory, name=name)))
        except OSError as error:
            if error.errno != errno.EIO:  # EIO: the mirror has reported a conflict, which must be resolved first
                why = f"two parts of {children.name} have different files of this name: {error.strerror}"
                report.failed.append(HealItem(min(files[name]), reason=why, path=NamedPath(os.path.join(path, name))))
            continue
        why = f"two parts of {children.name} had different files called {os.fsdecode(name)}"
        report.healed += [HealItem(gfid, reason=why, path=NamedPath(os.path.join(path, kept[gfid]))) for gfid in kept]
    return below


async def name_link_files(graph: Graph, report: HealReport) -> None:
    """Label each conflict version that is a link file with its target, so it does not look like an empty file."""
    from volgraph.translators.cluster.distribute import Distribute

    below = {each.name: each for node in graph.find(Distribute) for each in children_first(node)}
    for item in report.split_brain:
        for conflict in item.conflicts:
            at = Loc(parent=item.gfid, name=conflict.name) if conflict.name else Loc(item.gfid)
            for version in conflict.versions:
                if (
                    not version.size
                    and version.copy in below
                    and (place := await link_file_target(below[version.copy], at))
                ):
                    version.kind = f"file on {place}"


async def link_file_target(copy: Translator, at: Loc) -> str:
    """Return the distribute child that a link file points to, or "" if this replica has no link file there."""
    from volgraph.translators.cluster.distribute.layout import is_link, linkto_of
    from volgraph.translators.cluster.distribute.members import OF_FILES

    with suppress(OSError):
        found = await copy.lookup(Call(xdata=OF_FILES), at)
        return linkto_of(found.xdata) if is_link(found.iatt, found.xdata) else ""
    return ""


# --- reports ----------------------------------------------------------------------------------------------------------


def kept_out(graph: Graph) -> dict[str, str]:
    """Map each quarantined child to the reason and the remedy."""
    if (owner := owner_of(graph)) is not None:
        return owner.kept_out
    return {name: why for node in graph.nodes for name, why in node.kept_out.items()}


async def waiting(nodes: Collection[Translator]) -> dict[str, Backlog]:
    """Count the pending heals of each mirror in `nodes` that is up. Large counts are estimates."""
    return {node.name: await each.backlog() for node, each in healables_up(nodes).items() if each.is_mirror}


async def versions_kept(node: Translator) -> int:
    return await find_all([node], Healable)[node].conflict_copies()


async def with_paths(graph: Graph, report: HealReport) -> HealReport:
    return await fill_paths(graph.top, report)


async def pending(graph: Graph) -> HealReport:
    """Merge the pending heals of all mirrors, with the path of each object and the versions of each conflict."""
    report = HealReport(failed=unhealable(graph))
    for mirror in mirrors_up(graph).values():
        report.add(await mirror.explain(await mirror.pending()))
    return await annotated(graph, await fill_paths(graph.top, report))


async def annotated(graph: Graph, report: HealReport) -> HealReport:
    """Let the clusters above the mirrors add to a report's conflicts, and drop what only waits for a conflict."""
    await name_link_files(graph, report)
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
