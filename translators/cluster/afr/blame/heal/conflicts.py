"""Finding and describing conflicts without healing anything, for `heal --info` and `status`.

A conflict over a directory entry, attributes or a symlink target may leave no pending counter, so every directory and
symlink is read on every replica. File contents are not read. Listings include owner and mode but not extended
attributes, which are compared only where a scrub has recorded a conflict or the operator asks.
"""

import errno
import posixpath
from collections.abc import Collection, Mapping
from itertools import combinations

import anyio.lowlevel
import attrs
from attrs import define, field

from volgraph.graph import ROOT_GFID, Gfid, Iatt, Loc, LookedUp
from volgraph.graph.healing import Backlog, Conflict, HealItem, HealReport, NamedPath
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.walk import Tolerated, entries_below
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    ALL_ATTRIBUTES,
    CopyAttributes,
    difference,
    have_same_access,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import device, has_all
from volgraph.translators.cluster.afr.mirror.heal.decisions import skip_any_error
from volgraph.translators.cluster.afr.mirror.heal.history import history_of
from volgraph.translators.cluster.afr.mirror.query import LOOKED_AT_MAX, UNAVAILABLE, copies_of, copies_with_counters
from volgraph.translators.cluster.afr.mirror.quorum import file_arbiters
from volgraph.translators.cluster.afr.mirror.report import NOWHERE_WHOLE
from volgraph.translators.cluster.afr.mirror.scan import walk

from ..inspection import look
from ..reconcile.databases import DivergedDatabase, diverged_databases
from ..reconcile.queries import has_competing_versions
from ..rules import direction
from ..state import BlameMirror
from .compare import difference_of_xattrs, targets
from .pending import CopiesCache, count

log = get_logger("afr")

DESCENDANTS_MAX = 10_000


async def backlog_of(
    afr: BlameMirror, marked: set[Gfid], lacking: Mapping[Gfid, frozenset[int]], cache: CopiesCache
) -> Backlog:
    """Count the pending heals and conflicts, given the healer's `candidates` and `lacking`.

    An entry conflict counts once, and not as changes that each replica missed, because no heal applies those until the
    operator decides. Attribute and symlink conflicts have no pending counters, and come from the record that a
    comparison left.
    """
    noted = set((await history_of(afr)).undecided) - marked
    undecided = len([gfid for gfid in noted if await attribute_conflict(afr, gfid)])
    backlog = await count(afr, marked, lacking, cache)
    blames_online = any(afr.replicas.name_of(child) in backlog.missed for child in afr.replicas.up)
    if backlog.conflicts or (len(backlog.missed) > 1 and blames_online):  # otherwise there can be no entry conflict
        names = await entry_conflicts(afr, marked)
        backlog = await count(afr, marked.difference(*names), lacking, cache) if names else backlog
        undecided += len(names)
    return attrs.evolve(backlog, pending=backlog.pending + undecided, conflicts=backlog.conflicts + undecided)


async def with_versions(afr: BlameMirror, report: HealReport, asked: Collection[Gfid] = ()) -> HealReport:
    """Return an afr's report with the path of each object and the versions of each conflict.

    Extended attributes are also compared for the objects in `asked`.
    """
    undecided = {ROOT_GFID, *(await history_of(afr)).undecided, *asked}  # the root appears in no listing
    scan = ConflictScan(afr, {item.gfid for item in report.items}, undecided)
    await scan.run()
    explained = HealReport()
    items = {item.gfid: item for item in report.items} | {gfid: HealItem(gfid) for gfid in scan.unmarked}
    split = {item.gfid for item in report.split_brain}
    for gfid, item in items.items():
        if gfid in scan.database_files:
            continue
        item.conflicts = tuple(scan.conflicts.get(gfid, ()))
        if gfid in split and not item.conflicts:
            item.conflicts = (await _versions(afr, item.gfid),)
        item.path = NamedPath(scan.paths[gfid]) if gfid in scan.paths else None
        (explained.split_brain if item.conflicts else explained.pending).append(item)
    return explained


async def _versions(afr: BlameMirror, gfid: Gfid) -> Conflict:
    """Describe the versions of an object whose replicas blame each other or are incomplete."""
    replies = await _with_xattrs(afr, gfid)
    copies = copies_of(afr.replicas.keys, replies)
    contents = direction(copies, Kind.DATA, afr.replicas.quorum.majority).split
    holding = {child: copy for child, copy in copies.items() if child not in file_arbiters(copies)}
    whole = {child: copy for child, copy in holding.items() if not any(copy.record.incomplete)}
    parts = {child: copy for child, copy in holding.items() if copy.iatt.size}
    versions = {afr.children[child].name: copy.iatt for child, copy in (whole or parts or holding).items()}
    if contents:
        return Conflict.between("the versions differ" if whole else NOWHERE_WHOLE, versions)
    found = {name: each for name, each in _attributes(afr, replies).items() if name in versions}
    return Conflict.between(_attribute_difference(afr, found) or "the attributes differ", versions, metadata=True)


