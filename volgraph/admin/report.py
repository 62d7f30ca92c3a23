"""Reports of pending heals, with paths and the versions of each conflict.

Building a report reads each replica directly, and skips any replica or directory that cannot be read. A lookup through
the volume would record what it finds, and fails where replicas have different objects under one name.

Reports are read-only. The exception in this module is `rename_hidden_files`, a heal step that renames files.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING

import anyio.lowlevel
import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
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
from volgraph.graph._attrs import define, field
from volgraph.graph.helpers import entries_of

from ..errors import StrPath
from ..sharing import owner_of
from ..vfs.resolver import as_bytes, components

if TYPE_CHECKING:
    from volgraph.graph import LookedUp, Outcome
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.heal.compare import Seen
    from volgraph.translators.cluster.afr.heal.pending import Waiting
    from volgraph.translators.cluster.afr.report import Conflict, HealItem
    from volgraph.translators.cluster.distribute.members import Children

# --- reading individual replicas --------------------------------------------------------------------------------------

LOOKED_AT_MAX = 10_000


async def paths_of(graph: Graph, wanted: Collection[Gfid]) -> dict[Gfid, bytes]:
    """Return a path for each wanted object that has one. The walk stops as soon as all are found."""
    found, missing = {ROOT_GFID: b"/"}, set(wanted) - {ROOT_GFID}

    def note(path: bytes, iatt: Iatt) -> bool:
        if iatt.gfid in missing:
            missing.discard(iatt.gfid)
            found[iatt.gfid] = path
        return bool(missing)

    for copy in copies_below(graph.top) if missing else ():
        await _visit(copy, ROOT_GFID, b"/", note)
        if not missing:
            break
    return found


async def require_path(graph: Graph, path: StrPath) -> None:
    """Raise ENOENT unless the path exists on some replica."""
    await gfid_on_any_replica(graph, path)


async def gfid_on_any_replica(graph: Graph, path: StrPath) -> Gfid:
    """Return the gfid at a path on the first replica that has it, or raise ENOENT.

    The result is `NULL_GFID` for a file that was put on the brick out of band.
    """
    for copy in copies_below(graph.top):
        gfid = ROOT_GFID
        try:
            for name in components(as_bytes(path)):
                gfid = (await copy.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
        except OSError as error:
            if error.errno == errno.ENODATA:
                return NULL_GFID
        else:
            return gfid
    raise fail(errno.ENOENT)


async def objects_below(graph: Graph, top: Iatt) -> list[Gfid]:
    """Return an object and its descendants on any replica, parents first."""
    found = {top.gfid: None}

    def note(path: bytes, iatt: Iatt) -> bool:
        found.setdefault(iatt.gfid)
        return True

    for copy in copies_below(graph.top) if top.is_dir else ():
        await _visit(copy, top.gfid, b"", note)
    return list(found)


async def changed_since(copy: Translator, time_ns: int) -> list[bytes]:
    """Return the paths of all objects on one replica with an mtime of `time_ns` or later."""
    found = list[bytes]()

    def note(path: bytes, iatt: Iatt) -> bool:
        if iatt.mtime_ns >= time_ns:
            found.append(path)
        return True

    note(b"/", (await copy.lookup(Call(), ROOT_LOC)).iatt)
    await _visit(copy, ROOT_GFID, b"/", note)
    return sorted(found)


async def latest_change(graph: Graph) -> int | None:
    """Return the newest mtime in nanoseconds, or None if there are no objects or too many to scan quickly."""
    newest, left = 0, LOOKED_AT_MAX

    def note(path: bytes, iatt: Iatt) -> bool:
        nonlocal newest, left
        newest, left = max(newest, iatt.mtime_ns), left - 1
        return left > 0

    for copy in copies_below(graph.top):
        await _visit(copy, ROOT_GFID, b"/", note)
    return newest if newest and left > 0 else None


async def entries_below(node: Translator, gfid: Gfid) -> list[tuple[bytes, Iatt]]:
    """Merge a directory's entries from all replicas below a node, skipping those that fail."""
    from volgraph.translators.cluster.afr.listing import list_directory

    found: dict[bytes, Iatt] = {}
    for copy in copies_below(node):
        if copy.state is State.UP:
            with suppress(OSError):
                found = dict(await list_directory(copy, Call(), gfid)) | found
    return list(found.items())


async def _visit(copy: Translator, top: Gfid, above: bytes, visit: Callable[[bytes, Iatt], bool]) -> None:
    """Call `visit` with the path and iatt of every object below a directory, until it returns False."""
    todo = [(top, above)]
    while todo:
        await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
        gfid, path = todo.pop()
        for name, iatt in await entries_below(copy, gfid):
            below = os.path.join(path, name)
            if not visit(below, iatt):
                return
            if iatt.is_dir:
                todo.append((iatt.gfid, below))


