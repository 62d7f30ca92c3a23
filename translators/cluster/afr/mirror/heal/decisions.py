"""The log of heal decisions: what a heal changes, on which replicas, from which source, and by which rule.

A brick knows the paths of its directories, but finding a file takes a tree walk. Neither a heal that holds locks nor a
waiting caller may be delayed by that, so one background task writes the lines, in order, and another walks. A line
whose path is not found in time has the gfid, and a later line gives the path. Nothing is queued or sent to a brick
unless the level is enabled.
"""

import logging
import posixpath
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from enum import Enum

import anyio
from attrs import define, field, frozen

from volgraph.graph import ROOT_GFID, Gfid, Loc, ReplyFuture, Translator, host
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.walk import WalkBudget
from volgraph.translators.storage.base import unknown_path

from ..replica_set import ReplicaSet
from ..scan import path_of_directory, walk

log = get_logger("afr")

IS_MISSING = "it is missing there"
HOLD_SECONDS = 3.0
"""How long a batch of lines waits for its paths. It may first have waited as long for the previous batch."""
SEARCHED_MAX = 100_000
"""The number of objects that may wait for the next walk. Further ones are logged only by gfid."""


class HealStep(Enum):
    """What a heal does. A step that overwrites, moves or removes something is logged at INFO."""

    OVERWRITE = logging.INFO, "overwriting {path} on {sinks} from {source}"
    OVERWRITE_DATA = logging.INFO, "overwriting the contents of {path} on {sinks} from {source}"
    OVERWRITE_METADATA = logging.INFO, "overwriting the attributes of {path} on {sinks} from {source}"
    REMOVE = logging.INFO, "removing {path} on {sinks} to match {source}"
    MOVE_AWAY = logging.INFO, "moving {path} away on {sinks} to match {source}"
    MOVE_HERE = logging.INFO, "moving an entry to {path} on {sinks} to match {source}"
    MOVE = logging.INFO, "moving {origin} to {path} on {sinks} to match {source}"
    MARK_STALE = logging.INFO, "marking {path} on {sinks} as stale, in favour of {source}"
    MERGE = logging.INFO, "merging the directory {path} on {sinks} with that on {source}"
    SAVE = logging.INFO, "saving {path} on {sinks} as a conflict copy, in favour of {source}"
    DROP_DATA = logging.INFO, "dropping the contents of {path} on {sinks}, and keeping those on {source}"
    ADOPT = logging.INFO, "treating {path} on {sinks} as a version of the one on {source}"
    EXCLUDE = logging.INFO, "excluding {sinks} from a write to {path}, in favour of {source}"
    SET_ASIDE = logging.WARNING, "setting aside {path} on {sinks}"
    CHOOSE = logging.WARNING, "the copies of {path} differ; {source} is the source for {sinks}"
    CREATE = logging.DEBUG, "creating {path} on {sinks} from {source}"
    FILL_DATA = logging.DEBUG, "copying the contents of {path} to {sinks} from {source}"
    FILL_METADATA = logging.DEBUG, "copying the attributes of {path} to {sinks} from {source}"
    CONFIRM = logging.DEBUG, "keeping {path} on {sinks}"

    def __init__(self, level: int, template: str) -> None:
        self.level, self.template = level, template

    @property
    def is_logged(self) -> bool:
        return log.isEnabledFor(self.level)


@frozen
class Decision:
    step: HealStep
    loc: Loc
    sinks: frozenset[int]
    sources: frozenset[int]
    rule: str
    origin: Loc
    """Where a moved object was. Otherwise the same as `loc`."""

    @property
    def anchors(self) -> set[Gfid]:
        return {_anchor(self.loc), _anchor(self.origin)}


def _anchor(loc: Loc) -> Gfid:
    """Return the object whose path is needed to name `loc`."""
    return loc.parent if loc.name else loc.gfid


def _path_text(loc: Loc, paths: Mapping[Gfid, bytes]) -> str:
    path = paths.get(_anchor(loc)) or unknown_path(_anchor(loc))
    return host.fsdecode(posixpath.join(path, loc.name) if loc.name else path)


@define(eq=False)
class _Batch:
    """Decisions that are written together."""

    decisions: list[Decision] = field(factory=list)
    paths: dict[Gfid, bytes] = field(factory=lambda: {ROOT_GFID: b"/"})
    written: ReplyFuture[None] = field(factory=ReplyFuture)

    @property
    def unknown(self) -> set[Gfid]:
        return {gfid for each in self.decisions for gfid in each.anchors if gfid not in self.paths}


@define(eq=False)
class _Search:
    """The objects that one walk looks for."""

    wanted: dict[Gfid, tuple[int, ReplyFuture[None]]] = field(factory=dict)
    """For each object that has not been found yet: the log level and `_Batch.written` of its first line."""
    replicas: set[int] = field(factory=set)
    done: ReplyFuture[None] = field(factory=ReplyFuture)


