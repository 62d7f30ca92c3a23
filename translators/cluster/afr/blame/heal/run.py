"""The state that the heals of several objects share: the request, rename state, other findings, and the results."""

import math
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from enum import Enum
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import ROOT_GFID, Gfid, Loc, ReplyFuture
from volgraph.graph.healing import HealItem, HealReport, NamedPath
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.service import OnHealed, ignore
from volgraph.translators.cluster.afr.mirror.heal.throttle import HealProgress, Throttle
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.scan import GfidLocator

from ..state import BlameMirror


def never() -> bool:
    """Default for the conditions in `RunRequest`: someone waits for the heal, so it runs until it finishes."""
    return False


def configured_policy(afr: BlameMirror) -> Policy:
    return Policy.parse(afr.favorite_child_policy, [child.name for child in afr.children])


@frozen
class RunRequest:
    """What to heal, how, and for whom."""

    gfid: Gfid | None = None
    """The object to heal, or None for all. The operator's decision applies only to it."""
    name: bytes = b""
    """The entry of that directory that the decision applies to, or empty for all."""
    kinds: Collection[Kind] = tuple(Kind)
    """The kinds of change to heal."""
    is_scrub: bool = False
    """True for a scrub, which compares the copies of every object."""
    resolution: Policy | None = None
    """The operator's decision. Attributes are then compared too, since no counter shows their conflicts."""
    default_policy: Policy = field(factory=Policy)
    """The policy from the spec, for everything else that is healed along the way."""
    is_awaited: bool = False
    """True if a caller's fop needs the result, so that the heal waits for other healers of the same object."""
    is_requested: bool = False
    """True if the operator reads the report.

    Only then does a heal wait for what another process is healing, and look for objects that a shared replica lacks,
    since its other clients may have removed them.
    """
    may_exit_soon: Callable[[], bool] = never
    """Returns whether the process may exit at any moment. See `require_time`."""
    must_yield: Callable[[], bool] = never
    """Returns whether to stop before the next object, with `TurnLost`."""
    index_filter: bytes | None = None
    """See `HealService.index_filter`. The report omits what it hides."""
    pace: Throttle = field(factory=Throttle)
    on_healed: OnHealed = ignore
    """Called with each object as soon as it is healed."""
    listed: float = math.inf
    """Once the results have this many items, further healed objects are only counted."""

    @property
    def resolving(self) -> bool:
        return self.resolution is not None

    @property
    def policy(self) -> Policy:
        """The policy that resolves split-brains. An empty one resolves none."""
        return self.resolution or self.default_policy


@define(eq=False)
class RenameState:
    """What a run knows about objects whose location differs between replicas."""

    misplaced: dict[tuple[int, Gfid], Loc] = field(factory=dict)
    """The current location of each misplaced object, by child and gfid. It will be moved to its proper location."""
    locator: GfidLocator = field(factory=GfidLocator)
    disputed: set[Gfid] = field(factory=set)
    """Directories whose location differs between replicas, and that the current pass could not settle."""
    searches_disputed: bool = False
    """True to search the trees for the directories in `disputed`. This is slow, and so a last resort."""
    crossed: set[Gfid] = field(factory=set)
    """Directories that would have to be moved into themselves."""
    leaders: dict[Gfid, int] = field(factory=dict)
    """By object, the child that decides its location regardless of the journal (see `choose_leaders`)."""
    ranks: Sequence[int] = ()
    """The order in which children become the leaders of directories."""
    renamed: set[Gfid] = field(factory=set)
    """Files that have already waited for their directory, because a replica had them under another name."""
    used_alone: dict[int, bool] = field(factory=dict)
    """Cache of `was_used_alone`: whether each child blames another replica for anything."""
    _being_placed: dict[Gfid, ReplyFuture[None]] = field(init=False, factory=dict)

    @property
    def unplaced(self) -> set[Gfid]:
        """The objects whose location the last pass could not settle."""
        return {gfid for _, gfid in self.misplaced} | self.disputed

    @asynccontextmanager
    async def placing(self, gfid: Gfid) -> AsyncIterator[None]:
        """Let the names of one object take turns.

        Names in one or several directories are healed concurrently. Two hard links would otherwise both find their
        file missing, and both create it.
        """
        while gfid in self._being_placed:
            await self._being_placed[gfid]
        self._being_placed[gfid] = ReplyFuture()
        try:
            yield
        finally:
            self._being_placed.pop(gfid).resolve(None)


