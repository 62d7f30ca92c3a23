"""Healing every mirror of a graph, and those behind its servers, until no more progress is possible."""

import errno
import math
import posixpath
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import anyio
import anyio.lowlevel
from attrs import define, field, frozen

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
    fan_out,
    host,
)
from volgraph.graph.admin import (
    Checkable,
    Following,
    Healable,
    LocalDisk,
    SelfHealing,
    find_all,
    members_of,
    mirrors_in,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.graph import written_nodes
from volgraph.graph.healing import (
    SOURCE,
    HealCode,
    HealItem,
    HealReport,
    HealRequest,
    NameChange,
    NamedPath,
    Progress,
    Resolution,
    invalid_rule,
)
from volgraph.graph.logs import get_logger
from volgraph.graph.status import Code
from volgraph.graph.status.diagnosis import diagnose
from volgraph.graph.status.probe import status_of
from volgraph.graph.status.tree import nodes_of
from volgraph.graph.walk import fill_heal_paths, fill_paths, listing
from volgraph.graph.xdata import SUSPECT_KEY

from ..errors import StrPath
from ..vfs.attr_ops import VolumeAttributes
from ..vfs.resolver import as_bytes, components
from .health import missing_children
from .membership import refuse_site
from .pools import prepare_heal
from .report import (
    annotated,
    explained_pending,
    gfid_on_any_replica,
    healables_up,
    mirrors_up,
    objects_below,
    unhealable,
)
from .subtrees import Subtrees

log = get_logger()

ROUNDS_MAX = 100
"""The limit on rounds, after which the rest stays pending. Healing one mirror can create work for another."""
PASSES_MAX = 3
"""The limit on passes over the servers of a tree. A pass is repeated only if the last one healed something."""
MIRROR_KEYS = "trusted.afr.", "trusted.glusterfs.volume-id"
"""The prefixes of the xattrs that a mirror or GlusterFS stores on the root of a replica."""

type Scope = Mapping[Gfid, bytes] | None
"""See `HealRequest.scope`."""


def parse_resolution(graph: Graph, rule: str | None, discard: bool = False) -> Resolution | None:
    """Parse the operator's rule for conflicts, if there is one. Raise EINVAL if it is invalid."""
    if rule is None:
        if discard:
            raise OSError(errno.EINVAL, "discard needs resolve, which selects the version to keep")
        return None
    mirrors = mirrors_in(graph.nodes)
    if not mirrors:
        raise OSError(errno.EINVAL, "there is nothing to resolve: the volume has no mirror")
    children = sorted({child.name for node in mirrors for child in node.children})
    if rule.startswith(SOURCE):
        refuse_site(mirrors, rule.removeprefix(SOURCE))
    resolution = Resolution.parse(rule, children, discard)
    if not resolution.decides:
        raise invalid_rule(rule, children)
    return resolution


def without_self_heal(graph: Graph) -> Graph:
    """Disable background healing in a graph that has not started, so that a read-only command changes nothing."""
    for mirror in find_all(written_nodes(graph.top), SelfHealing).values():  # a site may yet run
        mirror.disable_auto_heal()
    return graph


async def heal(
    volume: VolumeAttributes,
    path: StrPath,
    verify: bool,
    resolution: Resolution | None = None,
    progress: Progress | None = None,
    rate: float = math.inf,
    passes: int = PASSES_MAX,
) -> HealReport:
    """Heal everything at or below a path.

    `rate` limits copying and comparing, in bytes per second. An exception from `progress` aborts the heal and is raised
    here. Raise ENOTCONN if the volume is down.
    """
    failures = list[Exception]()

    def guarded(step: HealReport) -> None:
        """Call `progress`, deferring its exception. The healer would mistake that for a file error or a bug."""
        try:
            if progress is not None and not failures:
                progress(step)
        except Exception as error:
            failures.append(error)
            scope.cancel()

    with anyio.CancelScope() as scope:
        report = await _heal(volume, path, verify, resolution, guarded, rate, passes)
    if failures:
        raise failures.pop()
    return report


async def _heal(
    volume: VolumeAttributes,
    path: StrPath,
    verify: bool,
    resolution: Resolution | None,
    progress: Progress,
    rate: float,
    passes: int,
) -> HealReport:
    """Heal behind the servers, then the local mirrors in rounds, then the clusters above them."""
    graph = volume.graph
    await volume._caller.check_for_disks()
    offline_before = _offline_children(graph) if verify else []
    subtrees = Subtrees(graph, host.fsdecode(path), rate, progress, passes)
    healed_below = await subtrees.heal(verify)
    scope, unlisted = await _scope_of(volume, path, resolution is not None)
    rounds = HealRounds(graph, scope, resolution, progress, rate, subtrees)
    rounds.note_healed(healed_below)
    contested = await rounds.list_conflicts() if resolution else []
    if verify:  # the comparison finds every conflict itself
        rounds.conflicts.clear()
    lacking = await prepare_heal(healables_up(graph.nodes), verify) if scope is None else []
    with rounds.collecting_heals():
        report = await rounds.run(verify or bool(lacking))
        for mirror, entry in contested:
            for healable in healables_up(graph.nodes).values():
                await healable.resolved(mirror, entry)
        if resolution and scope is not None and any(item.code is HealCode.BLOCKED for item in report.pending):
            await _put_in_place(rounds, report)
    if report.clean:
        await _confirm_clean(volume, lacking)
    report.failed += unlisted
    await annotated(graph, await _with_paths(graph, report, verify, resolution))
    report.split_brain = [item for item in report.split_brain if not resolution or rounds.in_scope(item.gfid)]
    verified = await _located(graph, path, report) if verify else None
    for healable in healables_up(graph.nodes).values():
        await healable.finish(report, verified)
    if scope is None:
        await _catch_up_followers(graph, HealRequest(verify=verify, rate=rate, progress=progress), report)
    subtrees.add_to(report)
    report.failed += unhealable(graph)
    if verify:
        unused = [*offline_before, *_offline_children(graph), *_quarantined_children(graph)]
        report.add(HealReport(uncompared=[*rounds.uncompared, *unused]))
        await _trust_unreplicated(graph, scope, report)
    return report


async def _trust_unreplicated(graph: Graph, scope: Scope, report: HealReport) -> None:
    """End the suspect state of the bricks that no mirror can repair, after a clean scrub of the volume.

    A mirror may be in another spec or on another host, so no brick is trusted if one has the keys of a mirror.
    """
    if scope is not None or not report.clean:
        return
    replicas = {node for mirror in mirrors_in(graph.nodes) for node in children_first(mirror)}
    bricks = [node for node in find_all(graph.nodes, LocalDisk) if node not in replicas]
    suspects = [brick for brick in bricks if any(problem.code == Code.SUSPECT for problem in diagnose(brick))]
    call = Call(pid=-1)
    for brick in bricks if suspects else ():
        root = await brick.lookup(call.with_xdata({"list-xattr": 1}), ROOT_LOC)
        if any(key.startswith(MIRROR_KEYS) for key in root.xdata or ()):
            return
    for brick in suspects:
        log.info("%s is trusted again: it has no replica from which to restore unsynced changes", brick.name)
        await brick.setxattr(call, ROOT_LOC, {SUSPECT_KEY: b"0"})


async def _catch_up_followers(graph: Graph, request: HealRequest, report: HealReport) -> None:
    for follower in find_all(graph.nodes, Following).values():
        report.add(await follower.catch_up(request))


def _offline_children(graph: Graph) -> list[str]:
    """Name the offline children of all clusters. A mirror reports its own, but a pool or a plugin may not."""
    return [child.name for _, child in missing_children(status_of(graph.top, {}, {}))]


def _quarantined_children(graph: Graph) -> list[str]:
    return [node.name for node in nodes_of(status_of(graph.top, {}, {})) if node.is_up and node.is_quarantined]


async def _with_paths(graph: Graph, report: HealReport, verify: bool, resolution: Resolution | None) -> HealReport:
    """A scrub has read the tree anyway, and a resolution must name all that it has overwritten."""
    return await (fill_paths if verify or resolution else fill_heal_paths)(graph.top, report)


async def _confirm_clean(volume: VolumeAttributes, lacking: Iterable[Translator]) -> None:
    """After a clean heal, check the clusters that lacked something. Raise the volume's error if it is down."""
    for checkable in find_all(lacking, Checkable).values():
        await checkable.check()
    if volume.graph.top.state is State.DOWN:  # no mirror is up, so nothing was healed
        await volume.stat("/")


async def _located(graph: Graph, path: StrPath, report: HealReport) -> tuple[bytes, Gfid] | None:
    """Return the normalized path and its gfid, or None if no replica has it. Add a failed lookup to `report`."""
    normalized = b"/" + b"/".join(components(as_bytes(path)))
    try:
        return normalized, await gfid_on_any_replica(graph, path)
    except OSError as error:
        if error.errno not in ABSENT:
            reason = f"cannot look it up: {error.strerror}"
            report.failed.append(HealItem(NULL_GFID, reason=reason, path=NamedPath(normalized)))
        return None


async def _put_in_place(rounds: HealRounds, report: HealReport) -> None:
    """Run a full heal after a resolution has undone a rename.

    Only a full heal relinks the object, which has no path until then. Conflicts elsewhere are not reported to this
    caller.
    """
    rest = await HealRounds(rounds.graph, None, None, rounds.progress, rounds.rate).run(False)
    _keep_name_changes(report, rest)
    waiting = {item.gfid for item in report.pending}
    report.healed += rest.healed
    report.pending = [item for item in rest.pending if item.gfid in waiting]
    report.failed += [item for item in rest.failed if item.gfid in waiting]


@define
class HealRounds:
    """A heal in rounds. Each round sends one request to every `Healable`, lowest first, until a round heals nothing."""

    graph: Graph
    scope: Scope
    resolution: Resolution | None
    progress: Progress
    rate: float
    subtrees: Subtrees | None = None
    changed_below: dict[Translator, dict[Gfid, None]] = field(init=False, factory=dict)
    """This and the next two fields hold, by node, the field of the same name in its next `HealRequest`."""
    conflicts: dict[Translator, list[Gfid]] = field(init=False, factory=dict)
    unfinished: dict[Translator, list[Gfid]] = field(init=False, factory=dict)
    others: list[HealReport] = field(init=False, factory=list)
    """What a background healer or another caller has healed concurrently."""
    uncompared: list[str] = field(init=False, factory=list)
    """See `HealReport`."""

    def in_scope(self, gfid: Gfid) -> bool:
        """Return whether an object was requested. Others, such as a file's parent, are healed but never resolved."""
        return self.scope is None or gfid in self.scope

    @contextmanager
    def collecting_heals(self) -> Iterator[None]:
        """Collect the results of all heals. The caller wants consistent replicas, whichever healer does the work."""

        def collect(node: Translator, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
            self.others.append(report)
            self.note_healed({node: report.healed})

        with ExitStack() as subscriptions:
            for node, mirror in find_all(self.graph.nodes, SelfHealing).items():
                subscriptions.callback(mirror.subscribe(partial(collect, node)))
            yield

    def note_healed(self, healed: Mapping[Translator, Sequence[HealItem]]) -> None:
        """Have every mirror above each node compare the objects that were healed at that node, or behind it."""
        for node, items in healed.items():
            if items:
                for parent in node.parents:
                    if len(parent.children) > 1:
                        self.changed_below.setdefault(parent, {}).update(dict.fromkeys(item.gfid for item in items))
                    self.note_healed({parent: items})

    def _healed_by_others(self, own: Collection[HealItem]) -> list[HealItem]:
        """Return what other healers have healed. The listeners also receive this heal's `own` items."""
        others, self.others = self.others, []
        known = set(map(id, own))
        healed = [item for report in others for item in report.healed if id(item) not in known]
        return [item for item in healed if self.in_scope(item.gfid)]

    async def list_conflicts(self) -> list[tuple[Translator, Loc]]:
        """Find the conflicts in scope, without comparing everything else. Return those over directory entries."""
        entries = list[tuple[Translator, Loc]]()
        for node, mirror in mirrors_up(self.graph).items():
            listed = await explained_pending(mirror, self.scope or ())
            items = [item for item in listed.split_brain if self.in_scope(item.gfid)]
            self.conflicts[node] = [item.gfid for item in items]
            entries += [
                (node, Loc(parent=item.gfid, name=each.name)) for item in items for each in item.conflicts if each.name
            ]
        return entries

    async def run(self, verify: bool) -> HealReport:
        report, asked_at = HealReport(), 0
        for number in range(ROUNDS_MAX):
            found = HealReport()
            for node, healable in healables_up(self.graph.nodes).items():
                found.add(await self._heal(node, healable, verify and number == 0))
            found.healed += self._healed_by_others(found.healed)
            _keep_name_changes(report, found)
            self.uncompared += found.uncompared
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
        return report

    async def _heal(self, node: Translator, healable: Healable, verify: bool) -> HealReport:
        resolution = self.resolution
        if resolution and resolution.source and all(child.name != resolution.source for child in node.children):
            resolution = None
        request = HealRequest(
            verify=verify,
            scope=self.scope,
            resolve=resolution,
            conflicts=self.conflicts.get(node, ()),
            unfinished=self.unfinished.get(node, ()),
            changed_below=list(self.changed_below.pop(node, ())),
            rate=self.rate,
            progress=self.progress,
        )
        report = await healable.heal(request)
        self.note_healed({node: report.healed})
        if verify or request.changed_below or node in self.unfinished:
            self.unfinished[node] = sorted({item.gfid for item in (*report.pending, *report.failed)})
        self.conflicts[node] = [item.gfid for item in report.split_brain if not resolution or self.in_scope(item.gfid)]
        return report


def _keep_name_changes(before: HealReport, now: HealReport) -> None:
    """Carry entry changes over from earlier rounds, since an unhealed directory gets a new item in each round."""
    items = {item.gfid: item for item in now.items}
    for old in (*before.pending, *before.split_brain, *before.failed):
        if (new := items.get(old.gfid)) is not None:
            new.removed, new.came_back = old.removed + new.removed, old.came_back + new.came_back


async def _scope_of(volume: VolumeAttributes, path: StrPath, resolving: bool) -> tuple[Scope, list[HealItem]]:
    """Return the scope for a path, which is the object and all its descendants, and the failures that may hide some.

    If the replicas have different objects under this name, the lookup fails with EIO and the scope is that entry of
    the parent directory. If `resolving`, the path may be one that the volume hides until another conflict is resolved.
    """
    if not components(as_bytes(path)):
        return None, []
    try:
        iatt = await volume._find(path, follow=False)
    except OSError as error:
        above, name = posixpath.split(host.fsencode(path).rstrip(b"/"))
        if error.errno not in (errno.EIO, errno.ENOENT) or not name:
            raise
        if resolving and error.errno == errno.ENOENT and (scope := await _hidden_scope(volume.graph, above, name)):
            return scope, []
        place = Loc(parent=(await volume._find(above or b"/", follow=True)).gfid, name=name)
        if error.errno == errno.ENOENT and not await _is_in_conflict(volume.graph, place):
            raise
        return {place.parent: name}, []
    objects, unlisted = await objects_below(volume.graph, iatt.gfid) if iatt.is_dir else ([iatt.gfid], [])
    return dict.fromkeys(objects, b""), unlisted


async def _hidden_scope(graph: Graph, above: bytes, name: bytes) -> Scope:
    """Return the scope for a path that one replica has moved into a conflicting directory, or None."""
    with suppress(FileNotFoundError):
        parent, gfid = [await gfid_on_any_replica(graph, path) for path in (above, posixpath.join(above, name))]
        if NULL_GFID not in (parent, gfid):
            return {parent: name} if await _is_in_conflict(graph, Loc(parent=parent, name=name)) else {gfid: b""}
    return None


async def _is_in_conflict(graph: Graph, place: Loc) -> bool:
    """Return whether a mirror has a conflict at this entry. A unify cannot adopt such an entry, so it is hidden."""
    outcomes = await fan_out(list(mirrors_up(graph)), Translator.lookup, Call(pid=-1), place)
    return any(outcome.errno == errno.EIO for outcome in outcomes)


# --- entries restored by an old disk ----------------------------------------------------------------------------------
# With bricks behind servers, every client heals, and none is notified of another's heals. So the entries that only the
# old disk has are recorded before it becomes active. Those that another replica has after the heal were restored.


@frozen
class OldDiskEntries:
    """The entries of one directory that only one replica of a mirror has, with their gfids."""

    mirror: str
    replica: str
    directory: Gfid
    names: dict[bytes, Gfid]


async def entries_only_on(graph: Graph, replica: str) -> Sequence[OldDiskEntries]:
    """List the entries that only one replica has. Return none if it is active, or no other client can heal it."""
    found = list[OldDiskEntries]()
    for mirror in mirrors_in(graph.nodes):
        old, others = next((child for child in mirror.children if child.name == replica), None), _active(mirror)
        if old is None or old in others or not any(node.remote for node in children_first(old)):
            continue
        directories = [ROOT_GFID]
        while directories:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            directory = directories.pop()
            there = await _names(old, directory)
            directories += [iatt.gfid for iatt in there.values() if iatt.is_dir]
            known = {name for other in others for name in await _names(other, directory)} if there else set()
            if alone := {name: iatt.gfid for name, iatt in there.items() if name not in known}:
                found.append(OldDiskEntries(mirror.name, replica, directory, alone))
    return found


async def add_restored_entries(graph: Graph, old: Sequence[OldDiskEntries], report: HealReport) -> None:
    """Add to a report the entries that other clients have restored."""
    items = {item.gfid: item for item in report.healed}
    reported = {(item.gfid, each.path) for item in report.items for each in item.came_back}
    for each in old:
        now = dict[bytes, Iatt]()
        for child in _active(graph.node(each.mirror)):
            if child.name != each.replica:
                now |= await _names(child, each.directory)
        back = [name for name, gfid in each.names.items() if name in now and now[name].gfid == gfid]
        if new := [NameChange(each.replica, name) for name in back if (each.directory, name) not in reported]:
            if each.directory not in items:
                items[each.directory] = HealItem(each.directory)
                report.healed.append(items[each.directory])
            items[each.directory].came_back += tuple(new)
    await fill_paths(graph.top, report)


def _active(mirror: Translator) -> list[Translator]:
    members = members_of(mirror)
    return [child for child in mirror.children if members[child.name].active]


async def _names(child: Translator, directory: Gfid) -> dict[bytes, Iatt]:
    """List a directory on one child. The result is empty if the child lacks it."""
    try:
        return await listing(child, Call(pid=-1), directory)
    except OSError as error:
        if error.errno in ABSENT:
            return {}
        raise
