"""Healing every afr of a graph, and those behind its servers, until no more progress is possible."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

import anyio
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
    fan_out,
)
from volgraph.graph._attrs import define, field, frozen

from ..errors import StrPath
from ..vfs import dirs
from ..vfs.attr_ops import VolumeAttributes
from ..vfs.resolver import Paths, as_bytes, components
from .pools import drop_recoverable_entries
from .report import (
    explained,
    gfid_on_any_replica,
    mirrors_up,
    name_link_files,
    objects_below,
    rename_hidden_files,
    with_paths,
    without_blocked_items,
)

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.reconcile.policy import Policy
    from volgraph.translators.cluster.afr.report import HealItem

    from .subtrees import Subtrees

ROUNDS_MAX = 100
"""The limit on rounds, after which the rest stays pending. Healing one afr can create work for another."""
PASSES_MAX = 3
"""The limit on passes over the servers of a tree. A pass is repeated only if the last one healed something."""
CONCURRENT_LOOKUPS = 64

Progress: TypeAlias = "Callable[[HealReport], object]"
Goal: TypeAlias = tuple[Gfid | None, bytes]
"""What to heal: a gfid (None for everything), and the one entry of that directory to resolve (empty for all)."""


async def heal(
    volume: VolumeAttributes,
    path: StrPath,
    verify: bool,
    decided: Mapping[str, Policy],
    progress: Progress | None = None,
    rate: float = math.inf,
    passes: int = PASSES_MAX,
) -> HealReport:
    """Heal everything at or below a path.

    `decided` maps afr names to the operator's resolution policy. `rate` limits copying and comparing, in bytes per
    second. An exception from `progress` aborts the heal and is raised here. Raise ENOTCONN if the volume is down.
    """
    failures = list[Exception]()

    def tell(step: HealReport) -> None:
        """Call `progress`, deferring its exception. The healer would mistake that for a file error or a bug."""
        try:
            if progress is not None and not failures:
                progress(step)
        except Exception as error:
            failures.append(error)
            scope.cancel()

    with anyio.CancelScope() as scope:
        report = await _heal(volume, path, verify, decided, progress and tell, rate, passes)
    if failures:
        raise failures.pop()
    return report


async def _heal(
    volume: VolumeAttributes,
    path: StrPath,
    verify: bool,
    decided: Mapping[str, Policy],
    progress: Progress | None,
    rate: float,
    passes: int,
) -> HealReport:
    from volgraph.translators.cluster.afr.report import MOVED_ELSEWHERE

    from .subtrees import Subtrees

    await volume._caller.check_for_disks()
    subtrees = Subtrees(volume.graph, os.fsdecode(path), rate, progress, passes)
    healed_below = await subtrees.heal(verify)
    rounds = HealRounds(volume.graph, await _goals(volume, path, bool(decided)), decided, progress, rate, subtrees)
    rounds.note_healed(healed_below)
    if decided:
        await rounds.list_conflicts()
    if verify:  # the comparison finds every conflict itself
        rounds.conflicts.clear()
    lacking = await drop_recoverable_entries(volume.graph, verify) if None in rounds.names else []
    with rounds.collecting_heals():
        report = await rounds.run(verify or bool(lacking))
        if rounds.decided_names:
            await _propagate_to_unify(rounds.decided_names)
        if decided and None not in rounds.names and any(MOVED_ELSEWHERE in item.reason for item in report.pending):
            await _put_in_place(rounds, report)
    for pool in lacking if report.clean else ():
        await pool.look_over()
    await _let_unify_heal(volume)
    if report.clean and volume.graph.top.state is State.DOWN:  # no mirror is up, so nothing was healed
        await volume.stat("/")
    report = without_blocked_items(await with_paths(volume.graph, report))
    report.split_brain = [item for item in report.split_brain if not decided or rounds.is_goal(item.gfid)]
    await name_link_files(volume.graph, report)
    await rename_hidden_files(volume.graph, report, path if verify else None)
    subtrees.add_to(report)
    return report


async def _put_in_place(rounds: HealRounds, report: HealReport) -> None:
    """Run a full heal after a resolution has undone a rename.

    Only a full heal relinks the object, which has no path until then. Conflicts elsewhere are not reported to this
    caller.
    """
    rest = await HealRounds(rounds.graph, [(None, b"")], {}, rounds.progress, rounds.rate).run(False)
    _keep_name_changes(report, rest)
    waiting = {item.gfid for item in report.pending}
    report.healed += rest.healed
    report.pending = [item for item in rest.pending if item.gfid in waiting]
    report.failed += [item for item in rest.failed if item.gfid in waiting]


@define
class HealRounds:
    """A heal in rounds. Each round heals every afr, lowest first, until a round heals nothing."""

    graph: Graph
    goals: Sequence[Goal]
    decided: Mapping[str, Policy]
    progress: Progress | None
    rate: float
    subtrees: Subtrees | None = None
    changed_below: dict[Translator, dict[Gfid, None]] = field(init=False, factory=dict)
    """By afr, the objects that a mirror below it has healed, in order. Such a heal can change what that child shows,
    for example by merging in a directory entry, and leaves no pending counter for the afr above."""
    conflicts: dict[str, list[Gfid]] = field(init=False, factory=dict)
    """The objects in conflict, by afr name.

    Entry and attribute conflicts may leave no pending counters, so a later round finds them only by comparing these
    objects again.
    """
    unfinished: dict[str, list[Gfid]] = field(init=False, factory=dict)
    """Likewise, the objects that a comparison could not heal. They too may have no pending counters."""
    names: dict[Gfid | None, bytes] = field(init=False)
    """The goals, by gfid."""
    others: list[HealReport] = field(init=False, factory=list)
    """What the background healer or another caller has healed concurrently."""

    decided_names: list[tuple[Afr, Loc]] = field(init=False, factory=list)
    """The entries that were in conflict, in the directories that the operator's decision covers."""

    def __attrs_post_init__(self) -> None:
        self.names = dict(self.goals)

    @contextmanager
    def collecting_heals(self) -> Iterator[None]:
        """Collect the results of all heals. The caller wants consistent replicas, whichever healer does the work."""
        from volgraph.translators.cluster.afr import Afr

        def heard(afr: Afr, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
            self.others.append(report)
            self.note_healed({afr: report.healed})

        listeners = {afr.crawler: partial(heard, afr) for afr in self.graph.find(Afr)}
        for crawler, listener in listeners.items():
            crawler.listeners.append(listener)
            self.others += crawler.after_accept or ()
            crawler.after_accept = None
        try:
            yield
        finally:
            for crawler, listener in listeners.items():
                crawler.listeners.remove(listener)

    def note_healed(self, healed: Mapping[Translator, Sequence[HealItem]]) -> None:
        """Have every mirror above each node compare the objects that were healed at that node, or behind it."""
        for node, items in healed.items():
            for parent in node.parents if items else ():
                if parent.exclusive:
                    self.changed_below.setdefault(parent, {}).update(dict.fromkeys(item.gfid for item in items))
                self.note_healed({parent: items})

    def _healed_by_others(self, own: Collection[HealItem]) -> list[HealItem]:
        """Return what other healers have healed. The listeners also receive this heal's `own` items."""
        others, self.others = self.others, []
        known = set(map(id, own))
        healed = [item for report in others for item in report.healed if id(item) not in known]
        return [item for item in healed if self.is_goal(item.gfid)]

    async def list_conflicts(self) -> None:
        """Find the conflicts that the operator's decision covers, without comparing everything else."""
        for afr in mirrors_up(self.graph):
            asked = [gfid for gfid in self.names if gfid is not None]
            listed = await explained(self.graph, {afr.name: await afr.pending()}, asked)
            found = [item.gfid for item in listed.split_brain]
            self.conflicts[afr.name] = list(filter(self.is_goal, found))
            self.decided_names += [
                (afr, Loc(parent=item.gfid, name=conflict.name))
                for item in listed.split_brain
                for conflict in item.conflicts
                if conflict.name and item.gfid in self.conflicts[afr.name]
            ]

    async def run(self, verify: bool) -> HealReport:
        from volgraph.translators.cluster.afr.report import HealReport

        report, asked_at = HealReport(), 0
        for number in range(ROUNDS_MAX):
            found = HealReport()
            for afr in mirrors_up(self.graph):
                await self._heal(afr, verify and number == 0, found)
            found.healed += self._healed_by_others(found.healed)
            _keep_name_changes(report, found)
            report.healed += found.healed
            report.pending, report.split_brain, report.failed = found.pending, found.split_brain, found.failed
            if found.healed:
                continue
            if self.subtrees is None or not self.subtrees.passes_left:
                break
            if len(report.healed) + len(self.subtrees.healed) == asked_at:  # the last pass changed nothing
                break
            asked_at = len(report.healed) + len(self.subtrees.healed)
            if not (healed_below := await self.subtrees.heal(False)):
                break
            self.note_healed(healed_below)
        await self._note_conflicts()
        return report

    async def _note_conflicts(self) -> None:
        """Record the conflicts without pending counters, so that `status` shows them even after a one-path heal."""
        from volgraph.translators.cluster.afr.superblock import note_undecided

        for afr in mirrors_up(self.graph):
            if found := self.conflicts.get(afr.name):
                with suppress(OSError):  # a replica went offline; the report still lists them
                    await note_undecided(afr, set(found).difference(await afr.crawler.marked() or ()))

    async def _heal(self, afr: Afr, compare: bool, found: HealReport) -> None:
        from volgraph.translators.cluster.afr.heal.throttle import Throttle
        from volgraph.translators.cluster.afr.report import HealReport

        policy, known, pace = self.decided.get(afr.name), set[Gfid](), Throttle(self.rate)
        left = set[Gfid]()

        def healed(item: HealItem) -> None:
            if self.progress is not None:
                self.progress(HealReport([item]))

        def note(step: HealReport) -> None:
            """Add a step's results to this round's.

            Each conflict is reported once, by the first step that finds it, which is the step that applies the
            operator's policy.
            """
            step.split_brain = [item for item in step.split_brain if item.gfid not in known and self._is_wanted(item)]
            known.update(item.gfid for item in step.split_brain)
            left.update(item.gfid for item in (*step.pending, *step.failed))
            found.add(step)
            if self.progress is not None and not step.clean:
                self.progress(HealReport([], step.pending, step.split_brain, step.failed))

        changed = list(self.changed_below.pop(afr, ()))
        for gfid in self.conflicts.get(afr.name, ()):
            note(await afr.heal(gfid, True, policy, self.names.get(gfid, b""), healed, pace))
        for goal, name in self.goals:
            note(await afr.heal(goal, compare or bool(name), policy if compare else None, name, healed, pace))
        for gfid in self.unfinished.get(afr.name, ()):
            if gfid not in left and gfid not in known:
                note(await afr.heal(gfid, True, None, b"", healed, pace))
        if compare and None in self.names:
            changed = []
        for gfid in await _possibly_unequal(afr, changed):
            if gfid not in left and gfid not in known:
                note(await afr.heal(gfid, True, None, b"", healed, pace))
        if compare or changed or afr.name in self.unfinished:
            self.unfinished[afr.name] = sorted(left)
        self.conflicts[afr.name] = [gfid for gfid in known if policy is None or self.is_goal(gfid)]

    def is_goal(self, gfid: Gfid) -> bool:
        """Return whether an object was requested. Others, such as a file's parent, are healed but never resolved."""
        return None in self.names or gfid in self.names

    def _is_wanted(self, item: HealItem) -> bool:
        """Narrow an item to the entry being resolved. Return False if it only concerns other entries."""
        only = self.names.get(item.gfid)
        if only:
            item.conflicts = tuple(conflict for conflict in item.conflicts if conflict.name == only)
        return bool(item.conflicts or not only)


async def _possibly_unequal(afr: Afr, gfids: Sequence[Gfid]) -> list[Gfid]:
    """Drop the files whose size, mtime, mode and owner agree on all replicas: a comparison would read them in full."""
    children, equal = afr.copies.children_up(), set[Gfid]()
    if len(children) < 2:
        return []

    async def look(gfid: Gfid) -> None:
        outcomes = await fan_out(children, Translator.lookup, Call(pid=-1), Loc(gfid))
        files = [each.value.iatt for each in outcomes if each.value is not None and not each.value.iatt.is_dir]
        if len(files) == len(children) and len({(f.size, f.mtime_ns, f.mode, f.uid, f.gid) for f in files}) == 1:
            equal.add(gfid)

    for start in range(0, len(gfids), CONCURRENT_LOOKUPS):
        async with anyio.create_task_group() as tasks:
            for gfid in gfids[start : start + CONCURRENT_LOOKUPS]:
                tasks.start_soon(look, gfid)
    return [gfid for gfid in gfids if gfid not in equal]


def _keep_name_changes(before: HealReport, now: HealReport) -> None:
    """Carry entry changes over from earlier rounds, since an unhealed directory gets a new item in each round."""
    items = {item.gfid: item for item in now.items}
    for old in (*before.pending, *before.split_brain, *before.failed):
        if (new := items.get(old.gfid)) is not None:
            new.removed, new.came_back = old.removed + new.removed, old.came_back + new.came_back


async def _goals(volume: VolumeAttributes, path: StrPath, decides: bool) -> list[Goal]:
    """Return the goals for a path: the object and all its descendants.

    If the replicas have different objects under this name, the lookup fails with EIO and the goal is that entry of the
    parent directory. With `decides` the operator is resolving a conflict, whose path the volume may hide until another
    conflict is resolved.
    """
    if not components(as_bytes(path)):
        return [(None, b"")]
    try:
        iatt = await volume._find(path, follow=False)
    except OSError as error:
        above, name = os.path.split(os.fsencode(path).rstrip(b"/"))
        if error.errno not in (errno.EIO, errno.ENOENT) or not name:
            raise
        if decides and error.errno == errno.ENOENT and (goal := await _hidden_goal(volume.graph, above, name)):
            return [goal]
        place = Loc(parent=(await volume._find(above or b"/", follow=True)).gfid, name=name)
        if error.errno == errno.ENOENT and not await _is_in_conflict(volume.graph, place):
            raise
        return [(place.parent, name)]
    return [(gfid, b"") for gfid in await objects_below(volume.graph, iatt)]


async def _hidden_goal(graph: Graph, above: bytes, name: bytes) -> Goal | None:
    """Return the goal for a path that only one replica has, because another moved it into a conflicting directory."""
    with suppress(FileNotFoundError):
        parent, gfid = [await gfid_on_any_replica(graph, path) for path in (above, os.path.join(above, name))]
        if NULL_GFID not in (parent, gfid):
            return (parent, name) if await _is_in_conflict(graph, Loc(parent=parent, name=name)) else (gfid, b"")
    return None


async def _is_in_conflict(graph: Graph, place: Loc) -> bool:
    """Return whether a mirror has a conflict at this entry. A unify cannot adopt such an entry, so it is hidden."""
    outcomes = await fan_out(mirrors_up(graph), Translator.lookup, Call(pid=-1), place)
    return any(outcome.errno == errno.EIO for outcome in outcomes)


async def _propagate_to_unify(decided: Sequence[tuple[Afr, Loc]]) -> None:
    """Apply resolved entry conflicts to the unify above. A lookup through the unify before this would undo them."""
    from volgraph.translators.cluster.unify import Unify
    from volgraph.translators.cluster.unify.maintenance.adopt import follow_decision

    for afr, loc in decided:
        child: Translator = afr
        while len(child.parents) == 1 and not isinstance(child.parents[0], Unify):
            child = child.parents[0]
        for pool in child.parents:
            if isinstance(pool, Unify) and child in pool.members.children:
                with suppress(OSError):  # still in conflict, or only the mirror has it
                    await follow_decision(pool.members, child, loc)


async def _let_unify_heal(volume: VolumeAttributes) -> None:
    """Look up every directory, skipping failures. A unify heals its children's directories only during a lookup."""
    from volgraph.translators.cluster.unify import Unify

    if not volume.graph.find(Unify) or volume.graph.top.state is not State.UP:
        return
    paths, todo = Paths(volume._caller), [ROOT_GFID]
    while todo:
        gfid = todo.pop()
        with suppress(OSError):
            for entry in (await dirs.entries(volume._caller, gfid)).entries:
                with suppress(OSError):
                    iatt = entry.iatt or (await paths.child(gfid, entry.name)).iatt
                    if iatt is not None and iatt.is_dir:
                        todo.append(iatt.gfid)


# --- entries restored by an old disk ----------------------------------------------------------------------------------
# With bricks behind servers, every client heals, and none is notified of another's heals. So the entries that only the
# old disk has are recorded before it becomes active. Those that another replica has after the heal were restored.


@frozen
class OldDiskEntries:
    """The entries of one directory that only replica `copy` has, with their gfids."""

    mirror: str
    copy: str
    directory: Gfid
    names: dict[bytes, Gfid]


async def entries_only_on(graph: Graph, copy: str) -> Sequence[OldDiskEntries]:
    """List the entries that only `copy` has. Return none if it is already active, or no other client can heal it."""
    from volgraph.translators.cluster.afr import Afr

    found = list[OldDiskEntries]()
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
                found.append(OldDiskEntries(afr.name, copy, directory, alone))
    return found


async def add_restored_entries(graph: Graph, old: Sequence[OldDiskEntries], report: HealReport) -> None:
    """Add to a report the entries that other clients have restored."""
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.report import HealItem, NameChange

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
    from volgraph.translators.cluster.afr.listing import list_directory
    from volgraph.translators.cluster.afr.read.inspection import ABSENT

    try:
        return dict(await list_directory(child, afr.copies.own_call(), directory))
    except OSError as error:
        if error.errno in ABSENT:
            return {}
        raise