# A heal propagates only a limited number of out-of-band edits. A large number on one disk suggests a restored backup, a
# faulty process or ransomware, so the operator decides.

MANY = 100
"""Up to this many edits are always accepted."""
SHARE = 10
"""The limit if all files are compared: one file in `SHARE`, but at least `MANY`."""


@define(eq=False)
class EditLimit:
    """The out-of-band edits that a heal has found."""

    files: set[Gfid] = field(factory=set)
    compared: int = 0
    """The number of files compared. 0 if only some were checked, so that a ratio would be meaningless."""
    counting: bool = False
    """True during the counting pass, in which no edit is propagated yet."""
    too_many_before: Collection[Gfid] = ()
    """The edits that an earlier volume-wide heal rejected as too many."""

    def are_too_many(self, followed: int) -> bool:
        """Return whether the limit is exceeded.

        `followed` is the number of edits propagated in the last day. It counts only if not all files are compared.
        """
        if self.compared:
            return len(self.files) > max(MANY, self.compared // SHARE)
        return bool(self.files & set(self.too_many_before)) or len(self.files) + followed > MANY


@define(eq=False)
class Findings:
    """What the heal of one object has learned for the heals of others."""

    to_compare: set[Gfid] = field(factory=set)
    """Objects whose copies are compared even without changelog counters."""
    names: dict[Gfid, tuple[Gfid, bytes]] = field(factory=dict)
    """The parent and name of each object in the healed directories."""
    paths: dict[Gfid, bytes] = field(factory=lambda: {ROOT_GFID: b"/"})
    """The directories whose whole path is known."""
    empty_files: dict[Gfid, set[int]] = field(factory=dict)
    """The empty files that this heal has created, and on which children. They are journaled as heal targets."""
    unfilled: dict[Gfid, set[int]] = field(factory=dict)
    """The objects that this heal has created and will fill individually, and on which children."""
    out_of_reach: dict[Gfid, set[int]] = field(factory=dict)
    """By object, the children that may lack it because its entry or an ancestor is damaged."""
    unreadable: dict[Gfid, set[int]] = field(factory=dict)
    """By directory, the children whose file system cannot list it."""
    receivers: dict[Gfid, set[int]] = field(factory=dict)
    """By directory, the replicas that have received changes there, if replicas were used separately."""
    foreign_times: set[Gfid] = field(factory=set)
    """The files whose mtimes differ because one was set out of band."""
    reported_merges: set[Gfid] = field(factory=set)
    journaled_logs: list[tuple[Gfid, bytes]] | None = None
    """The directory and name of each database log in any journal, once they have been needed."""
    edits: EditLimit = field(factory=EditLimit)
    """The files that were edited out of band."""
    cannot_create_with_data: bool = False
    """True once a brick has reported that it cannot create a file together with its contents and counters."""
    baselines_supported: bool = True
    """False once a brick has reported that it does not support baselines."""

    def path_of(self, gfid: Gfid) -> NamedPath | None:
        """Return the path of an object, or None if it would take a search."""
        path, passed = b"", set[Gfid]()
        while gfid not in self.paths:
            if gfid not in self.names or gfid in passed:  # replicas may nest directories differently
                return None
            passed.add(gfid)
            gfid, name = self.names[gfid]
            path = b"/" + name + path
        return NamedPath(self.paths[gfid].rstrip(b"/") + path or b"/")


class Result(Enum):
    NOTHING = "nothing to heal"
    HEALED = "healed"
    PENDING = "waits"
    SPLIT = "split-brain"
    FAILED = "failed"
    GONE = "exists nowhere"


@frozen
class ObjectResult:
    result: Result
    item: HealItem


@define(eq=False)
class RunResults:
    """What a run has healed so far, and what is left."""

    by_object: dict[Gfid, ObjectResult] = field(factory=dict)
    """The result of each object's last heal. Objects that needed none are omitted."""
    unlisted: int = 0
    """The number of healed objects beyond `RunRequest.listed`."""
    remarks: dict[Gfid, list[str]] = field(factory=dict)
    """Messages for the operator, by directory: what the heal has merged, and which moves it has undone."""
    moved: set[Gfid] = field(factory=set)
    """Objects whose counters say that a replica missed a move."""
    unhealed: set[Gfid] = field(factory=set)
    """Objects that the current pass has left unhealed."""
    waiting: set[Gfid] = field(factory=set)
    """Objects that are unhealed only because other directories must be healed first."""
    stuck: set[Gfid] = field(factory=set)
    """Directories that are unhealed for any other reason."""
    compared_without: dict[int, set[Gfid]] = field(factory=dict)
    """By replica, the objects that a scrub compared while it was offline. They are compared again if it returns."""
    progressed: bool = False
    """True if the current pass has made progress, even on a part of an object."""
    met_other_healer: bool = False
    """True if the current pass has skipped an object that another process is healing."""
    fault: str = ""
    """A message about the healer's last internal error."""
    heal_progress: HealProgress | None = None

    @property
    def clean(self) -> bool:
        return all(each.result is Result.HEALED for each in self.by_object.values())

    def result_of(self, gfid: Gfid) -> Result:
        return self.by_object[gfid].result if gfid in self.by_object else Result.NOTHING

    def report(self) -> HealReport:
        report = HealReport(unlisted=self.unlisted)
        items = {
            Result.HEALED: report.healed,
            Result.PENDING: report.pending,
            Result.SPLIT: report.split_brain,
            Result.FAILED: report.failed,
        }
        for each in self.by_object.values():
            items[each.result].append(each.item)
        return report


@frozen
class Run:
    """One heal of one or more objects."""

    request: RunRequest = field(factory=RunRequest)
    renames: RenameState = field(factory=RenameState)
    findings: Findings = field(factory=Findings)
    results: RunResults = field(factory=RunResults)

    @property
    def pace(self) -> Throttle:
        return self.request.pace

    def with_request(self, **changes: Any) -> Run:
        """Return a run with a modified request, which shares all state with this one."""
        return attrs.evolve(self, request=attrs.evolve(self.request, **changes))

    def record(self, result: Result, item: HealItem) -> None:
        """Record the result of healing one object."""
        gfid, results = item.gfid, self.results
        if gfid in results.by_object:  # an earlier pass did part of the work
            before = results.by_object[gfid].item
            item.removed, item.came_back = before.removed + item.removed, before.came_back + item.came_back
        self.pace.account_bytes()
        if results.heal_progress is not None:
            results.heal_progress.is_done(gfid, succeeded=result in (Result.HEALED, Result.NOTHING, Result.GONE))
        if result is Result.HEALED:
            results.progressed = True
            self.findings.empty_files.pop(gfid, None)
            results.unhealed.discard(gfid)
            self.request.on_healed(item)
        if result in (Result.PENDING, Result.FAILED, Result.SPLIT):
            results.unhealed.add(gfid)
        if result is Result.HEALED and len(results.by_object) >= self.request.listed:
            results.by_object.pop(gfid, None)
            results.unlisted += 1
        elif result not in (Result.NOTHING, Result.GONE):
            results.by_object[gfid] = ObjectResult(result, item)
        elif results.result_of(gfid) is not Result.HEALED:
            results.by_object.pop(gfid, None)


def reason_for(error: Exception) -> str:
    """Word an error as the reason of a report item. The errno is in `HealItem.errors`."""
    return str(error).removeprefix(f"[Errno {getattr(error, 'errno', None)}] ")