# --- conflict detection -----------------------------------------------------------------------------------------------
# A conflict over a directory entry, attributes or a symlink target may leave no pending counter, so every directory and
# symlink is read on every replica. File contents are not read. Listings include owner and mode but not extended
# attributes, which are compared only where a scrub has recorded a conflict or the operator asks.


async def with_versions(afr: Afr, report: HealReport, asked: Collection[Gfid] = ()) -> HealReport:
    """Return an afr's report with the path of each object and the versions of each conflict.

    Extended attributes are also compared for the objects in `asked`.
    """
    from volgraph.translators.cluster.afr.report import HealItem, HealReport, NamedPath
    from volgraph.translators.cluster.afr.superblock import history_of

    undecided = {ROOT_GFID, *(await history_of(afr)).undecided, *asked}  # the root appears in no listing
    survey = ConflictScan(afr, {item.gfid for item in report.items}, undecided)
    await survey.run()
    told = HealReport()
    items = {item.gfid: item for item in report.items} | {gfid: HealItem(gfid) for gfid in survey.unmarked}
    split = {item.gfid for item in report.split_brain}
    for gfid, item in items.items():
        item.conflicts = tuple(survey.conflicts.get(gfid, ()))
        if gfid in split and not item.conflicts:
            item.conflicts = (await _versions(afr, item.gfid),)
        item.path = NamedPath(survey.paths[gfid]) if gfid in survey.paths else None
        (told.split_brain if item.conflicts else told.pending).append(item)
    return told


async def _versions(afr: Afr, gfid: Gfid) -> Conflict:
    """Describe the versions of an object whose replicas blame each other or are incomplete."""
    from volgraph.translators.cluster.afr.changelog import Kind
    from volgraph.translators.cluster.afr.quorum import direction, stand_ins
    from volgraph.translators.cluster.afr.read.inspection import copies_of, look
    from volgraph.translators.cluster.afr.report import NOWHERE_WHOLE, Conflict

    outcomes = await look(afr, afr.copies.own_call(), Loc(gfid), {"list-xattr": 1})
    copies = copies_of(afr.copies.keys, outcomes)
    contents = direction(copies, Kind.DATA, afr.copies.quorum.majority).split
    holding = {child: copy for child, copy in copies.items() if child not in stand_ins(copies)}
    whole = {child: copy for child, copy in holding.items() if not any(copy.record.incomplete)}
    parts = {child: copy for child, copy in holding.items() if copy.iatt.size}
    versions = {afr.children[child].name: copy.iatt for child, copy in (whole or parts or holding).items()}
    if contents:
        return Conflict.between("the versions differ" if whole else NOWHERE_WHOLE, versions)
    found = {name: each for name, each in _seen(afr, outcomes).items() if name in versions}
    return Conflict.between(_attribute_difference(afr, found) or "the attributes differ", versions)


async def entry_conflicts(afr: Afr, marked: Collection[Gfid]) -> list[set[Gfid]]:
    """Return the entry conflicts among the `marked` directories.

    Each is a set of gfids: the directory, the competing objects and their descendants. None of them can be healed until
    the operator decides. Only directories in which every replica has missed entry changes are read; elsewhere a heal
    merges the entries.
    """
    from volgraph.translators.cluster.afr.changelog import Kind
    from volgraph.translators.cluster.afr.heal.pending import LOOKED_AT_MAX as DIRECTORIES_MAX
    from volgraph.translators.cluster.afr.heal.pending import copies_with_counters
    from volgraph.translators.cluster.afr.quorum import direction

    found, survey = list[set[Gfid]](), ConflictScan(afr, marked)
    async for gfid, copies in copies_with_counters(afr, sorted(marked)[:DIRECTORIES_MAX]):
        if direction(copies, Kind.ENTRY, afr.copies.quorum.majority).split:
            directory = {child.name: gfid for child in afr.copies.children_up()}
            for name, holding in (await survey.names_in(directory)).items():
                if await survey.is_in_conflict(directory, name, holding):
                    found.append({gfid, *[each for iatt in holding.values() for each in await _some_below(afr, iatt)]})
    return found