async def entry_conflicts(afr: BlameMirror, marked: Collection[Gfid]) -> list[set[Gfid]]:
    """Return the entry conflicts among the `marked` directories.

    Each is a set of gfids: the directory, the competing objects and their descendants. None of them can be healed until
    the operator decides. Only directories in which every replica has missed entry changes are read; elsewhere a heal
    merges the entries.
    """
    found, scan = list[set[Gfid]](), ConflictScan(afr, marked)
    async for gfid, copies in copies_with_counters(afr, sorted(marked)[:LOOKED_AT_MAX]):
        if direction(copies, Kind.ENTRY, afr.replicas.quorum.majority).split:
            directory = {child.name: gfid for child in afr.replicas.children_up()}
            names = await scan.names_in(directory, UNAVAILABLE)
            found += [{gfid, *database.gfids} for database in await scan.take_databases(gfid, names)]
            for name, holding in names.items():
                if await scan.is_in_conflict(directory, name, holding):
                    found.append({gfid, *[each for iatt in holding.values() for each in await _some_below(afr, iatt)]})
    return found


async def attribute_conflict(afr: BlameMirror, gfid: Gfid) -> Conflict | None:
    """Return an object's conflict over symlink target, owner, mode or extended attributes.

    Return None if the replicas agree, or if a heal can determine the right one.
    """
    found = _attributes(afr, await _with_xattrs(afr, gfid))
    copies = {name: each.iatt for name, each in found.items()}
    if why := await _target_difference(afr, copies):
        return Conflict.between(why, copies)
    if any(has_all(afr.replicas.keys, each, found.values()) for each in found.values()):
        return None
    why = _attribute_difference(afr, found)
    return Conflict.between(why, copies, metadata=True) if why else None


async def _with_xattrs(afr: BlameMirror, gfid: Gfid) -> dict[int, LookedUp]:
    return (await look(afr, afr.replicas.own_call(), Loc(gfid), ALL_ATTRIBUTES)).definite(UNAVAILABLE)


def _attributes(afr: BlameMirror, found: Mapping[int, LookedUp]) -> dict[str, CopyAttributes]:
    """Return the attributes in each reply, by child name."""
    return {
        afr.children[child].name: CopyAttributes(each.iatt, each.xdata or {}) for child, each in sorted(found.items())
    }


def _attribute_difference(afr: BlameMirror, found: Mapping[str, CopyAttributes]) -> str:
    """Describe how the replicas differ in owner, mode or extended attributes, or return ""."""
    for (one, first), (two, second) in combinations(found.items(), 2):
        why = difference(one, first, two, second)
        if why := why or difference_of_xattrs(afr.replicas.keys, one, first.xattrs, two, second.xattrs):
            return why
    return ""


async def _target_difference(afr: BlameMirror, copies: Mapping[str, Iatt]) -> str:
    """Describe how the replicas differ in symlink target or device number, or return "".

    A replica that is still being filled is ignored for symlinks: it may have come with old ones, which a heal replaces.
    """
    if len(set(map(device, copies.values()))) > 1:
        return "the copies are different devices"
    if len(copies) < 2 or not all(iatt.is_symlink for iatt in copies.values()):
        return ""
    complete = [child for number, child in enumerate(afr.children) if number not in afr.replicas.resyncing]
    asked, gfid = [child for child in complete if child.name in copies], next(iter(copies.values())).gfid
    with ignoring(log, *UNAVAILABLE):  # removed concurrently
        if len(set(await targets(afr.replicas.own_call(), asked, gfid))) > 1:
            return "the copies have different targets"
    return ""


async def _some_below(afr: BlameMirror, top: Iatt) -> set[Gfid]:
    """Return an object and its descendants on any replica. A large tree is truncated, as the user is waiting."""
    found = {top.gfid}
    async for directory in walk(afr.replicas.children_up, afr.replicas.own_call(), top.gfid, skips=skip_any_error):
        found.update(iatt.gfid for iatt in directory.objects)
        if len(found) >= DESCENDANTS_MAX:
            break
    return found


