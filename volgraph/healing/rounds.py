"""Healing every afr of a graph, and those behind its servers, until nothing more can be healed."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

import anyio

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Gfid, Graph, Loc, State, Translator, fan_out
from volgraph.graph.lazy_attrs import define, field

from .. import directories
from ..errors import StrPath
from ..paths import Paths, as_bytes, components
from ..volume_attributes import VolumeAttributes
from .copies import gfid_on_a_copy, objects_below
from .distributed import keep_hidden_files, name_link_files
from .mirrored_pools import make_way_for_copies
from .reports import explained, mirrors_up, with_paths, without_waiting_for_decisions

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr, HealReport
    from volgraph.translators.cluster.afr.healing.report import HealItem
    from volgraph.translators.cluster.afr.healing.resolving import Policy

    from .subtrees import Subtrees

ROUNDS_MAX = 100
"""To heal one afr may mark something at another afr, so there are several rounds. After this many, the rest is left as
pending."""
PASSES_MAX = 3
"""How often the servers of a tree are asked to heal. A pass is repeated only if the last one healed something."""
LOOKUPS_AT_ONCE = 64

Progress: TypeAlias = "Callable[[HealReport], object]"
Goal: TypeAlias = tuple[Gfid | None, bytes]
"""What to heal: an object (None: every object), and the one name in this directory that is decided (empty: all)."""


async def heal(
    volume: VolumeAttributes,
    path: StrPath,
    verify: bool,
    decided: Mapping[str, Policy],
    progress: Progress | None = None,
    rate: float = math.inf,
    passes: int = PASSES_MAX,
) -> HealReport:
    """Heal everything at or below a path. `decided` has the rule of a person for each afr, by the name of the afr.
    `rate`: so many bytes a second are copied and compared at most. An error of `progress` ends the heal. ENOTCONN: the
    volume is down."""
    failures = list[Exception]()

    def tell(step: HealReport) -> None:
        """Raised inside the healer, an error of `progress` would be taken for one of the file, or for a bug of ours."""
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
    from volgraph.translators.cluster.afr.healing.report import MOVED_ELSEWHERE

    from .subtrees import Subtrees

    await volume._caller.look_for_disks()
    subtrees = Subtrees(volume.graph, os.fsdecode(path), rate, progress, passes)
    healed_below = await subtrees.heal(verify)
    rounds = Rounds(volume.graph, await _goals(volume, path, bool(decided)), decided, progress, rate, subtrees)
    rounds.note_healed(healed_below)
    if decided:
        await rounds.list_conflicts()
    if verify:  # the comparison meets each conflict itself
        rounds.conflicts.clear()
    lacking = await make_way_for_copies(volume.graph, verify) if None in rounds.names else []
    with rounds.hearing_others():
        report = await rounds.run(verify or bool(lacking))
        if rounds.decided_names:
            await _let_unify_follow(rounds.decided_names)
        if decided and None not in rounds.names and any(MOVED_ELSEWHERE in item.reason for item in report.pending):
            await _put_in_place(rounds, report)
    for pool in lacking if report.clean else ():
        await pool.look_over()
    await _let_unify_heal(volume)
    if report.clean and volume.graph.top.state is State.DOWN:  # nothing was healed, as no mirror is up
        await volume.stat("/")
    report = without_waiting_for_decisions(await with_paths(volume.graph, report))
    report.split_brain = [item for item in report.split_brain if not decided or rounds.is_goal(item.gfid)]
    await name_link_files(volume.graph, report)
    await keep_hidden_files(volume.graph, report, path if verify else None)
    subtrees.add_to(report)
    return report


async def _put_in_place(rounds: Rounds, report: HealReport) -> None:
    """A decision has undone a move. Only a heal of everything gives the object its place; until then no path leads to
    it. Conflicts elsewhere are not this caller's."""
    rest = await Rounds(rounds.graph, [(None, b"")], {}, rounds.progress, rounds.rate).run(False)
    _keep_name_changes(report, rest)
    waiting = {item.gfid for item in report.pending}
    report.healed += rest.healed
    report.pending = [item for item in rest.pending if item.gfid in waiting]
    report.failed += [item for item in rest.failed if item.gfid in waiting]