async def attribute_conflict(afr: Afr, gfid: Gfid) -> Conflict | None:
    """Return an object's conflict over symlink target, owner, mode or extended attributes.

    Return None if the replicas agree, or if a heal can determine the right one.
    """
    from volgraph.translators.cluster.afr.heal.compare import has_all
    from volgraph.translators.cluster.afr.read.inspection import look
    from volgraph.translators.cluster.afr.report import Conflict

    found = _seen(afr, await look(afr, afr.copies.own_call(), Loc(gfid), {"list-xattr": 1}))
    copies = {name: each.iatt for name, each in found.items()}
    if why := await _target_difference(afr, copies):
        return Conflict.between(why, copies)
    if any(has_all(afr.copies.keys, each, found.values()) for each in found.values()):
        return None
    why = _attribute_difference(afr, found)
    return Conflict.between(why, copies) if why else None


def _seen(afr: Afr, outcomes: Mapping[int, Outcome[LookedUp]]) -> dict[str, Seen]:
    """Return the attributes from each successful lookup, by child name."""
    from volgraph.translators.cluster.afr.heal.compare import Seen

    return {
        afr.children[child].name: Seen(outcome.value.iatt, outcome.value.xdata or {})
        for child, outcome in sorted(outcomes.items())
        if outcome.value is not None
    }


def _attribute_difference(afr: Afr, found: Mapping[str, Seen]) -> str:
    """Describe how the replicas differ in owner, mode or extended attributes, or return ""."""
    from volgraph.translators.cluster.afr.heal.compare import difference_of_xattrs
    from volgraph.translators.cluster.afr.report import difference

    for (one, first), (two, second) in pairwise(found.items()):
        why = difference(one, first.iatt, two, second.iatt)
        if why := why or difference_of_xattrs(afr.copies.keys, one, first.xattrs, two, second.xattrs):
            return why
    return ""


async def _target_difference(afr: Afr, copies: Mapping[str, Iatt]) -> str:
    """Describe how the replicas differ in symlink target or device number, or return "".

    A replica that is still being filled is ignored for symlinks: it may have come with old ones, which a heal replaces.
    """
    from volgraph.translators.cluster.afr.heal.compare import device, targets

    if len(set(map(device, copies.values()))) > 1:
        return "the copies are different devices"
    if len(copies) < 2 or not all(iatt.is_symlink for iatt in copies.values()):
        return ""
    complete = [child for number, child in enumerate(afr.children) if number not in afr.copies.unfilled]
    asked, gfid = [child for child in complete if child.name in copies], next(iter(copies.values())).gfid
    with suppress(OSError):  # removed concurrently
        if len(set(await targets(afr.copies.own_call(), asked, gfid))) > 1:
            return "the copies have different targets"
    return ""


async def _some_below(afr: Afr, top: Iatt) -> list[Gfid]:
    """Return an object and its descendants on any replica. A large tree is truncated, as the user is waiting."""
    found, directories = [top.gfid], [top.gfid] if top.is_dir else []
    while directories and len(found) < LOOKED_AT_MAX:
        await anyio.lowlevel.checkpoint()
        for _, iatt in await entries_below(afr, directories.pop()):
            found.append(iatt.gfid)
            if iatt.is_dir:
                directories.append(iatt.gfid)
    return found