@define
class ConflictScan:
    """A scan of every directory of an afr on every replica. A replica that cannot list a directory is skipped there."""

    afr: BlameMirror
    marked: Collection[Gfid]
    """The objects with pending counters, which the afr has already reported."""
    undecided: Collection[Gfid] = ()
    """The objects whose extended attributes are also compared."""
    paths: dict[Gfid, bytes] = field(init=False, factory=lambda: {ROOT_GFID: b"/"})
    """The path of each object that is pending or in conflict."""
    conflicts: dict[Gfid, list[Conflict]] = field(init=False, factory=dict)
    database_files: set[Gfid] = field(init=False, factory=set)
    """The files of diverged databases. Their directory has the conflict."""

    @property
    def unmarked(self) -> list[Gfid]:
        return [gfid for gfid in self.conflicts if gfid not in self.marked]

    async def run(self) -> None:
        todo = [(b"/", {child.name: ROOT_GFID for child in self.afr.replicas.children_up()})]
        named = {*self.marked, *self.undecided}
        while todo:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            path, directory = todo.pop()
            names = await self.names_in(directory)
            for parent in sorted(set(directory.values())):
                for database in await self.take_databases(parent, names):
                    self._note(parent, path, database.conflict(self.afr))
            for name, copies in sorted(names.items()):
                below = posixpath.join(path, name)
                self.paths.update({iatt.gfid: below for iatt in copies.values() if iatt.gfid in named})
                if await self.is_in_conflict(directory, name, copies):
                    gfid = next(iter(directory.values()))
                    self._note(gfid, path, Conflict.between("the copies have different objects", copies, name))
                elif conflict := await self._difference(copies):
                    self._note(next(iter(copies.values())).gfid, below, conflict)
                directories = {child: iatt.gfid for child, iatt in copies.items() if iatt.is_dir}
                if directories:
                    todo.append((below, directories))
        await self._compare_attributes()

    async def take_databases(self, parent: Gfid, names: dict[bytes, dict[str, Iatt]]) -> list[DivergedDatabase]:
        """Return the diverged databases of a directory, and remove their files from its `names`."""
        databases = await diverged_databases(self.afr, parent, names)
        for database in databases:
            self.database_files |= database.gfids
            for name in database.files:
                names.pop(name, None)
        return databases

    async def _compare_attributes(self) -> None:
        for gfid in set(self.undecided).difference(self.conflicts):
            if gfid in self.marked and not await self._lacks_only_entries(gfid):
                continue
            if conflict := await attribute_conflict(self.afr, gfid):
                self.conflicts[gfid] = [conflict]

    async def _lacks_only_entries(self, gfid: Gfid) -> bool:
        """Return whether this is a directory without metadata counters. Its entries may be waiting for a resolution."""
        afr, keys = self.afr, self.afr.replicas.keys
        copies = copies_of(keys, (await look(afr, afr.replicas.own_call(), Loc(gfid))).definite(UNAVAILABLE)).values()
        is_marked = any(counters[Kind.METADATA] for copy in copies for counters in copy.record.marks(keys).values())
        return not is_marked and not afr.suspects.children and all(copy.iatt.is_dir for copy in copies)

    def _note(self, gfid: Gfid, path: bytes, conflict: Conflict) -> None:
        self.paths.setdefault(gfid, path)
        self.conflicts.setdefault(gfid, []).append(conflict)

    async def names_in(
        self, directory: Mapping[str, Gfid], tolerated: Tolerated = None
    ) -> dict[bytes, dict[str, Iatt]]:
        """Map each entry name to its iatt on each replica. `directory` gives the directory's gfid per replica."""
        names: dict[bytes, dict[str, Iatt]] = {}
        for child in self.afr.replicas.children_up():
            if child.name in directory:
                for name, iatt in (await entries_below(child, directory[child.name], tolerated)).items():
                    names.setdefault(name, {})[child.name] = iatt
        return names

    async def is_in_conflict(self, directory: Mapping[str, Gfid], name: bytes, copies: Mapping[str, Iatt]) -> bool:
        """Return whether the replicas have different objects under a name, with no record of which one wins.

        A lookup then fails with EIO. Two directories are a conflict only if they compete; otherwise a heal merges them.
        """
        if len({(iatt.gfid, iatt.kind) for iatt in copies.values()}) < 2:
            return False
        afr, parent = self.afr, next(iter(directory.values()))
        try:
            holding = {number: copies[child.name] for number, child in enumerate(afr.children) if child.name in copies}
            if all(iatt.is_dir for iatt in copies.values()) and not await has_competing_versions(
                afr, parent, name, holding
            ):
                return False
            await afr.lookup(afr.replicas.own_call(), Loc(parent=parent, name=name))
        except OSError as error:
            if error.errno not in (errno.EIO, *UNAVAILABLE):
                raise
            return error.errno == errno.EIO
        return False

    async def _difference(self, copies: Mapping[str, Iatt]) -> Conflict | None:
        """Return the conflict of an object without pending counters whose replicas differ."""
        first, *others = copies.values()
        if first.gfid in self.marked or any(iatt.gfid != first.gfid for iatt in others):
            return None
        if why := await _target_difference(self.afr, copies):
            return Conflict.between(why, copies)
        listed = [
            CopyAttributes.from_stat(self.afr, number, copies[child.name])
            for number, child in enumerate(self.afr.children)
            if child.name in copies
        ]
        return None if have_same_access(*listed) else await attribute_conflict(self.afr, first.gfid)