@define(eq=False)
class HealLog:
    """Logs the heal decisions of one afr."""

    _afr: ReplicaSet
    _batches: deque[_Batch] = field(init=False, factory=deque)
    """The unwritten batches: at most one that waits for its paths, and `_open_batch`."""
    _open_batch: _Batch | None = field(init=False, default=None)
    _next_search: _Search = field(init=False, factory=_Search)
    _is_searching: bool = field(init=False, default=False)
    _budget: WalkBudget = field(init=False, factory=WalkBudget)

    def record(
        self,
        step: HealStep,
        loc: Loc,
        sinks: Collection[int],
        sources: Collection[int],
        rule: str,
        origin: Loc | None = None,
    ) -> None:
        """Log a step, unless it has no sinks. A `loc` with a parent and a name saves the tree walk."""
        if not sinks or not step.is_logged:
            return
        is_idle = not self._batches
        if self._open_batch is None:
            self._open_batch = _Batch()
            self._batches.append(self._open_batch)
        decision = Decision(step, loc, frozenset(sinks), frozenset(sources), rule, origin or loc)
        self._open_batch.decisions.append(decision)
        if is_idle:
            work = self._write_batches()
            self._afr.tasks.start_daemon(work)
            if not self._afr.tasks.runs(work):  # the graph is closing
                self.close()

    async def flush(self) -> None:
        """Wait until the decisions recorded so far are in the log."""
        if self._batches:
            await self._batches[-1].written

    def close(self) -> None:
        """Write the remaining decisions immediately, with gfids in place of unknown paths."""
        self._open_batch = None
        while self._batches:
            self._write_oldest_batch()

    async def _write_batches(self) -> None:
        try:
            while batch := self._open_batch:
                self._open_batch = None
                with anyio.move_on_after(HOLD_SECONDS):
                    await self._find_paths(batch)
                if not batch.written.settled:  # by `close`
                    self._write_oldest_batch()
        except Exception:  # a bug in a child must not terminate the process; see `Faults`
            log.exception("%s: cannot find the paths of healed objects", self._afr.name)
        finally:
            self.close()

    async def _find_paths(self, batch: _Batch) -> None:
        """Ask a brick for the paths of directories, and wait for a walk to find the others."""

        async def ask_brick(gfid: Gfid) -> None:
            await checkpoint()
            if (path := await path_of_directory(self._afr, gfid)).startswith(b"/"):
                batch.paths[gfid] = path

        try:
            await run_concurrently(ask_brick, sorted(batch.unknown))
        finally:  # also if the bricks have used up the time
            search = self._request_search(batch)
        if batch.unknown:
            await search.done

    def _request_search(self, batch: _Batch) -> _Search:
        """Add the objects without a path to the next walk, and return that."""
        search = self._next_search
        for decision in batch.decisions:
            for gfid in decision.anchors:
                if gfid not in batch.paths and len(search.wanted) < SEARCHED_MAX:
                    search.wanted.setdefault(gfid, (decision.step.level, batch.written))
                    search.replicas.add(min(decision.sources or decision.sinks))
        if search.wanted and not self._is_searching:
            self._is_searching = True
            self._afr.tasks.start_daemon(self._run_searches())
        return search

    async def _run_searches(self) -> None:
        try:
            while self._next_search.wanted:
                async with self._budget.spend(self._afr.seams.clock):
                    search, self._next_search = self._next_search, _Search()
                    await self._walk(search)
                search.done.resolve(None)
        except Exception:  # as in `_write_batches`
            log.exception("%s: cannot find the paths of healed objects", self._afr.name)
        finally:
            self._is_searching = False

    async def _walk(self, search: _Search) -> None:
        """Walk the search's replicas, or others if they are offline, until all its objects are found."""
        afr, directories = self._afr, {ROOT_GFID: b"/"}

        def children() -> list[Translator]:
            return [afr.children[child] for child in sorted(search.replicas & afr.replicas.up or afr.replicas.up)]

        async for directory in walk(children, afr.replicas.own_call(), skips=skip_any_error):
            for entry in directory.entries:
                if (iatt := entry.iatt) is None:
                    continue
                if iatt.is_dir:
                    directories.setdefault(iatt.gfid, posixpath.join(directories[directory.gfid], entry.name))
                if iatt.gfid in search.wanted:
                    self._report_path(search, iatt.gfid, posixpath.join(directories[directory.gfid], entry.name))
            if not search.wanted:
                break

    def _report_path(self, search: _Search, gfid: Gfid, path: bytes) -> None:
        """Pass a path to the waiting lines, and log it if an earlier line lacked it."""
        level, written = search.wanted.pop(gfid)
        for batch in self._batches:
            batch.paths[gfid] = path
        if written.settled:
            log.log(level, "%s: %s is %s", self._afr.name, host.fsdecode(unknown_path(gfid)), host.fsdecode(path))

    def _write_oldest_batch(self) -> None:
        batch = self._batches.popleft()
        for decision in batch.decisions:
            self._write(decision, batch.paths)
        batch.written.resolve(None)

    def _write(self, decision: Decision, paths: Mapping[Gfid, bytes]) -> None:
        action = decision.step.template.format(
            path=_path_text(decision.loc, paths),
            origin=_path_text(decision.origin, paths),
            sinks=self._names(decision.sinks),
            source=self._names(decision.sources) or "the volume",
        )
        log.log(decision.step.level, "%s: %s: %s", self._afr.name, action, decision.rule)

    def _names(self, replicas: Iterable[int]) -> str:
        return ", ".join(map(self._afr.replicas.name_of, sorted(replicas)))


def skip_any_error(child: Translator, error: OSError) -> bool:
    """Let a walk continue past a directory that a child cannot list."""
    log_ignored(log, error)
    return True
