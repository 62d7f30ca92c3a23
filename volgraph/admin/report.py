"""Reports of pending heals, with paths and the versions of each conflict. They change nothing."""

import errno
import posixpath
from collections.abc import Callable, Collection, Iterable
from functools import partial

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
from volgraph.graph.errors import ABSENT
from volgraph.graph.healing import HealCode, HealItem, HealReport, NamedPath
from volgraph.graph.status.diagnosis import retried
from volgraph.graph.walk import fill_paths, listing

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
        if len(node.children) > 1 and not node.listens and node not in healable and getattr(node, "is_mirror", True)
    ]


# --- reading individual replicas --------------------------------------------------------------------------------------

SCANNED_MAX = 10_000
NO_SUCH_PATH = (*ABSENT, errno.ENOTDIR)


def _replicas_up(top: Translator) -> list[Translator]:
    """Return the replicas and parts to read. An offline one is reported as such, not as a failed query."""
    return [replica for replica in copies_below(top) if replica.state is State.UP]


async def gfid_on_any_replica(graph: Graph, path: StrPath) -> Gfid:
    """Return the gfid at a path on the first replica that has it.

    The result is `NULL_GFID` for a file that was put on the brick out of band. Raise ENOENT only if every online
    replica lacks the path, and otherwise the error of one that cannot tell.
    """
    names, failure = components(as_bytes(path)), fail(errno.ENOENT)
    if not names:
        return ROOT_GFID
    for replica in _replicas_up(graph.top):
        gfid = ROOT_GFID
        try:
            for name in names:
                gfid = (await retried(partial(replica.lookup, Call(), Loc(parent=gfid, name=name)))).iatt.gfid
        except OSError as error:
            if error.errno == errno.ENODATA:
                return NULL_GFID
            if error.errno not in NO_SUCH_PATH:
                failure = error
        else:
            return gfid
    raise failure


async def _visit_replicas(top: Translator, directory: Gfid, visit: Callable[[Iatt], bool]) -> list[HealItem]:
    """Visit the objects below a directory, one replica after the other, until `visit` returns False.

    Return an item for each directory that a replica cannot list.
    """
    unlisted = list[HealItem]()
    for replica in _replicas_up(top):
        todo = [directory]
        while todo:
            gfid = todo.pop()
            try:
                entries = await retried(partial(listing, replica, Call(), gfid))
            except OSError as error:
                if error.errno not in NO_SUCH_PATH:
                    unlisted.append(HealItem(gfid, reason=f"{replica.name} cannot list it: {error.strerror}"))
                continue
            if not all(map(visit, entries.values())):
                return unlisted
            todo += [iatt.gfid for iatt in entries.values() if iatt.is_dir]
    return unlisted


async def objects_below(graph: Graph, directory: Gfid) -> tuple[list[Gfid], list[HealItem]]:
    """Return a directory and its descendants on any replica, parents first, and the failures that may hide others."""
    found = {directory: None}

    def visit(iatt: Iatt) -> bool:
        found.setdefault(iatt.gfid)
        return True

    unlisted = await _visit_replicas(graph.top, directory, visit)
    return list(found), unlisted


async def latest_change(top: Translator) -> int | None:
    """Return the newest mtime in nanoseconds, or None if there are no objects, or not all can be scanned quickly."""
    newest, left = 0, SCANNED_MAX

    def visit(iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    unlisted = await _visit_replicas(top, ROOT_GFID, visit)
    return newest if newest and left > 0 and not unlisted else None


# --- reports ----------------------------------------------------------------------------------------------------------


async def pending(graph: Graph, path: StrPath, gfid: Gfid) -> HealReport:
    """Merge the pending heals of all mirrors at or below a path, at which a replica has the object `gfid`.

    Each object has its path, and each conflict its versions. A mirror whose heals are unknown is listed as failed.
    """
    report, unknown = HealReport(), unhealable(graph)
    for node, mirror in mirrors_up(graph).items():
        try:
            report.add(await explained_pending(mirror))
        except OSError as error:
            reason = f"cannot list the pending heals of {node.name}: {error.strerror}"
            unknown.append(HealItem(ROOT_GFID, reason=reason, path=NamedPath(b"/")))
    report = await annotated(graph, await fill_paths(graph.top, report))
    if components(as_bytes(path)):
        below = list[Gfid]()
        if gfid != NULL_GFID and any(item.path is None for item in report.items):  # the search may have failed
            below, unlisted = await objects_below(graph, gfid)
            unknown += unlisted
        report = _narrowed(report, path, set(below))
    report.failed[:0] = unknown
    return report


async def explained_pending(mirror: Healable, compare: Collection[Gfid] = ()) -> HealReport:
    """Return a mirror's pending heals after `Healable.explain`. Raise OSError if that fails twice."""

    async def query() -> HealReport:
        return await mirror.explain(await mirror.pending(), compare)

    return await retried(query)


async def annotated(graph: Graph, report: HealReport) -> HealReport:
    """Let the clusters above the mirrors add to a report's conflicts, and drop what only waits for a conflict."""
    for healable in healables_up(graph.nodes).values():
        await healable.annotate(report)
    return _without_blocked_items(report)


def _without_blocked_items(report: HealReport) -> HealReport:
    """Drop the `pending` items at or below an entry conflict. They wait on that conflict, which is already listed."""
    undecided = {
        tuple(components(posixpath.join(item.path, conflict.name)))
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


def _narrowed(report: HealReport, path: StrPath, below: Collection[Gfid]) -> HealReport:
    """Return the items of a report that are at or below a path. An item without a path must be in `below`."""
    wanted = components(as_bytes(path))

    def inside(item: HealItem) -> bool:
        if item.path is None:
            return item.gfid in below
        above = components(item.path)
        if above != wanted[:-1]:
            return above[: len(wanted)] == wanted
        # An entry conflict is listed under its directory. Keep only the one that the path names.
        item.conflicts = tuple(each for each in item.conflicts if wanted[-1] in {each.name}.union(*each.files.values()))
        return bool(item.conflicts)

    healed, pending, split_brain, failed = (
        list(filter(inside, part)) for part in (report.healed, report.pending, report.split_brain, report.failed)
    )
    return HealReport(healed, pending, split_brain, failed)