@define
class Rounds:
    """In each round every afr heals, the lowest first. The last round is the one that heals nothing more."""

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
    """The objects in conflict, by the name of the afr. A conflict over names or attributes leaves no mark on disk: a
    later round finds it only by comparing these objects again."""
    unfinished: dict[str, list[Gfid]] = field(init=False, factory=dict)
    """The same for objects that a comparison could not heal. They, too, may bear no marks."""
    names: dict[Gfid | None, bytes] = field(init=False)
    """The goals, by object."""
    others: list[HealReport] = field(init=False, factory=list)
    """What the background healer, or another caller, has healed meanwhile."""

    decided_names: list[tuple[Afr, Loc]] = field(init=False, factory=list)
    """The names at which the copies had different objects, in the directories that a person has decided about."""

    def __attrs_post_init__(self) -> None:
        self.names = dict(self.goals)

    @contextmanager
    def hearing_others(self) -> Iterator[None]:
        """Hear of every heal. A caller asks for equal copies, and any healer may make them so."""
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
        """What this heal itself has done was heard, too."""
        others, self.others = self.others, []
        known = set(map(id, own))
        healed = [item for report in others for item in report.healed if id(item) not in known]
        return [item for item in healed if self.is_goal(item.gfid)]

    async def list_conflicts(self) -> None:
        """Find what a person has decided about, without comparing everything else."""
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
        from volgraph.translators.cluster.afr.healing.report import HealReport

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
            if len(report.healed) + len(self.subtrees.healed) == asked_at:  # the last pass has changed nothing
                break
            asked_at = len(report.healed) + len(self.subtrees.healed)
            if not (healed_below := await self.subtrees.heal(False)):
                break
            self.note_healed(healed_below)
        await self._note_conflicts()
        return report

    async def _note_conflicts(self) -> None:
        """Put those on record that bear no marks, so that `status` knows them: a heal of one path finds them, too."""
        from volgraph.translators.cluster.afr.healing.history import note_undecided

        for afr in mirrors_up(self.graph):
            if found := self.conflicts.get(afr.name):
                with suppress(OSError):  # a copy has gone: the report lists them all the same
                    await note_undecided(afr, set(found).difference(await afr.crawler.marked() or ()))

    async def _heal(self, afr: Afr, compare: bool, found: HealReport) -> None:
        from volgraph.translators.cluster.afr.healing.pace import Pace
        from volgraph.translators.cluster.afr.healing.report import HealReport

        policy, known, pace = self.decided.get(afr.name), set[Gfid](), Pace(self.rate)
        left = set[Gfid]()

        def healed(item: HealItem) -> None:
            if self.progress is not None:
                self.progress(HealReport([item]))

        def note(step: HealReport) -> None:
            """Add a step to what this round has found. Each conflict is reported once, by the first step that has it:
            that is the one that follows the rule of the person."""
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
        """Other objects are healed on the way, such as the directory of a file. No decision is about them."""
        return None in self.names or gfid in self.names

    def _is_wanted(self, item: HealItem) -> bool:
        """False for the other names of a directory in which a person decides about one name."""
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

    for start in range(0, len(gfids), LOOKUPS_AT_ONCE):
        async with anyio.create_task_group() as tasks:
            for gfid in gfids[start : start + LOOKUPS_AT_ONCE]:
                tasks.start_soon(look, gfid)
    return [gfid for gfid in gfids if gfid not in equal]


def _keep_name_changes(before: HealReport, now: HealReport) -> None:
    """A directory that is not healed gets a new item in each round. That must tell what earlier rounds did, too."""
    items = {item.gfid: item for item in now.items}
    for old in (*before.pending, *before.split_brain, *before.failed):
        if (new := items.get(old.gfid)) is not None:
            new.removed, new.came_back = old.removed + new.removed, old.came_back + new.came_back


async def _goals(volume: VolumeAttributes, path: StrPath, decides: bool) -> list[Goal]:
    """The object at a path, and everything below it.

    If the copies have different objects at this name, a lookup is EIO. Then the goal is the directory, with this name.
    `decides`: a person decides a conflict. The volume may not show its path, as it waits for another decision.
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
    """The goal at a path that only a copy has: the other one has moved it into a directory that is in conflict."""
    with suppress(FileNotFoundError):
        parent, gfid = [await gfid_on_a_copy(graph, path) for path in (above, os.path.join(above, name))]
        if NULL_GFID not in (parent, gfid):
            return (parent, name) if await _is_in_conflict(graph, Loc(parent=parent, name=name)) else (gfid, b"")
    return None


async def _is_in_conflict(graph: Graph, place: Loc) -> bool:
    """A unify cannot enter a name at which the copies of its mirror differ, so the volume does not show it."""
    outcomes = await fan_out(mirrors_up(graph), Translator.lookup, Call(pid=-1), place)
    return any(outcome.errno == errno.EIO for outcome in outcomes)


async def _let_unify_follow(decided: Sequence[tuple[Afr, Loc]]) -> None:
    """Before any lookup through a unify: that would undo the decision."""
    from volgraph.translators.cluster.unify import Unify
    from volgraph.translators.cluster.unify.decided_below import follow_decision

    for afr, loc in decided:
        child: Translator = afr
        while len(child.parents) == 1 and not isinstance(child.parents[0], Unify):
            child = child.parents[0]
        for pool in child.parents:
            if isinstance(pool, Unify) and child in pool.members.children:
                with suppress(OSError):  # it is still in conflict, or only the mirror has it
                    await follow_decision(pool.members, child, loc)


async def _let_unify_heal(volume: VolumeAttributes) -> None:
    """Look up every directory. A unify heals the directories of its children during a lookup, and only then. A
    directory that cannot be looked up does not stop the others."""
    from volgraph.translators.cluster.unify import Unify

    if not volume.graph.find(Unify) or volume.graph.top.state is not State.UP:
        return
    paths, todo = Paths(volume._caller), [ROOT_GFID]
    while todo:
        gfid = todo.pop()
        with suppress(OSError):
            for entry in (await directories.entries(volume._caller, gfid)).entries:
                with suppress(OSError):
                    iatt = entry.iatt or (await paths.child(gfid, entry.name)).iatt
                    if iatt is not None and iatt.is_dir:
                        todo.append(iatt.gfid)