@define
class ConflictScan:
    """A scan of every directory of an afr on every replica. A replica that cannot list a directory is skipped there."""

    afr: Afr
    marked: Collection[Gfid]
    """The objects with pending counters, which the afr has already reported."""
    undecided: Collection[Gfid] = ()
    """The objects whose extended attributes are also compared."""
    paths: dict[Gfid, bytes] = field(init=False, factory=lambda: {ROOT_GFID: b"/"})
    """The path of each object that is pending or in conflict."""
    conflicts: dict[Gfid, list[Conflict]] = field(init=False, factory=dict)

    @property
    def unmarked(self) -> list[Gfid]:
        return [gfid for gfid in self.conflicts if gfid not in self.marked]

    async def run(self) -> None:
        todo = [(b"/", {child.name: ROOT_GFID for child in self.afr.copies.children_up()})]
        named = {*self.marked, *self.undecided}
        while todo:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            path, directory = todo.pop()
            for name, copies in sorted((await self.names_in(directory)).items()):
                below = os.path.join(path, name)
                self.paths.update({iatt.gfid: below for iatt in copies.values() if iatt.gfid in named})
                if await self.is_in_conflict(directory, name, copies):
                    gfid = next(iter(directory.values()))
                    self._note(gfid, path, "the copies have different objects", copies, name)
                elif why := await self._difference(copies):
                    self._note(next(iter(copies.values())).gfid, below, why, copies)
                directories = {child: iatt.gfid for child, iatt in copies.items() if iatt.is_dir}
                if directories:
                    todo.append((below, directories))
        for gfid in set(self.undecided).difference(self.marked, self.conflicts):
            if conflict := await attribute_conflict(self.afr, gfid):
                self.conflicts[gfid] = [conflict]

    def _note(self, gfid: Gfid, path: bytes, why: str, copies: Mapping[str, Iatt], name: bytes = b"") -> None:
        from volgraph.translators.cluster.afr.report import Conflict

        self.paths.setdefault(gfid, path)
        self.conflicts.setdefault(gfid, []).append(Conflict.between(why, copies, name))

    async def names_in(self, directory: Mapping[str, Gfid]) -> dict[bytes, dict[str, Iatt]]:
        """Map each entry name to its iatt on each replica. `directory` gives the directory's gfid per replica."""
        names: dict[bytes, dict[str, Iatt]] = {}
        for child in self.afr.copies.children_up():
            for name, iatt in await entries_below(child, directory[child.name]) if child.name in directory else ():
                names.setdefault(name, {})[child.name] = iatt
        return names

    async def is_in_conflict(self, directory: Mapping[str, Gfid], name: bytes, copies: Mapping[str, Iatt]) -> bool:
        """Return whether the replicas have different objects under a name, with no record of which one wins.

        A lookup then fails with EIO. Two directories are a conflict only if they compete; otherwise a heal merges them.
        """
        from volgraph.translators.cluster.afr.reconcile.votes import competing

        if len({(iatt.gfid, iatt.kind) for iatt in copies.values()}) < 2:
            return False
        afr, parent = self.afr, next(iter(directory.values()))
        try:
            holding = {number: copies[child.name] for number, child in enumerate(afr.children) if child.name in copies}
            if all(iatt.is_dir for iatt in copies.values()) and not await competing(afr, parent, name, holding):
                return False
            await afr.lookup(afr.copies.own_call(), Loc(parent=parent, name=name))
        except OSError as error:
            return error.errno == errno.EIO
        return False

    async def _difference(self, copies: Mapping[str, Iatt]) -> str:
        """Describe how the replicas of an object without pending counters differ, or return ""."""
        from volgraph.translators.cluster.afr.report import difference

        (one, first), *others = copies.items()
        if first.gfid in self.marked or any(iatt.gfid != first.gfid for _, iatt in others):
            return ""
        differences = (difference(one, first, two, second) for two, second in others)
        return await _target_difference(self.afr, copies) or next(filter(None, differences), "")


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
    from volgraph.translators.cluster.afr.report import HealItem, NamedPath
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
    from volgraph.translators.cluster.afr.heal.pending import Waiting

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
    from volgraph.translators.cluster.afr.heal.pending import count
    from volgraph.translators.cluster.afr.superblock import history_of

    marked = await afr.crawler.candidates(False)
    lacking = afr.crawler.lacking
    noted = set((await history_of(afr)).undecided) - marked
    undecided = len([gfid for gfid in noted if await attribute_conflict(afr, gfid)])
    told = await count(afr, marked, lacking)
    if told.conflicts or len(told.missed) > 1:  # otherwise there can be no entry conflict
        names = await entry_conflicts(afr, marked)
        told = await count(afr, marked.difference(*names), lacking) if names else told
        undecided += len(names)
    return attrs.evolve(told, pending=told.pending + undecided, conflicts=told.conflicts + undecided)


async def versions_kept(afr: Afr) -> int:
    """Count the conflict copies that heals have saved and that still exist.

    A unify's namespace has none, because its entries stand for files in other mirrors.
    """
    from volgraph.translators.cluster.afr.heal.conflict_copies import count_conflict_copies

    if any(getattr(parent, "namespace", None) is afr for parent in afr.parents):
        return 0
    return await count_conflict_copies(afr)


async def explained(graph: Graph, reports: Mapping[str, HealReport], asked: Collection[Gfid] = ()) -> HealReport:
    """Merge the reports of all afrs, adding the path of each object and the versions of each conflict.

    Extended attributes are also compared for the objects in `asked`.
    """
    from volgraph.translators.cluster.afr.report import HealReport

    whole = HealReport()
    for afr in mirrors_up(graph):
        if afr.name in reports:
            whole.add(await with_versions(afr, reports[afr.name], asked))
    await name_link_files(graph, whole)
    return without_blocked_items(whole)


async def with_paths(graph: Graph, report: HealReport) -> HealReport:
    """Fill in the missing paths of a report's items, by walking the tree."""
    from volgraph.translators.cluster.afr.report import NamedPath

    paths = await paths_of(graph, {item.gfid for item in report.items if item.path is None})
    for item in report.items:
        if item.path is None and item.gfid in paths:
            item.path = NamedPath(paths[item.gfid])
    return report


def without_blocked_items(report: HealReport) -> HealReport:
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
    from volgraph.translators.cluster.afr.report import HealReport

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
